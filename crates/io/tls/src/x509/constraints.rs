//! Name constraints (RFC 5280, section 4.2.1.10), as Go applies them.
//!
//! Constraints cover the subject alternative names of every certificate below the CA. They do not
//! cover the subject.

use super::Certificate;
use super::der::{Reader, constructed};
use super::extensions::{AltNames, DNS, EMAIL, IP, URI, is_unmapped, parse_ia5_string, parse_ip};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The name constraints of one CA.
#[derive(Debug)]
pub(crate) struct NameConstraints {
    permitted: Subtrees,
    excluded: Subtrees,
}

#[derive(Debug, Default)]
struct Subtrees {
    dns: Domains,
    networks: Vec<Network>,
    mailboxes: BTreeSet<Mailbox>,
    email_domains: Domains,
    uri_domains: Domains,
    /// Whether there are constraints on other forms of names, such as directory names.
    has_unknown: bool,
}

/// Checks every certificate in `chain`, which starts with the leaf, against the constraints of
/// those above it.
///
/// # Errors
/// Returns Go's description of the first violation.
pub(super) fn check_chain(chain: &[&Certificate]) -> Result<(), String> {
    for (position, certificate) in chain.iter().enumerate() {
        let Some(names) = &certificate.extensions.alt_names else { continue };
        let issuers = &chain[position + 1..];
        for constraints in issuers.iter().filter_map(|ca| ca.extensions.name_constraints.as_ref()) {
            constraints.check(names)?;
        }
    }
    Ok(())
}

impl NameConstraints {
    pub(super) fn parse(mut value: Reader<'_>) -> Option<NameConstraints> {
        let mut fields = value.sequence()?;
        let permitted = fields.optional(constructed(0))?.unwrap_or_default();
        let excluded = fields.optional(constructed(1))?.unwrap_or_default();

        let has_trailing_data = !value.is_empty() || !fields.is_empty();
        let has_no_subtrees = permitted.is_empty() && excluded.is_empty();
        if has_trailing_data || has_no_subtrees {
            return None;
        }

        Some(NameConstraints {
            permitted: Subtrees::parse(permitted)?,
            excluded: Subtrees::parse(excluded)?,
        })
    }

    /// Returns whether all constraints can be enforced.
    pub(super) fn is_understood(&self) -> bool {
        !self.permitted.has_unknown && !self.excluded.has_unknown
    }

    /// Checks each of a certificate's alternative names, and returns the first violation.
    fn check(&self, names: &AltNames) -> Result<(), String> {
        // A URI without a domain or a malformed email address fails whatever the constraints are.
        let uri_domains =
            names.uris.iter().map(|uri| uri.domain()).collect::<Result<Vec<_>, _>>()?;
        let parse_mailbox = |email| {
            Mailbox::parse(email)
                .ok_or_else(|| format!("cannot parse rfc822Name {}", gocompat::quote(email)))
        };
        let mailboxes =
            names.emails.iter().map(|email| parse_mailbox(email)).collect::<Result<Vec<_>, _>>()?;

        for ip in &names.ips {
            self.check_ip(*ip)?;
        }
        for name in &names.dns {
            self.check_dns_name(name)?;
        }
        for (uri, domain) in names.uris.iter().zip(uri_domains) {
            self.check_uri(&uri.text, domain)?;
        }
        for mailbox in &mailboxes {
            self.check_mailbox(mailbox)?;
        }
        Ok(())
    }

    fn check_ip(&self, ip: IpAddr) -> Result<(), String> {
        let find = |subtrees: &Subtrees| {
            subtrees.networks.iter().find(|net| net.contains(ip)).map(Network::text)
        };

        let text = ip.to_string();
        let is_permitted = self.permitted.networks.is_empty() || find(&self.permitted).is_some();
        let exclusion = find(&self.excluded);
        check_name_allowed("IP address", &text, is_permitted, exclusion.as_deref())
    }

