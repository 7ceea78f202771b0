//! Writes the files that libFuzzer starts from.

use crate::{TARGETS, Target};
use std::path::Path;
use std::{fs, io};

/// Limits of lengths and counters. Random mutations rarely produce their encodings.
const BOUNDARY_VALUES: [u64; 6] =
    [65_535, 1 << 31, (1 << 32) - 1, (1 << 63) - 1, 1 << 63, u64::MAX];

/// Writes `TARGET/inputs/*` and `TARGET/dictionary` under `dir` for every target.
///
/// # Errors
/// Fails if a file cannot be written.
pub fn export_seeds(dir: &Path) -> io::Result<()> {
    for target in TARGETS {
        let dir = dir.join(target.name);
        fs::create_dir_all(dir.join("inputs"))?;
        fs::write(dir.join("dictionary"), dictionary(target))?;

        let inputs = (target.corpus)().into_iter().chain(target.regressions());
        for (n, input) in inputs.enumerate() {
            fs::write(dir.join(format!("inputs/{n:03}")), input)?;
        }
    }
    Ok(())
}

/// Returns the target's tokens and the boundary values in the format of libFuzzer's `-dict`.
fn dictionary(target: &Target) -> String {
    let mut tokens: Vec<Vec<u8>> = target.dictionary.iter().map(|&token| token.into()).collect();
    for value in BOUNDARY_VALUES {
        let mut varint = Vec::new();
        prost::encoding::encode_varint(value, &mut varint);
        tokens.push(varint);
        tokens.push(value.to_le_bytes().into());
        tokens.push(value.to_be_bytes().into());
        tokens.push(value.to_string().into());
    }

    let mut text = String::new();
    for token in tokens.iter().filter(|token| !token.is_empty()) {
        let escaped: String = token.iter().map(|byte| format!("\\x{byte:02x}")).collect();
        text += &format!("\"{escaped}\"\n");
    }
    text
}
