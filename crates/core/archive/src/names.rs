//! The text forms of timelines, objects, records and restore targets.
//!
//! Each parser accepts only the exact text that the matching function produces, so an object has
//! one name.

use crate::restore::Target;
use crate::{Claim, Error, Kind, Link, Object, Promotion, Record, Succession, TimeRange, Timeline};
use api::{ClusterId, Lineage, Revision, Term};
use jiff::Timestamp;
use std::str::Split;
use store::capture::Point;

/// The directory of the records.
pub const CONTROL: &str = "control";
/// The directory of the short-lived objects with which uploaders read the store's clock.
pub const CLOCK: &str = "clock";
/// The directory of a timeline's snapshots.
pub const SNAPSHOTS: &str = "snapshots";
/// The directory of a timeline's change files.
pub const CHANGES: &str = "changes";
/// The directory of a timeline's marks.
pub const MARKS: &str = "marks";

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

fn compact_time(unix_ms: u64) -> String {
    time(unix_ms).replace(['-', ':'], "")
}

fn parse_time(text: &str) -> Option<u64> {
    text.parse::<Timestamp>().ok()?.as_millisecond().try_into().ok()
}

fn parse_hex(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok()
}

/// Returns the directory name of a timeline.
pub fn timeline(timeline: Timeline) -> String {
    let Timeline { number, cluster_id, nonce } = timeline;
    format!("{number:04}-{:016x}-{nonce:08x}", cluster_id.0)
}

/// Parses the result of [`timeline`].
pub fn parse_timeline(name: &str) -> Option<Timeline> {
    let mut fields = name.split('-');
    let parsed = Timeline {
        number: fields.next()?.parse().ok()?,
        cluster_id: ClusterId(parse_hex(fields.next()?)?),
        nonce: parse_hex(fields.next()?)?.try_into().ok()?,
    };

    (timeline(parsed) == name).then_some(parsed)
}

/// Formats a position so that positions sort as text.
pub(crate) fn position(position: u64) -> String {
    format!("{position:020}")
}

/// Returns the fields that identify a state in an object's or a claim's name.
fn point(point: Point, term_hash: u32) -> String {
    let Point { revision, term, fingerprint, .. } = point;
    let position = position(point.position);
    format!("{position}-rev{revision}-term{term}-{term_hash:08x}-{fingerprint:016x}")
}

/// Consumes the fields of [`point`].
fn parse_point(fields: &mut Split<'_, char>) -> Option<(Point, u32)> {
    // The limits leave room for arithmetic.
    let position = fields.next()?.parse::<i64>().ok()?.try_into().ok()?;
    let revision = Revision(fields.next()?.strip_prefix("rev")?.parse().ok()?);
    if revision > store::REVISION_MAX {
        return None;
    }

    let term = Term(fields.next()?.strip_prefix("term")?.parse().ok()?);
    let term_hash = parse_hex(fields.next()?)?.try_into().ok()?;
    let fingerprint = parse_hex(fields.next()?)?;
    Some((Point { position, revision, term, fingerprint }, term_hash))
}

/// Returns the directory within a timeline that has the objects of this kind.
pub(crate) fn directory(kind: Kind) -> &'static str {
    match kind {
        Kind::Snapshot => SNAPSHOTS,
        Kind::Changes(_) => CHANGES,
        Kind::Mark => MARKS,
    }
}

/// Returns the file name of an object. Names sort by position.
fn file(object: &Object) -> String {
    let end = point(object.end, object.term_hash);
    let earliest = compact_time(object.time.earliest_ms);
    let latest = compact_time(object.time.latest_ms);

    let kind = match object.kind {
        Kind::Snapshot => "full.db.zst".to_owned(),
        Kind::Changes(parent) => {
            format!("from{}.{:016x}.pb.zst", parent.position, parent.fingerprint)
        }
        Kind::Mark => "mark".to_owned(),
    };
    let age = if object.is_encrypted { ".age" } else { "" };

    let Object { uptime_ms, key_id, .. } = object;
    format!("{end}-{earliest}-{latest}-up{uptime_ms}-{key_id:08x}-{kind}{age}")
}

/// Returns the path of an object relative to the backup URL.
pub fn object(object: &Object) -> String {
    format!("{}/{}/{}", timeline(object.timeline), directory(object.kind), file(object))
}

