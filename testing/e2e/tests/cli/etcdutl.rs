//! Compares etcdutl with Go etcdutl 3.7.5 on the same files, covering its output and the data that
//! both servers serve after a restore. The comparisons require `OXETCD_REFERENCE`; the corruption
//! tests do not.

use crate::tools::{
    HINT, SIGPIPE, ToolOutput, normalize_etcdutl, our_etcdctl, our_etcdutl, run_tool,
    run_with_closed_output, split_args, without_hints,
};
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::{Launch, run, text};
use oxetcd_e2e::temp::{TempDir, copy_dir};
use std::path::Path;
use std::process::Command;

/// Runs puts, deletes, a lease grant and a compaction on a server, then saves a database snapshot
/// to `image.db`.
fn create_snapshot(dir: &TempDir) {
    let server = Launch::new(&oxetcd_binary(), &dir.join("source")).start();
    let endpoint = server.client_address();
    let etcdctl = |line: &str| {
        let output = run_tool(
            &our_etcdctl(),
            dir.path(),
            &[],
            &split_args(&format!("--endpoints={endpoint} {line}")),
            b"",
        );
        assert_eq!(output.code, Some(0), "{line}: {output:?}");
        output.out
    };
    for n in 0..40 {
        etcdctl(&format!("put key{} value{n}", n % 13));
    }
    let granted = etcdctl("lease grant 1000");
    let lease = granted.split(' ').nth(1).expect("no lease ID in the output");
    etcdctl(&format!("put leased x --lease={lease}"));
    etcdctl("del key3");
    etcdctl("compaction 21 --physical");
    etcdctl("del key4 key7 --range");
    etcdctl("put last one");
    etcdctl("snapshot save image.db");
}

/// Runs a command with Go's etcdutl and with oxetcd's, each on its own copy of the database
/// snapshots in `source`. Returns their working directories and outputs, Go's first.
fn run_both(
    reference: &Reference,
    source: &TempDir,
    line: &str,
) -> ([TempDir; 2], [ToolOutput; 2]) {
    let dirs = [TempDir::new("utl-go"), TempDir::new("utl-ours")];
    let programs = [reference.program("3.7", "etcdutl"), our_etcdutl()];
    let output = [0, 1].map(|i| {
        for file in ["image.db", "bare.db", "bad.db"] {
            if source.join(file).exists() {
                std::fs::copy(source.join(file), dirs[i].join(file))
                    .expect("failed to copy the file");
            }
        }
        normalize_etcdutl(run_tool(&programs[i], dirs[i].path(), &[], &split_args(line), b""))
    });
    (dirs, output)
}

