//! The version numbers that the server reports, and version parsing.

/// The etcd version that this build implements, as reported by Status, `/version`, `--version` and
/// metrics.
pub const SERVER: &str = "3.7.5";
/// The cluster version (`major.minor.0`) chosen when all members run this release.
pub const CLUSTER: &str = "3.7.0";
/// The oldest cluster version that this server is compatible with.
pub const MIN_CLUSTER: &str = "3.0.0";
/// The storage schema version that this build writes to `meta/storageVersion`.
pub const STORAGE: &str = "3.7.0";

/// A `major.minor.patch` version as etcd prints and compares it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    pub major: u64,
    pub minor: u64,
    pub patch: u64,
}

impl Version {
    /// Parses `x.y.z` or `x.y`; any pre-release suffix after `-` or `+` is dropped.
    pub fn parse(text: &str) -> Option<Version> {
        let core = text.split(['-', '+']).next()?;
        let mut parts = core.split('.').map(|p| p.parse::<u64>().ok());

        let major = parts.next()??;
        let minor = parts.next()??;
        let patch = parts.next().unwrap_or(Some(0))?;
        if parts.next().is_some() {
            return None;
        }

        Some(Version { major, minor, patch })
    }
}

impl std::fmt::Display for Version {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

#[cfg(test)]
mod tests {
    use super::Version;

    #[test]
    fn parses_semantic_versions() {
        assert_eq!(Version::parse("3.7.5").unwrap().to_string(), "3.7.5");
        assert_eq!(Version::parse("3.6").unwrap().to_string(), "3.6.0");
        assert_eq!(Version::parse("3.7.0-rc.1").unwrap().to_string(), "3.7.0");

        assert!(
            Version::parse("3").is_none()
                && Version::parse("a.b").is_none()
                && Version::parse("1.2.3.4").is_none()
        );
    }
}
