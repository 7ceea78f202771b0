//! Replays the terminal transcripts in docs/operations/mistakes.md and compares the output, ignoring addresses, dates, IDs, sizes and durations. Set `OXETCD_REWRITE=1` to write the actual output into the document.

mod tools;

use oxetcd_tests::certs::{Authority, Wish};
use oxetcd_tests::cluster::Seats;
use oxetcd_tests::net;
use oxetcd_tests::places::{our_etcd, read_source, source};
use oxetcd_tests::process::{Launch, Server, free_ports};
use oxetcd_tests::temp::TempDir;
use std::path::Path;
use tools::{ask, our_etcdctl, plain, until, words};

const PAPER: &str = "docs/operations/mistakes.md";
/// The server addresses that appear in the document, in order.
const SHOWN: [&str; 3] = ["127.0.0.1:2379", "127.0.0.1:22379", "127.0.0.1:32379"];
/// Number of retries for a command whose output differs, which a stalled machine can cause.
const ATTEMPTS: usize = 20;

/// The servers and certificates that one section's transcript runs against.
struct Stage {
    folder: TempDir,
    servers: Vec<Server>,
    seats: Option<Seats>,
    /// The actual `host:port` for each entry of `DOC_ADDRESSES`.
    addresses: Vec<String>,
    ca: Authority,
}

impl Stage {
    fn empty() -> Stage {
        let folder = TempDir::for_cluster("transcripts");
        let ca = Authority::new(folder.path(), "ca");
        // This CA stands in for the system trust store.
        Authority::new(folder.path(), "system");
        Stage { folder, servers: Vec::new(), seats: None, addresses: Vec::new(), ca }
    }

    fn set(chapter: &str) -> Stage {
        let mut stage = Stage::empty();
        match chapter {
            "Wrong scheme" => {
                stage.serve(None, &[]);
                stage.serve(Some(&["127.0.0.1"]), &[]);
            }
            "No CA" => stage.serve(Some(&["127.0.0.1"]), &[]),
            "Expired certificate" => {
                stage.serve(Some(&["127.0.0.1"]), &[]);
                stage.ca.issue(&Wish { days: Some((-93, -3)), ..Wish::both("server0", "etcd", &["127.0.0.1"]) });
            }
            "Wrong name" => stage.serve(Some(&["localhost"]), &[]),
            "Dead endpoint" => {
                stage.serve(None, &[]);
                stage.addresses.push(format!("127.0.0.1:{}", free_ports().0));
            }
            "Lost quorum" => stage.lose_quorum(),
            "Over quota" => {
                stage.serve(None, &["--quota-backend-bytes=500000"]);
                stage.fill();
            }
            other => panic!("no fixture is defined for section {other}"),
        }
        stage
    }

    /// Starts another server. If `names` is given, it uses TLS with a certificate for those names.
    fn serve(&mut self, names: Option<&[&str]>, flags: &[&str]) {
        let n = self.servers.len();
        let mut launch = Launch::new(&our_etcd(), &self.folder.join(&format!("data{n}"))).with_flags(flags);
        if let Some(names) = names {
            let pair = self.ca.issue(&Wish::both(&format!("server{n}"), "etcd", names)).flags("cert-file", "key-file");
            launch = launch.with_tls(true, false).with_flags(&[pair[0].as_str(), pair[1].as_str()]);
        }
        let server = launch.start();
        self.addresses.push(server.client_address());
        self.servers.push(server);
    }

    fn lose_quorum(&mut self) {
        let folder = self.folder.join("cluster");
        std::fs::create_dir(&folder).expect("failed to create the directory");
        let mut seats = Seats::found(&[our_etcd(), our_etcd(), our_etcd()], &folder, &[]);
        self.addresses = (0..3).map(|n| seats.server(n).client_address()).collect();
        seats.kill(1);
        seats.kill(2);
        self.seats = Some(seats);
    }

    fn fill(&self) {
        let value = vec![b'v'; 50_000];
        until("a full database", || {
            let line = words(&format!("--endpoints={} --command-timeout=30s put filler", self.addresses[0]));
            let said = ask(&our_etcdctl(), self.folder.path(), &[], &line, &value);
            assert!(said.code == Some(0) || said.err.contains("database space exceeded"), "{said:?}");
            (said.code != Some(0)).then_some(())
        });
    }

    /// Performs the operator action described by a transcript line that starts with `#`.
    fn act(&mut self, direction: &str) {
        match direction {
            "# cp new/server.crt new/server.key /etc/etcd/" => {
                self.ca.issue(&Wish::both("server0", "etcd", &["127.0.0.1"]));
            }
            "# systemctl start etcd        (on the machine of one of the others)" => {
                self.seats.as_mut().expect("stdio should be piped").start(1);
            }
            other => panic!("unknown operator action: {other}"),
        }
    }

