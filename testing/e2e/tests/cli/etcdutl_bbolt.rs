//! Compares `etcdutl bbolt` with Go's `bbolt` on intact and corrupted databases written by both
//! servers. The comparisons require `OXETCD_REFERENCE`.

use crate::tools::{ToolOutput, our_etcdctl, our_etcdutl, run_tool, split_args};
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::temp::TempDir;
use std::path::Path;

/// Populates a server and stops it. The returned directory has its data directory in `data` and a
/// copy of its backend in `db`.
fn create_fixture(label: &str, server: &Path) -> TempDir {
    let dir = TempDir::new(label);
    let launch = Launch::new(server, &dir.join("data"));
    let server = launch.with_flags(&["--bcrypt-cost=4"]).start();
    let etcdctl = |line: &str| {
        let line = format!("--endpoints={} {line}", server.client_address());
        let output = run_tool(&our_etcdctl(), dir.path(), &[], &split_args(&line), b"");
        assert_eq!(output.code, Some(0), "{line}: {output:?}");
    };
    (0..30).for_each(|n| etcdctl(&format!("put key{} value{n}", n % 7)));
    // Fill several leaf pages with a few keys each.
    (0..14).for_each(|n| etcdctl(&format!("put wide{n} {}", "x".repeat(900))));
    etcdctl(&format!("put large {}", "0123456789abcdef".repeat(900)));
    for line in [
        "lease grant 1000",
        "del key3",
        "compaction 12 --physical",
        "role add reader",
        "role grant-permission reader read a b",
        "role grant-permission reader readwrite '' --prefix",
        "user add root:secret",
        "user add alice --no-password",
        "user grant-role root root",
        "user grant-role alice reader",
        "auth enable",
    ] {
        etcdctl(line);
    }
    server.stop();
    std::fs::copy(dir.join("data/member/snap/db"), dir.join("db"))
        .expect("failed to copy the file");
    dir
}

/// Returns Go's tools and two fixtures, one written by Go etcd and one by oxetcd.
fn create_fixtures() -> Option<(Reference, Vec<TempDir>)> {
    let reference = Reference::find()?;
    let fixtures = vec![
        create_fixture("bbolt-go", &reference.program("3.7", "etcd")),
        create_fixture("bbolt-ours", &oxetcd_binary()),
    ];
    Some((reference, fixtures))
}

fn run(program: &Path, dir: &TempDir, line: &str) -> ToolOutput {
    run_tool(program, dir.path(), &[], &split_args(line), b"")
}

/// Returns the parts of the output that are compared: exit code, stdout and the first line of
/// stderr.
fn comparable(output: &ToolOutput) -> (Option<i32>, String, String) {
    // Correct a typo in the output of the reference `bbolt` version.
    let out = output.out.replace("Prining", "Printing");
    (output.code, out, output.err.lines().next().unwrap_or_default().to_owned())
}

