//! The `readdress` command, which tells a stopped member the new peer URLs of its cluster.

use crate::file;
use crate::member_state::MemberState;
use api::MemberId;
use cli::{Call, Command, Exit, Flag, Kind, eprint_line, print_line};
use disk::RealDisk;
use gocompat::urls_map::{self, UrlsMap};
use member::Layout;
use member::moves::{Move, Moves};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Definition of `readdress`.
pub const COMMAND: Command = Command {
    usage: "readdress <name=peer URL,...> --data-dir {data dir}",
    short: "Tells a stopped member the new peer URLs of the members that have moved",
    long: "Tells a stopped member the new peer URLs of the members that have moved.\n\nThe list has \
           the form of --initial-cluster, with names or member IDs. Run the command with the same \
           list for each member, and start it with its new URL flags. The members then find each \
           other, and update the member list themselves. IDs and data do not change.",
    flags: &[
        Flag::new(
            "data-dir",
            Kind::Text,
            "",
            "Required. Path to the stopped member's data directory",
        ),
        Flag::new("wal-dir", Kind::Text, "", "Path to its WAL directory, if it uses --wal-dir"),
    ],
    is_extension: true,
    run: Some(run),
    ..Command::EMPTY
};

const DAMAGE_HINT: &str = "If this member is stopped and its files are damaged, move the other members \
                           first, and then run: etcdctl member replace NAME --peer-urls=URL";

fn run(call: &mut Call) -> Result<(), Exit> {
    let data_dir = Path::new(call.parsed.text("data-dir"));
    if data_dir.as_os_str().is_empty() || call.args().is_empty() {
        return Err(Exit::arguments("readdress takes --data-dir, and a list of NAME=PEER-URL"));
    }
    let is_json = crate::is_json(call)?;
    let lists = Vec::from_iter((0..call.args().len()).map(|n| call.arg(n)));
    let wanted = parse_list(&lists.join(",")).map_err(Exit::arguments)?;

    let wal_dir = Some(call.parsed.text("wal-dir")).filter(|dir| !dir.is_empty()).map(Path::new);
    let layout = Layout::new(data_dir, wal_dir);
    let state = MemberState::load(data_dir, wal_dir, file::lock_timeout(call)).map_err(|exit| {
        if !layout.db.exists() {
            return exit;
        }
        let error = exit.error.map(|error| format!("{error}\n{DAMAGE_HINT}"));
        Exit { error, ..exit }
    })?;
    let moves = plan(&state.members, &state.provenance.members, &wanted).map_err(Exit::error)?;

    moves.save(&RealDisk::shared(), &layout).map_err(Exit::error)?;
    file::restore_owner(&layout)?;

    print_members(&state.members, &moves, is_json)?;
    if let Some(Move { to, .. }) = moves.members.get(&state.member_id) {
        eprint_line(format!(
            "Start this member with --initial-advertise-peer-urls={}, and with --listen-peer-urls, \
             client URLs and certificates for its new address.",
            crate::shell_quoted(to.join(","))
        ));
    }
    Ok(())
}

fn print_members(
    members: &BTreeMap<MemberId, store::Member>,
    moves: &Moves,
    is_json: bool,
) -> Result<(), Exit> {
    let new_urls = |id| moves.members.get(id).map(|planned| &planned.to);

    if is_json {
        let described = members.iter().map(|(id, member)| {
            json!({
                "id": format!("{id:x}"),
                "name": member.name,
                "peerURLs": member.peer_urls,
                "newPeerURLs": new_urls(id),
            })
        });
        return print_line(json!({"members": Vec::from_iter(described)}));
    }

    for (id, member) in members {
        let stored = member.peer_urls.clone().unwrap_or_default().join(",");
        let name = if member.name.is_empty() { format!("{id:x}") } else { member.name.clone() };
        print_line(cli::masked(&match new_urls(id) {
            Some(to) => format!("{name} moves from {stored} to {}", to.join(",")),
            None => format!("{name} stays at {stored}"),
        }))?;
    }
    Ok(())
}

fn parse_list(text: &str) -> Result<UrlsMap, String> {
    if let Some(pair) = text.split(',').find(|pair| !pair.contains('=')) {
        return Err(format!("{pair:?} is not of the form NAME=PEER-URL"));
    }

    let wanted = urls_map::parse_urls_map(text)?;
    let mut urls = wanted.values().flatten();
    match urls.find(|url| url.socket_path().is_none() && !url.has_port()) {
        Some(url) => Err(format!("{url} has no valid port")),
        None => Ok(wanted),
    }
}

/// Returns the moves that give `members` the `wanted` URLs. `applied` has the URLs that the member
/// last applied, which an uncommitted update in its log may not have replaced.
fn plan(
    members: &BTreeMap<MemberId, store::Member>,
    applied: &BTreeMap<MemberId, Vec<String>>,
    wanted: &UrlsMap,
) -> Result<Moves, String> {
    let stored = |member: &store::Member| member.peer_urls.clone().unwrap_or_default();
    let mut resulting: BTreeMap<_, _> = members.iter().map(|(id, m)| (*id, stored(m))).collect();
    let mut moves = Moves::default();

    for (name, urls) in wanted {
        let member = find_member(members, name)?;
        let to = Vec::from_iter(urls.iter().map(ToString::to_string));
        let mut from = BTreeSet::from_iter(stored(member));
        from.extend(applied.get(&member.id).cloned().unwrap_or_default());

        resulting.insert(member.id, to.clone());
        if !from.iter().eq(&to) {
            moves.members.insert(member.id, Move { from, to });
        }
    }

    let mut seen = BTreeSet::new();
    match resulting.into_values().flatten().find(|url| !seen.insert(url.clone())) {
        Some(url) => Err(format!("{url} would occur twice in the member list")),
        None => Ok(moves),
    }
}

fn find_member<'a>(
    members: &'a BTreeMap<MemberId, store::Member>,
    name: &str,
) -> Result<&'a store::Member, String> {
    let is_named = |m: &&store::Member| m.name == name || format!("{:x}", m.id) == name;
    if let [member] = Vec::from_iter(members.values().filter(is_named))[..] {
        return Ok(member);
    }

    let known = Vec::from_iter(members.values().map(|m| format!("{} ({:x})", m.name, m.id)));
    Err(format!(
        "{name:?} does not name exactly one member; this member knows {}. Leave out any that were \
         added after it had stopped",
        known.join(", ")
    ))
}
