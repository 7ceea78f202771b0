//! Runs a scenario's commands with one tool and normalizes the output so that it can be compared
//! across servers.

use super::help::strip_descriptions;
use super::table::Line;
use crate::tools::{ToolOutput, mask_output, normalize_etcdutl, split_args, wait_until};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD as STANDARD;
use oxetcd_e2e::process::{run_with_input, text};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{Read as _, Write as _};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Maximum time to wait for output from a tool.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The text `END` as etcdctl may print it: plain, base64 and hex-escaped. A command that never
/// exits, such as `watch`, is interrupted once its output contains one of these.
const END_MARKERS: [&[u8]; 3] = [b"END", b"RU5E", br"\x45\x4e\x44"];

/// Exit code, stdout and stderr of a command.
#[derive(Clone, PartialEq, Eq)]
pub struct CommandOutput {
    pub code: Option<i32>,
    pub out: Vec<u8>,
    pub err: String,
}

impl std::fmt::Debug for CommandOutput {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "code {:?}\n{}\n-- standard error --\n{}\n",
            self.code,
            self.out.escape_ascii(),
            self.err
        )
    }
}

/// A server-generated lease or member ID and its placeholder in commands and output.
struct GeneratedId {
    id: u64,
    name: String,
}

/// Runs scenario commands with one etcdctl or etcdutl binary (Go's or oxetcd's), and normalizes the
/// output so that the two implementations can be compared.
pub struct Runner {
    program: PathBuf,
    dir: PathBuf,
    /// The server's address. Empty for etcdutl, which needs no server.
    endpoint: String,
    /// An address with no listener, substituted for `DEAD` in commands.
    dead_endpoint: String,
    generated_ids: Vec<GeneratedId>,
}

impl Runner {
    /// Creates a runner that executes `program` in `dir` against the server at `endpoint`.
    pub fn new(program: PathBuf, dir: PathBuf, endpoint: &str, dead_endpoint: &str) -> Runner {
        Runner {
            program,
            dir,
            endpoint: endpoint.to_owned(),
            dead_endpoint: dead_endpoint.to_owned(),
            generated_ids: Vec::new(),
        }
    }

    /// Runs a command and returns its normalized output.
    pub fn run(&mut self, line: &Line, round: usize) -> CommandOutput {
        let mut raw = self.run_raw(line, round);
        // Member lists are sorted by ID. Repeat `member add` until the new member has the highest
        // ID, so that the order is deterministic.
        while line.words.starts_with(&["member".to_owned(), "add".to_owned()])
            && self.record_or_remove_member()
        {
            raw = self.run_raw(line, round);
        }
        // Record new lease IDs, so that they can be masked in the output. Do this even if
        // `lease grant` failed, because an unsupported output format is rejected only after the
        // lease is granted.
        if line.words.iter().any(|word| word == "grant") {
            self.record_lease_ids();
        }
        self.normalize(raw, line)
    }

    fn run_raw(&self, line: &Line, round: usize) -> CommandOutput {
        let mut command = self.command(line, round);
        if line.marks.is_endless {
            return until_end(&mut command, line);
        }
        let output = run_with_input(&mut command, line.input.as_bytes());
        CommandOutput { code: output.status.code(), out: output.stdout, err: text(&output.stderr) }
    }

    fn command(&self, line: &Line, round: usize) -> Command {
        let expand = |text: &str| self.expand_placeholders(text);
        let mut command = Command::new("env");
        // Reset SIGINT handling, because tests started in the background may ignore it and child
        // processes inherit that.
        command.arg("--default-signal=INT").current_dir(&self.dir);
        command
            .args(line.variables.iter().map(|(name, value)| format!("{name}={}", expand(value))));
        command.arg(&self.program);
        let args: Vec<String> = line.args(round).iter().map(|word| expand(word)).collect();
        let has_endpoints = args.iter().any(|word| word.starts_with("--endpoints"))
            || line.variable("ETCDCTL_ENDPOINTS").is_some();
        if !self.endpoint.is_empty() && !has_endpoints {
            command.arg(format!("--endpoints={}", self.endpoint));
        }
        command.args(self.timeout_flags(line));
        command.args(args);
        command
    }

