//! `etcd-dump-logs`: prints the entries of a WAL, optionally through an external decoder, or its
//! raw records.

use super::prototext::{descriptor, gogo_text, quote_octal};
use super::{fatal, log};
use crate::bbolt::hex;
use crate::file::wal_error_text;
use api::pb::etcdserverpb::Metadata;
use api::raft::{ConfChange, ConfChangeKind, Entry, EntryKind, Snapshot};
use api::{LogIndex, MemberId};
use bytes::Bytes;
use cli::{Exit, Out, eprint};
use disk::RealDisk;
use gocompat::flag::{self, Flag, Kind, ParseError, ParsedFlags};
use prost::Message as _;
use prost_reflect::{DynamicMessage, Value};
use std::ffi::OsString;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::thread::JoinHandle;
use wal::snap::Snapshotter;
use wal::{InspectedRecord, RecordContent, Replay, WalEnd};

const DEFAULT_ENTRY_TYPES: &str = "Normal,ConfigChange";
/// Hint for a data or WAL directory that does not exist.
const MISSING_DIR_HINT: &str =
    "pass a member's data directory, and -wal-dir if the WAL is stored elsewhere";

const FLAGS: &[Flag] = &[
    Flag {
        name: "start-snap",
        kind: Kind::Text,
        default: "",
        help: "The base name of snapshot file to start dumping",
    },
    Flag {
        name: "wal-dir",
        kind: Kind::Text,
        default: "",
        help: "If set, dumps WAL from the informed path, rather than following the standard \
               'data_dir/member/wal/' location",
    },
    Flag {
        name: "start-index",
        kind: Kind::Uint,
        default: "0",
        help: "The index to start dumping (inclusive). If unspecified, dumps from the index of \
               the last snapshot.",
    },
    Flag {
        name: "end-index",
        kind: Kind::Uint,
        default: "18446744073709551615",
        help: "The index to stop dumping (exclusive)",
    },
    Flag {
        name: "entry-type",
        kind: Kind::Text,
        default: DEFAULT_ENTRY_TYPES,
        help: "If set, filters output by entry type. Must be one or more than one \
               of:\nConfigChange, Normal, Request, InternalRaftRequest,\nIRRRange, IRRPut, \
               IRRDeleteRange, IRRTxn,\nIRRCompaction, IRRLeaseGrant, IRRLeaseRevoke, \
               IRRLeaseCheckpoint",
    },
    Flag {
        name: "stream-decoder",
        kind: Kind::Text,
        default: "",
        help: "The name of an executable decoding tool, the executable must process\nhex encoded \
               lines of binary input (from etcd-dump-logs)\nand output a hex encoded line of \
               binary for each input line",
    },
    Flag {
        name: "raw",
        kind: Kind::Bool,
        default: "false",
        help: "Read the logs in the low-level form",
    },
];

/// Runs `etcd-dump-logs` with `args`, which exclude the program name, and returns the exit code.
/// Prints the usage instead for `-help` or an invalid flag, like Go's `flag.Parse`.
pub fn run(args: Vec<OsString>) -> u8 {
    let (message, code) = match flag::parse(FLAGS, args) {
        Ok(parsed) => return cli::finish(dump(&parsed)),
        Err(ParseError::Help) => (String::new(), 0),
        Err(ParseError::Invalid(reason)) => (reason + "\n", 2),
    };

    eprint(message + &flag::usage("etcd-dump-logs", FLAGS));
    code
}

fn dump(flags: &ParsedFlags) -> Result<(), Exit> {
    let [dir] = flags.args.as_slice() else {
        let args: Vec<_> = flags.args.iter().map(|arg| arg.to_string_lossy()).collect();
        return Err(fatal(format!("Must provide data-dir argument (got [{}])", args.join(" "))));
    };
    let text = |name: &str| flags.text(FLAGS, name);
    if !text("start-snap").is_empty() && flags.uint(FLAGS, "start-index") != 0 {
        return Err(fatal("start-snap and start-index flags cannot be used together."));
    }

    let dir = Path::new(dir);
    let wal = match text("wal-dir") {
        "" => dir.join("member/wal"),
        dir => PathBuf::from(dir),
    };

    if flags.is_true(FLAGS, "raw") {
        let is_plain = text("start-snap").is_empty() && text("stream-decoder").is_empty();
        if !is_plain || text("entry-type") != DEFAULT_ENTRY_TYPES {
            return Err(fatal(
                "Flags --entry-type, --stream-decoder, --entrytype not supported in the RAW mode.",
            ));
        }
        return raw(&wal, LogIndex(flags.uint(FLAGS, "start-index")));
    }

    let mut out = Out::verbatim();
    let entries = read_entries(flags, dir, &wal, &mut out)?;
    out.line(format!("WAL entries: {}", entries.len()))?;
    if let Some(last) = entries.last() {
        out.line(format!("lastIndex={}", last.index))?;
    }

    let decoder_columns =
        if text("stream-decoder").is_empty() { "" } else { "\tdecoder_status\tdecoded_data" };
    out.line(format!("{:>4}\t{:>10}\ttype\tdata{decoder_columns}", "term", "index"))?;
    let count = list(&entries, text("entry-type"), text("stream-decoder"), &mut out)?;
    out.line(format!("\nEntry types ({}) count is : {count}", text("entry-type")))?;
    out.flush()
}

