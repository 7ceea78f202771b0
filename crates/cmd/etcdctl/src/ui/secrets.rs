//! Guesses which values are secrets, so that the console does not show or export them by accident.
//!
//! One list of words applies to keys and to the field names inside values. It errs toward hiding,
//! because the user can reveal a value, but cannot take back one that was shown.

use super::keys::contains;

/// Words that mark a name as that of a secret, wherever they occur in it and in any ASCII case.
const SECRET_WORDS: [&str; 12] = [
    "secret",
    "password",
    "passwd",
    "passphrase",
    "token",
    "credential",
    "private",
    "apikey",
    "api_key",
    "api-key",
    ".key",
    "key-data",
];

/// Returns whether `value`, which is stored under `key`, looks like a secret or like it has one.
pub fn may_be_secret(key: &[u8], value: &[u8]) -> bool {
    is_secret_name(key)
        || field_names(value).any(is_secret_name)
        || has_secret_setting(value)
        || has_url_password(value)
        || has_dsn_password(value)
        || contains(value, b"PRIVATE KEY")
}

fn is_secret_name(name: &[u8]) -> bool {
    SECRET_WORDS.iter().any(|word| contains(name, word.as_bytes()))
}

fn is_in_name(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || b"_-.".contains(byte)
}

/// Returns the words that are followed by a separator or a closing quote, as field names are in
/// JSON, YAML, TOML, XML and environment files.
fn field_names(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut runs = value.chunk_by(|a, b| is_in_name(a) == is_in_name(b)).peekable();

    std::iter::from_fn(move || {
        loop {
            let run = runs.next()?;
            let following = runs.peek()?.iter().find(|byte| !b" \t\\".contains(byte));
            if following.is_some_and(|byte| b":=>\"'".contains(byte)) {
                return Some(run);
            }
        }
    })
}

/// Returns whether `value` names a secret without a separator after the name: as a flag, such as
/// `--password pw`, or as the value of a field `name` or `key`, such as `name: DB_PASSWORD`.
fn has_secret_setting(value: &[u8]) -> bool {
    let is_label =
        |word: &[u8]| word.eq_ignore_ascii_case(b"name") || word.eq_ignore_ascii_case(b"key");

    // The two runs before the current one: a word, and what separates it from this word.
    let mut label: &[u8] = b"";
    let mut separator: &[u8] = b"";
    for run in value.chunk_by(|a, b| is_in_name(a) == is_in_name(b)) {
        let is_labeled = is_label(label) && separator.iter().any(|byte| b":=>".contains(byte));
        if (is_labeled || run.starts_with(b"-")) && is_secret_name(run) {
            return true;
        }
        label = std::mem::replace(&mut separator, run);
    }
    false
}

/// Returns whether `value` has a data source name of Go's MySQL driver with a password, as in
/// `user:password@tcp(host)/db` or `user:password@/db`.
fn has_dsn_password(value: &[u8]) -> bool {
    let mut words = value.split(|byte| *byte == b'"' || byte.is_ascii_whitespace());

    words.any(|word| {
        let Some(colon) = word.iter().position(|byte| *byte == b':') else { return false };
        let mut addresses = word[colon..].split(|byte| *byte == b'@').skip(1);
        addresses.any(|address| {
            let after_protocol = address.iter().find(|byte| !byte.is_ascii_alphanumeric());
            address.starts_with(b"/") || after_protocol == Some(&b'(')
        })
    })
}

/// Returns whether `value` has a URL of the form `scheme://user:password@host`.
fn has_url_password(value: &[u8]) -> bool {
    let ends_authority = |byte: &u8| b"/\"".contains(byte) || byte.is_ascii_whitespace();
    let mut separators = value.windows(3).enumerate().filter(|(_, window)| *window == b"://");

    separators.any(|(start, separator)| {
        let rest = &value[start + separator.len()..];
        let authority = rest.split(ends_authority).next().unwrap_or_default();
        let user_end = authority.iter().rposition(|byte| *byte == b'@');
        user_end.is_some_and(|end| authority[..end].contains(&b':'))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_and_data_source_names_with_secrets_are_hidden() {
        for value in [
            "env:\n- name: DB_PASSWORD\n  value: pw",
            "- value: pw\n  Key: api_key",
            "app:pw@tcp(db:3306)/app",
            "dsn: app:p@w@unix(/run/mysql.sock)/app",
            "app:pw@/app",
            "mysql --password pw",
            "args:\n- -db.password\n- pw",
        ] {
            assert!(may_be_secret(b"k", value.as_bytes()), "{value}");
        }
    }

    #[test]
    fn similar_values_without_secrets_are_shown() {
        for value in [
            "env:\n- name: DB_HOST\n  value: db",
            "Give each name a password of its own",
            "the key token is sent",
            "app@tcp(db:3306)/app",
            r#"{"dsn":"app@tcp(db:3306)/app"}"#,
            "mailto:ops@example.com (on call)",
            "mysql --user app",
        ] {
            assert!(!may_be_secret(b"k", value.as_bytes()), "{value}");
        }
    }
}
