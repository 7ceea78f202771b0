//! Regenerates the documents that are derived from the flag table, for `xtask docs`. With
//! `--check`, only reports stale files.

use oxetcd_server::config::documents::DOCUMENTS;
use std::path::Path;
use std::process::ExitCode;

fn main() -> ExitCode {
    let is_check_only = std::env::args().nth(1).as_deref() == Some("--check");
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");

    let mut has_stale_file = false;
    for (path, generate) in DOCUMENTS {
        let generated = generate();
        if std::fs::read_to_string(root.join(path)).ok().as_ref() == Some(&generated) {
            continue;
        }

        if is_check_only {
            eprintln!("{path} is stale: run `cargo xtask docs`");
            has_stale_file = true;
        } else if let Err(e) = std::fs::write(root.join(path), generated) {
            eprintln!("{path}: {e}");
            has_stale_file = true;
        }
    }

    if has_stale_file { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}
