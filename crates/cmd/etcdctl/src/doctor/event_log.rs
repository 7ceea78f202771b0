//! Merges the members' event logs into one.

use super::Member;
use api::pb::oxetcdpb::ClusterEvent;
use serde_json::{Value, json};

/// Maximum time between two members' reports of one event, in milliseconds. A member that restarts
/// much later reports the dead members as events of its own.
const SPREAD_MAX_MS: u64 = 60_000;

/// An event, with the time at which the first member saw it.
#[derive(Debug)]
pub struct Entry<'a> {
    pub event: &'a ClusterEvent,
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
        let events = member.inspection.iter().flat_map(|inspection| &inspection.events);
        reports.extend(events.map(|event| (member, event)));
    }
    reports.sort_by_key(|(_, event)| std::cmp::Reverse(event.age_ms));

    let mut entries: Vec<Entry<'_>> = Vec::new();
    for (member, event) in reports {
        match find_same(&mut entries, member, event) {
            Some(entry) => entry.observers.push(member),
            None => entries.push(Entry { event, observers: vec![member] }),
        }
    }

    entries.reverse();
    entries
}

/// Finds another member's report of `event` among the older `entries`.
fn find_same<'e, 'a>(
    entries: &'e mut [Entry<'a>],
    member: &Member,
    event: &ClusterEvent,
) -> Option<&'e mut Entry<'a>> {
    // An election is identified by its term, however late a member learns of it.
    let is_election = event.kind == "election" && !event.is_fault;
    let is_recent =
        |entry: &&mut Entry<'_>| is_election || entry.event.age_ms - event.age_ms <= SPREAD_MAX_MS;

    for entry in entries.iter_mut().rev().take_while(is_recent) {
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
}
