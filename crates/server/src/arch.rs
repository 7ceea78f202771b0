//! Go's names for CPU architectures, and the startup check that the architecture is supported.

use crate::logging::{Level, LogRecord};

/// Architectures on which etcd runs without `ETCD_UNSUPPORTED_ARCH` (etcd `checkSupportArch`).
const SUPPORTED: [&str; 4] = ["amd64", "arm64", "ppc64le", "s390x"];

/// Returns the architecture of this binary as a `GOARCH` value.
pub fn current() -> &'static str {
    go_name(std::env::consts::ARCH, cfg!(target_endian = "little"))
}

fn go_name(arch: &'static str, little_endian: bool) -> &'static str {
    match (arch, little_endian) {
        ("x86_64", _) => "amd64",
        ("aarch64", _) => "arm64",
        ("x86", _) => "386",
        ("powerpc64", true) => "ppc64le",
        ("powerpc64", false) => "ppc64",
        ("loongarch64", _) => "loong64",
        (other, _) => other,
    }
}

/// Checks that etcd may run on `arch`, given the value of `ETCD_UNSUPPORTED_ARCH`. Returns a log
/// record if the architecture is allowed only because of that variable.
///
/// # Errors
/// Returns the record to log if the architecture is unsupported and the variable does not name it.
pub fn check(arch: &str, variable: Option<&str>) -> Result<Option<LogRecord>, LogRecord> {
    if SUPPORTED.contains(&arch) {
        return Ok(None);
    }

    if variable == Some(arch) {
        let text = "running etcd on unsupported architecture since ETCD_UNSUPPORTED_ARCH is set";
        return Ok(Some(LogRecord::new(Level::Info, text).with_str("arch", arch)));
    }

    let text =
        "Refusing to run etcd on unsupported architecture since ETCD_UNSUPPORTED_ARCH is not set";
    Err(LogRecord::new(Level::Error, text).with_str("arch", arch))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_arch_requires_matching_env_var() {
        for arch in SUPPORTED {
            assert_eq!(check(arch, None), Ok(None));
        }

        let record = check("riscv64", Some("riscv64")).unwrap().unwrap();
        assert!(record.message.starts_with("running etcd on unsupported architecture"));

        for variable in [None, Some("arm"), Some("")] {
            let refused = check("riscv64", variable).unwrap_err();
            assert!(refused.message.starts_with("Refusing to run etcd"), "{variable:?}");
        }
    }

    #[test]
    fn arch_names_match_goarch() {
        assert_eq!(go_name("x86_64", true), "amd64");
        assert_eq!(go_name("powerpc64", true), "ppc64le");
        assert_eq!(go_name("powerpc64", false), "ppc64");
        assert_eq!(go_name("riscv64", true), "riscv64");
    }
}
