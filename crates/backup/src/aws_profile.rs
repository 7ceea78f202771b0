//! Reads a profile from AWS's shared credentials file.
//!
//! Without static keys, requests are made as the machine's role. A mistake in the file or in the
//! profile's name must therefore be an error, and not an empty profile.

use std::path::{Path, PathBuf};

/// The profile to use if none is named. Only then may it be missing.
const DEFAULT: &str = "default";

/// The names, in lower case, and the values of a profile's settings.
type Settings = Vec<(String, String)>;

/// Returns the settings of the profile `named` in `file`, or else in the default file under `home`.
///
/// # Errors
/// The file is unreadable or invalid, or lacks the profile or its keys. No message
/// quotes its contents.
pub fn load(file: Option<PathBuf>, home: &Path, named: Option<&str>) -> Result<Settings, String> {
    let profile = named.unwrap_or(DEFAULT);
    let is_default_file = file.is_none();
    let path = file.unwrap_or_else(|| home.join(".aws/credentials"));
    let failed = |e: String| format!("cannot use the AWS credentials file {}: {e}", path.display());

    let bytes = match std::fs::read(&path) {
        // A service may not even be allowed to look into its home directory.
        Err(_) if is_default_file && !path.exists() => Vec::new(),
        read => read.map_err(|e| failed(e.to_string()))?,
    };
    let text = crate::utf8(&bytes).map_err(|e| failed(e.to_string()))?;

    let settings = match parse(text, profile).map_err(failed)? {
        Some(settings) => settings,
        None if named.is_none() && (is_default_file || text.is_empty()) => Settings::new(),
        None => {
            let problem = format!("found no profile [{profile}]; correct AWS_PROFILE or the file");
            return Err(failed(problem));
        }
    };

    let has = |prefix: &str| settings.iter().any(|(key, _)| key.starts_with(prefix));
    let names_identity = named.is_some()
        || ["aws_access_key_id", "role_arn", "credential_", "sso_"].map(has).contains(&true);
    let has_key = settings.iter().any(|(key, id)| key == "aws_access_key_id" && !id.is_empty());
    if names_identity && !has_key {
        return Err(failed(format!(
            "the profile [{profile}] has no aws_access_key_id, and its other sources of credentials \
             are not supported; to use the machine's role, unset AWS_PROFILE and set \
             AWS_SHARED_CREDENTIALS_FILE=/dev/null"
        )));
    }
    Ok(settings)
}

/// Returns the settings of `profile`, or `None` if `text` has no such section.
fn parse(text: &str, profile: &str) -> Result<Option<Settings>, String> {
    let mut settings = None;
    let mut section = None;

    for (number, line) in (1..).zip(text.lines()) {
        let line = without_comment(line).trim();
        if line.is_empty() {
            continue;
        }
        let invalid = || format!("line {number} is neither a [profile] nor a key=value in one");

        if let Some(header) = line.strip_prefix('[') {
            section = Some(header.strip_suffix(']').ok_or_else(invalid)?.trim());
            if section == Some(profile) {
                settings.get_or_insert_with(Settings::new);
            }
            continue;
        }

        let (key, value) = line.split_once(['=', ':']).ok_or_else(invalid)?;
        if section.ok_or_else(invalid)? == profile {
            let setting = (key.trim().to_ascii_lowercase(), value.trim().to_owned());
            settings.get_or_insert_default().push(setting);
        }
    }
    Ok(settings)
}

/// Removes a comment, which begins with `#` or `;` anywhere but inside a word.
fn without_comment(line: &str) -> &str {
    let mut candidates = line.match_indices(['#', ';']).map(|(at, _)| &line[..at]);
    let before = candidates.find(|text| {
        let is_header = text.trim_start().starts_with('[') && text.ends_with(']');
        text.is_empty() || text.ends_with([' ', '\t']) || is_header
    });
    before.unwrap_or(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load_bytes(bytes: &[u8], profile: Option<&str>) -> Result<Settings, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        load(Some(file.path().into()), Path::new("/unused"), profile)
    }

    #[test]
    fn profile_is_found_however_the_file_is_written() {
        for text in [
            "[default]\nkey=other\n[prod]\nkey=a#b=\n[test]\nkey=other",
            "[prod] # comment\nkey = a#b= ; comment\n",
            "; comment\n\n[ prod ]#comment\n  KEY: a#b=\n",
            "\u{feff}[prod]\r\nkey=a#b=\r\n",
        ] {
            let expected = vec![("aws_access_key_id".to_owned(), "a#b=".to_owned())];
            let text = text.replace("key", "aws_access_key_id").replace("KEY", "AWS_ACCESS_KEY_ID");
            assert_eq!(load_bytes(text.as_bytes(), Some("prod")), Ok(expected), "{text:?}");
        }
    }

    #[test]
    fn mistakes_are_errors_that_quote_no_secret() {
        for (bytes, profile, cause) in [
            (&b"[prod]\nkey=secret"[..], Some("prdo"), "found no profile [prdo]"),
            (b"[prod]\nregion=secret", Some("prod"), "has no aws_access_key_id"),
            (b"[default]\nregion=secret", Some(DEFAULT), "has no aws_access_key_id"),
            (b"[default]\naws_access_key_id=", None, "has no aws_access_key_id"),
            (b"[default]\nrole_arn=secret", None, "has no aws_access_key_id"),
            (b"# caf\xe9\n[default]\nkey=secret", None, "save it as UTF-8"),
            (b"[\0d\0", None, "save it as UTF-8"),
            (b"[default\nkey=secret", None, "line 1 "),
            (b"key=secret", None, "line 1 "),
            (b"[default]\nkey secret", None, "line 2 "),
        ] {
            let error = load_bytes(bytes, profile).unwrap_err();
            assert!(error.contains(cause) && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn only_the_defaults_may_be_missing() {
        let dir = tempfile::tempdir().unwrap();
        let home = dir.path();

        assert_eq!(load(None, home, None), Ok(Vec::new()));
        assert_eq!(load_bytes(b"", None), Ok(Vec::new()));
        assert!(load_bytes(b"[prod]\nkey=secret", None).is_err());

        assert!(load(None, home, Some("prod")).is_err());
        assert!(load(Some(home.join("missing")), home, None).is_err());

        std::fs::create_dir_all(home.join(".aws/credentials")).unwrap();
        assert!(load(None, home, None).is_err(), "the default file is unreadable");
    }
}
