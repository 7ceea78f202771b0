//! Tests `etcd-dump-logs`. Go's version 3.7.5 panics on any entry other than a configuration
//! change, so outputs are compared only for WALs without such entries. Other output is checked
//! against the requests that were sent.

use crate::tools::{ToolOutput, our_etcdctl, our_etcdutl, run_tool, split_args};
use oxetcd_e2e::cluster::initial_cluster;
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::temp::TempDir;

fn dump(dir: &TempDir, line: &str) -> ToolOutput {
    let program = our_etcdutl().with_file_name("etcd-dump-logs");
    run_tool(&program, dir.path(), &[], &split_args(line), b"")
}

/// Runs a fixed set of commands against `server` and returns a directory that has the resulting
/// data directory in `data`.
fn populated_data_dir(label: &str, server: &std::path::Path) -> TempDir {
    let dir = TempDir::new(label);
    let server = Launch::new(server, &dir.join("data")).with_flags(&["--bcrypt-cost=4"]).start();
    for line in [
        "put a 1",
        "put b '\u{e9} \"x\"'",
        "del a",
        "lease grant 1000",
        "compaction 3",
        "role add r",
        "user add u:secret",
        "user passwd u",
        "snapshot save image.db",
    ] {
        let line = format!("--endpoints={} {line}", server.client_address());
        let interactive = if line.ends_with("passwd u") { " --interactive=false" } else { "" };
        let output = run_tool(
            &our_etcdctl(),
            dir.path(),
            &[],
            &split_args(&(line.clone() + interactive)),
            b"secret\nsecret\n",
        );
        assert_eq!(output.code, Some(0), "{line}: {output:?}");
    }
    server.stop();
    dir
}

#[test]
fn entries_are_printed_with_decoded_requests() {
    let mut servers = vec![oxetcd_binary()];
    servers.extend(Reference::find().map(|reference| reference.program("3.7", "etcd")));
    for server in servers {
        let dir = populated_data_dir("dump-logs", &server);
        let all = dump(&dir, "data");
        assert_eq!((all.code, all.err.as_str()), (Some(0), ""), "{all:?}");
        let lines: Vec<&str> = all.out.lines().collect();
        assert_eq!(
            lines[..4],
            ["Snapshot:", "empty", "Start dumping log entries from snapshot.", "WAL metadata:"]
        );
        assert!(lines[4].starts_with("nodeID=") && lines[4].contains(" commitIndex="), "{all:?}");
        assert_eq!(lines[7], "term\t     index\ttype\tdata");
        assert!(
            lines[8].starts_with("   1\t         1\tconf\tmethod=ConfChangeAddNode id="),
            "{}",
            lines[8]
        );
        for expected in [
            "put:<key:\"a\" value:\"1\" > \n",
            "put:<key:\"b\" value:\"\\303\\251 \\\"x\\\"\" > \n",
            "delete_range:<key:\"a\" > \n",
            "lease_grant:<TTL:1000 ID:",
            "compaction:<revision:3 > \n",
            "auth_role_add:<name:\"r\" > \n",
            "auth_user_change_password:<name:\"u\" ",
        ] {
            assert_eq!(all.out.matches(expected).count(), 1, "{expected}: {}", all.out);
        }
        assert!(!all.out.contains("secret") && !all.out.contains("authenticate:"), "{}", all.out);
        assert!(lines.iter().any(|line| line.contains("\tnorm\theader:<ID:")), "{}", all.out);
        let count = lines[5].strip_prefix("WAL entries: ").expect("failed to get the count");
        assert!(
            all.out.ends_with(&format!("\nEntry types (Normal,ConfigChange) count is : {count}\n")),
            "{}",
            all.out
        );
        assert_eq!(lines[6], format!("lastIndex={count}"));

        for (types, expected) in [
            ("IRRPut", 2),
            ("IRRDeleteRange,IRRCompaction", 2),
            ("IRRLeaseGrant", 1),
            ("IRRTxn", 0),
            ("Request", 0),
            ("ConfigChange,IRRPut", 3),
        ] {
            let output = dump(&dir, &format!("-entry-type {types} data"));
            let end = format!("\nEntry types ({types}) count is : {expected}\n");
            assert!(output.code == Some(0) && output.out.ends_with(&end), "{types}: {output:?}");
        }
        check_flags(&dir);
        check_stream_decoders(&dir);
        check_raw_mode(&dir);
    }
}

