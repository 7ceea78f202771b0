//! The text forms of timelines, objects, records and restore targets.
//!
//! Each parser accepts only the exact text that the matching function produces, so an object has
//! one name.

use crate::restore::Target;
use crate::{Error, Kind, Link, LinkKind, Object, Parent, Promotion, Record, RestorePoint};
use crate::{Stamp, State, TimeRange, Timeline, legacy};
use api::{ClusterId, Revision, Term};
use jiff::Timestamp;
use std::str::Split;

/// The directory of the records and the marks.
pub const CONTROL: &str = "control";
/// The directory of the short-lived objects with which uploaders read the store's clock.
pub const CLOCK: &str = "clock";
/// The directory of the snapshots.
pub const SNAPSHOTS: &str = "snapshots";
/// The directory that has a directory of change files for each timeline.
pub const CHANGES: &str = "changes";

/// Formats Unix milliseconds in RFC 3339, such as `2026-01-31T12:00:00.000Z`.
pub fn time(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    format!("{:.3}", time.unwrap_or(Timestamp::MAX))
}

/// Describes a state, such as `revision 7 (2026-01-31T12:00:00.000Z)`.
pub fn state(revision: Revision, unix_ms: u64) -> String {
    format!("revision {revision} ({})", time(unix_ms))
}

/// Describes the state that an object leads to.
pub fn end_of(object: &Object) -> String {
    state(object.end.revision, object.time.latest_ms)
}

pub(crate) fn compact_time(unix_ms: u64) -> String {
    time(unix_ms).replace(['-', ':'], "")
}

pub(crate) fn parse_time(text: &str) -> Option<u64> {
    text.parse::<Timestamp>().ok()?.as_millisecond().try_into().ok()
}

pub(crate) fn parse_hex<T: TryFrom<u64>>(text: &str) -> Option<T> {
    u64::from_str_radix(text, 16).ok()?.try_into().ok()
}

/// Returns the name of a timeline.
pub fn timeline(timeline: Timeline) -> String {
    let Timeline { is_legacy, number, cluster_id, hash, fork } = timeline;
    let history = format!("{:016x}-{hash:08x}", cluster_id.0);

    match fork {
        _ if is_legacy => format!("{number:04}-{history}"),
        0 => format!("term{number}-{history}"),
        _ => format!("term{number}-{history}-{fork:08x}"),
    }
}

/// Parses the result of [`timeline`].
pub fn parse_timeline(name: &str) -> Option<Timeline> {
    let term = name.strip_prefix("term");
    let mut fields = term.unwrap_or(name).split('-');
    let parsed = Timeline {
        is_legacy: term.is_none(),
        number: fields.next()?.parse().ok()?,
        cluster_id: ClusterId(parse_hex(fields.next()?)?),
        hash: parse_hex(fields.next()?)?,
        fork: fields.next().map_or(Some(0), parse_hex)?,
    };

    (timeline(parsed) == name).then_some(parsed)
}

/// Formats a position so that positions sort as text.
pub(crate) fn position(position: u64) -> String {
    format!("{position:020}")
}

/// Returns the fields that identify a state in a name.
pub(crate) fn stamp(state: State) -> String {
    let State { revision, term, .. } = state;
    let stamp = match state.stamp {
        Stamp::Legacy { term_hash, fingerprint } => format!("{term_hash:08x}-{fingerprint:016x}"),
        Stamp::Mac { key, data, request } => format!("{key:08x}-{data:016x}-{request:08x}"),
    };
    format!("{}-rev{revision}-term{term}-{stamp}", position(state.position))
}