/// Prints the index or raft snapshot at which the dump starts, and the WAL metadata. Returns the
/// WAL entries from that point up to `-end-index`.
fn read_entries(
    flags: &ParsedFlags,
    dir: &Path,
    wal: &Path,
    out: &mut Out,
) -> Result<Vec<Entry>, Exit> {
    let end = Some(flags.uint(FLAGS, "end-index")).filter(|end| *end != u64::MAX);
    let first = if flags.is_set("start-index") {
        let first = LogIndex(flags.uint(FLAGS, "start-index"));
        out.line(format!("Start dumping log entries from index {first}."))?;
        first
    } else {
        let snapshot = snapshot(dir, flags.text(FLAGS, "start-snap"))?;
        out.line("Snapshot:")?;
        out.line(snapshot.as_ref().map_or("empty".into(), snapshot_line))?;
        out.line("Start dumping log entries from snapshot.")?;
        snapshot.map_or(LogIndex(0), |snapshot| snapshot.metadata.index) + 1
    };

    let replay = wal::read_between(&RealDisk::shared(), wal, first, end.map(LogIndex));
    let failed =
        |reason| fatal(format!("Failed reading WAL: {}", wal_error_text(reason, MISSING_DIR_HINT)));
    let Replay { metadata, hard_state, entries } = replay.map_err(failed)?;
    let metadata = Metadata::decode(metadata)
        .map_err(|reason| fatal(format!("Failed reading WAL: invalid metadata: {reason}")))?;

    out.line("WAL metadata:")?;
    out.line(format!(
        "nodeID={:x} clusterID={:x} term={} commitIndex={} vote={:x}",
        metadata.node_id(),
        metadata.cluster_id(),
        hard_state.term,
        hard_state.commit,
        hard_state.vote
    ))?;
    Ok(entries)
}

/// Loads the `.snap` file `name`, or the newest readable one if `name` is empty. Returns `None` if
/// there is none.
fn snapshot(dir: &Path, name: &str) -> Result<Option<Snapshot>, Exit> {
    let hint = if name.is_empty() {
        MISSING_DIR_HINT
    } else {
        "-start-snap must name an existing snapshot file"
    };
    let failed =
        |reason| fatal(format!("Failed loading snapshot: {}", wal_error_text(reason, hint)));

    let snapshots = Snapshotter::new(RealDisk::shared(), &dir.join("member/snap"));
    if !name.is_empty() {
        return snapshots.load(name).map(Some).map_err(failed);
    }

    for name in snapshots.list().map_err(failed)? {
        match snapshots.load(&name) {
            Ok(snapshot) => return Ok(Some(snapshot)),
            Err(reason) => log(format!("Ignoring {name}: {reason}")),
        }
    }
    Ok(None)
}

fn snapshot_line(snapshot: &Snapshot) -> String {
    let metadata = &snapshot.metadata;
    let conf = &metadata.conf_state;
    let nodes: Vec<String> = conf.voters.iter().map(|id| format!("{id:x}")).collect();

    let lists = [
        ("voters", &conf.voters),
        ("learners", &conf.learners),
        ("voters_outgoing", &conf.voters_outgoing),
        ("learners_next", &conf.learners_next),
    ];
    let format_list = |(name, ids): (&str, &Vec<MemberId>)| {
        let ids: Vec<String> = ids.iter().map(MemberId::to_string).collect();
        (!ids.is_empty()).then(|| format!("\"{name}\":[{}],", ids.join(",")))
    };
    let lists: String = lists.into_iter().filter_map(format_list).collect();

    format!(
        "term={} index={} nodes=[{}] confstate={{{lists}\"auto_leave\":{}}}",
        metadata.term,
        metadata.index,
        nodes.join(" "),
        conf.auto_leave
    )
}

