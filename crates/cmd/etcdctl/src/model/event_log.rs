//! Merges the members' event logs into one.

use super::Member;
use api::pb::oxetcdpb::ClusterEvent;
use serde_json::{Value, json};

/// Maximum time between two members' reports of one event, in milliseconds.
const SPREAD_MAX_MS: u64 = 60_000;
/// Time after its start within which a member notices the outages that already exist, in
/// milliseconds. A stall of the new process takes longer to detect.
const STARTUP_MS: u64 = 3000;

/// An event, with the time at which the first member saw it.
#[derive(Debug)]
pub struct Entry<'a> {
    pub event: &'a ClusterEvent,
    /// Whether the event may be older, because its observers have seen only its result.
    pub is_lower_bound: bool,
    observers: Vec<&'a Member>,
}

impl Entry<'_> {
    /// Returns the names of the members that have seen the event. In a partition, they differ.
    pub fn observers(&self) -> Vec<String> {
        let mut names = Vec::from_iter(self.observers.iter().map(|member| member.display_name()));
        names.sort();
        names
    }

    /// Returns the entry as `-w json` and the console receive it.
    pub fn to_json(&self) -> Value {
        json!({
            "ageMs": self.event.age_ms,
            "isLowerBound": self.is_lower_bound,
            "kind": self.event.kind,
            "text": self.event.text,
            "isFault": self.event.is_fault,
            "seenBy": self.observers(),
        })
    }
}

/// Returns the events of all members, newest first. One that several have seen appears once.
pub fn merge(members: &[Member]) -> Vec<Entry<'_>> {
    let mut reports = Vec::new();
    for member in members {
        let Some(inspection) = &member.inspection else { continue };
        for (index, event) in inspection.events.iter().enumerate() {
            let is_lower_bound = may_be_older(member, &inspection.events[..index], event);
            reports.push((member, event, is_lower_bound));
        }
    }
    reports.sort_by_key(|(_, event, _)| std::cmp::Reverse(event.age_ms));

    let mut entries: Vec<Entry<'_>> = Vec::new();
    for (member, event, is_lower_bound) in reports {
        match find_same(&mut entries, member, event, is_lower_bound) {
            Some(entry) => {
                entry.observers.push(member);
                entry.is_lower_bound &= is_lower_bound;
            }
            None => entries.push(Entry { event, is_lower_bound, observers: vec![member] }),
        }
    }

    entries.reverse();
    entries
}

/// Returns whether `event` is the news of a leader. The other events of its kind are faults.
fn is_election(event: &ClusterEvent) -> bool {
    event.kind == "election" && !event.is_fault
}

/// Returns whether `member` may have learned of `event` long after it happened. `earlier` is the
/// part of the member's log before it.
fn may_be_older(member: &Member, earlier: &[ClusterEvent], event: &ClusterEvent) -> bool {
    // A member that has just started, or was cut off, joins a leader that may be old.
    if is_election(event) {
        let is_winner = event.text.starts_with(&format!("{} is the leader ", member.name));
        let previous = earlier.iter().rfind(|other| other.kind == "election");
        return !is_winner && !previous.is_some_and(is_election);
    }

    // A new process dates the absence of a peer or of a leader at its own start.
    let is_outage = event.is_fault && matches!(&*event.kind, "availability" | "election");
    let is_recent_start = |other: &ClusterEvent| {
        let is_start =
            other.kind == "availability" && other.member_id == member.id && !other.is_fault;
        is_start && other.age_ms.abs_diff(event.age_ms) <= STARTUP_MS
    };
    is_outage && earlier.iter().any(is_recent_start)
}