#[test]
fn output_matches_go() {
    oxetcd_e2e::long_test!();
    let Some(reference) = Reference::find() else { return };
    let source = TempDir::new("utl");
    create_snapshot(&source);
    let snapshot_bytes = std::fs::read(source.join("image.db")).expect("failed to read the file");
    std::fs::write(source.join("bare.db"), &snapshot_bytes[..snapshot_bytes.len() - 32])
        .expect("failed to write the file");
    std::fs::write(
        source.join("bad.db"),
        [&snapshot_bytes[..9000], &[1], &snapshot_bytes[9001..]].concat(),
    )
    .expect("failed to write the file");
    let mut equal = 0;
    for line in [
        "snapshot status",
        "snapshot status no-such-file",
        "snapshot status image.db",
        "snapshot status bare.db -w fields",
        "snapshot status image.db -w json",
        "snapshot status image.db -w table",
        "snapshot status image.db -w protobuf",
        "snapshot status image.db -w foo",
        "hashkv image.db",
        "hashkv image.db -w fields",
        "hashkv image.db -w json",
        "hashkv image.db -w table",
        "hashkv image.db -w protobuf",
        "hashkv image.db -w foo",
        "hashkv image.db --rev=20",
        "hashkv image.db --rev=21",
        "hashkv image.db --rev=22",
        "hashkv image.db --rev=44",
        "hashkv image.db --rev=9999",
        "hashkv no-such-file",
        "defrag --data-dir no-such-folder",
        "version",
        "snapshot restore",
        "snapshot restore no-such-file --data-dir x",
        "snapshot restore bare.db --data-dir x",
        "snapshot restore bad.db --data-dir x",
        "snapshot restore image.db --data-dir x --name n9",
        "snapshot restore image.db --data-dir x --initial-cluster default=foo",
        "snapshot restore image.db --data-dir x --initial-cluster default",
        "snapshot restore image.db --data-dir x --initial-advertise-peer-urls http://127.0.0.1:1",
        "snapshot restore image.db --data-dir x --name a --initial-cluster a=http://127.0.0.1:1,b=http://127.0.0.1:1 \
         --initial-advertise-peer-urls http://127.0.0.1:1",
        "snapshot restore image.db --data-dir x --initial-cluster default=http://localhost:2380,,b=http://127.0.0.1:1,",
        "snapshot restore image.db --data-dir x --initial-cluster '' ",
        "snapshot restore image.db --data-dir x --initial-advertise-peer-urls http://localhost:2380,http://localhost:2381",
        "snapshot restore image.db --data-dir x --name a --initial-cluster a=http://127.0.0.1:1,b=http://127.0.0.1:2 \
         --initial-advertise-peer-urls http://127.0.0.1:2",
        "snapshot restore image.db --data-dir x --name a --initial-advertise-peer-urls HTTP://127.0.0.1:1 \
         --initial-cluster a=http://127.0.0.1:1,a-b=http://127.0.0.1:2,c=http://127.0.0.1:2",
        "snapshot restore image.db --data-dir x --name a --initial-advertise-peer-urls http://127.0.0.1:1,unix:///p \
         --initial-cluster b=http://127.0.0.1:3,a=unix:///p,a=http://127.0.0.1:1,c=http://127.0.0.1:2",
        "snapshot restore image.db --data-dir .",
        "snapshot restore image.db --wal-dir .",
        "snapshot restore image.db",
        "snapshot restore image.db --data-dir x --wal-dir y --bump-revision 1000 --mark-compacted",
        "snapshot restore bare.db --data-dir x --skip-hash-check",
    ] {
        let (_folders, [go_result, ours]) = run_both(&reference, &source, line);
        assert_eq!(go_result, ours, "etcdutl {line}");
        equal += 1;
    }
    println!("etcdutl: {equal} equal command lines");
}

#[test]
fn restored_data_dir_works_with_both_servers() {
    oxetcd_e2e::long_test!();
    let Some(reference) = Reference::find() else { return };
    let source = TempDir::new("utl");
    create_snapshot(&source);
    for extra_flags in ["", " --bump-revision 1000 --mark-compacted"] {
        let launch = Launch::new(&oxetcd_binary(), &source.join("unused"));
        let peer = launch.peer_url();
        let line = format!(
            "snapshot restore image.db --data-dir restored --initial-cluster default={peer} \
             --initial-advertise-peer-urls {peer} --initial-cluster-token tokens{extra_flags}"
        );
        let (dirs, [go_result, ours]) = run_both(&reference, &source, &line);
        assert_eq!(go_result, ours, "etcdutl {line}");
        // Compare the backends restored by Go's etcdutl and by oxetcd's. `snapshot status` hashes
        // every bucket, so equal hashes mean identical contents.
        let hash = |dir: &TempDir| {
            let db = dir.join("restored/member/snap/db");
            run_tool(
                &reference.program("3.7", "etcdutl"),
                dir.path(),
                &[],
                &split_args(&format!("snapshot status {}", db.display())),
                b"",
            )
        };
        assert_eq!(hash(&dirs[0]).out.split(' ').next(), hash(&dirs[1]).out.split(' ').next());
        assert_eq!(files(&dirs[0].join("restored")), files(&dirs[1].join("restored")));
        let mut found = Vec::new();
        for (dir, tool) in dirs.iter().zip(["go", "ours"]) {
            for server in [oxetcd_binary(), reference.program("3.7", "etcd")] {
                let data = dir.join(&format!("served-{}", found.len()));
                copy_dir(&dir.join("restored"), &data).expect("failed to copy the directory");
                let mut launch = launch.clone().with_binary(&server);
                launch.data_dir = data;
                let running =
                    launch.try_start().unwrap_or_else(|e| panic!("restored by {tool}: {e}"));
                found.push(state(&running.client_address(), dir.path()));
            }
        }
        assert!(found.windows(2).all(|pair| pair[0] == pair[1]), "{found:#?}");
    }
}

