//! The recent history of the cluster as one member has seen it, for operators.
//!
//! Most events are the differences between two [`Observation`]s. A change is therefore recorded
//! however it arrives, in an entry or in a database snapshot. The event log lives only in memory:
//! after a restart, the other members' event logs cover the past.

use crate::config::request_timeout_ms;
use crate::{Action, ActionCounts, Member, Stall, Stalls};
use api::pb::etcdserverpb as pb;
use api::pb::oxetcdpb::{ClusterEvent, Outage};
use api::{MemberId, Term};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Number of events that are kept of each [`Kind`]. With a common limit, a flapping link would
/// displace the rare events.
const EVENTS_PER_KIND: usize = 64;
/// Maximum length of an event's text, in bytes.
const TEXT_BYTES_MAX: usize = 512;
/// Time for which a peer or a leader must be missing to cause an event, in milliseconds. It exceeds
/// an ordinary election, and the time that a new process needs to connect.
const OUTAGE_MIN_MS: u64 = 3000;
/// Minimum time between two events for the steps that shrink the database file, in milliseconds.
const RECLAIM_INTERVAL_MS: u64 = 3_600_000;

/// The category of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Election,
    Membership,
    /// A member has started, or has become unreachable, reachable or stalled.
    Availability,
    Alarm,
    Backup,
    /// An [`Action`].
    Automatic,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::Election => "election",
            Kind::Membership => "membership",
            Kind::Availability => "availability",
            Kind::Alarm => "alarm",
            Kind::Backup => "backup",
            Kind::Automatic => "automatic",
        }
    }
}

/// Something that has happened.
#[derive(Clone, Debug)]
pub struct Event {
    kind: Kind,
    /// The member that it concerns, or `MemberId::NONE` for the whole cluster.
    subject: MemberId,
    text: String,
    is_fault: bool,
}

impl Event {
    /// Creates an event for a change or a recovery.
    pub fn change(kind: Kind, subject: MemberId, text: impl Into<String>) -> Event {
        let text = text.into();
        let end = text.floor_char_boundary(TEXT_BYTES_MAX);
        Event { kind, subject, text: text[..end].to_owned(), is_fault: false }
    }

    /// Creates an event for a fault.
    pub fn fault(kind: Kind, subject: MemberId, text: impl Into<String>) -> Event {
        Event { is_fault: true, ..Event::change(kind, subject, text) }
    }
}

/// The part of a member's state whose changes are events.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    local_id: MemberId,
    local_name: String,
    /// Whether an operator has recovered the cluster from this member.
    is_recovered: bool,
    /// Whether the member has applied what was committed before it started. Until then, changes of
    /// its members and alarms are old ones.
    is_caught_up: bool,
    leader: Option<(MemberId, Term)>,
    members: BTreeMap<MemberId, pb::Member>,
    connected: BTreeSet<MemberId>,
    stalls: Stalls,
    /// Time without progress that makes a stall, in milliseconds.
    stall_after_ms: u64,
    /// The types of the active alarms.
    alarms: BTreeSet<&'static str>,
    actions: ActionCounts,
}

impl Observation {
    /// Returns the name of member `id`, or its ID if it has none yet.
    fn name(&self, id: MemberId) -> String {
        match self.members.get(&id) {
            Some(member) if !member.name.is_empty() => member.name.clone(),
            _ => format!("{id:x}"),
        }
    }
}

impl<T> Member<T> {
    /// Returns the input for [`EventLog::observe`].
    pub fn observation(&self) -> Observation {
        let status = self.raft.basic_status();
        let has_leader = status.leader != MemberId::NONE;
        let members = self.applied.members().into_iter();

        Observation {
            local_id: self.member_id,
            local_name: self.config.name.clone(),
            is_recovered: self.recovered_from.is_some(),
            is_caught_up: self.versions.published,
            leader: has_leader.then_some((status.leader, status.hard_state.term)),
            members: members.map(|member| (MemberId(member.id), member)).collect(),
            connected: self.active_since.keys().copied().collect(),
            stalls: self.stalls.clone(),
            stall_after_ms: request_timeout_ms(&self.config),
            alarms: self.applied.alarms().iter().map(|a| a.alarm().as_str_name()).collect(),
            actions: self.counters.actions,
        }
    }
}

/// The ongoing absence of a peer or of a leader.
#[derive(Clone, Copy, Debug)]
struct Absence {
    since_ms: u64,
    /// Whether the member has seen it begin.
    is_start_known: bool,
    is_recorded: bool,
}

