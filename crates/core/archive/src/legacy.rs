//! Reads the records of release 0.1.0, and translates them into links.
//!
//! That release gave a timeline to one running cluster. A new cluster *claimed* one, the old
//! cluster could *object*, and otherwise the new one recorded a *succession*.

use crate::names::{self, compact_time, parse_hex, parse_time};
use crate::{Inventory, Link, LinkKind, RestorePoint, State, Timeline};
use api::{ClusterId, Lineage};

/// The poll interval that a claim's name leaves out, in milliseconds.
const DEFAULT_POLL_MS: u64 = 2000;

/// The record that makes release 0.1.0 stop uploading and refuse to restore, because it would
/// overlook the newer objects. It promotes a timeline that does not exist over all others.
pub const BARRIER: Record = Record::Promotion {
    sequence: u32::MAX,
    timeline: Timeline {
        is_legacy: true,
        number: u32::MAX as u64,
        cluster_id: ClusterId(u64::MAX),
        hash: u32::MAX,
        fork: 0,
    },
    newest: u32::MAX,
};

/// A record of release 0.1.0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Record {
    /// A cluster in this `state` wanted to write `timeline` at this Unix time in milliseconds.
    Claim { timeline: Timeline, state: State, lineage: Lineage, time_ms: u64, poll_ms: u64 },
    /// `successor` has taken the place of `predecessor`, which ended at `position`.
    Succession { successor: Timeline, predecessor: Timeline, position: u64, is_same_history: bool },
    /// The cluster of `objector` was still running after another one had claimed `claimant`.
    Objection { claimant: Timeline, objector: Timeline },
    /// An operator has chosen `timeline` among those with numbers up to `newest`. Only the highest
    /// `sequence` counts.
    Promotion { sequence: u32, timeline: Timeline, newest: u32 },
    /// The cluster `cluster_id` began with the state that `source` has at `position`.
    Restore { cluster_id: ClusterId, source: Timeline, position: u64 },
}

impl Record {
    /// Returns the file name.
    pub(crate) fn name(&self) -> String {
        let name = names::timeline;

        match *self {
            Record::Claim { timeline, state, lineage, time_ms, poll_ms } => {
                let poll = match poll_ms {
                    DEFAULT_POLL_MS => String::new(),
                    _ => format!("-poll{poll_ms}"),
                };
                let details =
                    format!("{}-{lineage}-{}", names::stamp(state), compact_time(time_ms));
                format!("{}_claim_{details}{poll}", name(timeline))
            }
            Record::Succession { successor, predecessor, position, is_same_history } => {
                let verb = if is_same_history { "continues" } else { "replaces" };
                format!("{}_{verb}_{}_{position}", name(successor), name(predecessor))
            }
            Record::Objection { claimant, objector } => {
                format!("{}_objected-to_{}", name(objector), name(claimant))
            }
            Record::Promotion { sequence, timeline, newest } => {
                format!("{}_promoted_{sequence}_{newest}", name(timeline))
            }
            Record::Restore { cluster_id, source, position } => {
                format!("{:016x}_restored-from_{}_{position}", cluster_id.0, name(source))
            }
        }
    }

    /// Parses the fields of a file name, which underscores separate.
    pub(crate) fn parse(fields: &[&str]) -> Option<Record> {
        let timeline = |name| names::parse_timeline(name).filter(|timeline| timeline.is_legacy);

        Some(match *fields {
            [subject, "claim", details] => {
                let mut details = details.split('-');
                Record::Claim {
                    timeline: timeline(subject)?,
                    state: names::parse_stamp(&mut details, true)?,
                    lineage: Lineage(parse_hex(details.next()?)?),
                    time_ms: parse_time(details.next()?)?,
                    poll_ms: match details.next() {
                        Some(field) => field.strip_prefix("poll")?.parse().ok()?,
                        None => DEFAULT_POLL_MS,
                    },
                }
            }
            [subject, verb @ ("continues" | "replaces"), predecessor, position] => {
                Record::Succession {
                    successor: timeline(subject)?,
                    predecessor: timeline(predecessor)?,
                    position: position.parse().ok()?,
                    is_same_history: verb == "continues",
                }
            }
            [subject, "objected-to", claimant] => {
                Record::Objection { claimant: timeline(claimant)?, objector: timeline(subject)? }
            }
            [subject, "promoted", sequence, newest] => Record::Promotion {
                sequence: sequence.parse().ok()?,
                timeline: timeline(subject)?,
                newest: newest.parse().ok()?,
            },
            [cluster_id, "restored-from", source, position] => Record::Restore {
                cluster_id: ClusterId(parse_hex(cluster_id)?),
                source: timeline(source)?,
                position: position.parse().ok()?,
            },
            _ => return None,
        })
    }

