//! Replays the terminal transcripts in docs/reference/hints.md and compares the output,
//! ignoring addresses, dates, IDs, sizes and durations. Set `OXETCD_REWRITE=1` to write the actual
//! output into the document.

use crate::tools::{mask_output, our_etcdctl, run_tool, split_args, wait_until};
use oxetcd_e2e::certs::{CertSpec, TestCa};
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::net;
use oxetcd_e2e::paths::{oxetcd_binary, read_source, source};
use oxetcd_e2e::process::{Launch, Server, free_ports};
use oxetcd_e2e::temp::TempDir;
use std::path::Path;

const DOCUMENT: &str = "docs/reference/hints.md";
/// The document's client addresses in order, and then the peer addresses of the last two members.
const DOC_ADDRESSES: [&str; 5] =
    ["127.0.0.1:2379", "127.0.0.1:22379", "127.0.0.1:32379", "127.0.0.1:22380", "127.0.0.1:32380"];
/// Number of retries for a command whose output differs, which a stalled machine can cause.
const ATTEMPTS: usize = 20;

/// The servers and certificates that one section's transcript runs against.
struct Fixture {
    dir: TempDir,
    servers: Vec<Server>,
    cluster: Option<TestCluster>,
    /// The actual `host:port` for each entry of `DOC_ADDRESSES`.
    addresses: Vec<String>,
    ca: TestCa,
}

impl Fixture {
    fn empty() -> Fixture {
        let dir = TempDir::for_cluster("transcripts");
        let ca = TestCa::new(dir.path(), "ca");
        // This CA stands in for the system trust store.
        TestCa::new(dir.path(), "system");
        Fixture { dir, servers: Vec::new(), cluster: None, addresses: Vec::new(), ca }
    }

    fn for_section(section: &str) -> Fixture {
        let mut fixture = Fixture::empty();
        match section {
            "Wrong scheme" => {
                fixture.serve(None, &[]);
                fixture.serve(Some(&["127.0.0.1"]), &[]);
            }
            "No CA" => fixture.serve(Some(&["127.0.0.1"]), &[]),
            "Expired certificate" => {
                fixture.serve(Some(&["127.0.0.1"]), &[]);
                fixture.ca.issue(&CertSpec {
                    days: Some((-93, -3)),
                    ..CertSpec::both("server0", "etcd", &["127.0.0.1"])
                });
            }
            "Wrong name" => fixture.serve(Some(&["localhost"]), &[]),
            "Dead endpoint" => {
                fixture.serve(None, &[]);
                fixture.addresses.push(format!("127.0.0.1:{}", free_ports().0));
            }
            "Lost quorum" => fixture.lose_quorum(),
            "Over quota" => {
                fixture.serve(None, &["--quota-backend-bytes=500000"]);
                fixture.fill();
            }
            other => panic!("no fixture is defined for section {other}"),
        }
        fixture
    }

    /// Starts another server. If `names` is given, it uses TLS with a certificate for those names.
    fn serve(&mut self, names: Option<&[&str]>, flags: &[&str]) {
        let n = self.servers.len();
        let mut launch =
            Launch::new(&oxetcd_binary(), &self.dir.join(&format!("data{n}"))).with_flags(flags);
        if let Some(names) = names {
            let pair = self
                .ca
                .issue(&CertSpec::both(&format!("server{n}"), "etcd", names))
                .flags("cert-file", "key-file");
            launch = launch.with_tls(true, false).with_flags(&[pair[0].as_str(), pair[1].as_str()]);
        }
        let server = launch.start();
        self.addresses.push(server.client_address());
        self.servers.push(server);
    }

    fn lose_quorum(&mut self) {
        let dir = self.dir.join("cluster");
        std::fs::create_dir(&dir).expect("failed to create the directory");
        let mut cluster =
            TestCluster::bootstrap(&[oxetcd_binary(), oxetcd_binary(), oxetcd_binary()], &dir, &[]);
        self.addresses = (0..3).map(|n| cluster.server(n).client_address()).collect();
        self.addresses.extend([1, 2].map(|n| cluster.launch(n).peer_url().replace("http://", "")));

        cluster.kill(1);
        cluster.kill(2);
        self.cluster = Some(cluster);
    }

    fn fill(&self) {
        let value = vec![b'v'; 50_000];
        wait_until("a full database", || {
            let line = split_args(&format!(
                "--endpoints={} --command-timeout=30s put filler",
                self.addresses[0]
            ));
            let output = run_tool(&our_etcdctl(), self.dir.path(), &[], &line, &value);
            assert!(
                output.code == Some(0) || output.err.contains("database space exceeded"),
                "{output:?}"
            );
            (output.code != Some(0)).then_some(())
        });
    }

    /// Performs the operator action described by a transcript line that starts with `#`.
    fn act(&mut self, action: &str) {
        match action {
            "# cp new/server.crt new/server.key /etc/etcd/" => {
                self.ca.issue(&CertSpec::both("server0", "etcd", &["127.0.0.1"]));
            }
            "# systemctl start etcd        (on the machine of one of the others)" => {
                self.cluster.as_mut().expect("stdio should be piped").start(1);
            }
            other => panic!("unknown operator action: {other}"),
        }
    }

