//! Generates the etcdctl and etcdutl man pages for `xtask docs`. With `--check`, only reports stale
//! pages.

use std::path::Path;
use std::process::ExitCode;

/// A man page's path in the repository and the function that generates it.
type Page = (&'static str, fn() -> String);

const PAGES: [Page; 2] = [
    ("docs/man/etcdctl.1", etcdctl::documents::page),
    ("docs/man/etcdutl.1", etcdutl::documents::page),
];

fn main() -> ExitCode {
    let check = std::env::args().nth(1).as_deref() == Some("--check");
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");

    let mut stale = false;
    for (path, generate) in PAGES {
        let fresh = generate();
        let committed = std::fs::read_to_string(root.join(path));
        if committed.is_ok_and(|committed| committed == fresh) {
            continue;
        }

        if check {
            eprintln!("{path} is stale: run `cargo xtask docs`");
            stale = true;
        } else if let Err(e) = std::fs::write(root.join(path), fresh) {
            eprintln!("{path}: {e}");
            stale = true;
        }
    }

    if stale { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}