/// Returns the server's keys, member IDs and revision as printed by etcdctl.
fn state(endpoint: &str, dir: &Path) -> Vec<String> {
    [
        "get --prefix key",
        "get leased",
        "member list",
        "get last -w json",
        "put more x",
        "get more -w json",
    ]
    .map(|line| {
        let output = run_tool(
            &our_etcdctl(),
            dir,
            &[],
            &split_args(&format!("--endpoints={endpoint} {line}")),
            b"",
        );
        let out = output
            .out
            .split("\"raft_term\":")
            .map(|part| part.trim_start_matches(|c: char| c.is_ascii_digit()));
        out.collect::<Vec<_>>().join("").replace(endpoint, "ENDPOINT")
    })
    .to_vec()
}

/// Returns the sorted paths under a directory, each with its permission bits.
fn files(dir: &Path) -> Vec<String> {
    let find = run(Command::new("find").current_dir(dir).args([".", "-printf", "%p %m\n"]));
    let mut names: Vec<String> = text(&find.stdout).lines().map(str::to_owned).collect();
    names.sort();
    names
}

#[test]
fn go_tools_read_defragmented_db() {
    oxetcd_e2e::long_test!();
    let Some(reference) = Reference::find() else { return };
    let source = TempDir::new("utl-defrag");
    create_snapshot(&source);
    let go = reference.program("3.7", "etcdutl");
    let hash = || {
        run_tool(
            &our_etcdutl(),
            source.path(),
            &[],
            &split_args("hashkv source/member/snap/db"),
            b"",
        )
        .out
    };
    let before = hash();
    let size = || {
        std::fs::metadata(source.join("source/member/snap/db"))
            .expect("failed to stat the file")
            .len()
    };
    let size_before = size();
    let output =
        run_tool(&our_etcdutl(), source.path(), &[], &split_args("defrag --data-dir source"), b"");
    assert!(
        output.code == Some(0) && output.err.contains("finished defragmenting directory"),
        "{output:?}"
    );
    assert!(size() <= size_before && hash() == before, "{size_before} → {}", size());
    let check = run(Command::new(reference.tool("bbolt"))
        .arg("check")
        .arg(source.join("source/member/snap/db")));
    assert!(text(&check.stdout).contains("OK"), "{check:?}");
    let status = run_tool(
        &go,
        source.path(),
        &[],
        &split_args("snapshot status source/member/snap/db"),
        b"",
    );
    assert_eq!(status.code, Some(0), "{status:?}");
}

/// Corrupted database snapshots produce an error message instead of a panic, and a failed restore
/// creates no files.
#[test]
fn damaged_files_are_refused_with_a_reason() {
    oxetcd_e2e::long_test!();
    let source = TempDir::new("utl-damage");
    create_snapshot(&source);
    let snapshot_bytes = std::fs::read(source.join("image.db")).expect("failed to read the file");
    let damaged = source.join("damaged.db");
    let mut refused = 0;
    for step in 0..60 {
        let mut bytes = snapshot_bytes.clone();
        let at = step * bytes.len() / 60;
        match step % 3 {
            0 => bytes.truncate(at),
            1 => bytes[at..].iter_mut().take(64).for_each(|b| *b = 0xff),
            _ => bytes[at..].iter_mut().take(4096).for_each(|b| *b = 0),
        }
        std::fs::write(&damaged, &bytes).expect("failed to write the file");
        for line in [
            "snapshot status damaged.db",
            "hashkv damaged.db",
            "snapshot restore damaged.db --skip-hash-check --data-dir out",
        ] {
            let output = run_tool(&our_etcdutl(), source.path(), &[], &split_args(line), b"");
            assert!(
                matches!(output.code, Some(0 | 1)) && !output.err.contains("panicked"),
                "step {step} {line}: {output:?}"
            );
            refused += usize::from(output.code == Some(1));
            let _ = std::fs::remove_dir_all(source.join("out"));
        }
    }
    assert!(refused > 20, "{refused}");
    // With checksum verification enabled, the restore detects the corruption and creates no data
    // directory.
    let output = run_tool(
        &our_etcdutl(),
        source.path(),
        &[],
        &split_args("snapshot restore damaged.db --data-dir out"),
        b"",
    );
    assert!(output.code == Some(1) && output.err.contains("expected sha256"), "{output:?}");
    assert!(!source.join("out").exists());
}