/// Checks index ranges, `-wal-dir` and the errors for invalid arguments.
fn check_flags(dir: &TempDir) {
    let part = dump(dir, "-start-index=3 --end-index=6 data");
    let lines: Vec<&str> = part.out.lines().collect();
    assert_eq!(lines[0], "Start dumping log entries from index 3.");
    assert_eq!(lines[3..5], ["WAL entries: 3", "lastIndex=5"]);
    assert!(
        lines[6].contains("\t         3\tnorm\t") && lines[8].contains("\t         5\tnorm\t"),
        "{lines:?}"
    );
    std::fs::rename(dir.join("data/member/wal"), dir.join("moved")).expect("rename failed");
    let moved = dump(dir, "-wal-dir moved data");
    assert!(moved.code == Some(0) && moved.out.contains("compaction:<"), "{moved:?}");
    std::fs::rename(dir.join("moved"), dir.join("data/member/wal")).expect("rename failed");
    for (line, code, text) in [
        ("", 1, "Must provide data-dir argument (got [])"),
        ("a b", 1, "Must provide data-dir argument (got [a b])"),
        (
            "-start-snap x -start-index 3 data",
            1,
            "start-snap and start-index flags cannot be used together.",
        ),
        ("-raw -entry-type Normal data", 1, "not supported in the RAW mode."),
        ("-start-snap no-such.snap data", 1, "Failed loading snapshot: "),
        (
            "no-such-folder",
            1,
            "Failed loading snapshot: no-such-folder/member/snap: no such file or directory; pass ",
        ),
        (
            "-start-index 99999 -wal-dir no-such-folder data",
            1,
            "Failed reading WAL: no-such-folder: no such file or directory; pass ",
        ),
        ("-no-such-flag data", 2, "flag provided but not defined: -no-such-flag"),
        ("-entry-type Foo data", 0, "[Foo] is not a valid entry-type, ignored."),
    ] {
        let output = dump(dir, line);
        assert!(output.code == Some(code) && output.err.contains(text), "{line}: {output:?}");
        assert!(!output.err.contains("the disk's health"), "{line}: {output:?}");
    }
}

fn check_stream_decoders(dir: &TempDir) {
    for (script, status, data) in [
        ("while read line; do echo \"OK|$line\"; done", "OK", "61"),
        (
            "while read line; do echo $line; done",
            "decoder output format is not right, print output anyway",
            "61",
        ),
        (
            "while read line; do echo \"OK|$line|more\"; done",
            "OK(*WARNING: data might contain deliminator used by etcd-dump-logs)",
            "61",
        ),
    ] {
        std::fs::write(dir.join("decoder.sh"), script).expect("failed to write the file");
        let output = dump(dir, "-entry-type IRRDeleteRange -stream-decoder 'sh decoder.sh' data");
        assert_eq!(output.code, Some(0), "{output:?}");
        assert!(output.out.contains("\ttype\tdata\tdecoder_status\tdecoded_data\n"), "{output:?}");
        let line = output
            .out
            .lines()
            .find(|line| line.contains("delete_range"))
            .expect("an expected output line is missing");
        let fields: Vec<&str> = line.split('\t').collect();
        assert!(fields[4] == status && fields[5].contains(data), "{line}");
    }
    // This `-stream-decoder` script overfills its stderr pipe before it responds. `etcd-dump-logs`
    // must not deadlock on it.
    let script = "yes noise | head -n 200000 >&2; while read line; do echo 'OK|'; done";
    std::fs::write(dir.join("decoder.sh"), script).expect("failed to write the file");
    let noisy = dump(dir, "-stream-decoder 'sh decoder.sh' data");
    assert_eq!((noisy.code, noisy.err.matches("noise\n").count()), (Some(0), 200_000));
    let missing = dump(dir, "-stream-decoder no-such-program data");
    assert!(
        missing.code == Some(1) && missing.err.contains("-stream-decoder no-such-program: "),
        "{missing:?}"
    );
}

