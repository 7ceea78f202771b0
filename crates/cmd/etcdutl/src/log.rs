//! Logs to standard error in zap's console format: time, level, caller, message and fields,
//! separated by tabs.

/// Logs a message at level `info`. The values in `fields` must already be JSON-encoded.
pub fn info(caller: &str, message: &str, fields: &[(&str, String)]) {
    line("info", caller, message, fields);
}

/// Logs a message at level `warn`.
pub fn warn(caller: &str, message: &str, fields: &[(&str, String)]) {
    line("warn", caller, message, fields);
}

/// Logs a message at level `error`, without the stack trace that Go's etcdutl adds.
pub fn error(caller: &str, message: &str, fields: &[(&str, String)]) {
    line("error", caller, message, fields);
}

fn line(level: &str, caller: &str, message: &str, fields: &[(&str, String)]) {
    let now = jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ");
    let fields: Vec<String> =
        fields.iter().map(|(name, value)| format!("\"{name}\": {value}")).collect();
    let fields =
        if fields.is_empty() { String::new() } else { format!("\t{{{}}}", fields.join(", ")) };

    cli::eprint_line(format!("{now}\t{level}\t{caller}\t{message}{fields}"));
}