#[test]
fn failed_restore_can_be_run_again() {
    let source = TempDir::new("utl-again");
    create_snapshot(&source);
    let restore = |bump: i64| {
        let line = format!(
            "snapshot restore image.db --data-dir out --mark-compacted --bump-revision {bump}"
        );
        run_tool(&our_etcdutl(), source.path(), &[], &split_args(&line), b"")
    };

    let failed = restore(i64::MAX);
    assert!(failed.err.contains("beyond the largest supported revision"), "{failed:?}");

    let repeated = restore(1000);
    assert_eq!(repeated.code, Some(0), "{repeated:?}");
}

#[test]
fn snapshot_status_refuses_what_restore_refuses() {
    oxetcd_e2e::long_test!();
    let source = TempDir::new("utl-checksum");
    create_snapshot(&source);
    let snapshot_bytes = std::fs::read(source.join("image.db")).expect("failed to read the file");
    let run = |command: &str, bytes: &[u8]| {
        std::fs::write(source.join("backup.db"), bytes).expect("failed to write the file");
        run_tool(
            &our_etcdutl(),
            source.path(),
            &[],
            &split_args(&format!("{command} backup.db")),
            b"",
        )
    };
    let intact = run("snapshot status", &snapshot_bytes);
    assert_eq!((intact.code, intact.err.as_str()), (Some(0), ""), "{intact:?}");

    // Flip a bit inside a stored value. The bbolt structure stays valid, so only the database
    // snapshot's SHA-256 checksum reveals the damage.
    let mut changed = snapshot_bytes.clone();
    changed[snapshot_bytes
        .windows(7)
        .position(|bytes| bytes == b"value39")
        .expect("the value is in the file")] ^= 1;
    for (bytes, reason) in [
        (&changed[..], "expected sha256"),
        (&snapshot_bytes[..snapshot_bytes.len() - 1], "truncated"),
    ] {
        let output = run("snapshot status", bytes);
        assert!(output.code == Some(1) && output.out.is_empty(), "{output:?}");
        assert!(output.err.contains(reason) && output.err.contains("backup.db"), "{output:?}");
    }
    let hashed = run("hashkv", &changed);
    assert!(hashed.code == Some(0) && hashed.err.contains("damaged snapshot"), "{hashed:?}");

    let bare = run("snapshot status", &snapshot_bytes[..snapshot_bytes.len() - 32]);
    assert!(bare.code == Some(0) && bare.err.contains("has no checksum"), "{bare:?}");
}

#[test]
fn errors_about_a_database_name_its_path() {
    oxetcd_e2e::long_test!();
    let source = TempDir::new("utl-paths");
    create_snapshot(&source);
    let db = source.join("source/member/snap/db");
    let mut bytes = std::fs::read(&db).expect("failed to read the file");
    // Overwrite everything except bbolt's two meta pages, so that opening the database succeeds but
    // reading any data page fails.
    let page_size =
        u32::from_le_bytes(bytes[24..28].try_into().expect("the slice has four bytes")) as usize;
    bytes[2 * page_size..].fill(0xff);
    std::fs::write(&db, bytes).expect("failed to write the file");
    for line in ["hashkv source/member/snap/db", "defrag --data-dir source"] {
        let output = run_tool(&our_etcdutl(), source.path(), &[], &split_args(line), b"");
        assert!(
            output.code == Some(1) && output.err.contains("source/member/snap/db"),
            "{line}: {output:?}"
        );
    }
    let failure = Launch::new(&oxetcd_binary(), &source.join("source"))
        .try_start()
        .expect_err("starting with a corrupted backend should fail");
    let fatal = failure.log.lines().find(|line| line.contains("\"fatal\"")).unwrap_or_default();
    assert!(fatal.contains("source/member/snap/db"), "{failure}");
}

