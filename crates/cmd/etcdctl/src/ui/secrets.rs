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
        || has_url_password(value)
        || contains(value, b"PRIVATE KEY")
}

fn is_secret_name(name: &[u8]) -> bool {
    SECRET_WORDS.iter().any(|word| contains(name, word.as_bytes()))
}

/// Returns the words that are followed by a separator or a closing quote, as field names are in
/// JSON, YAML, TOML, XML and environment files.
fn field_names(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    let is_in_name = |byte: &u8| byte.is_ascii_alphanumeric() || b"_-.".contains(byte);
    let mut runs = value.chunk_by(move |a, b| is_in_name(a) == is_in_name(b)).peekable();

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