fn check_raw_mode(dir: &TempDir) {
    let output = dump(dir, "-raw data");
    assert_eq!(output.code, Some(0), "{output:?}");
    let lines: Vec<&str> = output.out.lines().collect();
    assert_eq!(lines[0], "CRC: 0");
    assert!(
        lines[1].starts_with("Metadata: NodeID:") && lines[1].contains(" ClusterID:"),
        "{}",
        lines[1]
    );
    assert_eq!(lines[2], "Snapshot: index:0 term:0");
    assert!(output.out.contains("Type:EntryConfChange Data:\""), "{}", output.out);
    assert!(output.out.contains("\\n\\001b\\022\\006\\303\\251 \\\"x\\\"\\242"), "{}", output.out);
    assert_eq!(lines.last(), Some(&"EOF: All entries were processed."));
    let later = dump(dir, "-raw -start-index 5 data").out;
    assert!(
        !later.contains("Index:4") && later.contains("Index:5 ") && later.contains("HardState: "),
        "{later}"
    );

    // A corrupted byte is reported as a CRC error, and the following records are still printed.
    let wal = dir.join("data/member/wal");
    let name = std::fs::read_dir(&wal)
        .expect("failed to list the WAL directory")
        .flatten()
        .find(|file| file.path().extension().is_some_and(|e| e == "wal"));
    let path = name.expect("no WAL segment found").path();
    let original = std::fs::read(&path).expect("failed to read the file");
    let at = original
        .windows(4)
        .position(|bytes| bytes == b"\n\x01b\x12")
        .expect("the key is missing from the WAL");
    let mut corrupted = original.clone();
    corrupted[at + 2] = b'c';
    std::fs::write(&path, &corrupted).expect("failed to write the file");
    let output = dump(dir, "-raw data");
    assert!(
        output.code == Some(0) && output.err.contains("Reading entry failed with CRC error: "),
        "{output:?}"
    );
    assert!(
        output.out.contains("\\n\\001c\\022")
            && output.out.contains("EOF: All entries were processed."),
        "{output:?}"
    );
    std::fs::write(wal.join("note.txt"), "").expect("failed to write the file");
    std::fs::write(&path, &original[..at]).expect("failed to write the file");
    let output = dump(dir, "-raw data");
    assert!(
        output.out.contains("ErrUnexpectedEOF: The last record might be corrupted, error: "),
        "{output:?}"
    );
    assert!(output.err.contains("Warning: Ignoring not .wal file: note.txt"), "{output:?}");
    assert!(
        std::fs::read(&path).expect("failed to read the file") == original[..at],
        "etcd-dump-logs modified the WAL"
    );
}

/// Compares the output with Go's `etcd-dump-logs` on WALs restored by either etcdutl, which contain
/// only configuration changes.
#[test]
fn conf_change_output_matches_go() {
    let Some(reference) = Reference::find() else { return };
    let dir = populated_data_dir("dump-logs-restored", &oxetcd_binary());
    let launches: Vec<Launch> =
        (1..=3).map(|n| Launch::new(&oxetcd_binary(), &dir.join(&format!("unused{n}")))).collect();
    for (label, program) in [("go", reference.program("3.7", "etcdutl")), ("ours", our_etcdutl())] {
        let line = format!(
            "snapshot restore image.db --name m1 --initial-cluster {} \
             --initial-advertise-peer-urls {} --data-dir {label}",
            initial_cluster(&launches),
            launches[0].peer_url()
        );
        let output = run_tool(&program, dir.path(), &[], &split_args(&line), b"");
        assert_eq!(output.code, Some(0), "{output:?}");
        for line in ["-raw", "-raw -start-index=2"] {
            let line = format!("{line} {label}");
            let go_result = run_tool(
                &reference.tool("etcd-dump-logs"),
                dir.path(),
                &[],
                &split_args(&line),
                b"",
            );
            let plain = |text: &str| text.replace("  ", " ");
            assert_eq!(
                plain(&go_result.out),
                plain(&dump(&dir, &line).out),
                "etcd-dump-logs {line}"
            );
        }
        let snapshot = dump(&dir, label).out;
        assert!(snapshot.starts_with("Snapshot:\nterm=1 index=3 nodes=["), "{snapshot}");
        assert!(
            snapshot.contains("] confstate={\"voters\":[") && snapshot.contains("WAL entries: 0\n"),
            "{snapshot}"
        );
        let named =
            dump(&dir, &format!("-start-snap 0000000000000001-0000000000000003.snap {label}")).out;
        assert_eq!(named, snapshot);
        let changes = dump(&dir, &format!("-start-index 1 {label}")).out;
        assert_eq!(changes.matches("\tconf\tmethod=ConfChangeAddNode id=").count(), 3, "{changes}");
    }
}