    fn check_dns_name(&self, name: &str) -> Result<(), String> {
        if !is_domain(name) {
            return Err(format!("x509: cannot parse dnsName {}", gocompat::quote(name)));
        }

        let is_permitted = self.permitted.dns.permits(name);
        let exclusion = self.excluded.dns.exclusion(name);
        check_name_allowed("DNS name", name, is_permitted, exclusion)
    }

    fn check_uri(&self, uri: &str, domain: &str) -> Result<(), String> {
        if !is_domain(domain) {
            return Err(format!(
                "x509: internal error: URI SAN {} failed to parse",
                gocompat::quote(uri)
            ));
        }

        let is_permitted = self.permitted.uri_domains.permits(domain);
        let exclusion = self.excluded.uri_domains.exclusion(domain);
        check_name_allowed("URI", uri, is_permitted, exclusion)
    }

    fn check_mailbox(&self, mailbox: &Mailbox) -> Result<(), String> {
        let NameConstraints { permitted, excluded } = self;
        let text = format!("{}@{}", mailbox.local, mailbox.domain);

        let permits_all = permitted.mailboxes.is_empty() && permitted.email_domains.is_empty();
        let is_permitted = permits_all
            || permitted.mailboxes.contains(mailbox)
            || permitted.email_domains.find(&mailbox.domain).is_some();

        let exclusion = if excluded.mailboxes.contains(mailbox) {
            Some(text.as_str())
        } else {
            excluded.email_domains.exclusion(&mailbox.domain)
        };
        check_name_allowed("email address", &text, is_permitted, exclusion)
    }
}

fn check_name_allowed(
    kind: &str,
    name: &str,
    is_permitted: bool,
    exclusion: Option<&str>,
) -> Result<(), String> {
    match (is_permitted, exclusion) {
        (true, None) => Ok(()),
        (false, _) => {
            Err(format!("{kind} {} is not permitted by any constraint", gocompat::quote(name)))
        }
        (true, Some(by)) => Err(format!(
            "{kind} {} is excluded by constraint {}",
            gocompat::quote(name),
            gocompat::quote(by)
        )),
    }
}

impl Subtrees {
    fn parse(list: Reader<'_>) -> Option<Subtrees> {
        let bases = list.repeat(|list| list.sequence()?.any())?;

        let mut subtrees = Subtrees::default();
        for (tag, base) in bases {
            match tag {
                DNS => subtrees.dns.insert(parse_ia5_string(base)?)?,
                IP => subtrees.networks.push(Network::parse(base)?),
                EMAIL if base.contains(&b'@') => {
                    let mailbox = Mailbox::parse(parse_ia5_string(base)?)?;
                    subtrees.mailboxes.insert(mailbox);
                }
                EMAIL => subtrees.email_domains.insert(parse_ia5_string(base)?)?,
                URI => {
                    let domain = parse_ia5_string(base)?;
                    if domain.parse::<IpAddr>().is_ok() {
                        return None;
                    }
                    subtrees.uri_domains.insert(domain)?;
                }
                _ => subtrees.has_unknown = true,
            }
        }
        Some(subtrees)
    }
}

/// Returns whether `name` is empty or consists of non-empty labels of visible ASCII characters.
pub(super) fn is_domain(name: &str) -> bool {
    name.is_empty()
        || name
            .split('.')
            .all(|label| !label.is_empty() && label.bytes().all(|b| b.is_ascii_graphic()))
}

/// Domain constraints. `example.com` covers that name and its subdomains, `.example.com` only the
/// subdomains, and the empty string every name.
#[derive(Debug, Default)]
struct Domains {
    /// The constraints as written, keyed by their lower-case form.
    constraints: BTreeMap<String, String>,
    /// The constraints in lower case, keyed by what follows their first label.
    by_parent: BTreeMap<String, String>,
}

impl Domains {
    /// Adds a constraint, or returns `None` if it is malformed.
    fn insert(&mut self, constraint: &str) -> Option<()> {
        let domain = constraint.strip_prefix('.').unwrap_or(constraint);
        if constraint == "." || !is_domain(domain) {
            return None;
        }

        let lower = constraint.to_ascii_lowercase();
        if let Some((_, parent)) = lower.split_once('.') {
            self.by_parent.insert(parent.to_owned(), lower.clone());
        }
        self.constraints.insert(lower, constraint.to_owned());
        Some(())
    }

