//! Prints responses in etcdctl's output formats.
//!
//! As in Go, a format that a command does not support fails with exit code 4 after the request has
//! been executed. Only an unknown format name is rejected beforehand.

mod fields;
mod json;
pub mod log;
mod simple;
pub mod text;

pub use json::Object;

use api::pb::etcdserverpb as pb;
use cli::{Exit, Parsed, print};
use prost::Message as _;
use std::time::Duration;

/// An output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Simple,
    Fields,
    Json,
    Protobuf,
    Table,
}

/// Prints responses according to the output flags.
#[derive(Clone, Copy, Debug)]
pub struct Printer {
    pub format: Format,
    pub hex: bool,
    /// Whether to omit keys (`get --print-value-only`).
    pub value_only: bool,
}

/// The health of one endpoint.
#[derive(Clone, Debug)]
pub struct Health {
    pub endpoint: String,
    pub healthy: bool,
    pub took: Duration,
    pub error: String,
}

/// The result of a command, to be printed in the selected format.
#[derive(Clone, Copy, Debug)]
pub enum Output<'a> {
    Get(&'a pb::RangeResponse),
    Put(&'a pb::PutResponse),
    Del(&'a pb::DeleteRangeResponse),
    Txn(&'a pb::TxnResponse),
    Watch(&'a pb::WatchResponse),
    Grant(&'a pb::LeaseGrantResponse),
    Revoke(i64, &'a pb::LeaseRevokeResponse),
    KeepAlive(&'a pb::LeaseKeepAliveResponse),
    TimeToLive(&'a pb::LeaseTimeToLiveResponse, bool),
    Leases(&'a pb::LeaseLeasesResponse),
    Members(&'a pb::MemberListResponse),
    MemberAdd(&'a pb::MemberAddResponse),
    MemberRemove(u64, &'a pb::MemberRemoveResponse),
    MemberUpdate(u64, &'a pb::MemberUpdateResponse),
    MemberPromote(u64, &'a pb::MemberPromoteResponse),
    MoveLeader(u64, u64, &'a pb::MoveLeaderResponse),
    Downgrade(&'a str, &'a pb::DowngradeResponse),
    Alarm(&'a pb::AlarmResponse),
    Health(&'a [Health]),
    Status(&'a [(String, pb::StatusResponse)]),
    HashKv(&'a [(String, pb::HashKvResponse)]),
    AuthStatus(&'a pb::AuthStatusResponse),
    User(&'a str, &'a pb::AuthUserGetResponse),
    Users(&'a pb::AuthUserListResponse),
    Role(&'a str, &'a pb::AuthRoleGetResponse),
    Roles(&'a pb::AuthRoleListResponse),
    /// A user or role change: the message for the `simple` format, and the header, which is the
    /// response's only field.
    AuthChange(&'a str, Option<pb::ResponseHeader>),
}

impl Printer {
    /// Creates a printer from `--write-out` and `--hex`.
    ///
    /// # Errors
    /// Exits with code 4 for an unknown format.
    pub fn from_flags(parsed: &Parsed) -> Result<Printer, Exit> {
        let format = match parsed.text("write-out") {
            "simple" => Format::Simple,
            "fields" => Format::Fields,
            "json" => Format::Json,
            "protobuf" => Format::Protobuf,
            "table" => Format::Table,
            _ => return Err(Exit::feature("unsupported output format")),
        };
        Ok(Printer { format, hex: parsed.is_true("hex"), value_only: false })
    }

    /// Returns whether to print JSON, for a `command` that otherwise has only one form of text.
    ///
    /// # Errors
    /// Exits with code 4 for the fields and protobuf formats.
    pub fn is_json(&self, command: &str) -> Result<bool, Exit> {
        match self.format {
            Format::Json => Ok(true),
            Format::Simple | Format::Table => Ok(false),
            Format::Fields | Format::Protobuf => Err(Exit::feature(format!(
                "{command} supports only the simple, table and json output formats"
            ))),
        }
    }

    /// Prints a command's result to standard output.
    ///
    /// # Errors
    /// Exits with code 4 if the command does not support the format. Also fails if standard output
    /// cannot be written.
    pub fn print(&self, output: Output<'_>) -> Result<(), Exit> {
        let bytes = match self.format {
            Format::Simple => simple::render(output, self),
            Format::Fields => {
                let text = fields::render(output, self.hex).ok_or_else(|| unsupported("fields"))?;
                text.into_bytes()
            }
            Format::Json => (json::render(output, self.hex) + "\n").into_bytes(),
            Format::Protobuf => protobuf(output)?,
            Format::Table => table(output)?.into_bytes(),
        };
        print(bytes)
    }
}

fn unsupported(format: &str) -> Exit {
    Exit::feature(format!("{format} not supported as output format"))
}

fn protobuf(output: Output<'_>) -> Result<Vec<u8>, Exit> {
    let header = |header: &Option<pb::ResponseHeader>| {
        header.as_ref().map(|h| h.encode_to_vec()).unwrap_or_default()
    };

    Ok(match output {
        Output::Get(r) => r.encode_to_vec(),
        Output::Put(r) => r.encode_to_vec(),
        Output::Del(r) => r.encode_to_vec(),
        Output::Txn(r) => r.encode_to_vec(),
        Output::Watch(r) => {
            pb::WatchResponse { watch_id: 0, cancel_reason: String::new(), ..r.clone() }
                .encode_to_vec()
        }

        Output::Grant(r) => header(&r.header),
        Output::KeepAlive(r) => header(&r.header),
        Output::TimeToLive(r, _) => header(&r.header),
        Output::Leases(r) => header(&r.header),
        Output::Revoke(..) => {
            return Err(Exit::feature(
                "marshal unsupported for type *etcdserverpb.LeaseRevokeResponse ()",
            ));
        }

        Output::Members(r) => r.encode_to_vec(),
        Output::MemberAdd(r) => r.encode_to_vec(),
        Output::MemberRemove(_, r) => r.encode_to_vec(),
        Output::MemberUpdate(_, r) => r.encode_to_vec(),
        Output::MemberPromote(_, r) => r.encode_to_vec(),
        Output::MoveLeader(_, _, r) => r.encode_to_vec(),
        Output::Downgrade(_, r) => r.encode_to_vec(),
        Output::Alarm(r) => r.encode_to_vec(),

        Output::AuthStatus(r) => r.encode_to_vec(),
        Output::User(_, r) => r.encode_to_vec(),
        Output::Users(r) => r.encode_to_vec(),
        Output::Role(_, r) => r.encode_to_vec(),
        Output::Roles(r) => r.encode_to_vec(),
        // The responses to all user and role changes contain only a header, so
        // `AuthUserAddResponse` can encode any of them.
        Output::AuthChange(_, header) => pb::AuthUserAddResponse { header }.encode_to_vec(),

        Output::Health(_) | Output::Status(_) | Output::HashKv(_) => {
            return Err(unsupported("protobuf"));
        }
    })
}

fn table(output: Output<'_>) -> Result<String, Exit> {
    let (headers, rows): (&[&str], _) = match output {
        Output::Members(r) => (
            &["ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner"],
            r.members.iter().map(simple::member_row).collect::<Vec<_>>(),
        ),
        Output::Health(list) => {
            (&["endpoint", "health", "took", "error"], list.iter().map(health_row).collect())
        }
        Output::Status(list) => (
            &[
                "endpoint",
                "ID",
                "version",
                "storage version",
                "db size",
                "in use",
                "percentage not in use",
                "quota",
                "is leader",
                "is learner",
                "raft term",
                "raft index",
                "raft applied index",
                "errors",
                "downgrade target version",
                "downgrade enabled",
            ],
            list.iter().map(simple::status_row).collect(),
        ),
        Output::HashKv(list) => {
            (&["endpoint", "hash", "hash_revision"], list.iter().map(simple::hash_row).collect())
        }
        _ => return Err(unsupported("table")),
    };

    Ok(cli::table::draw(headers, &rows))
}

fn health_row(h: &Health) -> Vec<String> {
    vec![
        h.endpoint.clone(),
        h.healthy.to_string(),
        gocompat::format_duration(h.took),
        h.error.clone(),
    ]
}

/// Returns the event's type as `PUT` or `DELETE`.
pub(crate) fn event_type(event: &api::pb::mvccpb::Event) -> &'static str {
    match event.r#type() {
        api::pb::mvccpb::event::EventType::Put => "PUT",
        api::pb::mvccpb::event::EventType::Delete => "DELETE",
    }
}

/// Returns the name of an alarm type, or its number if it is unknown.
pub(crate) fn alarm_name(alarm: i32) -> String {
    match pb::AlarmType::try_from(alarm) {
        Ok(alarm) => alarm.as_str_name().to_owned(),
        Err(_) => alarm.to_string(),
    }
}