    /// Returns flags that raise the tool's timeouts to tolerate a stalled machine, unless the
    /// command sets them itself.
    fn timeout_flags(&self, line: &Line) -> Vec<String> {
        let has_flag = |flag: &str| line.words.iter().any(|word| word.starts_with(flag));
        let flags = [
            ("--dial-timeout", "ETCDCTL_DIAL_TIMEOUT"),
            ("--command-timeout", "ETCDCTL_COMMAND_TIMEOUT"),
        ];
        let contacts_server =
            !self.endpoint.is_empty() && !line.marks.is_help && line.marks.differs.is_none();
        let missing = flags.iter().filter(|(flag, variable)| {
            contacts_server && !has_flag(flag) && line.variable(variable).is_none()
        });
        missing.map(|(flag, _)| format!("{flag}=60s")).collect()
    }

    /// Replaces the address and ID placeholders in an argument with their values.
    fn expand_placeholders(&self, word: &str) -> String {
        let word = word.replace("ENDPOINT", &self.endpoint).replace("DEAD", &self.dead_endpoint);
        self.generated_ids.iter().fold(word, |word, generated| {
            word.replace(&generated.name, &format!("{:x}", generated.id))
        })
    }

    /// Removes addresses, generated IDs, times and help descriptions from a command's output.
    fn normalize(&self, raw: CommandOutput, line: &Line) -> CommandOutput {
        let mut out = raw.out;
        let dir = self.dir.display().to_string();
        let mut names = vec![(dir, "FOLDER"), (self.dead_endpoint.clone(), "NOBODY.S:PORT")];
        if !self.endpoint.is_empty() {
            names.push((self.endpoint.clone(), "SERVER.S:PORT"));
        }
        for (text, name) in &names {
            out = replaced(&out, text.as_bytes(), name.as_bytes());
        }
        for generated in &self.generated_ids {
            for form in id_encodings(generated.id) {
                out = replaced(&out, &form, generated.name.as_bytes());
            }
        }
        if line.marks.has_times {
            out =
                strip_remaining_ttl(&mask_output(&strip_lease_ids_from_keys(&text(&out)), &names))
                    .into_bytes();
        }
        let mut err = raw.err;
        if line.marks.is_help {
            (out, err) = (strip_descriptions(&text(&out)).into_bytes(), strip_descriptions(&err));
        }
        if self.endpoint.is_empty() {
            err = normalize_etcdutl(ToolOutput { code: raw.code, out: String::new(), err }).err;
        }
        let err = mask_output(&err, &names);
        CommandOutput { code: raw.code, out, err }
    }

    /// Runs an auxiliary command and returns its stdout parsed as JSON.
    fn query_json(&self, line: &str) -> serde_json::Value {
        let mut command = Command::new(&self.program);
        command
            .arg(format!("--endpoints={}", self.endpoint))
            .args(split_args(line))
            .arg("--write-out=json");
        serde_json::from_slice(&run_with_input(&mut command, b"").stdout).unwrap_or_default()
    }

    /// Assigns placeholders to the IDs of new leases.
    fn record_lease_ids(&mut self) {
        // List the leases both anonymously and as root, because the scenario may have enabled auth.
        let lists = ["lease list", "--user=root:root lease list"].map(|line| self.query_json(line));
        let list = lists.into_iter().find(serde_json::Value::is_object).unwrap_or_default();
        let leases = list["leases"].as_array().map_or(&[][..], Vec::as_slice);
        for id in leases.iter().filter_map(|lease| lease["id"].as_u64()) {
            if self.generated_ids.iter().all(|generated| generated.id != id) {
                self.generated_ids.push(GeneratedId {
                    id,
                    name: format!("LEASE{}", self.generated_ids.len() + 1),
                });
            }
        }
    }

    /// Records the ID of a newly added member. If that ID is not the highest, removes the member
    /// and returns `true` so that the caller adds it again. Member lists are sorted by ID, so this
    /// makes Go's etcdctl and oxetcd's print the members in the same order.
    fn record_or_remove_member(&mut self) -> bool {
        let list = self.query_json("member list");
        let members = list["members"].as_array().map_or(&[][..], Vec::as_slice);
        let is_new =
            |member: &&serde_json::Value| member["name"].as_str().unwrap_or_default().is_empty();
        let id_of = |member: &serde_json::Value| member["ID"].as_u64();
        let Some(id) = members.iter().find(is_new).and_then(id_of) else { return false };
        if members.iter().filter_map(id_of).any(|other| other > id) {
            let removed = self.query_json(&format!("member remove {id:x}"));
            assert!(removed["header"].is_object(), "{removed}");
            // Wait for the next second, because a member ID is derived from the peer URLs and the
            // current time, and removed IDs cannot be reused.
            let second =
                || SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_secs());
            let removed_in = second();
            while second() == removed_in {
                std::thread::park_timeout(Duration::from_millis(10));
            }
            return true;
        }
        if self.generated_ids.is_empty() {
            self.generated_ids.push(GeneratedId { id, name: "MEMBER".to_owned() });
        }
        false
    }
}

