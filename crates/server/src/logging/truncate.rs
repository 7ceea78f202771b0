//! Limits the size of log fields, because clients choose the contents of some. With compression, a
//! request of 1 KB carries a user name or key of 1 MB. Sizes are measured after JSON escaping.

use serde_json::Value;

/// Number of bytes of a field that are always logged.
const FIELD_BYTES_MIN: usize = 512;
/// Maximum length of a field in bytes.
const FIELD_BYTES_MAX: usize = 64 << 10;
/// Total bytes per minute by which fields may exceed [`FIELD_BYTES_MIN`]: enough for a few examples
/// of the largest requests.
const EXTRA_BYTES_PER_MINUTE: usize = 4 * FIELD_BYTES_MAX;

/// The allowance for long fields.
#[derive(Default)]
pub struct Truncator {
    minute: i64,
    extra_bytes: usize,
}

impl Truncator {
    /// Truncates a field that is logged at Unix time `second`. A truncated list becomes a string.
    pub fn truncate(&mut self, second: i64, field: &mut Value) {
        let minute = second / 60;
        if self.minute != minute {
            *self = Truncator { minute, extra_bytes: 0 };
        }

        let shortened = match &*field {
            Value::String(text) => self.shorten(text),
            Value::Array(_) | Value::Object(_) => self.shorten(&field.to_string()),
            _ => None,
        };
        if let Some(text) = shortened {
            *field = Value::String(text);
        }
    }

    /// Charges `text` to the allowance. Returns its replacement if it does not fit.
    fn shorten(&mut self, text: &str) -> Option<String> {
        let available = FIELD_BYTES_MIN + EXTRA_BYTES_PER_MINUTE - self.extra_bytes;
        let limit = available.min(FIELD_BYTES_MAX);

        let mut bytes = 0;
        let mut shortened = None;
        for (at, character) in text.char_indices() {
            bytes += escaped_len(character);
            if bytes > limit {
                shortened =
                    Some(format!("{}... (truncated from {} bytes)", &text[..at], text.len()));
                break;
            }
        }

        self.extra_bytes += limit.min(bytes).saturating_sub(FIELD_BYTES_MIN);
        shortened
    }
}

/// Returns the maximum length of `character` in a JSON string.
fn escaped_len(character: char) -> usize {
    match character {
        '"' | '\\' => 2,
        '\0'..='\x1f' => 6,
        _ => character.len_utf8(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_fields_share_an_allowance_per_minute() {
        const NOTE_BYTES: usize = 50;
        let fields = [
            Value::from("\0".repeat(20_000)),
            Value::from("€".repeat(30_000)),
            Value::from(vec!["name"; 20_000]),
        ];

        for field in fields {
            let mut truncator = Truncator::default();
            let mut logged_bytes = |second: i64| {
                let mut field = field.clone();
                truncator.truncate(second, &mut field);
                field.to_string().len()
            };

            for second in 0..5 {
                assert!(logged_bytes(second) < FIELD_BYTES_MAX + NOTE_BYTES);
            }
            assert!(logged_bytes(59).abs_diff(FIELD_BYTES_MIN) < NOTE_BYTES);
            assert!(logged_bytes(60).abs_diff(FIELD_BYTES_MAX) < NOTE_BYTES);
        }
    }
}
