//! Redacts passwords in command-line flags before they appear in logs or on debug pages.

/// The placeholder for a redacted secret.
const HIDDEN: &str = "***";

/// Returns the command-line arguments of this process, with secrets redacted.
pub fn command_line() -> Vec<String> {
    without_secrets(std::env::args_os().map(|word| word.to_string_lossy().into_owned()))
}

/// Returns a flag's value with any secret redacted. `flag` is the name without leading dashes.
pub fn shown(flag: &str, value: &str) -> String {
    match value.split_once(':') {
        _ if flag.contains("password") => HIDDEN.to_owned(),
        // The value has the form `name:password`.
        Some((name, _)) if flag == "discovery-user" => format!("{name}:{HIDDEN}"),
        _ => value.to_owned(),
    }
}

fn without_secrets(words: impl Iterator<Item = String>) -> Vec<String> {
    // The previous flag, if its value is the next argument.
    let mut before: Option<String> = None;
    let one = |word: String| {
        if let Some(flag) = before.take() {
            return shown(&flag, &word);
        }
        let Some(flag) = word.strip_prefix("--").or_else(|| word.strip_prefix('-')) else { return word };
        match flag.split_once('=') {
            Some((name, value)) => format!("{}{}", &word[..word.len() - value.len()], shown(name, value)),
            None => {
                before = Some(flag.to_owned());
                word
            }
        }
    };
    words.map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_not_among_the_words_that_are_shown() {
        for (given, expected) in [
            ("etcd --name m1 --discovery-password=secret", "etcd --name m1 --discovery-password=***"),
            ("etcd -discovery-password secret -name m1", "etcd -discovery-password *** -name m1"),
            ("etcd --discovery-user=bob:secret", "etcd --discovery-user=bob:***"),
            ("etcd --discovery-user bob:secret --debug", "etcd --discovery-user bob:*** --debug"),
            ("etcd --discovery-user=bob", "etcd --discovery-user=bob"),
            ("etcd --listen-peer-urls=http://a:1", "etcd --listen-peer-urls=http://a:1"),
        ] {
            assert_eq!(without_secrets(given.split(' ').map(str::to_owned)).join(" "), expected);
        }
    }
}