impl Absence {
    fn new(since_ms: u64, is_start_known: bool) -> Absence {
        Absence { since_ms, is_start_known, is_recorded: false }
    }

    /// Returns `true` once, when the absence has become long enough for an event.
    fn poll_due(&mut self, now_ms: u64) -> bool {
        let is_due = !self.is_recorded && now_ms >= self.since_ms + OUTAGE_MIN_MS;
        self.is_recorded |= is_due;
        is_due
    }
}

/// A bounded list of events. All times are milliseconds of the runtime's monotonic clock.
#[derive(Debug, Default)]
pub struct EventLog {
    /// The events and their times, oldest first.
    events: VecDeque<(u64, Event)>,
    previous: Option<Observation>,
    /// The leader of the last election event.
    recorded_leader: Option<(MemberId, Term)>,
    missing_leader: Option<Absence>,
    missing_peers: BTreeMap<MemberId, Absence>,
    /// When each member, including this one, last started or returned from an outage.
    returned_ms: BTreeMap<MemberId, u64>,
    /// The ongoing stalls that have an event.
    recorded_stalls: Stalls,
    next_reclaim_ms: u64,
}

impl EventLog {
    /// Adds an event, and drops the oldest of its kind if there are too many.
    pub fn record(&mut self, at_ms: u64, event: Event) {
        let is_same_kind = |(_, other): &(u64, Event)| other.kind == event.kind;
        let count = self.events.iter().filter(|entry| is_same_kind(entry)).count();
        if count >= EVENTS_PER_KIND
            && let Some(oldest) = self.events.iter().position(is_same_kind)
        {
            self.events.remove(oldest);
        }

        // An absence is recorded late, with the time of its start.
        let position = self.events.partition_point(|(other_ms, _)| *other_ms <= at_ms);
        self.events.insert(position, (at_ms, event));
    }

    /// Records what has changed since the previous call.
    pub fn observe(&mut self, now_ms: u64, current: Observation) {
        if self.previous.is_none() {
            let mut text = format!("{} started", current.local_name);
            if current.is_recovered {
                text += ", in the cluster that was recovered from it";
            }
            self.record(now_ms, Event::change(Kind::Availability, current.local_id, text));
            self.returned_ms.insert(current.local_id, now_ms);
        }
        let previous = self.previous.take().unwrap_or_default();

        self.observe_peers(now_ms, &previous, &current);
        self.observe_leader(now_ms, &current);
        self.observe_stalls(now_ms, &current);
        self.observe_actions(now_ms, &previous, &current);

        if previous.is_caught_up {
            let changes = membership_changes(&previous, &current);
            for event in changes.into_iter().chain(alarm_changes(&previous, &current)) {
                self.record(now_ms, event);
            }
        }

        self.previous = Some(current);
    }

    fn observe_peers(&mut self, now_ms: u64, previous: &Observation, current: &Observation) {
        self.missing_peers.retain(|id, _| current.members.contains_key(id));
        self.returned_ms
            .retain(|id, _| current.members.contains_key(id) || *id == current.local_id);

        for &id in current.members.keys().filter(|id| **id != current.local_id) {
            if current.connected.contains(&id) {
                let ended = self.missing_peers.remove(&id);
                if ended.is_some_and(|absence| absence.is_recorded) {
                    let text = format!("{} is reachable", current.name(id));
                    self.record(now_ms, Event::change(Kind::Availability, id, text));
                    self.returned_ms.insert(id, now_ms);
                }
                continue;
            }

            let was_connected = previous.connected.contains(&id);
            let absence =
                self.missing_peers.entry(id).or_insert(Absence::new(now_ms, was_connected));
            if absence.poll_due(now_ms) {
                let since_ms = absence.since_ms;
                let text = format!("{} is unreachable", current.name(id));
                self.record(since_ms, Event::fault(Kind::Availability, id, text));
            }
        }
    }

    /// Records only the start of a stall, because an election clears it without proof of recovery.
    fn observe_stalls(&mut self, now_ms: u64, current: &Observation) {
        self.recorded_stalls.retain(|id, stall| current.stalls.get(id) == Some(stall));

        for (&id, &stall) in &current.stalls {
            // The leader also counts an absent member as stalled, and still says so on its return.
            let has_just_returned =
                self.returned_ms.get(&id).is_some_and(|ms| now_ms < ms + current.stall_after_ms);
            let was_absent = has_just_returned || self.missing_peers.contains_key(&id);
            if stall == Stall::Replication && was_absent {
                continue;
            }

            if self.recorded_stalls.insert(id, stall).is_none() {
                let text = format!("{}: {stall}", current.name(id));
                self.record(now_ms, Event::fault(Kind::Availability, id, text));
            }
        }
    }