/// Prints the entries of the given types and returns their number.
fn list(entries: &[Entry], types: &str, decoder: &str, out: &mut Out) -> Result<usize, Exit> {
    let types = parse_entry_types(types);
    let mut decoder = if decoder.is_empty() { None } else { Some(Decoder::start(decoder)?) };

    let mut count = 0;
    for entry in entries {
        let Some(line) = format_entry(entry, &types) else { continue };
        count += 1;

        let Some(decoder) = &mut decoder else {
            out.line(line)?;
            continue;
        };

        out.text(line)?;
        match decoder.decode(&entry.data) {
            // The decoder's response already ends with a newline.
            Ok(response) => out.text(columns(&response))?,
            Err(reason) => {
                out.line(reason)?;
                out.flush()?;
                return Err(Exit::code(0));
            }
        }
    }

    if let Some(decoder) = decoder {
        decoder.end()?;
    }
    Ok(count)
}

const ENTRY_TYPES: [&str; 12] = [
    "ConfigChange",
    "Normal",
    "Request",
    "InternalRaftRequest",
    "IRRRange",
    "IRRPut",
    "IRRDeleteRange",
    "IRRTxn",
    "IRRCompaction",
    "IRRLeaseGrant",
    "IRRLeaseRevoke",
    "IRRLeaseCheckpoint",
];

fn parse_entry_types(types: &str) -> Vec<&str> {
    if types.is_empty() {
        return Vec::new();
    }

    let (known, unknown): (Vec<&str>, Vec<&str>) =
        types.split(',').partition(|name| ENTRY_TYPES.contains(name));
    for name in unknown {
        log(format!(
            "[{name}] is not a valid entry-type, ignored.\nPlease set entry-type to one or more \
             of the following:\nConfigChange, Normal, Request, InternalRaftRequest,\nIRRRange, \
             IRRPut, IRRDeleteRange, IRRTxn,\nIRRCompaction, IRRLeaseGrant, IRRLeaseRevoke, \
             IRRLeaseCheckpoint"
        ));
    }
    known
}

/// Formats an entry, or returns `None` if it has none of the given types.
fn format_entry(entry: &Entry, types: &[&str]) -> Option<String> {
    let selects = |names: &[&str]| names.iter().any(|name| types.contains(name));
    let position = format!("{:>4}\t{:>10}", entry.term, entry.index);

    match entry.kind {
        EntryKind::ConfChange => selects(&["ConfigChange"])
            .then(|| format!("{position}\tconf\t{}", format_conf_change(&entry.data))),
        EntryKind::ConfChangeV2 => None,
        EntryKind::Normal => match decode_normal_entry(&entry.data) {
            Some((names, text)) => {
                let names: Vec<&str> = names.iter().map(String::as_str).collect();
                let is_selected = selects(&["Normal", "InternalRaftRequest"]) || selects(&names);
                is_selected.then(|| format!("{position}\tnorm\t{text}"))
            }
            None => selects(&["Normal", "Request"]).then(|| format!("{position}\tnorm\t???")),
        },
    }
}

fn format_conf_change(data: &Bytes) -> String {
    let Ok(change) = ConfChange::decode(data.clone()) else { return "???".into() };
    let method = match change.kind {
        ConfChangeKind::AddNode => "ConfChangeAddNode",
        ConfChangeKind::RemoveNode => "ConfChangeRemoveNode",
        ConfChangeKind::UpdateNode => "ConfChangeUpdateNode",
        ConfChangeKind::AddLearnerNode => "ConfChangeAddLearnerNode",
    };
    format!("method={method} id={:x}", change.node_id)
}

