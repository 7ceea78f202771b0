//! Formats names, sizes, times and tables for people.

pub use cli::advice::shell_quoted;
pub use cli::masked;
use std::time::Duration;

/// Maximum number of characters that [`printable`] keeps.
const NAME_CHARS_MAX: usize = 60;

/// Returns the start of a name, [`masked`].
pub fn printable(name: &[u8]) -> String {
    masked(&String::from_iter(String::from_utf8_lossy(name).chars().take(NAME_CHARS_MAX)))
}

/// Returns `bytes` with escapes for all but printable ASCII, or for all bytes if `is_hex` is set.
pub fn escaped(bytes: &[u8], is_hex: bool) -> String {
    if is_hex {
        return bytes.iter().flat_map(|byte| gocompat::hex_escape(*byte)).map(char::from).collect();
    }
    bytes.escape_ascii().to_string()
}

/// Formats a number of bytes, such as `2.1 GB`.
pub fn size(bytes: i64) -> String {
    gocompat::format_bytes(u64::try_from(bytes).unwrap_or(0))
}

/// Formats a duration with one unit, such as `45 s` or `3 min`.
pub fn age(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// Pads each column to its widest cell and separates columns with two spaces.
pub fn aligned(rows: &[Vec<String>]) -> String {
    let width =
        |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..rows[0].len()).map(width).collect();

    let line = |row: &Vec<String>| {
        let cells: Vec<String> =
            row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        cells.join("  ").trim_end().to_owned() + "\n"
    };
    rows.iter().map(line).collect()
}

/// Returns the command that tells a stopped member the new peer URLs of the members with these IDs.
pub fn readdress_command<'a>(moved: impl Iterator<Item = (u64, &'a [String])>) -> String {
    let pairs = moved.flat_map(|(id, urls)| urls.iter().map(move |url| format!("{id:x}={url}")));
    let list = Vec::from_iter(pairs).join(",");
    format!("etcdutl readdress {} --data-dir DIR", shell_quoted(&list))
}
