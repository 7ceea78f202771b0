//! Shared helpers for testing the command-line tools: locating binaries, running commands and normalizing their output.
#![allow(dead_code, reason = "each test binary uses only some of these helpers")]

use oxetcd_tests::places::built;
use oxetcd_tests::process::{run_with_input, text};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// Builds oxetcd's `etcdctl` with this test's profile and target directory, and returns its path.
pub fn our_etcdctl() -> PathBuf {
    tools().join("etcdctl")
}

/// Builds oxetcd's `etcdutl` and returns its path.
pub fn our_etcdutl() -> PathBuf {
    tools().join("etcdutl")
}

fn tools() -> PathBuf {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(|| built(&["etcdctl", "etcdutl"])).clone()
}

/// Splits a command line into arguments at spaces outside single quotes.
pub fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quoted = false;
    for c in line.chars() {
        match c {
            '\'' => {
                quoted = !quoted;
                word.get_or_insert_default();
            }
            ' ' if !quoted => words.extend(word.take()),
            c => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    words
}

/// Exit code, stdout and stderr of a tool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Said {
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
}

/// Runs a tool in `dir` with the given environment variables, arguments and stdin.
pub fn ask(program: &Path, folder: &Path, variables: &[(&str, &str)], arguments: &[String], input: &[u8]) -> Said {
    // Pass the variables through `env`, because the harness removes `ETCD*` variables from the command.
    let mut command = Command::new("env");
    command.current_dir(folder).args(variables.iter().map(|(name, value)| format!("{name}={value}")));
    command.arg(program).args(arguments);
    let output = run_with_input(&mut command, input);
    Said { code: output.status.code(), out: text(&output.stdout), err: text(&output.stderr) }
}

/// Number of the signal that a process receives when it writes to a closed pipe.
pub const SIGPIPE: i32 = 13;

/// Runs a tool with closed pipes as stdout and stderr. Returns the signal that killed it, if any.
pub fn unread(program: &Path, folder: &Path, line: &str) -> Option<i32> {
    let unread = || std::io::pipe().expect("failed to create a pipe").1;
    let mut command = Command::new(program);
    command.current_dir(folder).args(words(line)).stdin(Stdio::null()).stdout(unread()).stderr(unread());
    command.status().expect("failed to run the command").signal()
}

/// Transient errors during a leader election, which a machine stall can trigger at any time.
const BETWEEN_LEADERS: [&str; 4] = [
    "context deadline exceeded",
    "etcdserver: leader changed",
    "etcdserver: no leader",
    "etcdserver: request timed out",
];

/// Runs a command, retrying on errors caused by a leader election. Use it in cluster tests that are not about elections.
pub fn insist(mut run: impl FnMut() -> Said) -> Said {
    let end = Instant::now() + PATIENCE;
    loop {
        let said = run();
        let early = said.code != Some(0) && BETWEEN_LEADERS.iter().any(|text| said.err.contains(text));
        if !early || Instant::now() >= end {
            return said;
        }
    }
}

/// Runs `member add` and returns its stdout. Retries on `unhealthy cluster`, which occurs until the peers have been connected for 5 s.
pub fn added(mut add: impl FnMut() -> Said) -> String {
    until("member add to succeed", || {
        let said = add();
        let early = said.err.contains("unhealthy cluster");
        assert!(early || said.code == Some(0), "{said:?}");
        (!early).then_some(said.out)
    })
}

/// Parses the member IDs from the output of `member list -w table`.
pub fn ids(table: &str) -> Vec<u64> {
    let cell = |line: &str| line.split(['│', '|']).nth(1).map(|cell| cell.trim().to_owned());
    table.lines().filter_map(|line| u64::from_str_radix(&cell(line)?, 16).ok()).collect()
}

/// Returns the leader's endpoint, if present, from the output of `endpoint status -w json`.
pub fn leader(statuses: &str) -> Option<String> {
    let statuses: Vec<serde_json::Value> = serde_json::from_str(statuses).expect("invalid JSON");
    let leads = |status: &serde_json::Value| status["leader"] == status["header"]["member_id"];
    let found = statuses.iter().find(|entry| leads(&entry["Status"]))?;
    Some(found["Endpoint"].as_str().expect("expected a JSON string").to_owned())
}

/// Prefix of the hint lines that oxetcd's tools add to Go's error output.
pub const HINT: &str = "hint: ";

/// Removes hint lines, which Go's tools do not print.
pub fn without_hints(said: &str) -> String {
    said.split_inclusive('\n').filter(|line| !line.starts_with(HINT)).collect()
}

