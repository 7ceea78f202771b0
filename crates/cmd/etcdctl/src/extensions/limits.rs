//! The `limits` command, which shows the use of each limit.

use crate::model::limits::{HEADER, cells, merge, reports, to_json};
use crate::model::{Member, gather};
use crate::output::text::aligned;
use crate::session::globals::Ctl;
use crate::session::hints;
use cli::{Call, Exit, print};
use serde_json::{Value, json};

/// Describes each member that did not report, or whose limits are not what its file says.
fn warnings(members: &[Member]) -> Vec<String> {
    let describe = |member: &Member| {
        let problem = match (&member.state, &member.limits) {
            (Err(reason), _) => format!("is unreachable: {reason}"),
            (_, Some(Err(reason))) => format!("did not report its limits: {reason}"),
            _ if member.is_namespaced => "is a proxy with a namespace; ask a member".to_owned(),
            (_, None) => "runs Go etcd, which has no limits".to_owned(),
            (_, Some(Ok(report))) if report.fingerprint == 0 => "has no --limits-file".to_owned(),
            (_, Some(Ok(report))) if report.file_error.is_empty() => return None,
            (_, Some(Ok(report))) => format!("keeps its previous limits: {}", report.file_error),
        };
        Some(format!("{} {problem}", member.display_name()))
    };
    members.iter().filter_map(describe).collect()
}

/// Runs `limits`.
pub fn run(call: &mut Call) -> Result<(), Exit> {
    if call.args().len() > 1 {
        return Err(Exit::arguments("limits command accepts only the name of a limit"));
    }
    let name = call.args().first().map(|name| String::from_utf8_lossy(name).into_owned());

    let ctl = Ctl::open_quiet(call)?;
    let is_json = ctl.display.is_json("limits")?;

    // The warnings already explain the endpoints that have failed.
    hints::suppress();
    let members = ctl.block_on_quietly(gather::members(&ctl));
    let warnings = warnings(&members);
    if reports(&members).next().is_none() {
        return Err(Exit::error(warnings.join("\n")));
    }

    let mut rows = merge(&members);
    if let Some(name) = name {
        rows.retain(|row| row.limit == name);
        if rows.is_empty() {
            let list = ctl.context.command_line("limits");
            return Err(Exit::error(format!("no limit is named {name:?}; run {list}")));
        }
    }

    if is_json {
        let limits: Vec<Value> = rows.iter().map(to_json).collect();
        return print(format!("{}\n", json!({"limits": limits, "warnings": warnings})));
    }

    let mut table = vec![HEADER.split('|').map(str::to_owned).collect()];
    table.extend(rows.iter().map(cells));
    let mut text =
        if rows.is_empty() { "No limits are set.\n".to_owned() } else { aligned(&table) };
    for warning in warnings {
        text += &format!("{warning}\n");
    }
    print(text)
}
