//! Generates the etcdutl man page from the command tree.

use crate::PROGRAM;
use cli::manual::{Page, manual};

const PAGE: Page = Page {
    about: "offline administration tool for etcd data files",
    description: &[
        "Operates on database snapshots and on the files of stopped members. It restores and \
         inspects snapshots, defragments, migrates and hashes data directories, inspects database \
         pages, recovers a cluster that has lost its quorum, and resets the root password. The \
         shadow command reads beside a running member; otherwise use etcdctl for a running cluster.",
        "A command waits up to --timeout for the database file lock, and fails if a server still \
         holds it. Read-only commands do not modify any file. Progress is logged to standard \
         error.",
    ],
    environment: &[(
        "ETCD_VERIFY",
        "If set to all, storage_wal or assert, commands verify the data that they created or \
         changed before reporting success.",
    )],
    exit: &[
        ("0", "Success."),
        (
            "1",
            "An invalid file, an I/O error or an invalid command line. Standard error gives the \
             reason.",
        ),
        ("3", "A shadow has found no unexplained difference, but has not compared the whole log."),
        ("4", "Unsupported output format."),
        ("128", "Invalid arguments."),
    ],
    see_also: &["etcd", "etcdctl"],
};

/// Returns the contents of the man page `etcdutl.1`.
pub fn page() -> String {
    manual(&PROGRAM, env!("CARGO_PKG_VERSION"), &PAGE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn man_page_is_up_to_date() {
        let path =
            std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/man/etcdutl.1");
        let committed = std::fs::read_to_string(path).unwrap_or_default();

        assert!(committed == page(), "docs/man/etcdutl.1 is stale: run `cargo xtask docs`");
        for usage in
            ["snapshot restore <filename>", "bbolt check", "auth reset\\-root", "recover <data"]
        {
            assert!(committed.contains(&format!(".SS etcdutl {usage}")), "{usage}");
        }
    }
}