/// Removes hints and masks IDs, timestamps, durations and addresses. `names` maps run-specific strings to placeholders.
pub fn plain(said: &str, names: &[(String, &str)]) -> String {
    let mut said = without_hints(said);
    for (text, name) in names {
        said = said.replace(text, name);
    }
    said = between(&said, "\"ts\":\"", "\"");
    said = between(&said, "LocalAddr: '", "'");
    said = between(&said, ",\"stacktrace\":\"", "\"");
    said = between(&said, "etcd-endpoints://0x", "/").replace("etcd-endpoints://0x/", "etcd-endpoints://");
    let mut out = String::new();
    let mut word = String::new();
    for c in said.chars().chain(['\n']) {
        if c.is_ascii_alphanumeric() || matches!(c, '.' | 'µ') {
            word.push(c);
            continue;
        }
        out += plain_word(&word);
        word.clear();
        // Collapse padding and borders, because a table's width depends on its longest ID.
        if !(out.ends_with(c) && matches!(c, '─' | ' ')) {
            out.push(c);
        }
    }
    out.pop();
    out
}

fn plain_word(word: &str) -> &str {
    const ID_DIGITS: usize = 14;
    let is_id = word.len() >= ID_DIGITS && word.bytes().all(|b| b.is_ascii_hexdigit());
    // Ignore a trailing period, because a duration may end a sentence.
    let length = word.trim_end_matches('.');
    let number = length.trim_end_matches(['m', 'µ', 'n', 's']);
    let is_duration = number.len() < length.len() && number.contains('.') && number.parse::<f64>().is_ok();
    match (is_id, is_duration) {
        (true, _) => "ID",
        (_, true) => "DURATION",
        _ => word,
    }
}

/// Removes the text between each `before` and the next `after`.
fn between(text: &str, before: &str, after: &str) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some(at) = rest.find(before) {
        let (head, tail) = rest.split_at(at + before.len());
        out += head;
        rest = tail.find(after).map_or("", |end| &tail[end..]);
    }
    out + rest
}

/// Removes timestamps, bbolt log lines, Go stack traces, hints and oxetcd's restore warning from etcdutl's stderr.
pub fn told(said: Said) -> Said {
    let is_trace = |line: &str| {
        line.starts_with('\t')
            || ["go.etcd.io/", "github.com/", "main.", "runtime."].iter().any(|p| line.starts_with(p))
    };
    let lines = said.err.lines().filter(|line| !line.contains("bbolt") && !line.starts_with("WARNING: "));
    let lines = lines.filter(|line| !line.starts_with(HINT));
    let lines = lines.filter(|line| !is_trace(line)).map(|line| {
        let (stamp, rest) = line.split_once('\t').unwrap_or(("", line));
        if stamp.ends_with('Z') { rest.to_owned() } else { line.to_owned() }
    });
    Said { err: lines.collect::<Vec<_>>().join("\n"), ..said }
}

/// A long-running tool process, which is killed on drop.
pub struct Running {
    child: Child,
    lines: std::io::Lines<BufReader<std::process::ChildStdout>>,
}

impl Running {
    /// Starts `program` with the arguments in `line`, connected to `endpoint`.
    pub fn start(program: &Path, endpoint: &str, line: &str) -> Running {
        // Reset SIGINT handling, because tests started in the background may ignore it and child processes inherit that.
        let mut child = Command::new("env")
            .arg("--default-signal=INT")
            .arg(program)
            .arg(format!("--endpoints={endpoint}"))
            .args(words(line))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("failed to run the command");
        let lines = BufReader::new(child.stdout.take().expect("stdio should be piped")).lines();
        Running { child, lines }
    }

    /// Writes `text` to the tool's stdin.
    pub fn types(&mut self, text: &str) {
        let stdin = self.child.stdin.as_mut().expect("stdio should be piped");
        stdin.write_all(text.as_bytes()).expect("write failed");
    }

    /// Reads the next line of the tool's stdout.
    pub fn next(&mut self) -> String {
        self.lines.next().expect("an expected output line is missing").expect("failed to read UTF-8 text")
    }

    /// Reads the next `count` lines of the tool's stdout.
    pub fn take(&mut self, count: usize) -> Vec<String> {
        (0..count).map(|_| self.next()).collect()
    }

    /// Sends SIGINT and returns the tool's exit code, or `None` if the signal killed it.
    pub fn interrupt(mut self) -> Option<i32> {
        kill_process(Pid::from_child(&self.child), Signal::INT).expect("failed to signal the process");
        self.child.wait().expect("failed to wait for the process").code()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Maximum time that the polling and retry helpers keep trying.
const PATIENCE: Duration = Duration::from_secs(120);

/// Calls `poll` until it returns a value. Panics on timeout.
pub fn until<T>(what: &str, mut answer: impl FnMut() -> Option<T>) -> T {
    let end = Instant::now() + PATIENCE;
    loop {
        if let Some(answer) = answer() {
            return answer;
        }
        assert!(Instant::now() < end, "timed out after {PATIENCE:?} waiting for {what}");
    }
}