/// Parses the file name of an object of `timeline` that has `size` bytes.
pub fn parse_object(timeline: Timeline, name: &str, size: u64) -> Option<Object> {
    let mut fields = name.split('-');
    let (end, term_hash) = parse_point(&mut fields)?;
    let earliest_ms = parse_time(fields.next()?)?;
    let latest_ms = parse_time(fields.next()?)?;
    let uptime_ms = fields.next()?.strip_prefix("up")?.parse().ok()?;
    let key_id = parse_hex(fields.next()?)?.try_into().ok()?;

    let mut parts = fields.next()?.split('.');
    let kind = match parts.next()? {
        "full" => Kind::Snapshot,
        "mark" => Kind::Mark,
        from => Kind::Changes(Link {
            position: from.strip_prefix("from")?.parse().ok()?,
            fingerprint: parse_hex(parts.next()?)?,
        }),
    };

    let time = TimeRange { earliest_ms, latest_ms };
    let is_encrypted = name.ends_with(".age");
    let object =
        Object { end, timeline, time, kind, uptime_ms, term_hash, key_id, is_encrypted, size };
    let is_valid = object.start() < Some(end.position) && earliest_ms <= latest_ms;
    (is_valid && file(&object) == name).then_some(object)
}

/// Returns the path of a record relative to the backup URL.
pub fn record(record: &Record) -> String {
    let name = match *record {
        Record::Claim(claim) => format!(
            "{}_claim_{}-{}-{}{}",
            timeline(claim.timeline),
            point(claim.point, claim.term_hash),
            claim.lineage,
            compact_time(claim.time_ms),
            poll_suffix(claim.poll_ms),
        ),
        Record::Succession(Succession { successor, predecessor, position, is_same_history }) => {
            let verb = if is_same_history { "continues" } else { "replaces" };
            format!("{}_{verb}_{}_{position}", timeline(successor), timeline(predecessor))
        }
        Record::Objection { claimant, objector } => {
            format!("{}_objected-to_{}", timeline(objector), timeline(claimant))
        }
        Record::Promotion(promotion) => {
            let Promotion { sequence, newest, .. } = promotion;
            format!("{}_promoted_{sequence}_{newest}", timeline(promotion.timeline))
        }
        Record::Restore { cluster_id, source, position } => {
            format!("{:016x}_restored-from_{}_{position}", cluster_id.0, timeline(source))
        }
        Record::SnapshotRequest(nonce) => format!("request_snapshot_{nonce:08x}"),
    };
    format!("{CONTROL}/{name}")
}

fn poll_suffix(poll_ms: u64) -> String {
    if poll_ms == Claim::MIN_POLL_MS { String::new() } else { format!("-poll{poll_ms}") }
}

/// Parses the file name of a record.
pub fn parse_record(name: &str) -> Option<Record> {
    let fields: Vec<&str> = name.split('_').collect();
    let parsed = match fields[..] {
        [subject, "claim", details] => Record::Claim(parse_claim(subject, details)?),
        [subject, verb @ ("continues" | "replaces"), predecessor, position] => {
            Record::Succession(Succession {
                successor: parse_timeline(subject)?,
                predecessor: parse_timeline(predecessor)?,
                position: position.parse().ok()?,
                is_same_history: verb == "continues",
            })
        }
        [subject, "objected-to", claimant] => Record::Objection {
            claimant: parse_timeline(claimant)?,
            objector: parse_timeline(subject)?,
        },
        [subject, "promoted", sequence, newest] => Record::Promotion(Promotion {
            sequence: sequence.parse().ok()?,
            timeline: parse_timeline(subject)?,
            newest: newest.parse().ok()?,
        }),
        [cluster_id, "restored-from", source, position] => Record::Restore {
            cluster_id: ClusterId(parse_hex(cluster_id)?),
            source: parse_timeline(source)?,
            position: position.parse().ok()?,
        },
        ["request", "snapshot", nonce] => {
            Record::SnapshotRequest(parse_hex(nonce)?.try_into().ok()?)
        }
        _ => return None,
    };

    (record(&parsed) == format!("{CONTROL}/{name}")).then_some(parsed)
}

fn parse_claim(timeline: &str, details: &str) -> Option<Claim> {
    let mut fields = details.split('-');
    let (point, term_hash) = parse_point(&mut fields)?;
    let lineage = Lineage(parse_hex(fields.next()?)?);
    let time_ms = parse_time(fields.next()?)?;
    let poll_ms = match fields.next() {
        Some(field) => field.strip_prefix("poll")?.parse().ok()?,
        None => Claim::MIN_POLL_MS,
    };

    let timeline = parse_timeline(timeline)?;
    Some(Claim { timeline, point, term_hash, lineage, time_ms, poll_ms })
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
