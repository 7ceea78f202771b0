//! The text forms of timelines, objects and restore targets.

use crate::{Error, Object, Target, Timeline};
use api::{ClusterId, Revision};
use jiff::Timestamp;
use store::capture::Point;

/// The directory of a timeline's snapshots.
pub(crate) const SNAPSHOTS: &str = "snapshots";
/// The directory of a timeline's change files.
pub(crate) const CHANGES: &str = "changes";

/// Formats Unix milliseconds in RFC 3339, such as `2026-01-31T12:00:00.000Z`.
pub fn time(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    format!("{:.3}", time.unwrap_or(Timestamp::MAX))
}

/// Describes the state that an object leads to, such as `revision 7 (2026-01-31T12:00:00.000Z)`.
pub fn point(object: &Object) -> String {
    format!("revision {} ({})", object.end.revision, time(object.time_ms))
}

fn compact_time(unix_ms: u64) -> String {
    time(unix_ms).replace(['-', ':'], "")
}

fn parse_time(text: &str) -> Option<u64> {
    text.parse::<Timestamp>().ok()?.as_millisecond().try_into().ok()
}

/// Returns the directory name of a timeline.
pub fn timeline(timeline: Timeline) -> String {
    let Timeline { created_ms, cluster_id, is_external, nonce } = timeline;
    let suffix = if is_external { "-external" } else { "" };
    format!("{}-{:016x}-{nonce:08x}{suffix}", compact_time(created_ms), cluster_id.0)
}

/// Parses the result of [`timeline`].
pub fn parse_timeline(name: &str) -> Option<Timeline> {
    let mut fields = name.split('-');
    let parsed = Timeline {
        created_ms: parse_time(fields.next()?)?,
        cluster_id: ClusterId(u64::from_str_radix(fields.next()?, 16).ok()?),
        nonce: u32::from_str_radix(fields.next()?, 16).ok()?,
        is_external: fields.next().is_some(),
    };
    (timeline(parsed) == name).then_some(parsed)
}

/// Returns the file name of an object. Names sort by position.
fn file(object: &Object) -> String {
    let Point { position, revision, fingerprint } = object.end;
    let kind = object.start.map_or("full.db".to_owned(), |start| format!("from{start}.pb"));
    let age = if object.is_encrypted { ".age" } else { "" };
    let time = compact_time(object.time_ms);
    format!("{position:020}-rev{revision}-{time}-{fingerprint:016x}-{kind}.zst{age}")
}

/// Returns the path of an object relative to the backup URL.
pub fn object(of: Timeline, object: &Object) -> String {
    let directory = if object.is_snapshot() { SNAPSHOTS } else { CHANGES };
    format!("{}/{directory}/{}", timeline(of), file(object))
}

/// Parses the file name of an object that has `size` bytes.
pub fn parse_object(name: &str, size: u64) -> Option<Object> {
    let mut fields = name.split('-');
    let position = fields.next()?.parse::<i64>().ok()?.try_into().ok()?;
    let revision = Revision(fields.next()?.strip_prefix("rev")?.parse().ok()?);
    let time_ms = parse_time(fields.next()?)?;
    let fingerprint = u64::from_str_radix(fields.next()?, 16).ok()?;
    let (kind, extensions) = fields.next()?.split_once('.')?;
    let start = kind.strip_prefix("from").and_then(|start| start.parse().ok());
    let end = Point { position, revision, fingerprint };
    let object = Object { end, time_ms, start, is_encrypted: extensions.ends_with(".age"), size };
    let is_valid = start < Some(position) && revision <= store::REVISION_MAX;
    (is_valid && file(&object) == name).then_some(object)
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