    fn observe_leader(&mut self, now_ms: u64, current: &Observation) {
        let Some((leader, term)) = current.leader else {
            let had_leader = self.recorded_leader.is_some();
            let absence = self.missing_leader.get_or_insert(Absence::new(now_ms, had_leader));
            if absence.poll_due(now_ms) {
                let since_ms = absence.since_ms;
                let event = Event::fault(Kind::Election, MemberId::NONE, "there is no leader");
                self.record(since_ms, event);
                self.recorded_leader = None;
            }
            return;
        };
        if self.missing_leader.take().is_some_and(|absence| absence.is_recorded) {
            self.returned_ms.insert(current.local_id, now_ms);
        }

        // A member that is still joining does not know the leader's name.
        if self.recorded_leader != current.leader && current.is_caught_up {
            self.recorded_leader = current.leader;
            let text = format!("{} is the leader of term {term}", current.name(leader));
            self.record(now_ms, Event::change(Kind::Election, MemberId::NONE, text));
        }
    }

    fn observe_actions(&mut self, now_ms: u64, previous: &Observation, current: &Observation) {
        let is_new = |action: &Action| current.actions.get(*action) > previous.actions.get(*action);

        for action in Action::all().filter(is_new) {
            if action == Action::Reclaim {
                if now_ms < self.next_reclaim_ms {
                    continue;
                }
                self.next_reclaim_ms = now_ms + RECLAIM_INTERVAL_MS;
            }

            let text = format!("{} {}", current.local_name, action.description());
            self.record(now_ms, Event::change(Kind::Automatic, current.local_id, text));
        }
    }

    /// Returns the events, oldest first.
    pub fn events(&self, now_ms: u64) -> Vec<ClusterEvent> {
        let describe = |(at_ms, event): &(u64, Event)| ClusterEvent {
            age_ms: now_ms.saturating_sub(*at_ms),
            kind: event.kind.name().to_owned(),
            member_id: event.subject.0,
            text: event.text.clone(),
            is_fault: event.is_fault,
        };
        self.events.iter().map(describe).collect()
    }

    /// Returns for how long `peer` has been disconnected, or `None` if it is connected.
    pub fn outage(&self, now_ms: u64, peer: MemberId) -> Option<Outage> {
        if self.previous.as_ref().is_some_and(|latest| latest.connected.contains(&peer)) {
            return None;
        }

        // A peer that was added just now has not been observed yet.
        let absence = self.missing_peers.get(&peer).copied().unwrap_or(Absence::new(now_ms, false));
        Some(Outage {
            duration_ms: now_ms.saturating_sub(absence.since_ms),
            is_lower_bound: !absence.is_start_known,
        })
    }
}

fn membership_changes(previous: &Observation, current: &Observation) -> Vec<Event> {
    let mut events = Vec::new();

    for &id in previous.members.keys().filter(|id| !current.members.contains_key(id)) {
        // `etcdctl member replace` looks for this text.
        let text = format!("{} was removed", previous.name(id));
        events.push(Event::change(Kind::Membership, id, text));
    }

    for (&id, member) in &current.members {
        let urls = || member.peer_ur_ls.join(",");
        let text = match previous.members.get(&id) {
            None if member.is_learner => format!("learner {id:x} was added at {}", urls()),
            None => format!("voter {id:x} was added at {}", urls()),
            Some(old) if old.is_learner && !member.is_learner => {
                format!("{} became a voter", current.name(id))
            }
            Some(old) if old.peer_ur_ls != member.peer_ur_ls => {
                format!("{} moved to {}", current.name(id), urls())
            }
            Some(_) => continue,
        };
        events.push(Event::change(Kind::Membership, id, text));
    }

    events
}