/// Decodes the data of a normal Raft entry. Returns the `-entry-type` filter names that select it,
/// such as `IRRPut`, and the request as text with passwords redacted. Returns `None` if it is not a
/// v3 request.
pub fn decode_normal_entry(data: &Bytes) -> Option<(Vec<String>, String)> {
    let decode = |data: &[u8]| {
        DynamicMessage::decode(descriptor("etcdserverpb.InternalRaftRequest"), data).ok()
    };
    // prost rejects some unknown protobuf fields that Go accepts. In that case, decode with
    // `api::wire` instead, and show the request without those fields.
    let mut request = decode(data).or_else(|| {
        let known =
            api::wire::decode_entry(data).ok().filter(|request| request.header.is_some())?;
        decode(&known.encode_to_vec())
    })?;

    for name in ["authenticate", "auth_user_add", "auth_user_change_password"] {
        // Skip absent fields, because `get_field_by_name_mut` would create them and they would
        // appear in the dump.
        if !request.has_field_by_name(name) {
            continue;
        }
        if let Some(Value::Message(inner)) = request.get_field_by_name_mut(name)
            && inner.has_field_by_name("password")
        {
            inner.set_field_by_name("password", Value::String("<value removed>".into()));
        }
    }

    let type_if_set = |name: &str, entry_type: &str| {
        request.has_field_by_name(name).then(|| entry_type.to_owned())
    };
    let names = [
        type_if_set("range", "IRRRange"),
        type_if_set("put", "IRRPut"),
        type_if_set("delete_range", "IRRDeleteRange"),
        type_if_set("txn", "IRRTxn"),
        type_if_set("compaction", "IRRCompaction"),
        type_if_set("lease_grant", "IRRLeaseGrant"),
        type_if_set("lease_revoke", "IRRLeaseRevoke"),
        type_if_set("lease_checkpoint", "IRRLeaseCheckpoint"),
    ];
    Some((names.into_iter().flatten().collect(), gogo_text(&request)))
}

/// The external `-stream-decoder` process.
struct Decoder {
    child: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
    /// The thread that collects standard error, so that the decoder never blocks on a full pipe.
    stderr: JoinHandle<std::io::Result<Vec<u8>>>,
}

/// Maximum length of a line from the stream decoder, in bytes.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;

impl Decoder {
    fn start(command_line: &str) -> Result<Decoder, Exit> {
        let failed = |reason: String| fatal(format!("-stream-decoder {command_line}: {reason}"));

        let (program, arguments) = command_line.split_once(' ').unwrap_or((command_line, ""));
        let mut command = Command::new(program);
        command.args(arguments.split(' ').filter(|arg| !arg.is_empty()));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(|e| failed(gocompat::format_os_error(&e)))?;

        let pipes = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let (Some(stdin), Some(stdout), Some(mut stderr)) = pipes else {
            return Err(failed("failed to open pipes to the -stream-decoder process".into()));
        };

        let stderr = std::thread::spawn(move || {
            let mut text = Vec::new();
            stderr.read_to_end(&mut text)?;
            Ok(text)
        });
        Ok(Decoder { child, stdin, stdout: BufReader::new(stdout), stderr })
    }

    /// Sends `data` to the decoder as a hex line and returns its response line, including the
    /// newline.
    fn decode(&mut self, data: &[u8]) -> Result<Vec<u8>, String> {
        let text = |e: std::io::Error| gocompat::format_os_error(&e);
        let request = hex(data) + "\n";
        self.stdin.write_all(request.as_bytes()).map_err(text)?;
        self.stdin.flush().map_err(text)?;

        let mut response = Vec::new();
        let mut limited = self.stdout.by_ref().take(RESPONSE_BYTES_MAX);
        limited.read_until(b'\n', &mut response).map_err(text)?;

        if response.ends_with(b"\n") { Ok(response) } else { Err("EOF".into()) }
    }

    fn end(self) -> Result<(), Exit> {
        let Decoder { mut child, stdin, stdout, stderr } = self;
        // Closing the pipes makes the decoder see the end of its input.
        drop(stdin);
        drop(stdout);

        let failed = |e: std::io::Error| {
            fatal(format!(
                "failed to wait for the -stream-decoder process: {}",
                gocompat::format_os_error(&e)
            ))
        };
        let status = child.wait().map_err(failed)?;
        let stderr = stderr.join().expect("reading a pipe does not panic").map_err(failed)?;

        if !status.success() {
            return Err(fatal(format!("the decoder failed: {status}")));
        }
        if !stderr.is_empty() {
            eprint([&b"decoder stderr: "[..], &stderr].concat());
        }
        Ok(())
    }
}

/// Splits a decoder's `STATUS|DATA` response into two output columns.
fn columns(response: &[u8]) -> String {
    let response = String::from_utf8_lossy(response);
    let parts: Vec<&str> = response.split('|').collect();
    let (status, data) = match parts.as_slice() {
        [data] => (
            "decoder output format is not right, print output anyway".to_owned(),
            (*data).to_owned(),
        ),
        [status, data] => ((*status).to_owned(), (*data).to_owned()),
        [status, data @ ..] => (
            format!("{status}(*WARNING: data might contain deliminator used by etcd-dump-logs)"),
            data.concat(),
        ),
        [] => (String::new(), String::new()),
    };

    format!("\t{status}\t{data}")
}

