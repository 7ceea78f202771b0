//! Compares `etcdutl bbolt` and `etcd-dump-db` with Go's tools on intact and corrupted databases
//! written by both servers. Requires `OXETCD_REFERENCE`.

use crate::tools::{ToolOutput, our_etcdctl, our_etcdutl, run_tool, split_args};
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::temp::{TempDir, copy_dir};
use std::path::{Path, PathBuf};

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
    (
        output.code,
        out,
        output
            .err
            .lines()
            .next()
            .unwrap_or_default()
            .replace("clear-page-element ", "clear-page-elements "),
    )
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
            "surgery meta validate db",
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

/// Returns the `--pageId` argument of a command, or "0" if it has none.
fn page_of(line: &str) -> &str {
    line.split("--pageId ").nth(1).and_then(|rest| rest.split(' ').next()).unwrap_or("0")
}

/// Each surgery command writes the same output file as Go's `bbolt` and leaves the source file
/// unchanged.
#[test]
fn bbolt_surgery_matches_go() {
    oxetcd_e2e::long_test!();
    let Some((reference, fixtures)) = create_fixtures() else { return };
    let go = reference.tool("bbolt");
    let mut equal = 0;
    for dir in &fixtures {
        let source = std::fs::read(dir.join("db")).expect("failed to read the file");
        let mut lines: Vec<String> = [
            "revert-meta-page db",
            "copy-page db --from-page 4 --to-page 5",
            "copy-page db --from-page 4 --to-page 4",
            "copy-page db --from-page 4 --to-page 40",
            "copy-page db --from-page 50000000 --to-page 4",
            "copy-page db",
            "clear-page db --pageId 1",
            "clear-page no-such-file --pageId 4",
            "freelist abandon db",
            "meta update db --fields pgid:3000,root:7 --meta-page 1",
            "meta update db --fields pageSize:8192",
            "meta update db --fields foo:1",
            "meta update db --fields root",
            "meta update db --fields root:x",
            "meta update db --meta-page 2",
            "meta update db",
        ]
        .map(str::to_owned)
        .to_vec();
        for page in 2..8 {
            lines.push(format!("clear-page db --pageId {page}"));
            for (from, to) in
                [(0, 1), (0, -1), (1, 2), (2, 3), (3, 3), (4, 2), (3, 10_000), (500, 600)]
            {
                lines.push(format!(
                    "clear-page-elements db --pageId {page} --from-index {from} --to-index {to}"
                ));
            }
        }
        for line in lines {
            let (go_result, ours) = (dir.join("copy-go"), dir.join("copy-ours"));
            let _ = (std::fs::remove_file(&go_result), std::fs::remove_file(&ours));
            let outputs = [
                run(&go, dir, &format!("surgery {line} --output copy-go")),
                run(&our_etcdutl(), dir, &format!("bbolt surgery {line} --output copy-ours")),
            ];
            assert_eq!(comparable(&outputs[0]), comparable(&outputs[1]), "bbolt surgery {line}");
            if outputs[0].code == Some(0) {
                let [go_result, ours] = [go_result, ours]
                    .map(|path| std::fs::read(path).expect("failed to read the file"));
                // When trailing elements are cleared, Go's `bbolt` does not repack the page, so
                // compare decoded pages instead of bytes.
                let shown =
                    |copy: &str| run(&go, dir, &format!("page {copy} {}", page_of(&line))).out;
                let matching = go_result == ours
                    || line.starts_with("clear-page-elements")
                        && shown("copy-go") == shown("copy-ours");
                assert!(matching, "bbolt surgery {line}: the copies differ");
            }
            equal += 1;
        }
        // An existing output file is never overwritten.
        std::fs::write(dir.join("taken"), "existing").expect("failed to write the file");
        for output in ["db", "taken"] {
            let line = format!("surgery freelist abandon db --output {output}");
            let outputs =
                [run(&go, dir, &line), run(&our_etcdutl(), dir, &format!("bbolt {line}"))];
            assert_eq!(comparable(&outputs[0]), comparable(&outputs[1]), "bbolt {line}");
            assert!(
                outputs[1].code == Some(1) && outputs[1].err.contains("already exists"),
                "{outputs:?}"
            );
        }
        assert!(
            std::fs::read(dir.join("db")).expect("failed to read the file") == source,
            "the source changed"
        );
        assert_eq!(std::fs::read(dir.join("taken")).expect("failed to read the file"), b"existing");
    }
    println!("bbolt surgery: {equal} equal command lines");
}