/// Finds another member's report of `event` among the older `entries`.
fn find_same<'e, 'a>(
    entries: &'e mut [Entry<'a>],
    member: &Member,
    event: &ClusterEvent,
    is_lower_bound: bool,
) -> Option<&'e mut Entry<'a>> {
    // An election is identified by its term, however late a member learns of it.
    let is_recent = |entry: &Entry<'_>| {
        is_election(event) || entry.event.age_ms - event.age_ms <= SPREAD_MAX_MS
    };

    for entry in entries.iter_mut().rev() {
        // An outage that a new process has found may be of any age, unless it has ended since.
        if !is_recent(entry) && !is_lower_bound {
            return None;
        }
        if entry.event.kind != event.kind || entry.event.member_id != event.member_id {
            continue;
        }

        // Keep the order of one member's events about one subject.
        if entry.observers.iter().any(|observer| observer.id == member.id) {
            return None;
        }
        if entry.event.text == event.text {
            return Some(entry);
        }
        if !is_election(event) && is_lower_bound && !entry.event.is_fault {
            return None;
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::pb::oxetcdpb::Inspection;

    fn member(id: u64, events: &[(u64, &str)]) -> Member {
        let event = |&(age_ms, text): &(u64, &str)| ClusterEvent {
            age_ms,
            text: text.into(),
            ..Default::default()
        };
        let events = events.iter().map(event).collect();
        let inspection = Some(Inspection { events, ..Default::default() });
        Member { id, name: format!("m{id}"), inspection, ..Member::default() }
    }

    #[test]
    fn shared_events_appear_once_and_repeated_ones_each_time() {
        let members = [
            member(1, &[(900, "raised"), (800, "cleared"), (100, "raised")]),
            member(2, &[(790, "raised"), (700, "cleared")]),
            member(3, &[(90_000, "raised")]),
        ];

        let describe = |entry: &Entry<'_>| {
            format!("{} {} {}", entry.event.age_ms, entry.event.text, entry.observers().join(","))
        };
        assert_eq!(
            Vec::from_iter(merge(&members).iter().map(describe)),
            ["100 raised m1", "800 cleared m1,m2", "900 raised m1,m2", "90000 raised m3"]
        );
    }

    /// Returns member `id` with events of the form (age in seconds, subject, text).
    fn observer(id: u64, events: &[(u64, u64, &str)]) -> Member {
        let event = |&(age_s, member_id, text): &(u64, u64, &str)| ClusterEvent {
            age_ms: age_s * 1000,
            kind: if member_id == 0 { "election" } else { "availability" }.into(),
            member_id,
            text: text.into(),
            is_fault: text.ends_with("unreachable"),
        };
        let events = events.iter().map(event).collect();
        Member { inspection: Some(Inspection { events, ..Default::default() }), ..member(id, &[]) }
    }

    /// Returns the merged entries that contain `text`, with `>` before an age that is a bound.
    fn ages_of(members: &[Member], text: &str) -> Vec<String> {
        let describe = |entry: &Entry<'_>| {
            let bound = if entry.is_lower_bound { ">" } else { "" };
            format!("{bound}{} {}", entry.event.age_ms / 1000, entry.observers().join(","))
        };
        merge(members).iter().filter(|e| e.event.text.contains(text)).map(describe).collect()
    }

    #[test]
    fn outage_that_a_restarted_member_finds_is_not_a_new_one() {
        let lost = (900, 3, "m3 is unreachable");
        let restarted = || observer(2, &[(100, 2, "m2 started"), (100, 3, "m3 is unreachable")]);

        assert_eq!(ages_of(&[observer(1, &[lost]), restarted()], "unreachable"), ["900 m1,m2"]);
        assert_eq!(ages_of(&[restarted()], "unreachable"), [">100 m2"]);

        let recovered = observer(1, &[lost, (800, 3, "m3 is reachable")]);
        assert_eq!(ages_of(&[recovered, restarted()], "unreachable"), [">100 m2", "900 m1"]);
    }

    #[test]
    fn election_has_an_exact_time_only_if_a_member_has_seen_it_happen() {
        let first = "m1 is the leader of term 2";
        let second = "m3 is the leader of term 3";
        let restarted = || observer(2, &[(100, 2, "m2 started"), (99, 0, first), (50, 0, second)]);
        assert_eq!(ages_of(&[restarted()], "leader"), ["50 m2", ">99 m2"]);

        let winner = observer(1, &[(901, 1, "m1 started"), (900, 0, first)]);
        assert_eq!(ages_of(&[winner, restarted()], "term 2"), ["900 m1,m2"]);
    }
}
