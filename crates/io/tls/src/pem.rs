//! PEM decoding with the tolerance of Go's `encoding/pem`: text between blocks and damaged blocks
//! are skipped, and headers inside a block are ignored.

use base64::Engine as _;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use std::collections::BTreeSet;

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

/// One PEM block.
#[derive(PartialEq, Eq)]
pub struct Block {
    /// The text after `BEGIN`, such as `CERTIFICATE`.
    pub label: String,
    /// The decoded contents.
    pub der: Vec<u8>,
    /// The number of the line with `BEGIN`, counted from 1.
    pub line: usize,
}

impl std::fmt::Debug for Block {
    /// Omits the contents, which may be a private key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Block").field("label", &self.label).finish_non_exhaustive()
    }
}

/// Returns the well-formed blocks in `text`, in order.
pub fn blocks(text: &[u8]) -> impl Iterator<Item = Block> {
    // The first line, the label and the base64 text so far of the block being read.
    let mut open: Option<(usize, &[u8], Vec<u8>)> = None;

    lines(text).filter_map(move |(number, line)| {
        if let Some(rest) = line.strip_prefix(b"-----BEGIN ") {
            open = rest.strip_suffix(b"-----").map(|label| (number, label, Vec::new()));
        } else if let Some(rest) = line.strip_prefix(b"-----END ") {
            let (line, label, body) = open.take()?;
            if rest.strip_suffix(b"-----") != Some(label) {
                return None;
            }

            return Some(Block {
                label: String::from_utf8_lossy(label).into_owned(),
                der: BASE64.decode(body).ok()?,
                line,
            });
        } else if let Some((_, _, body)) = &mut open {
            let is_header = body.is_empty() && line.contains(&b':');
            if !is_header {
                body.extend(line.iter().filter(|byte| !b" \t\r".contains(byte)));
            }
        }
        None
    })
}

/// Returns the lines that begin a block with `label` which [`blocks`] skips, unless they are
/// commented out.
pub(crate) fn skipped_lines(text: &[u8], label: &str) -> Vec<usize> {
    let read = BTreeSet::from_iter(blocks(text).map(|block| block.line));
    let marker = format!("-----BEGIN {label}");
    let is_skipped = |(number, line): &(usize, &[u8])| {
        let line = String::from_utf8_lossy(line);
        line.contains(&marker) && !line.trim_start().starts_with('#') && !read.contains(number)
    };
    lines(text).filter(is_skipped).map(|(number, _)| number).collect()
}

fn lines(text: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    (1..).zip(text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_end))
}

#[cfg(test)]
mod tests {
    #[test]
    fn skipped_blocks_are_found_unless_they_are_commented_out() {
        let block = "-----BEGIN A-----\nAAAA\n-----END A-----\n";

        for (text, lines) in [
            (format!("{block}text\r\n{}", block.replace('\n', "\r\n")), &[][..]),
            (format!("{block} # {block}"), &[]),
            (format!("{block}  {block}"), &[4]),
            (format!("\u{feff}{block}{block}"), &[1]),
            (format!("{}{block}", block.trim_end()), &[1, 3]),
            (format!("{}{block}", block.replace("AAAA", "A!")), &[1]),
        ] {
            assert_eq!(super::skipped_lines(text.as_bytes(), "A"), lines, "{text}");
        }
    }
}
