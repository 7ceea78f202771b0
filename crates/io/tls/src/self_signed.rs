//! Self-signed certificates for `--auto-tls`, generated on first startup and then reused (etcd
//! `transport.SelfCert`).

use crate::Pem;
use rcgen::{
    CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P521_SHA512,
};
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// Maximum validity in years, because X.509 encodes the expiry year in four digits.
const YEARS_MAX: u64 = 5000;

/// Paths of a self-signed certificate and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SelfSignedCert {
    pub cert: PathBuf,
    pub key: PathBuf,
}

impl SelfSignedCert {
    fn in_dir(dir: &Path) -> SelfSignedCert {
        SelfSignedCert { cert: dir.join("cert.pem"), key: dir.join("key.pem") }
    }

    /// Returns whether both files have contents.
    fn exist(&self) -> bool {
        [&self.cert, &self.key].iter().all(|path| path.metadata().is_ok_and(|file| file.len() > 0))
    }
}

/// Returns the paths of `cert.pem` and `key.pem` in `dir`. If either is missing or empty, generates
/// a certificate for `hosts` (names or IP addresses, without ports) that is valid for `years`.
///
/// # Errors
/// Fails if `years` is out of range or the files cannot be created.
pub fn self_signed_cert(
    dir: &Path,
    hosts: &[String],
    years: u64,
) -> Result<SelfSignedCert, String> {
    check_validity(years)?;

    let failed = |e: std::io::Error| {
        format!(
            "failed to create a self-signed certificate in {}: {}",
            dir.display(),
            gocompat::format_os_error(&e)
        )
    };
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed)?;
    let dir = dir.canonicalize().map_err(failed)?;

    let files = SelfSignedCert::in_dir(&dir);
    if files.exist() {
        return Ok(files);
    }
    let (cert, key) = generate(hosts, years)?;

    // The certificate is empty until the key is written, so that a crash cannot leave a pair that
    // does not match.
    write(&files.cert, 0o666, "").map_err(failed)?;
    write(&files.key, 0o600, &key).map_err(failed)?;
    write(&files.cert, 0o666, &cert).map_err(failed)?;
    tracing::info!(path = %files.cert.display(), "created cert file");
    tracing::info!(path = %files.key.display(), "created key file");

    Ok(files)
}

/// Like [`self_signed_cert`], but returns the contents of the files, and creates none.
///
/// # Errors
/// Fails if `years` is invalid, or an existing file cannot be read.
pub fn self_signed_pem(dir: &Path, hosts: &[String], years: u64) -> Result<Pem, String> {
    check_validity(years)?;

    let files = SelfSignedCert::in_dir(dir);
    if !files.exist() {
        let (cert, key) = generate(hosts, years)?;
        return Ok(Pem { cert: cert.into(), key: key.into(), ..Pem::default() });
    }

    let read = |path: &Path| {
        let failed = |e| format!("open {}: {}", path.display(), gocompat::format_os_error(&e));
        std::fs::read(path).map_err(failed)
    };
    Ok(Pem { cert: read(&files.cert)?, key: read(&files.key)?, ..Pem::default() })
}

fn check_validity(years: u64) -> Result<(), String> {
    if years == 0 {
        return Err("selfSignedCertValidity is invalid,it should be greater than 0".into());
    }
    if years > YEARS_MAX {
        return Err(format!("--self-signed-cert-validity={years} is more than {YEARS_MAX} years"));
    }
    Ok(())
}

/// Returns a new certificate and its key, as PEM.
fn generate(hosts: &[String], years: u64) -> Result<(String, String), String> {
    let not_after = SystemTime::now() + YEAR * u32::try_from(years).unwrap_or(u32::MAX);
    tracing::warn!(
        "certificate-validity-bound-not-after" = crate::errors::format_time(not_after),
        "automatically generate certificates"
    );

    sign(hosts, not_after).map_err(|e| format!("failed to generate a self-signed certificate: {e}"))
}

fn sign(hosts: &[String], not_after: SystemTime) -> Result<(String, String), rcgen::Error> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P521_SHA512)?;
    let hosts: Vec<String> = hosts.iter().filter(|host| !host.is_empty()).cloned().collect();

    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "etcd");
    params.not_before = SystemTime::now().into();
    params.not_after = not_after.into();
    params.key_usages = vec![KeyUsagePurpose::KeyEncipherment, KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];

    let cert = params.self_signed(&key)?;
    Ok((cert.pem(), key.serialize_pem()))
}

fn write(path: &Path, mode: u32, text: &str) -> std::io::Result<()> {
    let mut file: File =
        OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}