/// Prints the WAL record by record, for `-raw`.
fn raw(wal: &Path, first: LogIndex) -> Result<(), Exit> {
    warn_about_other_files(wal)?;

    let mut out = Out::verbatim();
    let mut crc_error_reported = false;
    // The callback cannot fail, so it keeps the first error and then stops printing.
    let mut print_error = None;
    let ending = wal::inspect(&RealDisk::shared(), wal, &mut |wal_record| {
        // Report only the first CRC error until the next CRC record.
        if !wal_record.crc_valid && !crc_error_reported {
            let InspectedRecord { file, offset, .. } = &wal_record;
            log(format!(
                "Error: Reading entry failed with CRC error: in file '{file}' at position: \
                 {offset}"
            ));
            crc_error_reported = true;
        }
        if matches!(wal_record.content, RecordContent::Crc(_)) {
            crc_error_reported = false;
        }

        if print_error.is_none()
            && let Some(line) = format_record(&wal_record, first)
        {
            print_error = out.line(line).err();
        }
    });

    if let Some(exit) = print_error {
        return Err(exit);
    }

    match ending.map_err(fatal)? {
        WalEnd::Clean => out.line("EOF: All entries were processed.")?,
        WalEnd::Truncated(reason) => {
            out.line(format!(
                "ErrUnexpectedEOF: The last record might be corrupted, error: {reason}."
            ))?;
        }
        WalEnd::Unreadable(reason) => log(format!("Error: Reading failed: {reason}")),
    }
    out.flush()
}

/// Logs a warning for each file in the directory `wal` that is not a WAL segment.
fn warn_about_other_files(wal: &Path) -> Result<(), Exit> {
    let names = std::fs::read_dir(wal).map_err(|e| {
        let reason = gocompat::format_os_error(&e);
        fatal(format!(
            "Error: Failed to read directory '{0}' error:open {0}: {reason}",
            wal.display()
        ))
    })?;

    let mut others: Vec<String> =
        names.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    others.retain(|name| !name.ends_with(".wal"));
    others.sort();

    for name in &others {
        log(format!("Warning: Ignoring not .wal file: {name}"));
    }
    Ok(())
}

/// Formats a WAL record, or returns `None` if its index is before `first`.
fn format_record(wal_record: &InspectedRecord, first: LogIndex) -> Option<String> {
    match &wal_record.content {
        RecordContent::Metadata(data) => Some(match Metadata::decode(data.clone()) {
            Ok(metadata) => {
                let field = |name: &str, id: Option<u64>| id.map(|id| format!("{name}:{id}"));
                let ids =
                    [field("NodeID", metadata.node_id), field("ClusterID", metadata.cluster_id)];
                let ids: Vec<String> = ids.into_iter().flatten().collect();
                format!("Metadata: {}", ids.join(" "))
            }
            Err(reason) => format!("Metadata: {reason}: {}", quote_octal(data)),
        }),

        RecordContent::Crc(crc) => Some(format!("CRC: {crc}")),

        RecordContent::Entry(entry) if entry.index >= first => {
            let kind = match entry.kind {
                EntryKind::Normal => "",
                EntryKind::ConfChange => " Type:EntryConfChange",
                EntryKind::ConfChangeV2 => " Type:EntryConfChangeV2",
            };
            let data = if entry.data.is_empty() {
                String::new()
            } else {
                format!(" Data:{} ", quote_octal(&entry.data))
            };
            Some(format!("Entry: Term:{} Index:{}{kind}{data}", entry.term, entry.index))
        }

        RecordContent::Snapshot(snapshot) if snapshot.index >= first => {
            Some(format!("Snapshot: index:{} term:{}", snapshot.index, snapshot.term))
        }

        RecordContent::State(state) if state.commit >= first => Some(format!(
            "HardState: term:{} vote:{} commit:{}",
            state.term, state.vote, state.commit
        )),

        RecordContent::Unknown(kind) => {
            log(format!("Unexpected WAL log type: {kind}"));
            None
        }

        RecordContent::Entry(_) | RecordContent::Snapshot(_) | RecordContent::State(_) => None,
    }
}
