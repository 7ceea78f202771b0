//! Certificate extensions (RFC 5280, section 4.2).
//!
//! Extensions that verification does not use are still checked for syntax, because Go rejects the
//! whole certificate if one that it knows is malformed.

use super::constraints::NameConstraints;
use super::der::{self, INTEGER, OCTET_STRING, OID, Reader, constructed, primitive};
use super::uri::Uri;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The contents of an object identifier.
pub(crate) type Oid = Vec<u8>;

/// DER tag of an email address in an X.509 `GeneralName`.
pub(super) const EMAIL: u8 = primitive(1);
pub(super) const DNS: u8 = primitive(2);
pub(super) const URI: u8 = primitive(6);
pub(super) const IP: u8 = primitive(7);

/// The OID of the Authority Information Access extension, 1.3.6.1.5.5.7.1.1.
const AUTHORITY_INFO_ACCESS: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 1, 1];

/// The extensions that affect verification.
#[derive(Debug, Default)]
pub(crate) struct Extensions {
    pub basic_constraints: Option<BasicConstraints>,
    /// Whether the key usage lists some usages, but not `keyCertSign`.
    pub forbids_cert_sign: bool,
    /// The allowed extended key usages. Empty if the certificate is valid for every purpose.
    pub extended_key_usage: Vec<Oid>,
    pub alt_names: Option<AltNames>,
    pub name_constraints: Option<NameConstraints>,
    pub subject_key_id: Vec<u8>,
    pub authority_key_id: Vec<u8>,
    pub policies: BTreeSet<Oid>,
    /// Pairs of issuer policy and subject policy.
    pub policy_mappings: Vec<(Oid, Oid)>,
    pub require_explicit_policy: Option<i64>,
    pub inhibit_policy_mapping: Option<i64>,
    pub inhibit_any_policy: Option<i64>,
    /// Whether a critical extension was not understood, which makes the certificate unusable.
    pub has_unhandled_critical: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct BasicConstraints {
    pub is_ca: bool,
    /// The maximum number of intermediates below this certificate.
    pub max_path_len: Option<usize>,
}

/// The subject alternative names.
#[derive(Debug, Default)]
pub(crate) struct AltNames {
    /// The DER encoding of the extension's value.
    pub raw: Vec<u8>,
    pub dns: Vec<String>,
    pub ips: Vec<IpAddr>,
    pub emails: Vec<String>,
    pub uris: Vec<Uri>,
}

impl Extensions {
    /// Parses the contents of the `Extensions` sequence.
    ///
    /// # Errors
    /// An extension is malformed, repeated, or critical although RFC 5280 forbids that.
    pub(super) fn parse(list: Reader<'_>) -> Result<Extensions, String> {
        let list = list.repeat(|list| {
            let mut extension = list.sequence()?;
            let oid = extension.oid()?;
            let is_critical = extension.flag()?;
            let value = extension.expect(OCTET_STRING)?;
            Some((oid, is_critical, value))
        });

        let mut extensions = Extensions::default();
        let mut seen = BTreeSet::new();
        for (oid, is_critical, value) in list.ok_or("x509: malformed extension")? {
            let is_new = seen.insert(oid);
            if !is_new {
                return Err("x509: certificate contains duplicate extension".into());
            }

            let is_handled = extensions.add(oid, is_critical, value)?;
            extensions.has_unhandled_critical |= is_critical && !is_handled;
        }
        Ok(extensions)
    }

    /// Records one extension and returns whether all of it was understood.
    fn add(&mut self, oid: &[u8], is_critical: bool, value: Reader<'_>) -> Result<bool, String> {
        // Parse and store the extension. `parsed` is `None` if it is malformed. `[0x55, 29, n]`
        // encodes the OID 2.5.29.n.
        let mut is_handled = true;
        let (name, may_be_critical, parsed) = match oid {
            [0x55, 29, 14] => ("subject key identifier", false, self.set_subject_key_id(value)),
            [0x55, 29, 15] => ("key usage", true, self.set_key_usage(value)),
            [0x55, 29, 17] => {
                self.alt_names = AltNames::parse(value);
                is_handled = self.alt_names.as_ref().is_some_and(|names| !names.is_empty());
                ("subject alternative names", true, self.alt_names.as_ref().map(drop))
            }
            [0x55, 29, 19] => ("basic constraints", true, self.set_basic_constraints(value)),
            [0x55, 29, 30] => {
                self.name_constraints = NameConstraints::parse(value);
                is_handled =
                    self.name_constraints.as_ref().is_some_and(NameConstraints::is_understood);
                ("name constraints", true, self.name_constraints.as_ref().map(drop))
            }
            [0x55, 29, 31] => ("CRL distribution points", true, check_distribution_points(value)),
            [0x55, 29, 32] => ("certificate policies", true, self.set_policies(value)),
            [0x55, 29, 33] => ("policy mappings", true, self.set_policy_mappings(value)),
            [0x55, 29, 35] => ("authority key identifier", false, self.set_authority_key_id(value)),
            [0x55, 29, 36] => ("policy constraints", true, self.set_policy_constraints(value)),
            [0x55, 29, 37] => ("extended key usages", true, self.set_extended_key_usage(value)),
            [0x55, 29, 54] => ("inhibit any policy", true, self.set_inhibit_any_policy(value)),
            AUTHORITY_INFO_ACCESS => ("authority info access", false, check_info_access(value)),
            _ => return Ok(false),
        };

        if is_critical && !may_be_critical {
            return Err(format!("x509: {name} incorrectly marked critical"));
        }
        match parsed {
            Some(()) => Ok(is_handled),
            None => Err(format!("x509: invalid {name}")),
        }
    }