/// Returns an ID encoded as hex, decimal and protobuf varint.
fn id_encodings(id: u64) -> [Vec<u8>; 3] {
    let mut varint = Vec::new();
    prost::encoding::encode_varint(id, &mut varint);
    [format!("{id:x}").into_bytes(), id.to_string().into_bytes(), varint]
}

fn replaced(bytes: &[u8], from: &[u8], to: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(bytes.len());
    let mut rest = bytes;
    while !rest.is_empty() {
        if let Some(after) = rest.strip_prefix(from) {
            out.extend_from_slice(to);
            rest = after;
        } else {
            out.push(rest[0]);
            rest = &rest[1..];
        }
    }
    out
}

/// Removes lease IDs from base64-encoded keys in JSON output. Lock and election keys contain a
/// lease ID.
fn strip_lease_ids_from_keys(output: &str) -> String {
    const BEFORE: &str = "\"key\":\"";
    let mut parts = output.split(BEFORE);
    let head = parts.next().unwrap_or_default().to_owned();
    parts.fold(head, |out, part| {
        let (key, after) = part.split_once('"').unwrap_or((part, ""));
        let owned = STANDARD.decode(key).ok().and_then(|key| String::from_utf8(key).ok());
        let key = owned.map_or(key.to_owned(), |owned| STANDARD.encode(mask_output(&owned, &[])));
        out + BEFORE + &key + "\"" + after
    })
}

/// Removes the remaining TTL of leases from the output.
fn strip_remaining_ttl(output: &str) -> String {
    ["remaining(", "\"ttl\":", "\"TTL\" : "].iter().fold(output.to_owned(), |output, before| {
        let mut parts = output.split(before);
        let head = parts.next().unwrap_or_default().to_owned();
        parts.fold(head, |out, part| {
            out + before + part.trim_start_matches(|c: char| c.is_ascii_digit())
        })
    })
}

/// Runs a tool until it prints the `END` marker or exits, then sends it SIGINT.
fn until_end(command: &mut Command, line: &Line) -> CommandOutput {
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child =
        Guard(piped.spawn().unwrap_or_else(|e| panic!("cannot run {}: {e}", line.text)));
    let mut stdin = child.0.stdin.take().expect("stdio should be piped");
    stdin.write_all(line.input.as_bytes()).expect("write failed");
    let mut stdout = child.0.stdout.take().expect("stdio should be piped");
    let mut stderr = child.0.stderr.take().expect("stdio should be piped");
    let (sender, chunks) = mpsc::channel();
    std::thread::spawn(move || {
        let mut chunk = [0; 4096];
        while let Ok(count @ 1..) = stdout.read(&mut chunk) {
            if sender.send(chunk[..count].to_vec()).is_err() {
                return;
            }
        }
    });
    let errors = std::thread::spawn(move || {
        let mut bytes = Vec::new();
        let _ = stderr.read_to_end(&mut bytes);
        text(&bytes)
    });
    let mut out = Vec::new();
    let end = loop {
        match chunks.recv_timeout(TIMEOUT) {
            Ok(chunk) => out.extend(chunk),
            Err(mpsc::RecvTimeoutError::Disconnected) => break out.len(),
            Err(mpsc::RecvTimeoutError::Timeout) => {
                panic!("{}: no END in {}", line.text, out.escape_ascii())
            }
        }
        if let Some(end) = end_of(&out) {
            break end;
        }
    };
    out.truncate(end);
    kill_process(Pid::from_child(&child.0), Signal::INT).expect("failed to signal the process");
    let code = wait_until("the tool to exit after SIGINT", || {
        child.0.try_wait().expect("failed to wait for the process")
    })
    .code();
    drop(stdin);
    let err = errors.join().expect("the thread panicked");
    CommandOutput { code, out, err }
}

fn end_of(out: &[u8]) -> Option<usize> {
    let ends = END_MARKERS
        .iter()
        .filter_map(|end| Some(out.windows(end.len()).position(|w| w == *end)? + end.len()));
    ends.min()
}

/// Kills the child process on drop.
struct Guard(Child);

impl Drop for Guard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