    fn is_empty(&self) -> bool {
        self.constraints.is_empty()
    }

    /// Returns the widest constraint that covers `name`.
    fn find(&self, name: &str) -> Option<&str> {
        let name = name.to_ascii_lowercase();

        // Try the suffixes from shortest to longest: for `a.com`, "", "com", ".com" and "a.com".
        let boundaries = name.rmatch_indices('.').flat_map(|(dot, _)| [dot + 1, dot]);
        let mut starts = std::iter::once(name.len()).chain(boundaries).chain([0]);
        starts.find_map(|start| self.constraints.get(&name[start..])).map(String::as_str)
    }

    fn permits(&self, name: &str) -> bool {
        self.is_empty() || self.find(name).is_some()
    }

    /// Returns the constraint that excludes `name`. A wildcard is excluded if any name that it
    /// matches is.
    fn exclusion(&self, name: &str) -> Option<&str> {
        if let Some(constraint) = self.find(name) {
            return Some(constraint);
        }

        let (_, parent) = name.strip_prefix('*')?.split_once('.')?;
        self.by_parent.get(&parent.to_ascii_lowercase()).map(String::as_str)
    }
}

/// An IP address range.
#[derive(Debug)]
struct Network {
    address: IpAddr,
    /// The number of trailing bits that may differ from `address`.
    host_bits: u32,
}

impl Network {
    /// Parses an address followed by a mask of the same length.
    fn parse(bytes: &[u8]) -> Option<Network> {
        let (address, mask) = bytes.split_at(bytes.len() / 2);
        let address = parse_ip(address).filter(is_unmapped)?;
        let mask = parse_ip(mask)?;

        let host_bits = address_bit_count(mask) - address_as_u128(mask).count_ones();
        let is_contiguous = address_as_u128(mask).trailing_zeros() >= host_bits;
        if !is_contiguous || address.is_ipv4() != mask.is_ipv4() {
            return None;
        }
        Some(Network { address, host_bits })
    }

    fn contains(&self, ip: IpAddr) -> bool {
        if ip.is_ipv4() != self.address.is_ipv4() {
            return false;
        }

        let differing_bits = address_as_u128(ip) ^ address_as_u128(self.address);
        differing_bits.unbounded_shr(self.host_bits) == 0
    }

    fn text(&self) -> String {
        format!("{}/{}", self.address, address_bit_count(self.address) - self.host_bits)
    }
}

fn address_as_u128(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

fn address_bit_count(ip: IpAddr) -> u32 {
    if ip.is_ipv4() { 32 } else { 128 }
}

/// An email address (RFC 2821, section 4.1.2).
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Mailbox {
    /// The part before the `@`, with quotes and escapes removed.
    local: String,
    /// The part after the `@`, in lower case.
    domain: String,
}

impl Mailbox {
    fn parse(text: &str) -> Option<Mailbox> {
        let is_quoted = text.starts_with('"');
        let mut rest = text[usize::from(is_quoted)..].chars();

        // Read the local part and the `@` that ends it.
        let mut local = String::new();
        loop {
            let character = match (rest.next()?, is_quoted) {
                ('@', false) => break,
                ('"', true) if rest.next()? == '@' => break,
                ('\\', false) => rest.next()?,
                ('\\', true) => rest.next().filter(|c| !"\0\n\r".contains(*c))?,
                (c, false) if c.is_ascii_alphanumeric() || "!#$%&'*+-/=?^_`{|}~.".contains(c) => c,
                (c, true) if !"\0\t\n\r\"".contains(c) => c,
                _ => return None,
            };
            local.push(character);
        }

        let domain = rest.as_str();
        let is_local_valid = is_quoted || !local.split('.').any(str::is_empty);
        if !is_local_valid || !is_domain(domain) {
            return None;
        }
        Some(Mailbox { local, domain: domain.to_ascii_lowercase() })
    }
}