    /// Runs a transcript command in a shell. Returns its stdout and stderr, with addresses replaced by the documented ones.
    fn run(&self, line: &str) -> String {
        assert!(line.starts_with("$ etcdctl "), "not an etcdctl command: {line}");
        let mut typed = line[2..].to_owned();
        for (address, shown) in self.hosts() {
            typed = typed.replace(&shown, &address);
        }
        let etcdctl = our_etcdctl();
        let tools = etcdctl.parent().expect("the path has no parent").display();
        let path = format!("{tools}:{}", std::env::var("PATH").expect("PATH is not set"));
        let variables = [("SSL_CERT_FILE", "system.crt"), ("PATH", path.as_str())];
        let said = ask(Path::new("bash"), self.folder.path(), &variables, &["-c".to_owned(), typed], b"");
        let mut out = said.out + &said.err;
        for (address, shown) in self.hosts() {
            out = out.replace(&address, &shown);
        }
        out
    }

    /// Returns pairs of actual and documented addresses, in both IP and `localhost` form.
    fn hosts(&self) -> Vec<(String, String)> {
        let both = |(address, shown): (&String, &str)| {
            let named = |address: &str| address.replace("127.0.0.1", "localhost");
            [(address.clone(), shown.to_owned()), (named(address), named(shown))]
        };
        self.addresses.iter().zip(SHOWN).flat_map(both).collect()
    }
}

/// Masks the parts of the output that vary between runs.
fn settled(text: &str) -> String {
    let mut out = String::new();
    for line in plain_but_hints(text).lines() {
        let words: Vec<String> = line.split(' ').map(settled_word).collect();
        out += &(words.join(" ") + "\n");
    }
    out
}

/// Like `mask_output`, but keeps the hints, which are what this test checks.
fn plain_but_hints(text: &str) -> String {
    plain(&text.replace("hint: ", "hint> "), &[])
}

/// Replaces a date or number with a placeholder.
fn settled_word(word: &str) -> String {
    let is_date = word.len() > 10 && word.starts_with("20") && word.contains('T') && word.contains('-');
    let bare = word.trim_end_matches([';', ',', '.', ')']);
    match () {
        () if is_date => "DATE".to_owned(),
        () if !bare.is_empty() && bare.bytes().all(|b| b.is_ascii_digit()) => word.replace(bare, "N"),
        () => word.to_owned(),
    }
}

/// Splits a transcript into commands (`$`) and operator actions (`#`), each with the output that follows it.
fn exchanges(block: &str) -> Vec<(String, String)> {
    let mut all: Vec<(String, String)> = Vec::new();
    for line in block.lines() {
        match all.last_mut() {
            _ if line.starts_with("$ ") || line.starts_with("# ") => all.push((line.to_owned(), String::new())),
            Some((_, printed)) => *printed += &format!("{line}\n"),
            None => panic!("output before the first line: {line}"),
        }
    }
    all
}

/// Replays a transcript and returns it with any changed output updated.
fn play(stage: &mut Stage, block: &str) -> String {
    let mut now = String::new();
    for (line, shown) in exchanges(block) {
        now += &format!("{line}\n");
        if line.starts_with('#') {
            stage.act(&line);
            continue;
        }
        let mut printed = stage.run(&line);
        for _ in 0..attempts(&line) {
            if settled(&printed) == settled(&shown) {
                break;
            }
            printed = stage.run(&line);
        }
        let is_same = settled(&printed) == settled(&shown);
        if !is_same && std::env::var_os("OXETCD_REWRITE").is_none() {
            assert_eq!(settled(&shown), settled(&printed), "{line}");
        }
        now += if is_same { &shown } else { &printed };
    }
    now
}

/// Returns how often a command may be retried. Compactions are not repeatable, and rewrite mode must record the first run's output.
fn attempts(line: &str) -> usize {
    let once = line.contains(" compaction ") || std::env::var_os("OXETCD_REWRITE").is_some();
    if once { 0 } else { ATTEMPTS }
}

#[test]
fn the_papers_terminals_show_what_is_printed() {
    net::run(None, async {
        let paper = read_source(PAPER);
        let mut now = paper.clone();
        let chapters: Vec<&str> = paper.split("\n## ").skip(1).collect();
        assert_eq!(chapters.len(), 7, "unexpected number of sections");
        std::thread::scope(|scope| {
            let plays: Vec<_> = chapters.iter().map(|chapter| scope.spawn(|| play_chapter(chapter))).collect();
            for play in plays {
                let (block, played) = play.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                now = now.replace(&block, &played);
            }
        });
        if std::env::var_os("OXETCD_REWRITE").is_some() {
            std::fs::write(source(PAPER), now).expect("failed to write the file");
        }
    });
}

fn play_chapter(chapter: &str) -> (String, String) {
    let name = chapter.lines().next().unwrap_or_default();
    let block = chapter.split_once("```console\n").and_then(|(_, rest)| rest.split_once("```"));
    let (block, _) = block.unwrap_or_else(|| panic!("section {name} has no transcript"));
    let mut stage = Stage::set(name);
    (block.to_owned(), play(&mut stage, block))
}
