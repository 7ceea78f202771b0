//! Generates the etcdctl man page from the command tree.

use crate::commands::PROGRAM;
use cli::manual::{Page, manual};

const PAGE: Page = Page {
    about: "command line client for etcd",
    description: &[
        "Reads, writes and watches keys, manages leases, locks and elections, and administers the \
         members, snapshots, alarms, users and roles of a running cluster. Use etcdutl to operate \
         on the files of a stopped member.",
        "Endpoints are tried in turn. Options may come before or after the command. Put -- before \
         an argument that starts with a hyphen.",
    ],
    environment: &[
        (
            "ETCDCTL_*",
            "Each global option can be set by an environment variable: ETCDCTL_ followed by the \
             option name in upper case, with - replaced by _. An example is ETCDCTL_ENDPOINTS. \
             The command line takes precedence.",
        ),
        ("ETCDCTL_API", "Obsolete. Only API version 3 is supported."),
    ],
    exit: &[
        ("0", "Success."),
        (
            "1",
            "The cluster rejected the request or was not reached in time, or the command line is \
             invalid.",
        ),
        (
            "2",
            "The client could not be created, for example because there are no endpoints or \
             authentication failed.",
        ),
        (
            "3",
            "Invalid input to txn or watch, or check perf or check datascale found existing keys \
             under its --prefix.",
        ),
        ("4", "Unsupported output format or sort order."),
        ("5", "The server canceled a watch, or a snapshot could not be saved."),
        ("128", "Invalid arguments."),
    ],
    see_also: &["etcd", "etcdutl"],
};

/// Returns the contents of the man page `etcdctl.1`.
pub fn page() -> String {
    manual(&PROGRAM, env!("CARGO_PKG_VERSION"), &PAGE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn man_page_is_up_to_date() {
        let path =
            std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/man/etcdctl.1");
        let committed = std::fs::read_to_string(path).unwrap_or_default();

        assert!(committed == page(), "docs/man/etcdctl.1 is stale: run `cargo xtask docs`");
        for usage in
            ["get [options] <key> [range_end]", "lease grant <ttl>", "member add", "user passwd"]
        {
            assert!(committed.contains(&format!(".SS etcdctl {usage}")), "{usage}");
        }
    }
}