/// Go's `bbolt` can read the files that `etcdutl bbolt` writes when it rebuilds a freelist,
/// compacts a database or clears page elements. These files are not byte-identical to Go's, so they
/// cannot be compared directly.
#[test]
fn go_bbolt_reads_rebuilt_compacted_and_edited_files() {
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
        succeeds(&ours, "bbolt surgery freelist rebuild db --output listed");
        assert_eq!(succeeds(&go, "check listed"), "OK\n");
        assert!(succeeds(&go, "pages listed").contains("freelist"));
        assert_eq!(succeeds(&go, "pages listed"), succeeds(&ours, "bbolt pages listed"));
        assert_eq!(succeeds(&ours, "bbolt check listed"), "OK\n");
        let again = run(&ours, dir, "bbolt surgery freelist rebuild listed --output more");
        assert!(again.code == Some(1) && again.err.contains("already has freelist"), "{again:?}");

        assert!(succeeds(&ours, "bbolt compact -o small db").contains(" bytes (gain="));
        assert_eq!(succeeds(&go, "check small"), "OK\n");
        assert_eq!(succeeds(&go, "keys small key -f hex"), succeeds(&go, "keys db key -f hex"));
        let again = run(&ours, dir, "bbolt compact -o small db");
        assert!(again.code == Some(1) && again.err.contains("bucket already exists"), "{again:?}");
        std::fs::write(dir.join("empty"), "").expect("failed to write the file");
        succeeds(&ours, "bbolt compact -o empty db");
        assert_eq!(succeeds(&go, "check empty"), "OK\n");
        assert_eq!(succeeds(&go, "keys empty key -f hex"), succeeds(&go, "keys db key -f hex"));

        // Clear a page's trailing elements. Compare the decoded pages, because Go's `bbolt` does
        // not repack the remaining elements.
        let leaf = succeeds(&go, "pages db");
        let leaf = leaf.lines().filter(|line| line.contains("leaf")).find_map(|line| {
            let mut fields = line.split_whitespace();
            Some((fields.next()?.to_owned(), fields.nth(1)?.parse::<u64>().ok()?))
                .filter(|(_, items)| *items > 3)
        });
        let (page, items) = leaf.expect("no leaf page has more than three elements");
        let cut = format!("--pageId {page} --from-index {} --to-index -1", items - 2);
        succeeds(&go, &format!("surgery clear-page-elements db --output cut-go {cut}"));
        succeeds(&ours, &format!("bbolt surgery clear-page-elements db --output cut-ours {cut}"));
        let shown = |file: &str| succeeds(&go, &format!("page {file} {page}"));
        assert_eq!(shown("cut-go"), shown("cut-ours"));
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
                    "bbolt surgery copy-page listed --from-page {from} --to-page {to} --output bad"
                );
                assert_eq!(run(&ours, dir, &line).code, Some(0));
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

fn dump_db() -> PathBuf {
    our_etcdutl().with_file_name("etcd-dump-db")
}