#[test]
fn bbolt_output_matches_go() {
    oxetcd_e2e::long_test!();
    let Some((reference, fixtures)) = create_fixtures() else { return };
    let go = reference.tool("bbolt");
    let mut equal = 0;
    for dir in &fixtures {
        let mut lines: Vec<String> = [
            "info db",
            "info no-such-file",
            "info",
            "buckets db",
            "check db",
            "check db --from-page 1",
            "check db --from-page 99999",
            "keys db",
            "keys db auth",
            "keys db no-such-bucket",
            "get db meta",
            "get db meta no-such-key",
            "get db meta zz --parse-format hex",
            "get db meta abc --parse-format hex",
            "get db meta 7465726d --parse-format hex",
            "get db meta term --parse-format foo",
            "inspect db",
            "pages db",
            "page db",
            "page db --all",
            "page db --all 1",
            "page db 0 1 2 3 4 5 6 9999999",
            "page db x",
            "page-item db 4 0 --key-only --value-only",
            "page-item db x 0",
            "dump db 0 1 3",
            "dump db 9999999",
            "dump db",
            "stats db",
            "stats db auth",
            "stats db a b",
            "--no-such-flag",
        ]
        .map(str::to_owned)
        .to_vec();
        for format in ["auto", "hex", "ascii-encoded", "bytes", "redacted", "foo"] {
            lines.push(format!("keys db key --format {format}"));
            lines.push(format!("get db meta term --format {format}"));
            lines.push(format!("page db --all --format-value {format}"));
        }
        // Skip `check --from-page` on free pages. They hold stale data with dangling references, so
        // the tools may report different errors.
        let pages = run(&go, dir, "pages db").out;
        let is_free = |page: u32| {
            let mut rows = pages.lines().map(|row| row.split_whitespace().collect::<Vec<_>>());
            rows.any(|row| {
                row.first() == Some(&page.to_string().as_str()) && row.get(1) == Some(&"free")
            })
        };
        for page in 2..8 {
            if !is_free(page) {
                lines.push(format!("check db --from-page {page}"));
            }
            lines.push(format!("page-item db {page} 0"));
            lines.push(format!("page-item db {page} 2 --key-only"));
            lines.push(format!("page-item db {page} 9999 --value-only"));
        }
        for line in lines {
            let go_result = run(&go, dir, &line);
            let ours = run(&our_etcdutl(), dir, &format!("bbolt {line}"));
            // Go's `bbolt` panics on a page ID that points into another page's overflow.
            if go_result.out.starts_with("panic: assertion failed: Page expected to be") {
                assert!(
                    ours.code == go_result.code && ours.out.contains("unexpected Page id"),
                    "bbolt {line}: {ours:?}"
                );
                continue;
            }
            assert_eq!(comparable(&go_result), comparable(&ours), "bbolt {line}");
            equal += 1;
        }
    }
    println!("bbolt: {equal} equal command lines");
}

/// Compacted files are not byte-identical to Go's, so they cannot be compared directly.
#[test]
fn bbolt_reads_go_freelists_and_go_reads_compacted_files() {
    oxetcd_e2e::long_test!();
    let Some((reference, fixtures)) = create_fixtures() else { return };
    let go = reference.tool("bbolt");
    for dir in &fixtures {
        let succeeds = |program: &Path, line: &str| {
            let output = run(program, dir, line);
            assert_eq!(output.code, Some(0), "{line}: {output:?}");
            output.out
        };
        let ours = our_etcdutl();
        succeeds(&go, "surgery freelist rebuild db --output listed");
        assert!(succeeds(&go, "pages listed").contains("freelist"));
        assert_eq!(succeeds(&go, "pages listed"), succeeds(&ours, "bbolt pages listed"));
        assert_eq!(succeeds(&ours, "bbolt check listed"), "OK\n");

        assert!(succeeds(&ours, "bbolt compact -o small db").contains(" bytes (gain="));
        assert_eq!(succeeds(&go, "check small"), "OK\n");
        assert_eq!(succeeds(&go, "keys small key -f hex"), succeeds(&go, "keys db key -f hex"));
        let again = run(&ours, dir, "bbolt compact -o small db");
        assert!(again.code == Some(1) && again.err.contains("bucket already exists"), "{again:?}");
        std::fs::write(dir.join("empty"), "").expect("failed to write the file");
        succeeds(&ours, "bbolt compact -o empty db");
        assert_eq!(succeeds(&go, "check empty"), "OK\n");
        assert_eq!(succeeds(&go, "keys empty key -f hex"), succeeds(&go, "keys db key -f hex"));
    }
}

