//! The contents of one set of TLS files.

use crate::files::{CRL_MAX, Stamp, read_file, read_limited, stamp};
use crate::settings::Settings;
use crate::x509::{CertSummary, Certificate, Pool, Revoked};
use crate::{keys, pem};
use rustls::DistinguishedName;
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

/// Maximum size in bytes of the CA names in a certificate request. The whole message must fit in 64
/// KiB.
const HINTS_MAX: usize = 60_000;

/// Files that are loaded together, and independently of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part {
    ServerKeyPair,
    ClientKeyPair,
    TrustedCa,
    Crl,
}

impl Part {
    pub const ALL: [Part; 4] =
        [Part::ServerKeyPair, Part::ClientKeyPair, Part::TrustedCa, Part::Crl];

    /// Returns the metadata that reveals a change of this part's files.
    pub fn stamps(self, settings: &Settings) -> Vec<Stamp> {
        let files: &[&String] = match self {
            Part::ServerKeyPair => &[&settings.cert, &settings.key],
            Part::ClientKeyPair => &[&settings.client_cert, &settings.client_key],
            Part::TrustedCa => &[&settings.trusted_ca],
            Part::Crl => &[&settings.crl],
        };
        files.iter().filter(|file| !file.is_empty()).map(|file| stamp(file)).collect()
    }
}

/// Where PEM data comes from. It is displayed as its path or name.
#[derive(Clone, Copy)]
enum Input<'a> {
    File(&'a str),
    Memory { name: &'static str, text: &'a [u8] },
}

impl<'a> Input<'a> {
    fn new(path: &'a str, text: &'a [u8], name: &'static str) -> Input<'a> {
        if text.is_empty() { Input::File(path) } else { Input::Memory { name, text } }
    }

    fn read(self) -> Result<Vec<u8>, String> {
        match self {
            Input::File(path) => read_file(path),
            Input::Memory { text, .. } => Ok(text.to_vec()),
        }
    }
}

impl std::fmt::Display for Input<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Input::File(name) | Input::Memory { name, .. }) = *self;
        f.write_str(name)
    }
}

/// The loaded files of one [`Settings`].
#[derive(Clone, Debug, Default)]
pub(crate) struct Material {
    /// The certificate presented to clients.
    pub server_cert: Option<Arc<CertifiedKey>>,
    /// The certificate presented to servers, if it is another one.
    client_cert: Option<Arc<CertifiedKey>>,
    /// The trusted CAs, or `None` if no CA file is configured. The set may be empty.
    pub roots: Option<Arc<Roots>>,
    pub revoked: Option<Arc<Revoked>>,
    /// The earliest expiry in each certificate file.
    pub expiries: BTreeMap<Part, (String, SystemTime)>,
    /// Describes the last certificate that was skipped in each file, if there is one.
    pub skipped: BTreeMap<Part, String>,
}

/// The trusted certificates.
#[derive(Debug)]
pub(crate) struct Roots {
    pub pool: Pool,
    /// The CA names sent to clients so that they can choose a certificate. Empty means any CA.
    pub hints: Vec<DistinguishedName>,
}

impl Material {
    /// Reads every file that `settings` names.
    ///
    /// # Errors
    /// A file is unreadable or malformed, or a key does not match its certificate. The message
    /// names the file.
    pub fn read(settings: &Settings) -> Result<Material, String> {
        let mut material = Material::default();
        for part in Part::ALL {
            material.load(part, settings)?;
        }
        Ok(material)
    }

    /// Reads the files of one `part`, if `settings` names any.
    ///
    /// # Errors
    /// See [`Material::read`]. Nothing has changed then.
    pub fn load(&mut self, part: Part, settings: &Settings) -> Result<(), String> {
        let Settings { cert, key, client_cert, client_key, trusted_ca, crl, pem, .. } = settings;

        match part {
            Part::ServerKeyPair => {
                let cert = Input::new(cert, &pem.cert, "pem.cert");
                let key = Input::new(key, &pem.key, "pem.key");
                self.server_cert = self.load_key_pair(part, cert, key)?;
            }
            Part::ClientKeyPair => {
                let cert = Input::File(client_cert);
                self.client_cert = self.load_key_pair(part, cert, Input::File(client_key))?;
            }
            Part::TrustedCa if !trusted_ca.is_empty() || !pem.trusted_ca.is_empty() => {
                let input = Input::new(trusted_ca, &pem.trusted_ca, "pem.trusted_ca");
                let text = input.read()?;
                let roots = Roots::parse(&text).map_err(|e| format!("{input}: {e}"))?;
                self.record_skipped(part, input, &text);
                self.record_expiry(part, input, roots.pool.certificates());
                self.roots = Some(Arc::new(roots));
            }
            Part::Crl if !crl.is_empty() => {
                let bytes = read_limited(crl, CRL_MAX)?;
                let revoked = Revoked::parse(&bytes).map_err(|e| format!("{crl}: {e}"))?;
                self.revoked = Some(Arc::new(revoked));
            }
            Part::TrustedCa | Part::Crl => {}
        }
        Ok(())
    }

    /// Returns the certificate that is presented to servers.
    pub fn client_cert(&self) -> Option<&Arc<CertifiedKey>> {
        self.client_cert.as_ref().or(self.server_cert.as_ref())
    }