#[test]
fn dump_db_output_matches_go() {
    oxetcd_e2e::long_test!();
    let Some((reference, fixtures)) = create_fixtures() else { return };
    let go = reference.tool("etcd-dump-db");
    let mut equal = 0;
    for dir in &fixtures {
        // Give Go's tool its own copy, because it opens the file for writing and bbolt then
        // persists a freelist.
        std::fs::copy(dir.join("db"), dir.join("go-db")).expect("failed to copy the file");
        copy_dir(&dir.join("data"), &dir.join("go-data")).expect("failed to copy the directory");
        let mut lines: Vec<String> = [
            "list-bucket",
            "hash",
            "scan-keys FILE",
            "iterate-bucket FILE",
            "list-bucket no-such-db",
        ]
        .map(str::to_owned)
        .to_vec();
        for file in ["FILE", "DATA"] {
            lines.extend(["list-bucket", "hash"].map(|command| format!("{command} {file}")));
            lines.extend(["0", "20", "9999", "x"].map(|start| format!("scan-keys {file} {start}")));
            for bucket in [
                "alarm",
                "auth",
                "authRoles",
                "authUsers",
                "cluster",
                "key",
                "lease",
                "members",
                "members_removed",
                "meta",
                "no-such-bucket",
            ] {
                let line = format!("iterate-bucket {file} {bucket}");
                lines.extend(
                    ["", " --decode", " --limit 2", " --decode --limit=3"]
                        .map(|more| line.clone() + more),
                );
            }
        }
        // Run the `scan-keys` commands first, because their output includes the contents of free
        // pages. The other commands of Go's `etcd-dump-db` overwrite a free page with the freelist.
        lines.sort_by_key(|line| !line.starts_with("scan-keys"));
        for line in lines {
            let go_result =
                run(&go, dir, &line.replace("FILE", "go-db").replace("DATA", "go-data"));
            let ours = run(&dump_db(), dir, &line.replace("FILE", "db").replace("DATA", "data"));
            let plain = |output: ToolOutput| {
                // Go's protobuf text format varies the number of spaces between fields.
                let out =
                    output.out.replace("  ", " ").replace("go-db", "db").replace("go-data", "data");
                let err = output
                    .err
                    .lines()
                    .map(|line| line.get(20..).unwrap_or(line).replace("go-data", "data"));
                let err: Vec<String> = err.map(|line| line.replace("go-db", "db")).collect();
                (output.code, out, if line.starts_with("scan-keys") { Vec::new() } else { err })
            };
            assert_eq!(plain(go_result), plain(ours), "etcd-dump-db {line}");
            equal += 1;
        }
        let before = std::fs::read(dir.join("db")).expect("failed to read the file");
        assert_eq!(run(&dump_db(), dir, "hash db").code, Some(0));
        assert!(
            std::fs::read(dir.join("db")).expect("failed to read the file") == before,
            "reading changed the file"
        );
    }
    println!("etcd-dump-db: {equal} equal command lines");
}

#[test]
fn bbolt_bench_reports_operations_and_cleans_up() {
    let dir = TempDir::new("bbolt-bench");
    let bench = |flags: &str| {
        run(&our_etcdutl(), &dir, &format!("bbolt bench --path bench.db --count 300 {flags}"))
    };
    for flags in [
        "",
        "--batch-size 100 --write-mode rnd --read-mode rnd",
        "--fill-percent 0.9 --page-size 8192 --no-sync",
    ] {
        let output = bench(flags);
        assert_eq!(output.code, Some(0), "{flags}: {output:?}");
        let lines: Vec<&str> = output.out.lines().collect();
        assert!(lines[0].starts_with("# Write\t300(ops)\t"), "{flags}: {output:?}");
        // The benchmark reads one key per write in each pass, even if random keys repeat. The
        // number of reads must therefore be a multiple of the 300 writes.
        let reads = lines[1]
            .strip_prefix("# Read\t")
            .and_then(|rest| rest.split_once("(ops)"))
            .expect("failed to get the count")
            .0;
        assert_eq!(
            reads.parse::<u64>().expect("expected a number") % 300,
            0,
            "{flags}: {output:?}"
        );
        assert!(output.err.contains("Finished write iteration 0\n"), "{output:?}");
        assert!(!dir.join("bench.db").exists());
    }
    let output = bench("--gobench-output --work");
    assert!(output.out.starts_with("BenchmarkWrite\t     300\t"), "{output:?}");
    assert!(output.err.starts_with("work: bench.db\n"), "{output:?}");
    assert_eq!(bench("").code, Some(0), "an existing database is used, and kept");
    let kept = run(&our_etcdutl(), &dir, "bbolt check bench.db");
    assert_eq!(kept.out, "OK\n");
    for (flags, text) in [
        ("--batch-size 7", "the number of iterations must be divisible by the batch size"),
        ("--write-mode x", "the write mode should be one of seq, rnd, seq-nest, or rnd-nest"),
        ("--write-mode seq-nest", "nested buckets are not supported"),
        ("--key-size 3", "it must be at least 4"),
        ("--count -5", "it must be at least 1"),
        ("--fill-percent 0.7", "only 0.5 and 0.9"),
        ("--cpuprofile x", "profiling is not supported"),
    ] {
        let output = bench(flags);
        assert!(output.code != Some(0) && output.err.contains(text), "{flags}: {output:?}");
    }
}