/// oxetcd's `bbolt check` and `snapshot status` report the same errors as Go's for a database that
/// is corrupted by copying one leaf page over another.
#[test]
fn corruption_reports_match_go() {
    oxetcd_e2e::long_test!();
    let Some((reference, fixtures)) = create_fixtures() else { return };
    let (go, ours, status) =
        (reference.tool("bbolt"), our_etcdutl(), reference.program("3.7", "etcdutl"));
    let (mut matching, mut go_panics) = (0, 0);
    for dir in &fixtures {
        // Persist a freelist first. Without one, Go's `bbolt` scans the tree on open and panics at
        // the first error.
        assert_eq!(run(&go, dir, "surgery freelist rebuild db --output listed").code, Some(0));
        let pages = run(&go, dir, "pages listed").out;
        let leaves: Vec<&str> = pages
            .lines()
            .filter(|line| line.contains("leaf") && line.split_whitespace().count() == 3)
            .filter_map(|line| line.split_whitespace().next())
            // Skip leaf pages that point to buckets (`<pgid=`). Go's `bbolt` looks buckets up by
            // name, so it misses them once their page has been copied to the wrong place.
            .filter(|page| !run(&go, dir, &format!("page listed {page}")).out.contains("<pgid="))
            .collect();
        // Copy only leaves, because a branch page copied over a leaf could send Go's `bbolt` into
        // an infinite loop.
        for from in &leaves {
            for to in leaves.iter().filter(|to| *to != from) {
                let _ = std::fs::remove_file(dir.join("bad"));
                let line = format!(
                    "surgery copy-page listed --from-page {from} --to-page {to} --output bad"
                );
                assert_eq!(run(&go, dir, &line).code, Some(0));
                let check = [run(&go, dir, "check bad"), run(&ours, dir, "bbolt check bad")];
                let shown = [
                    run(&status, dir, "snapshot status bad"),
                    run(&ours, dir, "snapshot status bad"),
                ];
                for [go_result, ours] in [check, shown] {
                    assert_eq!(ours.code, Some(1), "{line}: {ours:?}");
                    if go_result.code == Some(2)
                        || (go_result.out.clone() + &go_result.err).contains("panic")
                    {
                        go_panics += 1;
                        continue;
                    }
                    assert_eq!(comparable(&go_result), comparable(&ours), "{line}");
                    let error_count = |output: &ToolOutput| {
                        output.err.lines().filter(|line| !line.is_empty()).count()
                    };
                    assert!(
                        ours.err.contains("invalid value")
                            || error_count(&go_result) == error_count(&ours),
                        "{line}"
                    );
                    matching += 1;
                }
            }
        }
    }
    assert!(matching > 0, "nothing was compared; Go's tools panicked {go_panics} times");
    println!(
        "bbolt: {matching} matching corruption reports; Go's tools panicked {go_panics} times"
    );
}

#[test]
fn bbolt_get_reads_only_the_path_to_its_key() {
    let dir = create_fixture("bbolt-get", &oxetcd_binary());
    let bbolt = |line: &str| run(&our_etcdutl(), &dir, &format!("bbolt {line}"));
    let get = |key: &str| bbolt(&format!("get db key {key} --parse-format hex"));

    let keys = bbolt("keys db key --format hex").out;
    for key in keys.lines() {
        assert_eq!(get(key).code, Some(0), "{key}");
    }
    for missing in ["00", "ff"] {
        assert!(get(missing).err.contains("key not found"), "{missing}");
    }
    let last_key = keys.lines().last().expect("the bucket is empty");
    let intact = get(last_key);

    // Erase the leaf of a much older revision.
    let info = bbolt("info db").out;
    let page_size = info.trim_start_matches("Page Size:").trim();
    let mut file = std::fs::read(dir.join("db")).expect("failed to read the file");
    for page in file.chunks_mut(page_size.parse().expect("expected a number")) {
        if page.windows(5).any(|bytes| bytes == b"wide0") {
            page.fill(0);
        }
    }
    std::fs::write(dir.join("db"), file).expect("failed to write the file");
    assert_eq!(bbolt("keys db key").code, Some(1));

    assert_eq!(comparable(&get(last_key)), comparable(&intact));
}