    /// Loads a certificate chain and its key like Go's `tls.LoadX509KeyPair`. Returns `None` if
    /// `cert` is empty.
    fn load_key_pair(
        &mut self,
        part: Part,
        cert: Input,
        key: Input,
    ) -> Result<Option<Arc<CertifiedKey>>, String> {
        if matches!(cert, Input::File("")) {
            return Ok(None);
        }

        let cert_text = cert.read()?;
        let (leaf, chain) = parse_chain(&cert_text, cert)?;

        let text = key.read()?;
        let block = find_private_key(&text, key)?;
        let signer = keys::signing_key(&block.der)
            .map_err(|e| format!("tls: failed to parse private key ({key}): {e}"))?;

        let public = leaf
            .key
            .as_ref()
            .ok_or_else(|| format!("tls: unknown public key algorithm ({cert})"))?;
        if signer.public_key().as_deref() != Some(public.spki()) {
            return Err(format!(
                "tls: private key does not match public key (of {key} and {cert})"
            ));
        }

        let issuers: Vec<_> =
            chain[1..].iter().filter_map(|der| Certificate::parse(der).ok()).collect();
        self.record_expiry(part, cert, issuers.iter().chain([&leaf]));
        self.record_skipped(part, cert, &cert_text);

        Ok(Some(Arc::new(CertifiedKey::new(chain, signer))))
    }

    fn record_skipped(&mut self, part: Part, file: Input, text: &[u8]) {
        self.skipped.remove(&part);

        if let Some(line) = pem::skipped_lines(text, "CERTIFICATE").last() {
            let problem = format!("skipping the certificate at line {line} of {file}");
            self.skipped.insert(part, problem);
        }
    }

    fn record_expiry<'a>(
        &mut self,
        part: Part,
        file: Input,
        certificates: impl Iterator<Item = &'a Certificate>,
    ) {
        if let Some(earliest) = certificates.min_by_key(|certificate| certificate.not_after) {
            self.expiries.insert(part, (file.to_string(), earliest.summary().not_after));
        }
    }
}

impl Roots {
    /// Parses a CA bundle like etcd's `tlsutil.NewCertPool`: every PEM block must be a certificate,
    /// whatever its label.
    ///
    /// # Errors
    /// A block is not a valid certificate.
    pub fn parse(text: &[u8]) -> Result<Roots, String> {
        let certificates = pem::blocks(text).zip(1..).map(|(block, number)| {
            Certificate::parse(&block.der)
                .map_err(|e| format!("{e} (PEM block {number}, {})", gocompat::quote(&block.label)))
        });
        Ok(Roots::new(certificates.collect::<Result<_, _>>()?))
    }

    pub fn new(pool: Pool) -> Roots {
        // Each name is sent with a two-byte length prefix.
        let hint_bytes: usize = pool.subjects().map(|subject| 2 + subject.len()).sum();
        let hints = if hint_bytes <= HINTS_MAX {
            pool.subjects().map(|subject| subject.to_vec().into()).collect()
        } else {
            Vec::new()
        };

        Roots { pool, hints }
    }

    /// Loads the operating system's CAs, skipping those that cannot be parsed. As in Go, their
    /// names are not sent to clients.
    ///
    /// # Errors
    /// The system has none.
    pub fn system() -> Result<Roots, String> {
        let found = rustls_native_certs::load_native_certs().certs;
        let pool: Pool = found.iter().filter_map(|der| Certificate::parse(der).ok()).collect();
        if pool.is_empty() {
            return Err(
                "x509: no system root certificates available: specify a trusted CA file".into()
            );
        }

        Ok(Roots { pool, hints: Vec::new() })
    }
}

/// Returns the first private key in `text`, the PEM contents of `file`, or Go's error message.
fn find_private_key(text: &[u8], file: Input) -> Result<pem::Block, String> {
    let is_key = |label: &str| label == "PRIVATE KEY" || label.ends_with(" PRIVATE KEY");
    if let Some(block) = pem::blocks(text).find(|block| is_key(&block.label)) {
        return Ok(block);
    }

    Err(match pem::blocks(text).next() {
        None => format!("tls: failed to find any PEM data in key input ({file})"),
        Some(block) if block.label == "CERTIFICATE" => format!(
            "tls: found a certificate rather than a key in the PEM for the private key ({file})"
        ),
        Some(_) => format!(
            "tls: failed to find PEM block with type ending in \"PRIVATE KEY\" in key input \
             ({file})"
        ),
    })
}

/// Returns the first certificate in a file, parsed, and all of its certificates in DER.
fn parse_chain(
    text: &[u8],
    file: Input,
) -> Result<(Certificate, Vec<CertificateDer<'static>>), String> {
    let certificates = pem::blocks(text).filter(|block| block.label == "CERTIFICATE");
    let chain: Vec<CertificateDer<'static>> = certificates.map(|block| block.der.into()).collect();

    let leaf = chain.first().ok_or_else(|| match pem::blocks(text).next() {
        None => format!("tls: failed to find any PEM data in certificate input ({file})"),
        Some(block) if block.label.ends_with("PRIVATE KEY") => format!(
            "tls: failed to find certificate PEM data in certificate input, but did find a \
             private key; PEM inputs may have been switched ({file})"
        ),
        Some(_) => {
            format!("tls: failed to find \"CERTIFICATE\" PEM block in certificate input ({file})")
        }
    })?;

    let leaf = Certificate::parse(leaf).map_err(|e| format!("{file}: {e}"))?;
    Ok((leaf, chain))
}

/// Returns a summary of the first certificate in a PEM file.
///
/// # Errors
/// The file is unreadable or does not start with a valid certificate.
pub fn read_cert_summary(file: &str) -> Result<CertSummary, String> {
    let (leaf, _) = parse_chain(&read_file(file)?, Input::File(file))?;
    Ok(leaf.summary())
}

/// Checks that the first certificate in a PEM file is valid for `host`.
///
/// # Errors
/// It is not, or the file is unreadable or does not start with a valid certificate.
pub fn check_cert_host(file: &str, host: &str) -> Result<(), String> {
    let (leaf, _) = parse_chain(&read_file(file)?, Input::File(file))?;
    leaf.verify_hostname(host)
}
