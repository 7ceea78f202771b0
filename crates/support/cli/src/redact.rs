//! Redacts passwords in command-line flags before they appear in logs or on debug pages.

/// The placeholder for a redacted secret.
const REDACTED: &str = "***";

/// Returns the command-line arguments of this process, with secrets redacted.
pub fn command_line() -> Vec<String> {
    redact_args(std::env::args_os().map(|arg| arg.to_string_lossy().into_owned()))
}

/// Returns a flag's value with any secret redacted. `flag` is the name without leading dashes.
pub fn redact_flag_value(flag: &str, value: &str) -> String {
    match value.split_once(':') {
        _ if flag.contains("password") => REDACTED.to_owned(),
        // Validation rejects these, but only after they have been logged.
        _ if value.contains("AGE-SECRET-KEY") => REDACTED.to_owned(),
        _ if ["backup-url", "restore-url"].contains(&flag) && value.contains(['@', '?']) => {
            REDACTED.to_owned()
        }
        // `--discovery-user` may be given as `name:password`. Keep the name and redact the
        // password.
        Some((name, _)) if flag == "discovery-user" => format!("{name}:{REDACTED}"),
        _ => value.to_owned(),
    }
}

/// Returns the command-line arguments with passwords redacted. Each argument is checked both as
/// `--flag=value` and as the value of the preceding flag, because this function does not know which
/// flags take a value.
fn redact_args(args: impl Iterator<Item = String>) -> Vec<String> {
    let mut redacted_args = Vec::new();
    let mut previous_flag = String::new();
    for arg in args {
        let flag = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')).unwrap_or_default();
        let (redacted, bare_flag) = match flag.split_once('=') {
            Some((name, value)) => {
                let prefix = &arg[..arg.len() - value.len()];
                (format!("{prefix}{}", redact_flag_value(name, value)), "")
            }
            None => (arg.clone(), flag),
        };

        redacted_args.push(redact_flag_value(&previous_flag, &redacted));
        previous_flag = bare_flag.to_owned();
    }
    redacted_args
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_redacted() {
        for (given, expected) in [
            (
                "etcd --name m1 --discovery-password=secret",
                "etcd --name m1 --discovery-password=***",
            ),
            ("etcd -discovery-password secret -name m1", "etcd -discovery-password *** -name m1"),
            ("etcd --discovery-user=bob:secret", "etcd --discovery-user=bob:***"),
            ("etcd --discovery-user bob:secret --debug", "etcd --discovery-user bob:*** --debug"),
            ("etcd --discovery-user=bob", "etcd --discovery-user=bob"),
            ("etcd --listen-peer-urls=http://a:1", "etcd --listen-peer-urls=http://a:1"),
        ] {
            assert_eq!(redact_args(given.split(' ').map(str::to_owned)).join(" "), expected);
        }
    }

    #[test]
    fn passwords_are_redacted_after_a_flag_without_a_value() {
        for given in [
            "etcd --enable-pprof --discovery-password=secret",
            "etcd --enable-pprof --discovery-password secret --name m1",
            "etcd -enable-pprof -discovery-user bob:secret",
            "etcd --discovery-user --discovery-password=secret",
            "etcd --discovery-user --discovery-password secret",
        ] {
            let redacted = redact_args(given.split(' ').map(str::to_owned)).join(" ");
            assert_eq!(redacted, given.replace("secret", REDACTED));
        }
    }
}