/// Consumes the fields of [`stamp`].
pub(crate) fn parse_stamp(fields: &mut Split<'_, char>, is_legacy: bool) -> Option<State> {
    // The limits leave room for arithmetic.
    let position = fields.next()?.parse::<i64>().ok()?.try_into().ok()?;
    let revision = Revision(fields.next()?.strip_prefix("rev")?.parse().ok()?);
    if revision > store::REVISION_MAX {
        return None;
    }

    let term = Term(fields.next()?.strip_prefix("term")?.parse().ok()?);
    let scope = parse_hex(fields.next()?)?;
    let check = parse_hex(fields.next()?)?;
    let stamp = if is_legacy {
        Stamp::Legacy { term_hash: scope, fingerprint: check }
    } else {
        Stamp::Mac { key: scope, data: check, request: parse_hex(fields.next()?)? }
    };
    Some(State { position, revision, term, stamp })
}

/// Returns the directory of the change files of `owner`.
pub fn changes_of(owner: Timeline) -> String {
    directory(owner, Kind::Changes(Parent { position: 0, check: 0 }))
}

/// Returns the directory that has the objects of this `kind` of the timeline `owner`.
pub(crate) fn directory(owner: Timeline, kind: Kind) -> String {
    let name = timeline(owner);

    match (kind, owner.is_legacy) {
        (Kind::Snapshot, false) => SNAPSHOTS.to_owned(),
        (Kind::Changes(_), false) => format!("{CHANGES}/{name}"),
        (Kind::Mark, false) => CONTROL.to_owned(),
        (Kind::Snapshot, true) => format!("{name}/{SNAPSHOTS}"),
        (Kind::Changes(_), true) => format!("{name}/{CHANGES}"),
        (Kind::Mark, true) => format!("{name}/marks"),
    }
}

/// Returns the path of an object relative to the backup URL. The paths of one timeline's objects of
/// one kind sort by position.
pub fn object(object: &Object) -> String {
    let directory = directory(object.timeline, object.kind);
    let is_shared = !directory.contains('/');
    let owner = if is_shared { timeline(object.timeline) + "_" } else { String::new() };

    let end = stamp(object.end);
    let earliest = compact_time(object.time.earliest_ms);
    let latest = compact_time(object.time.latest_ms);

    let kind = match object.kind {
        Kind::Snapshot if object.requires_login => "login.db.zst".to_owned(),
        Kind::Snapshot => "full.db.zst".to_owned(),
        Kind::Changes(parent) => format!("from{}.{:016x}.pb.zst", parent.position, parent.check),
        Kind::Mark => "mark".to_owned(),
    };
    let age = if object.is_encrypted { ".age" } else { "" };

    let uptime = format!("up{}{}", object.uptime_ms, if object.is_by_leader { "l" } else { "" });
    let keys = format!("{:08x}{}", object.key_id, if object.is_signed { "s" } else { "" });
    format!("{directory}/{owner}{end}-{earliest}-{latest}-{uptime}-{keys}-{kind}{age}")
}

/// Parses the result of [`object`], for an object that has `size` bytes.
pub fn parse_object(path: &str, size: u64) -> Option<Object> {
    let timeline = path.split(['/', '_']).find_map(parse_timeline)?;
    let mut fields = path.rsplit(['/', '_']).next()?.split('-');

    let end = parse_stamp(&mut fields, timeline.is_legacy)?;
    let earliest_ms = parse_time(fields.next()?)?;
    let latest_ms = parse_time(fields.next()?)?;
    let uptime = fields.next()?.strip_prefix("up")?;
    let keys = fields.next()?;

    let mut parts = fields.next()?.split('.');
    let kind_name = parts.next()?;
    let kind = match kind_name {
        "full" | "login" => Kind::Snapshot,
        "mark" => Kind::Mark,
        from => Kind::Changes(Parent {
            position: from.strip_prefix("from")?.parse().ok()?,
            check: parse_hex(parts.next()?)?,
        }),
    };

    let parsed = Object {
        end,
        timeline,
        time: TimeRange { earliest_ms, latest_ms },
        kind,
        uptime_ms: uptime.trim_end_matches('l').parse().ok()?,
        key_id: parse_hex(keys.trim_end_matches('s'))?,
        is_encrypted: path.ends_with(".age"),
        is_signed: keys.ends_with('s'),
        is_by_leader: uptime.ends_with('l'),
        requires_login: kind_name == "login",
        size,
    };
    let is_valid = parsed.start() < Some(end.position) && earliest_ms <= latest_ms;
    (is_valid && object(&parsed) == path).then_some(parsed)
}

