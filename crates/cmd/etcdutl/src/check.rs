//! `check v2store`: reports whether a data directory holds v2 data, as the command of etcd 3.5
//! does.

use crate::file;
use crate::member_state::MemberState;
use cli::{Call, Command, Exit, Flag, Kind};
use serde_json::json;
use std::path::Path;

/// The `etcdutl check` command group.
pub const COMMAND: Command = Command {
    usage: "check <subcommand>",
    short: "Checks a data directory that no server is using",
    is_extension: true,
    commands: &[Command {
        usage: "v2store",
        short: "Counts the v2 keys, users and roles, which this version cannot serve",
        flags: &[
            Flag::new(
                "data-dir",
                Kind::Text,
                "",
                "data directory that no server is using (required)",
            )
            .required(),
            Flag::new("wal-dir", Kind::Text, "", "WAL directory, if it is not inside --data-dir"),
        ],
        run: Some(v2store),
        ..Command::EMPTY
    }],
    ..Command::EMPTY
};

fn v2store(call: &mut Call) -> Result<(), Exit> {
    let is_json = crate::is_json(call)?;
    let wal_dir = Some(call.parsed.text("wal-dir")).filter(|dir| !dir.is_empty()).map(Path::new);
    let data_dir = Path::new(call.parsed.text("data-dir"));
    let member = MemberState::load(data_dir, wal_dir, file::lock_timeout(call))?;

    let data = member.v2_data().map_err(Exit::error)?;
    if is_json {
        cli::print_line(json!({"hasV2Data": !data.is_empty(), "summary": data.to_string()}))?;
    } else if data.is_empty() {
        cli::print_line("No custom content found in both v2store and WAL records.")?;
    }

    if !data.is_empty() {
        return Err(Exit::error(format!("detected custom content in v2store: {data}")));
    }
    Ok(())
}
