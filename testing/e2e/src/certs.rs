//! Generates CA, certificate, key and CRL files for tests.

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SerialNumber,
};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

const DAY: Duration = Duration::from_secs(86_400);
/// Next certificate serial number. Serial numbers are unique within the test process.
static NEXT_SERIAL: AtomicU64 = AtomicU64::new(1000);

/// A test CA. Its own certificate is stored as `<name>.crt` in its directory.
#[derive(Debug)]
pub struct TestCa {
    dir: PathBuf,
    file: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

/// The file paths of an issued certificate and its private key, and the certificate's serial
/// number.
#[derive(Clone, Debug)]
pub struct CertPair {
    pub cert: PathBuf,
    pub key: PathBuf,
    pub serial: u64,
}

/// Extended key usage of a certificate: server authentication, client authentication, or both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertUsage {
    Server,
    Client,
    Both,
}

/// Parameters of a certificate to issue. `hosts` are DNS names or IP addresses.
#[derive(Clone, Debug)]
pub struct CertSpec<'a> {
    pub name: &'a str,
    pub common_name: &'a str,
    pub hosts: &'a [&'a str],
    pub purpose: CertUsage,
    /// Whether to issue a certificate that has already expired.
    pub expired: bool,
    /// Overrides the start and end of the validity period, in days relative to now.
    pub days: Option<(i64, i64)>,
    /// Whether to set `CA:TRUE` on the certificate, although it is used as a leaf.
    pub is_ca: bool,
}

impl<'a> CertSpec<'a> {
    /// Describes a certificate that is valid for both server and client authentication.
    pub fn both(name: &'a str, common_name: &'a str, hosts: &'a [&'a str]) -> CertSpec<'a> {
        CertSpec {
            name,
            common_name,
            hosts,
            purpose: CertUsage::Both,
            expired: false,
            days: None,
            is_ca: false,
        }
    }

    /// Describes a certificate that is valid for client authentication only.
    pub fn client(name: &'a str, common_name: &'a str) -> CertSpec<'a> {
        CertSpec { purpose: CertUsage::Client, ..CertSpec::both(name, common_name, &[]) }
    }
}

impl TestCa {
    /// Creates a self-signed CA with `CA:TRUE` and key usages, as kubeadm does.
    pub fn new(dir: &Path, name: &str) -> TestCa {
        let mut params = base_params(name, &[]);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![
            KeyUsagePurpose::DigitalSignature,
            KeyUsagePurpose::KeyEncipherment,
            KeyUsagePurpose::KeyCertSign,
            KeyUsagePurpose::CrlSign,
        ];
        let key = KeyPair::generate().expect("failed to generate a key pair");
        let cert = params.self_signed(&key).expect("failed to self-sign the CA certificate");
        let file = dir.join(format!("{name}.crt"));
        write_atomically(&file, cert.pem().as_bytes());
        TestCa { dir: dir.to_owned(), file, issuer: Issuer::new(params, key) }
    }

    /// Returns the path of the CA certificate.
    pub fn file(&self) -> String {
        self.file.display().to_string()
    }

    /// Issues a certificate and writes `<name>.crt` and `<name>.key`, replacing existing files.
    pub fn issue(&self, spec: &CertSpec<'_>) -> CertPair {
        let serial = NEXT_SERIAL.fetch_add(1, Ordering::Relaxed);
        let mut params = base_params(spec.common_name, spec.hosts);
        params.serial_number = Some(SerialNumber::from(serial));
        if spec.expired {
            params.not_after = (SystemTime::now() - DAY).into();
        }
        if let Some((from, to)) = spec.days {
            (params.not_before, params.not_after) = (in_days(from).into(), in_days(to).into());
        }
        if spec.is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        params.key_usages =
            vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
        params.extended_key_usages = match spec.purpose {
            CertUsage::Server => vec![ExtendedKeyUsagePurpose::ServerAuth],
            CertUsage::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
            CertUsage::Both => {
                vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth]
            }
        };
        let key_pair = KeyPair::generate().expect("failed to generate a key pair");
        let signed =
            params.signed_by(&key_pair, &self.issuer).expect("failed to sign the certificate");
        let (cert, key) = (
            self.dir.join(format!("{}.crt", spec.name)),
            self.dir.join(format!("{}.key", spec.name)),
        );
        write_atomically(&key, key_pair.serialize_pem().as_bytes());
        write_atomically(&cert, signed.pem().as_bytes());
        CertPair { cert, key, serial }
    }

    /// Writes a certificate revocation list to `<name>.crl`, replacing an existing file. Uses DER,
    /// the only encoding that Go etcd reads.
    pub fn revoke(&self, name: &str, revoked: &[&CertPair]) -> PathBuf {
        let to_entry = |pair: &&CertPair| RevokedCertParams {
            serial_number: SerialNumber::from(pair.serial),
            revocation_time: SystemTime::now().into(),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: SystemTime::now().into(),
            next_update: (SystemTime::now() + 30 * DAY).into(),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: revoked.iter().map(to_entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let file = self.dir.join(format!("{name}.crl"));
        write_atomically(
            &file,
            list.signed_by(&self.issuer).expect("failed to sign the CRL").der(),
        );
        file
    }
}

impl CertPair {
    /// Returns two command-line flags that pass this certificate and its private key to a program.
    /// `cert` and `key` are the flag names, for example `cert-file` and `key-file`.
    pub fn flags(&self, cert: &str, key: &str) -> [String; 2] {
        [format!("--{cert}={}", self.cert.display()), format!("--{key}={}", self.key.display())]
    }
}

fn base_params(common_name: &str, hosts: &[&str]) -> CertificateParams {
    let names = hosts.iter().map(|host| (*host).to_owned());
    let (uris, hosts): (Vec<String>, Vec<String>) = names.partition(|name| name.contains("://"));

    let mut params =
        CertificateParams::new(hosts).expect("hosts should be DNS names or IP addresses");
    for uri in uris {
        let uri = uri.try_into().expect("a URI should be ASCII");
        params.subject_alt_names.push(rcgen::SanType::URI(uri));
    }

    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.not_before = (SystemTime::now() - 2 * DAY).into();
    params.not_after = (SystemTime::now() + 365 * DAY).into();
    params
}

fn in_days(days: i64) -> SystemTime {
    let distance = DAY * u32::try_from(days.unsigned_abs()).expect("day count should fit in u32");
    if days < 0 { SystemTime::now() - distance } else { SystemTime::now() + distance }
}

/// Replaces `file` atomically, so that a server never reads a partially written file.
fn write_atomically(file: &Path, bytes: &[u8]) {
    let temp_path = file.with_extension("new");
    std::fs::write(&temp_path, bytes).expect("failed to write to the test directory");
    std::fs::rename(&temp_path, file).expect("failed to rename a file in the test directory");
}