fn alarm_changes(previous: &Observation, current: &Observation) -> Vec<Event> {
    let mut events = Vec::new();
    for alarm in current.alarms.difference(&previous.alarms) {
        events.push(Event::fault(Kind::Alarm, MemberId::NONE, format!("{alarm} was raised")));
    }
    for alarm in previous.alarms.difference(&current.alarms) {
        events.push(Event::change(Kind::Alarm, MemberId::NONE, format!("{alarm} was cleared")));
    }
    events
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: MemberId = MemberId(2);

    /// Returns the state of m1 in a healthy cluster of two.
    fn healthy() -> Observation {
        let member =
            |id| (MemberId(id), pb::Member { id, name: format!("m{id}"), ..Default::default() });

        Observation {
            local_id: MemberId(1),
            local_name: "m1".into(),
            is_caught_up: true,
            leader: Some((PEER, Term(2))),
            members: [member(1), member(2)].into(),
            connected: [PEER].into(),
            stall_after_ms: 7000,
            ..Observation::default()
        }
    }

    fn isolated() -> Observation {
        Observation { leader: None, connected: BTreeSet::new(), ..healthy() }
    }

    fn lines(event_log: &EventLog) -> Vec<String> {
        event_log.events.iter().map(|(at_ms, event)| format!("{at_ms} {}", event.text)).collect()
    }

    #[test]
    fn only_long_outages_are_events_and_they_have_the_time_of_their_start() {
        let mut event_log = EventLog::default();
        event_log.observe(0, healthy());
        event_log.observe(100, isolated());
        event_log.observe(200, healthy());

        for now_ms in [1000, 4000, 5000] {
            event_log.observe(now_ms, isolated());
        }
        let outage = Outage { duration_ms: 4000, is_lower_bound: false };
        assert_eq!(event_log.outage(5000, PEER), Some(outage));

        event_log.observe(6000, healthy());
        assert_eq!(event_log.outage(6000, PEER), None);
        assert_eq!(
            lines(&event_log),
            [
                "0 m1 started",
                "0 m2 is the leader of term 2",
                "1000 m2 is unreachable",
                "1000 there is no leader",
                "6000 m2 is reachable",
                "6000 m2 is the leader of term 2",
            ]
        );
    }

    #[test]
    fn a_stall_is_one_event_unless_the_member_is_unreachable() {
        let mut event_log = EventLog::default();
        event_log.observe(0, healthy());
        for now_ms in [100, 200] {
            event_log
                .observe(now_ms, Observation { stalls: [(PEER, Stall::Wal)].into(), ..healthy() });
        }

        let stalls = [(PEER, Stall::Replication)].into();
        event_log.observe(300, Observation { stalls, ..isolated() });
        assert_eq!(lines(&event_log)[2..], [format!("100 m2: {}", Stall::Wal)]);
    }

    #[test]
    fn stall_that_an_absence_explains_is_an_event_only_if_it_persists() {
        for (id, is_restart) in [(MemberId(1), true), (MemberId(1), false), (PEER, false)] {
            let mut event_log = EventLog::default();
            if !is_restart {
                event_log.observe(0, healthy());
                event_log.observe(10_000, isolated());
                event_log.observe(19_000, isolated());
            }

            let mut stall_events_at = |now_ms| {
                let stalls = [(id, Stall::Replication)].into();
                event_log.observe(now_ms, Observation { stalls, ..healthy() });
                lines(&event_log).iter().filter(|line| line.contains("stalled")).count()
            };
            let counts = [20_000, 26_999, 27_000, 28_000].map(&mut stall_events_at);
            assert_eq!(counts, [0, 0, 1, 1], "{id:?} {is_restart}");
        }
    }

    #[test]
    fn a_new_process_does_not_present_the_past_as_new() {
        let mut event_log = EventLog::default();
        event_log.observe(0, Observation { is_caught_up: false, ..isolated() });
        event_log.observe(100, Observation { alarms: ["NOSPACE"].into(), ..isolated() });

        assert_eq!(lines(&event_log), ["0 m1 started"]);
        assert!(event_log.outage(100, PEER).unwrap().is_lower_bound);
    }

    #[test]
    fn frequent_events_do_not_displace_those_of_other_kinds() {
        let mut event_log = EventLog::default();
        event_log.record(0, Event::fault(Kind::Alarm, MemberId::NONE, "rare"));
        for now_ms in 0..1000 {
            event_log.record(now_ms, Event::change(Kind::Election, PEER, "€".repeat(1000)));
        }

        let events = event_log.events(1000);
        assert_eq!(events.len(), 1 + EVENTS_PER_KIND);
        assert_eq!(events[0].text, "rare");
        assert_eq!(events[1].age_ms, EVENTS_PER_KIND as u64);
        assert!(events[1].text.len() <= TEXT_BYTES_MAX);
    }
}
