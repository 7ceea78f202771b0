//! Parses durations in more forms than Go accepts.

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// Parses a Go duration, or a whole number of days such as `7d`, into nanoseconds.
///
/// # Errors
/// Returns Go's message for any other text.
pub fn parse_duration(text: &str) -> Result<i64, String> {
    match text.strip_suffix('d').and_then(|days| days.parse::<u16>().ok()) {
        Some(days) => gocompat::parse_duration(&format!("{}h", 24 * u32::from(days))),
        None => gocompat::parse_duration(text),
    }
}

/// Returns the seconds of a positive duration, or `None` for any other text. A fraction is rounded
/// up, so that a TTL never ends early.
pub fn duration_seconds(text: &str) -> Option<i64> {
    let nanos = parse_duration(text).ok().filter(|nanos| *nanos > 0)?;
    Some(nanos.cast_unsigned().div_ceil(NANOS_PER_SECOND).cast_signed())
}