/// Invalid etcdutl command lines fail as in Go etcdutl. Only the first and last lines of stderr,
/// which hold the error, are compared, because the usage text between them may differ.
#[test]
fn usage_errors_match_go() {
    let Some(reference) = Reference::find() else { return };
    let dir = TempDir::new("utl-misuse");
    let (go, mut equal) = (reference.program("3.7", "etcdutl"), 0);
    for line in [
        "foo",
        "snapsho",
        "--foo",
        "-w",
        "--timeout=x version",
        "hashkv",
        "hashkv a b",
        "hashkv --rev x a",
        "snap st a b",
        "snapshot restore --bump-revision -1 a",
        "snapshot status --foo a",
        "defrag",
        "migrate",
        "migrate --data-dir x",
        "completion",
        "completion foo",
        "backup",
        "snapshot save a",
    ] {
        let [go_result, ours] = [&go, &our_etcdutl()].map(|program| {
            let output = run_tool(program, dir.path(), &[], &split_args(line), b"");
            let ends = |text: &str| {
                text.lines()
                    .next()
                    .zip(text.lines().last())
                    .map(|(a, b)| (a.to_owned(), b.to_owned()))
            };
            (output.code, output.out.is_empty(), ends(&without_hints(&output.err)))
        });
        assert_eq!(go_result, ours, "etcdutl {line}");
        equal += 1;
    }
    println!("etcdutl: {equal} identical usage errors");
}

#[test]
fn removed_backup_command_hints_at_snapshot_save() {
    let dir = TempDir::new("utl-backup");
    let output = run_tool(
        &our_etcdutl(),
        dir.path(),
        &[],
        &split_args("backup --data-dir a --backup-dir b"),
        b"",
    );
    let last = output.err.lines().last().unwrap_or_default();
    assert!(
        last.starts_with(&format!(
            "{HINT}backup was removed; replacement: etcdctl snapshot save FILE"
        )),
        "{output:?}"
    );
}

/// Like their Go counterparts, etcdutl and etcd-dump-logs exit on SIGPIPE when their output pipe is
/// closed. The listed commands cover each code path that prints output.
#[test]
fn closed_stdout_causes_sigpipe_exit() {
    oxetcd_e2e::long_test!();
    let source = TempDir::new("utl-unread");
    create_snapshot(&source);
    for (program, lines) in [
        (
            "etcdutl",
            &[
                "version",
                "help",
                "completion zsh",
                "snapshot status image.db",
                "hashkv image.db -w json",
                "recover source",
                "bbolt buckets image.db",
                "bbolt keys image.db key",
                "bbolt page image.db --all",
                "nonsense",
            ][..],
        ),
        ("etcd-dump-logs", &["source", "-raw source", "-help", "no-such-folder"]),
    ] {
        for line in lines {
            let program = our_etcdutl().with_file_name(program);
            assert_eq!(
                run_with_closed_output(&program, source.path(), line),
                Some(SIGPIPE),
                "{} {line}",
                program.display()
            );
        }
    }
}

/// A locked database produces a clear error. Go etcdutl hangs or prints a stack trace instead.
#[test]
fn files_of_a_running_server_are_refused() {
    let dir = TempDir::new("utl-locked");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    for line in [
        "snapshot status data/member/snap/db",
        "hashkv data/member/snap/db",
        "defrag --data-dir data",
        "migrate --data-dir data --target-version 3.6",
        "bbolt check data/member/snap/db",
        "bbolt compact -o copy data/member/snap/db",
        "auth reset-root --data-dir data --disable",
    ] {
        let output = run_tool(
            &our_etcdutl(),
            dir.path(),
            &[],
            &split_args(&format!("{line} --timeout=50ms")),
            b"",
        );
        let text =
            "timeout: data/member/snap/db is locked, probably by a running server; stop the server";
        assert!(
            output.code == Some(1) && output.out.is_empty() && output.err.contains(text),
            "{line}: {output:?}"
        );
    }
    server.stop();
    let output =
        run_tool(&our_etcdutl(), dir.path(), &[], &split_args("hashkv data/member/snap/db"), b"");
    assert_eq!(output.code, Some(0), "{output:?}");
}
