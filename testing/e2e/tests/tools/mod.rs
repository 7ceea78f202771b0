//! Shared helpers for testing the command-line tools: locating binaries, running commands and
//! normalizing their output.

pub mod kubernetes;

use oxetcd_e2e::paths::programs_dir;
use oxetcd_e2e::process::{run_with_input, text};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Returns the path of oxetcd's `etcdctl`.
pub fn our_etcdctl() -> PathBuf {
    programs_dir().join("etcdctl")
}

/// Returns the path of oxetcd's `etcdutl`.
pub fn our_etcdutl() -> PathBuf {
    programs_dir().join("etcdutl")
}

/// Splits a command line into arguments at spaces outside single quotes.
pub fn split_args(line: &str) -> Vec<String> {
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
pub struct ToolOutput {
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
}

/// Runs a tool in `dir` with the given environment variables, arguments and stdin.
pub fn run_tool(
    program: &Path,
    dir: &Path,
    variables: &[(&str, &str)],
    arguments: &[String],
    input: &[u8],
) -> ToolOutput {
    // Pass the variables through `env`, because the harness removes `ETCD*` variables from the
    // command.
    let mut command = Command::new("env");
    command.current_dir(dir).args(variables.iter().map(|(name, value)| format!("{name}={value}")));
    command.arg(program).args(arguments);
    let output = run_with_input(&mut command, input);
    ToolOutput { code: output.status.code(), out: text(&output.stdout), err: text(&output.stderr) }
}

/// Number of the signal that a process receives when it writes to a closed pipe.
pub const SIGPIPE: i32 = 13;

/// Runs a tool with closed pipes as stdout and stderr. Returns the signal that killed it, if any.
pub fn run_with_closed_output(program: &Path, dir: &Path, line: &str) -> Option<i32> {
    let closed_pipe = || std::io::pipe().expect("failed to create a pipe").1;
    let mut command = Command::new(program);
    command
        .current_dir(dir)
        .args(split_args(line))
        .stdin(Stdio::null())
        .stdout(closed_pipe())
        .stderr(closed_pipe());
    command.status().expect("failed to run the command").signal()
}

/// Transient errors during a leader election, which a machine stall can trigger at any time.
const ELECTION_ERRORS: [&str; 4] = [
    "context deadline exceeded",
    "etcdserver: leader changed",
    "etcdserver: no leader",
    "etcdserver: request timed out",
];

/// Runs a command, retrying on errors caused by a leader election. Use it in cluster tests that are
/// not about elections.
pub fn retry_on_election(mut run: impl FnMut() -> ToolOutput) -> ToolOutput {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let output = run();
        let retry =
            output.code != Some(0) && ELECTION_ERRORS.iter().any(|text| output.err.contains(text));
        if !retry || Instant::now() >= deadline {
            return output;
        }
    }
}

/// Runs `member add` and returns its stdout. Retries on `unhealthy cluster`, which occurs until the
/// peers have been connected for 5 s.
pub fn retry_member_add(mut add: impl FnMut() -> ToolOutput) -> String {
    wait_until("member add to succeed", || {
        let output = add();
        let retry = output.err.contains("unhealthy cluster");
        assert!(retry || output.code == Some(0), "{output:?}");
        (!retry).then_some(output.out)
    })
}

/// Parses the member IDs from the output of `member list -w table`.
pub fn member_ids(table: &str) -> Vec<u64> {
    let cell = |line: &str| line.split(['│', '|']).nth(1).map(|cell| cell.trim().to_owned());
    table.lines().filter_map(|line| u64::from_str_radix(&cell(line)?, 16).ok()).collect()
}

/// Returns the leader's endpoint, if present, from the output of `endpoint status -w json`.
pub fn leader_endpoint(statuses: &str) -> Option<String> {
    let statuses: Vec<serde_json::Value> = serde_json::from_str(statuses).expect("invalid JSON");
    let leads = |status: &serde_json::Value| status["leader"] == status["header"]["member_id"];
    let found = statuses.iter().find(|entry| leads(&entry["Status"]))?;
    Some(found["Endpoint"].as_str().expect("expected a JSON string").to_owned())
}