/// Returns the path of a record relative to the backup URL.
pub fn record(record: &Record) -> String {
    let name = match *record {
        Record::Link(Link { to, from, position, kind, data }) => {
            let source = format!("{}_{position}_{data:016x}", timeline(from));
            let to = timeline(to);
            match kind {
                LinkKind::Continues => format!("{to}_continues_{source}"),
                LinkKind::Recovers => format!("{to}_recovers_{source}"),
                LinkKind::Restores(RestorePoint { cluster_id, position }) => {
                    format!("{to}_restores_{source}_{:016x}_{position}", cluster_id.0)
                }
            }
        }
        Record::Live { timeline: subject, position } => {
            format!("{}_live_{position}", timeline(subject))
        }
        Record::Outvoted { timeline: subject, position, data } => {
            format!("{}_outvoted_{position}_{data:016x}", timeline(subject))
        }
        Record::Promotion(Promotion { sequence, kept, dropped, position }) => {
            format!("{}_promoted-over_{}_{position}_{sequence}", timeline(kept), timeline(dropped))
        }
        Record::SnapshotRequest(nonce) => format!("request_snapshot_{nonce:08x}"),
        Record::Legacy(record) => record.name(),
    };
    format!("{CONTROL}/{name}")
}

/// Parses the result of [`record`].
pub fn parse_record(path: &str) -> Option<Record> {
    let fields: Vec<&str> = path.rsplit('/').next()?.split('_').collect();
    let link = |to, from, position: &str, data, kind| {
        let to = parse_timeline(to)?;
        let from = parse_timeline(from)?;
        let position = position.parse().ok()?;
        Some(Record::Link(Link { to, from, position, kind, data: parse_hex(data)? }))
    };

    let parsed = match fields[..] {
        [to, "continues", from, at, data] => link(to, from, at, data, LinkKind::Continues)?,
        [to, "recovers", from, at, data] => link(to, from, at, data, LinkKind::Recovers)?,
        [to, "restores", from, at, data, cluster_id, position] => {
            let cluster_id = ClusterId(parse_hex(cluster_id)?);
            let point = RestorePoint { cluster_id, position: position.parse().ok()? };
            link(to, from, at, data, LinkKind::Restores(point))?
        }
        [subject, "live", position] => {
            Record::Live { timeline: parse_timeline(subject)?, position: position.parse().ok()? }
        }
        [subject, "outvoted", position, data] => Record::Outvoted {
            timeline: parse_timeline(subject)?,
            position: position.parse().ok()?,
            data: parse_hex(data)?,
        },
        [kept, "promoted-over", dropped, position, sequence] => Record::Promotion(Promotion {
            sequence: sequence.parse().ok()?,
            kept: parse_timeline(kept)?,
            dropped: parse_timeline(dropped)?,
            position: position.parse().ok()?,
        }),
        ["request", "snapshot", nonce] => Record::SnapshotRequest(parse_hex(nonce)?),
        _ => Record::Legacy(legacy::Record::parse(&fields)?),
    };

    (record(&parsed) == path).then_some(parsed)
}

/// Parses `latest`, a revision, or an RFC 3339 time.
///
/// # Errors
/// `text` is none of these.
pub fn parse_target(text: &str) -> Result<Target, Error> {
    match (text, text.parse(), parse_time(text)) {
        ("latest", ..) => Ok(Target::Latest),
        (_, Ok(revision @ 1..), _) => Ok(Target::Revision(Revision(revision))),
        (_, _, Some(unix_ms)) => Ok(Target::Time(unix_ms)),
        _ => Err(Error::Config(format!(
            "invalid restore point {text:?}: use latest, a revision, or a time with a zone such as \
             2026-01-31T12:00:00Z"
        ))),
    }
}