    /// Returns whether the record has no purpose once the objects of `emptied` are gone.
    pub(crate) fn is_about(&self, emptied: Timeline) -> bool {
        match *self {
            Record::Claim { timeline, .. } => timeline == emptied,
            Record::Succession { predecessor, .. } => predecessor == emptied,
            Record::Restore { source, .. } => source == emptied,
            Record::Objection { .. } | Record::Promotion { .. } => false,
        }
    }
}

/// Returns the records of release 0.1.0 in `inventory`.
pub(crate) fn records(inventory: &Inventory) -> impl DoubleEndedIterator<Item = Record> {
    inventory.records.iter().filter_map(|record| match record {
        crate::Record::Legacy(record) if *record != BARRIER => Some(*record),
        _ => None,
    })
}

/// Returns the links that the successions stand for.
pub(crate) fn links(inventory: &Inventory) -> Vec<Link> {
    let mut links = Vec::new();

    for record in records(inventory) {
        let Record::Succession { successor, predecessor, position, is_same_history } = record
        else {
            continue;
        };

        let end = RestorePoint { cluster_id: predecessor.cluster_id, position };
        let kind = if is_same_history && predecessor.cluster_id == successor.cluster_id {
            LinkKind::Continues
        } else {
            LinkKind::Restores(restore_point(inventory, successor).unwrap_or(end))
        };
        if predecessor < successor {
            links.push(Link { to: successor, from: predecessor, position, kind, data: 0 });
        }
    }
    links
}

/// Returns the state to which the cluster of `timeline` was restored, if that is recorded.
fn restore_point(inventory: &Inventory, timeline: Timeline) -> Option<RestorePoint> {
    records(inventory).find_map(|record| match record {
        Record::Restore { cluster_id, source, position } if cluster_id == timeline.cluster_id => {
            Some(RestorePoint { cluster_id: source.cluster_id, position })
        }
        _ => None,
    })
}

/// Returns whether the cluster of the link's source has said that it is still running.
pub(crate) fn is_objected(inventory: &Inventory, link: &Link) -> bool {
    let objection = Record::Objection { claimant: link.to, objector: link.from };
    inventory.records.contains(&crate::Record::Legacy(objection))
}

/// Returns the promoted timeline, and the highest number among those that it has retired.
pub(crate) fn promotion(inventory: &Inventory) -> Option<(Timeline, u64)> {
    records(inventory).rev().find_map(|record| match record {
        Record::Promotion { timeline, newest, .. } => Some((timeline, newest.into())),
        _ => None,
    })
}

/// Returns whether a restored cluster that may have undone changes of `tip`, which ends at
/// `position`, has claimed a timeline and uploaded nothing.
pub(crate) fn has_pending_restore(inventory: &Inventory, tip: Timeline, position: u64) -> bool {
    let lineage_of = |wanted| {
        records(inventory).find_map(|record| match record {
            Record::Claim { timeline, lineage, .. } if timeline == wanted => Some(lineage),
            _ => None,
        })
    };
    let is_refused = |timeline: Timeline| {
        let is_retired = promotion(inventory).is_some_and(|(_, newest)| timeline.number <= newest);
        let is_objection =
            |record| matches!(record, Record::Objection { claimant, .. } if claimant == timeline);
        is_retired || records(inventory).any(is_objection)
    };
    let end = RestorePoint { cluster_id: tip.cluster_id, position };

    tip.is_legacy
        && records(inventory).any(|record| {
            let Record::Claim { timeline, lineage, .. } = record else { return false };
            let is_pending = timeline > tip && !inventory.catalogs.contains_key(&timeline);
            let has_other_history = timeline.cluster_id != tip.cluster_id
                || lineage.conflicts_with(lineage_of(tip).unwrap_or(Lineage::UNKNOWN));

            is_pending
                && has_other_history
                && tip.is_related_to(timeline.cluster_id)
                && !is_refused(timeline)
                && restore_point(inventory, timeline) != Some(end)
        })
}
