//! PEM decoding with the tolerance of Go's `encoding/pem`: text between blocks and damaged blocks
//! are skipped, and headers inside a block are ignored.

use base64::Engine as _;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};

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
}

impl std::fmt::Debug for Block {
    /// Omits the contents, which may be a private key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Block").field("label", &self.label).finish_non_exhaustive()
    }
}

/// Returns the well-formed blocks in `text`, in order.
pub fn blocks(text: &[u8]) -> impl Iterator<Item = Block> {
    // The label and the base64 text so far of the block being read.
    let mut open: Option<(&[u8], Vec<u8>)> = None;

    let lines = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_end);
    lines.filter_map(move |line| {
        if let Some(rest) = line.strip_prefix(b"-----BEGIN ") {
            open = rest.strip_suffix(b"-----").map(|label| (label, Vec::new()));
        } else if let Some(rest) = line.strip_prefix(b"-----END ") {
            let (label, body) = open.take()?;
            if rest.strip_suffix(b"-----") != Some(label) {
                return None;
            }

            return Some(Block {
                label: String::from_utf8_lossy(label).into_owned(),
                der: BASE64.decode(body).ok()?,
            });
        } else if let Some((_, body)) = &mut open {
            let is_header = body.is_empty() && line.contains(&b':');
            if !is_header {
                body.extend(line.iter().filter(|byte| !b" \t\r".contains(byte)));
            }
        }
        None
    })
}