/// Prefix of the hint lines that oxetcd's tools add to Go's error output.
pub const HINT: &str = "hint: ";

/// Removes hint lines, which Go's tools do not print.
pub fn without_hints(output: &str) -> String {
    output.split_inclusive('\n').filter(|line| !line.starts_with(HINT)).collect()
}

/// Removes hints and masks IDs, timestamps, durations and addresses. `names` maps run-specific
/// strings to placeholders.
pub fn mask_output(output: &str, names: &[(String, &str)]) -> String {
    let mut output = without_hints(output);
    for (text, name) in names {
        output = output.replace(text, name);
    }
    output = remove_between(&output, "\"ts\":\"", "\"");
    output = remove_between(&output, "LocalAddr: '", "'");
    output = without_variable_values(&output);
    output = remove_between(&output, ",\"stacktrace\":\"", "\"");
    output = remove_between(&output, "etcd-endpoints://0x", "/")
        .replace("etcd-endpoints://0x/", "etcd-endpoints://");
    let mut out = String::new();
    let mut word = String::new();
    for c in output.chars().chain(['\n']) {
        if c.is_ascii_alphanumeric() || matches!(c, '.' | 'µ') {
            word.push(c);
            continue;
        }
        out += mask_word(&word);
        word.clear();
        // Collapse padding and borders, because a table's width depends on its longest ID.
        if !(out.ends_with(c) && matches!(c, '─' | ' ')) {
            out.push(c);
        }
    }
    out.pop();
    out
}

/// Removes the value that Go's etcdctl logs after the name of an unknown environment variable.
fn without_variable_values(output: &str) -> String {
    let strip = |line: &str| match line.contains(r#""environment-variable":"#) {
        true => remove_between(line, "=", "\"").replace("=\"", "\""),
        false => line.to_owned(),
    };
    output.split_inclusive('\n').map(strip).collect()
}

fn mask_word(word: &str) -> &str {
    // Hexadecimal IDs are printed without leading zeros, so one in 4,096 has fewer than 14 digits.
    let id_digits = if word.bytes().all(|b| b.is_ascii_digit()) { 14 } else { 10 };
    let is_id = word.len() >= id_digits && word.bytes().all(|b| b.is_ascii_hexdigit());
    // Ignore a trailing period, because a duration may end a sentence.
    let length = word.trim_end_matches('.');
    let number = length.trim_end_matches(['m', 'µ', 'n', 's']);
    let is_duration =
        number.len() < length.len() && number.contains('.') && number.parse::<f64>().is_ok();
    match (is_id, is_duration) {
        (true, _) => "ID",
        (_, true) => "DURATION",
        _ => word,
    }
}

/// Removes the text between each `before` and the next `after`.
fn remove_between(text: &str, before: &str, after: &str) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some(at) = rest.find(before) {
        let (head, tail) = rest.split_at(at + before.len());
        out += head;
        rest = tail.find(after).map_or("", |end| &tail[end..]);
    }
    out + rest
}

/// Removes timestamps, bbolt log lines, Go stack traces, hints and oxetcd's restore warning from
/// etcdutl's stderr.
pub fn normalize_etcdutl(output: ToolOutput) -> ToolOutput {
    let is_trace = |line: &str| {
        line.starts_with('\t')
            || ["go.etcd.io/", "github.com/", "main.", "runtime."]
                .iter()
                .any(|p| line.starts_with(p))
    };
    let lines =
        output.err.lines().filter(|line| !line.contains("bbolt") && !line.starts_with("WARNING: "));
    let lines = lines.filter(|line| !line.starts_with(HINT));
    let lines = lines.filter(|line| !is_trace(line)).map(|line| {
        let (stamp, rest) = line.split_once('\t').unwrap_or(("", line));
        if stamp.ends_with('Z') { rest.to_owned() } else { line.to_owned() }
    });
    ToolOutput { err: lines.collect::<Vec<_>>().join("\n"), ..output }
}