    /// Runs a transcript command in a shell. Returns its stdout and stderr, with addresses replaced
    /// by the documented ones.
    fn run(&self, line: &str) -> String {
        assert!(line.starts_with("$ etcdctl "), "not an etcdctl command: {line}");
        let mut command = line[2..].to_owned();
        for (address, documented) in self.hosts() {
            command = command.replace(&documented, &address);
        }
        let etcdctl = our_etcdctl();
        let tools = etcdctl.parent().expect("the path has no parent").display();
        let path = format!("{tools}:{}", std::env::var("PATH").expect("PATH is not set"));
        let variables = [("SSL_CERT_FILE", "system.crt"), ("PATH", path.as_str())];
        let output = run_tool(
            Path::new("bash"),
            self.dir.path(),
            &variables,
            &["-c".to_owned(), command],
            b"",
        );
        let mut out = output.out + &output.err;
        for (address, documented) in self.hosts() {
            out = out.replace(&address, &documented);
        }
        out
    }

    /// Returns pairs of actual and documented addresses, in both IP and `localhost` form.
    fn hosts(&self) -> Vec<(String, String)> {
        let both = |(address, documented): (&String, &str)| {
            let named = |address: &str| address.replace("127.0.0.1", "localhost");
            [(address.clone(), documented.to_owned()), (named(address), named(documented))]
        };
        self.addresses.iter().zip(DOC_ADDRESSES).flat_map(both).collect()
    }
}

/// Masks the parts of the output that vary between runs.
fn normalize(text: &str) -> String {
    let mut out = String::new();

    // A member that was killed before it connected has been down "for over" some time.
    for line in mask_keeping_hints(text).replace("down for over", "down for").lines() {
        let words: Vec<String> = line.split(' ').map(normalize_word).collect();
        out += &(words.join(" ") + "\n");
    }
    out
}

/// Like `mask_output`, but keeps the hints, which are what this test checks.
fn mask_keeping_hints(text: &str) -> String {
    mask_output(&text.replace("hint: ", "hint> "), &[])
}

/// Replaces a date, number or unit of size with a placeholder.
fn normalize_word(word: &str) -> String {
    let is_date =
        word.len() > 10 && word.starts_with("20") && word.contains('T') && word.contains('-');
    let bare = word.trim_end_matches([';', ',', '.', ')']);
    match () {
        () if is_date => "DATE".to_owned(),
        // The size of a file depends on how many flushes have left free pages in it.
        () if matches!(bare, "kB" | "MB") => word.replace(bare, "B"),
        () if !bare.is_empty() && bare.replacen('.', "", 1).bytes().all(|b| b.is_ascii_digit()) => {
            word.replace(bare, "N")
        }
        () => word.to_owned(),
    }
}

/// Splits a transcript into commands (`$`) and operator actions (`#`), each with the output that
/// follows it.
fn parse_transcript(block: &str) -> Vec<(String, String)> {
    let mut all: Vec<(String, String)> = Vec::new();
    for line in block.lines() {
        match all.last_mut() {
            _ if line.starts_with("$ ") || line.starts_with("# ") => {
                all.push((line.to_owned(), String::new()))
            }
            Some((_, printed)) => *printed += &format!("{line}\n"),
            None => panic!("output before the first line: {line}"),
        }
    }
    all
}

/// Replays a transcript and returns it with any changed output updated.
fn replay(fixture: &mut Fixture, block: &str) -> String {
    let mut updated = String::new();
    for (line, documented) in parse_transcript(block) {
        updated += &format!("{line}\n");
        if line.starts_with('#') {
            fixture.act(&line);
            continue;
        }
        let mut printed = fixture.run(&line);
        for _ in 0..attempts(&line) {
            if normalize(&printed) == normalize(&documented) {
                break;
            }
            printed = fixture.run(&line);
        }
        let is_same = normalize(&printed) == normalize(&documented);
        if !is_same && std::env::var_os("OXETCD_REWRITE").is_none() {
            assert_eq!(normalize(&documented), normalize(&printed), "{line}");
        }
        updated += if is_same { &documented } else { &printed };
    }
    updated
}

/// Returns how often a transcript command may be rerun if its output differs from the documented
/// one. It is 0 for `compaction`, which fails when repeated, and when `OXETCD_REWRITE` is set to
/// record the actual output.
fn attempts(line: &str) -> usize {
    let once = line.contains(" compaction ") || std::env::var_os("OXETCD_REWRITE").is_some();
    if once { 0 } else { ATTEMPTS }
}

#[test]
fn documented_transcripts_match_actual_output() {
    net::run(None, async {
        let doc = read_source(DOCUMENT);
        let mut updated = doc.clone();
        let sections: Vec<&str> = doc.split("\n## ").skip(1).collect();
        assert_eq!(sections.len(), 7, "unexpected number of sections");
        std::thread::scope(|scope| {
            let handles: Vec<_> =
                sections.iter().map(|section| scope.spawn(|| replay_section(section))).collect();
            for handle in handles {
                let (block, replayed) =
                    handle.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                updated = updated.replace(&block, &replayed);
            }
        });
        if std::env::var_os("OXETCD_REWRITE").is_some() {
            std::fs::write(source(DOCUMENT), updated).expect("failed to write the file");
        }
    });
}

fn replay_section(section: &str) -> (String, String) {
    let name = section.lines().next().unwrap_or_default();
    let block = section.split_once("```console\n").and_then(|(_, rest)| rest.split_once("```"));
    let (block, _) = block.unwrap_or_else(|| panic!("section {name} has no transcript"));
    let mut fixture = Fixture::for_section(name);
    (block.to_owned(), replay(&mut fixture, block))
}