    fn set_subject_key_id(&mut self, mut value: Reader<'_>) -> Option<()> {
        self.subject_key_id = value.expect(OCTET_STRING)?.0.to_vec();
        Some(())
    }

    fn set_authority_key_id(&mut self, mut value: Reader<'_>) -> Option<()> {
        let key_id = value.sequence()?.optional(primitive(0))?;
        self.authority_key_id = key_id.unwrap_or_default().0.to_vec();
        Some(())
    }

    fn set_key_usage(&mut self, mut value: Reader<'_>) -> Option<()> {
        const KEY_CERT_SIGN: u8 = 0x04;
        let (bytes, _) = value.bits()?;
        let byte = |index: usize| bytes.get(index).copied().unwrap_or(0);

        // RFC 5280 defines nine key usage bits. Ignore any others.
        let has_any = byte(0) != 0 || byte(1) & 0x80 != 0;
        self.forbids_cert_sign = has_any && byte(0) & KEY_CERT_SIGN == 0;
        Some(())
    }

    fn set_basic_constraints(&mut self, mut value: Reader<'_>) -> Option<()> {
        let mut fields = value.sequence()?;
        let is_ca = fields.flag()?;
        let max_path_len = match optional_int64(&mut fields, INTEGER)? {
            Some(length) => Some(usize::try_from(length).ok()?),
            None => None,
        };

        self.basic_constraints = Some(BasicConstraints { is_ca, max_path_len });
        Some(())
    }

    fn set_extended_key_usage(&mut self, mut value: Reader<'_>) -> Option<()> {
        self.extended_key_usage =
            value.sequence()?.repeat(|list| list.oid().map(<[u8]>::to_vec))?;
        Some(())
    }

    fn set_policies(&mut self, mut value: Reader<'_>) -> Option<()> {
        let policies = value.sequence()?.repeat(|list| list.sequence()?.expect(OID))?;

        for Reader(oid) in policies {
            if !der::is_oid(oid) {
                return None;
            }
            let is_new = self.policies.insert(oid.to_vec());
            if !is_new {
                return None;
            }
        }
        Some(())
    }

    fn set_policy_mappings(&mut self, mut value: Reader<'_>) -> Option<()> {
        self.policy_mappings = value.sequence()?.repeat(|list| {
            let mut pair = list.sequence()?;
            let Reader(issuer_policy) = pair.expect(OID)?;
            let Reader(subject_policy) = pair.expect(OID)?;
            Some((issuer_policy.to_vec(), subject_policy.to_vec()))
        })?;
        Some(())
    }

    fn set_policy_constraints(&mut self, mut value: Reader<'_>) -> Option<()> {
        let mut fields = value.sequence()?;
        self.require_explicit_policy = optional_int64(&mut fields, primitive(0))?;
        self.inhibit_policy_mapping = optional_int64(&mut fields, primitive(1))?;
        Some(())
    }

    fn set_inhibit_any_policy(&mut self, mut value: Reader<'_>) -> Option<()> {
        self.inhibit_any_policy = Some(value.int64(INTEGER)?);
        Some(())
    }
}

fn optional_int64(fields: &mut Reader<'_>, tag: u8) -> Option<Option<i64>> {
    if fields.peek(tag) { fields.int64(tag).map(Some) } else { Some(None) }
}

fn check_distribution_points(mut value: Reader<'_>) -> Option<()> {
    value.sequence()?.repeat(|list| {
        let mut point = list.sequence()?;
        if let Some(mut name) = point.optional(constructed(0))? {
            let mut full_name = name.expect(constructed(0))?;
            while full_name.optional(URI)?.is_some() {}
        }
        Some(())
    })?;
    Some(())
}

fn check_info_access(mut value: Reader<'_>) -> Option<()> {
    value.sequence()?.repeat(|list| {
        let mut description = list.sequence()?;
        let _method = description.oid()?;
        let _location = description.optional(URI)?;
        Some(())
    })?;
    Some(())
}

/// Returns the text of an `IA5String`.
pub(super) fn parse_ia5_string(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| text.is_ascii())
}

/// Returns `false` for an IPv4 address in IPv6 form, which could evade a name constraint.
pub(super) fn is_unmapped(ip: &IpAddr) -> bool {
    ip.to_canonical() == *ip
}

/// Parses an IP address from 4 or 16 bytes.
pub(super) fn parse_ip(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

impl AltNames {
    fn parse(mut value: Reader<'_>) -> Option<AltNames> {
        let mut names = AltNames { raw: value.0.to_vec(), ..AltNames::default() };
        for (tag, name) in value.sequence()?.repeat(Reader::any)? {
            match tag {
                DNS => names.dns.push(parse_ia5_string(name)?.to_owned()),
                IP => names.ips.push(parse_ip(name).filter(is_unmapped)?),
                EMAIL => names.emails.push(parse_ia5_string(name)?.to_owned()),
                URI => names.uris.push(Uri::parse(parse_ia5_string(name)?)?),
                _ => {}
            }
        }
        Some(names)
    }

    fn is_empty(&self) -> bool {
        self.dns.is_empty() && self.ips.is_empty() && self.emails.is_empty() && self.uris.is_empty()
    }
}