/// A long-running tool process, which is killed on drop.
pub struct RunningTool {
    child: Child,
    lines: std::io::Lines<BufReader<std::process::ChildStdout>>,
}

impl RunningTool {
    /// Starts `program` with the arguments in `line`, connected to `endpoint`.
    pub fn start(program: &Path, endpoint: &str, line: &str) -> RunningTool {
        // Reset SIGINT handling, because tests started in the background may ignore it and child
        // processes inherit that.
        let mut child = Command::new("env")
            .arg("--default-signal=INT")
            .arg(program)
            .arg(format!("--endpoints={endpoint}"))
            .args(split_args(line))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("failed to run the command");
        let lines = BufReader::new(child.stdout.take().expect("stdio should be piped")).lines();
        RunningTool { child, lines }
    }

    /// Writes `text` to the tool's stdin.
    pub fn write_stdin(&mut self, text: &str) {
        let stdin = self.child.stdin.as_mut().expect("stdio should be piped");
        stdin.write_all(text.as_bytes()).expect("write failed");
    }

    /// Reads the next line of the tool's stdout.
    pub fn next(&mut self) -> String {
        self.lines
            .next()
            .expect("an expected output line is missing")
            .expect("failed to read UTF-8 text")
    }

    /// Reads the next `count` lines of the tool's stdout.
    pub fn take(&mut self, count: usize) -> Vec<String> {
        (0..count).map(|_| self.next()).collect()
    }

    /// Sends SIGINT and returns the tool's exit code, or `None` if the signal killed it.
    pub fn interrupt(mut self) -> Option<i32> {
        kill_process(Pid::from_child(&self.child), Signal::INT)
            .expect("failed to signal the process");
        self.child.wait().expect("failed to wait for the process").code()
    }
}

impl Drop for RunningTool {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Maximum time that the polling and retry helpers keep trying.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Calls `poll` until it returns a value. Panics on timeout.
pub fn wait_until<T>(description: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out after {TIMEOUT:?} waiting for {description}");
    }
}

/// Runs oxetcd's `etcdctl` with fixed connection flags.
#[derive(Clone, Debug)]
pub struct Etcdctl(String);

impl Etcdctl {
    /// Connects to `endpoints`, with timeouts that suit a busy machine.
    pub fn new(endpoints: &str) -> Etcdctl {
        Etcdctl(format!("--endpoints={endpoints} --dial-timeout=30s --command-timeout=30s"))
    }

    /// Returns a copy that also passes `flags`.
    pub fn with(&self, flags: &str) -> Etcdctl {
        Etcdctl(format!("{} {flags}", self.0))
    }

    /// Runs a command that may fail.
    pub fn run(&self, line: &str) -> ToolOutput {
        let arguments = split_args(&format!("{} {line}", self.0));
        run_tool(&our_etcdctl(), Path::new("/"), &[], &arguments, b"")
    }

    /// Runs a command that must succeed, and returns its stdout.
    #[track_caller]
    pub fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert_eq!(output.code, Some(0), "{line}: {output:?}");
        output.out
    }

    /// Runs a command that must fail with `text` in its stderr.
    #[track_caller]
    pub fn fails(&self, line: &str, text: &str) {
        let output = self.run(line);
        assert!(output.code != Some(0) && output.err.contains(text), "{line}: {output:?}");
    }

    /// Waits until the report of `check doctor` contains `text`, and returns the report.
    pub fn wait_for_finding(&self, text: &str) -> String {
        wait_until(text, || Some(self.run("check doctor").out).filter(|out| out.contains(text)))
    }
}
