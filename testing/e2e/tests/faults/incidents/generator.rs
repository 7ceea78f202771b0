//! Turns a seed into an incident: a cluster, and the times at which things happen to it.

use oxetcd_e2e::rng::Rng;
use std::collections::BTreeSet;

/// The member that leads when an incident begins.
pub const LEADER: usize = 0;

/// One event of an incident. Members are given by index, and no step waits for its effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Pause(usize),
    Resume(usize),
    Kill(usize),
    /// Sends SIGTERM, and waits for the member to exit.
    Stop(usize),
    Start(usize),
    /// Drops the packets from the first member to the second.
    Cut(usize, usize),
    Uncut(usize, usize),
    /// Sets the one-way delay between a member and its peers.
    Delay {
        member: usize,
        ms: u64,
    },
    /// Closes all peer connections, and refuses new ones for this long.
    RestartRelays {
        ms: u64,
    },
    /// Limits each member to a percentage of one CPU, or removes the limit.
    LimitCpu(Option<u64>),
    /// Adds clients that each renew a lease at only this member. `ttl` is in seconds.
    KeepLeases {
        member: usize,
        count: u64,
        ttl: u64,
    },
    /// Adds watchers of the large puts.
    OpenSlowWatches,
    StallWatchers,
    ResumeWatchers,
    PutLargeValues {
        writers: u64,
        rounds: u64,
        bytes: u64,
    },
    Compact,
}

/// Steps with their times in milliseconds. Those at time 0 prepare clients, before any fault.
type Timeline = Vec<(u64, Step)>;

/// The time of a fault's first step.
const BEGIN: u64 = 1000;

/// Adds the steps of one kind of fault to an incident.
type Fault = fn(&mut Incident, &mut Rng) -> Timeline;

const FAULTS: [(&str, Fault); 12] = [
    ("restart without peers", restart_without_peers),
    ("pause and compaction", pause_and_compaction),
    ("slow readers", slow_readers),
    ("relay restarts", relay_restarts),
    ("leases at a distant follower", leases_at_a_distant_follower),
    ("pause of both followers", pause_of_both_followers),
    ("burst in little memory", burst_in_little_memory),
    ("CPU limit", cpu_limit),
    ("restart", restart),
    ("one-way cut", one_way_cut),
    ("pause", pause),
    ("delay", delay),
];
/// The faults from this index on add no load, and can overlap with any other.
const FIRST_LIGHT_FAULT: usize = 8;

#[derive(Debug)]
pub struct Incident {
    pub faults: Vec<&'static str>,
    pub members: usize,
    /// TTL of the leases that every incident has, in seconds.
    pub ttl: u64,
    /// The `--memory-limit` of oxetcd. Go etcd has no such limit.
    pub memory_limit_mib: Option<u64>,
    pub timeline: Timeline,
}

impl Incident {
    /// Generates the incident of `seed`. Consecutive seeds go through all kinds of faults. The
    /// first seed of each kind has only that fault, and the later ones overlap it with another.
    pub fn generate(seed: u64) -> Incident {
        let mut rng = Rng::new(seed);
        let mut incident = Incident {
            faults: Vec::new(),
            members: *rng.pick(&[3, 3, 5]),
            ttl: *rng.pick(&[2, 5, 10]),
            memory_limit_mib: None,
            timeline: Vec::new(),
        };

        let first = FAULTS[seed as usize % FAULTS.len()];
        incident.add(first, 0, &mut rng);

        if seed >= FAULTS.len() as u64 {
            let mut others = FAULTS[FIRST_LIGHT_FAULT..].to_vec();
            others.retain(|(name, _)| *name != first.0);
            incident.add(*rng.pick(&others), rng.below(3000), &mut rng);

            if rng.one_in(3) {
                incident.timeline.push((BEGIN + rng.below(6000), Step::Compact));
            }
        }

        incident.timeline.sort_by_key(|(time, _)| *time);
        incident
    }

    fn add(&mut self, (name, fault): (&'static str, Fault), offset_ms: u64, rng: &mut Rng) {
        self.faults.push(name);
        for (time, step) in fault(self, rng) {
            self.timeline.push((time + offset_ms, step));
        }
    }

    /// Returns whether the clients need much of a small machine's CPU time.
    pub fn is_heavy(&self) -> bool {
        self.has(|step| {
            matches!(step, Step::PutLargeValues { .. } | Step::KeepLeases { count: 100.., .. })
        })
    }

    /// Returns whether any step satisfies `is_wanted`.
    pub fn has(&self, is_wanted: impl Fn(Step) -> bool) -> bool {
        self.timeline.iter().any(|(_, step)| is_wanted(*step))
    }

    /// Returns whether the leader runs throughout, and stays connected with a running quorum.
    /// Delays, relay restarts and CPU limits do not count, because they are shorter than the
    /// election timeout.
    pub fn spares_leader(&self) -> bool {
        // One entry per cause for which a member is down or cannot talk with the leader.
        let mut absent = Vec::new();

        for (_, step) in &self.timeline {
            match *step {
                Step::Pause(n) | Step::Kill(n) | Step::Stop(n) => absent.push(n),
                Step::Cut(LEADER, n) | Step::Cut(n, LEADER) => absent.push(n),
                Step::Resume(n)
                | Step::Start(n)
                | Step::Uncut(LEADER, n)
                | Step::Uncut(n, LEADER) => {
                    let cause = absent.iter().position(|other| *other == n);
                    absent.remove(cause.expect("a fault should begin before it ends"));
                }
                _ => {}
            }

            let absent = BTreeSet::from_iter(&absent);
            if absent.contains(&LEADER) || absent.len() > self.members / 2 {
                return false;
            }
        }
        true
    }

    fn any_member(&self, rng: &mut Rng) -> usize {
        if rng.one_in(2) { LEADER } else { self.any_follower(rng) }
    }

    fn any_follower(&self, rng: &mut Rng) -> usize {
        1 + rng.below(self.members as u64 - 1) as usize
    }

    fn peers_of(&self, member: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.members).filter(move |peer| *peer != member)
    }
}

// ---- Faults ----

fn restart_without_peers(incident: &mut Incident, rng: &mut Rng) -> Timeline {
    let member = incident.any_follower(rng);
    let mut timeline = vec![(BEGIN, Step::Kill(member)), (BEGIN + 500, Step::Start(member))];

    for peer in incident.peers_of(member) {
        for (from, to) in [(member, peer), (peer, member)] {
            timeline.push((BEGIN, Step::Cut(from, to)));
            timeline.push((BEGIN + 12_000, Step::Uncut(from, to)));
        }
    }
    timeline
}

fn pause_and_compaction(incident: &mut Incident, rng: &mut Rng) -> Timeline {
    let member = incident.any_follower(rng);
    let end = BEGIN + 5500 + rng.below(2000);
    vec![(BEGIN, Step::Pause(member)), (BEGIN + 1000, Step::Compact), (end, Step::Resume(member))]
}

fn slow_readers(_: &mut Incident, rng: &mut Rng) -> Timeline {
    // Go etcd queues 128 responses per stream, so these puts fit.
    let bytes = *rng.pick(&[200_000, 500_000]);
    let writers = 4;
    vec![
        (0, Step::OpenSlowWatches),
        (BEGIN, Step::StallWatchers),
        (BEGIN, Step::PutLargeValues { writers, rounds: 20_000_000 / bytes / writers, bytes }),
        (BEGIN + 5000, Step::Compact),
        (BEGIN + 6000, Step::ResumeWatchers),
    ]
}

fn relay_restarts(_: &mut Incident, rng: &mut Rng) -> Timeline {
    let restart = |n: u64| (BEGIN + n * 1000, Step::RestartRelays { ms: 5 + rng.below(150) });
    (0..14).map(restart).collect()
}

fn leases_at_a_distant_follower(incident: &mut Incident, rng: &mut Rng) -> Timeline {
    let member = incident.any_follower(rng);

    // A longer delay keeps as many renewals in flight with fewer leases, and so with less CPU.
    let ms = *rng.pick(&[600, 700]);
    vec![
        (0, Step::KeepLeases { member, count: 450_000 / ms, ttl: 5 }),
        (BEGIN, Step::Delay { member, ms }),
        (BEGIN + 10_000, Step::Delay { member, ms: 0 }),
    ]
}

fn pause_of_both_followers(incident: &mut Incident, rng: &mut Rng) -> Timeline {
    incident.members = 3;

    let mut timeline = vec![(0, Step::KeepLeases { member: LEADER, count: 72, ttl: 2 })];
    let end = BEGIN + 2500 + rng.below(1500);

    for member in incident.peers_of(LEADER) {
        timeline.extend([(BEGIN, Step::Pause(member)), (end, Step::Resume(member))]);
    }
    timeline
}

fn burst_in_little_memory(incident: &mut Incident, rng: &mut Rng) -> Timeline {
    incident.members = 5;
    incident.memory_limit_mib = Some(128);

    let (writers, rounds, bytes) = *rng.pick(&[(200, 4, 100_000), (60, 1, 1_000_000)]);
    vec![
        // Slow commits make the puts accumulate, as slow disks do.
        (BEGIN, Step::Delay { member: LEADER, ms: 50 }),
        (BEGIN, Step::PutLargeValues { writers, rounds, bytes }),
        (BEGIN + 6000, Step::Delay { member: LEADER, ms: 0 }),
    ]
}

fn cpu_limit(_: &mut Incident, rng: &mut Rng) -> Timeline {
    vec![
        (BEGIN, Step::LimitCpu(Some(*rng.pick(&[5, 10, 20])))),
        (BEGIN, Step::PutLargeValues { writers: 1 + rng.below(4), rounds: 8, bytes: 1_400_000 }),
        (BEGIN + 10_000, Step::LimitCpu(None)),
    ]
}

fn restart(incident: &mut Incident, rng: &mut Rng) -> Timeline {
    let member = incident.any_member(rng);
    let end = *rng.pick(&[Step::Kill(member), Step::Stop(member)]);
    vec![(BEGIN, end), (BEGIN + rng.below(4000), Step::Start(member))]
}

fn one_way_cut(incident: &mut Incident, rng: &mut Rng) -> Timeline {
    let member = incident.any_member(rng);
    let mut peers = Vec::from_iter(incident.peers_of(member));
    peers.truncate(1 + rng.below(peers.len() as u64) as usize);
    let is_outbound = rng.one_in(2);
    let end = BEGIN + 2000 + rng.below(5000);

    let mut timeline = Vec::new();
    for peer in peers {
        let (from, to) = if is_outbound { (member, peer) } else { (peer, member) };
        timeline.extend([(BEGIN, Step::Cut(from, to)), (end, Step::Uncut(from, to))]);
    }
    timeline
}

fn pause(incident: &mut Incident, rng: &mut Rng) -> Timeline {
    let member = incident.any_member(rng);
    vec![(BEGIN, Step::Pause(member)), (BEGIN + 300 + rng.below(6000), Step::Resume(member))]
}

fn delay(incident: &mut Incident, rng: &mut Rng) -> Timeline {
    let member = incident.any_member(rng);
    let ms = 20 + rng.below(180);
    vec![(BEGIN, Step::Delay { member, ms }), (BEGIN + 6000, Step::Delay { member, ms: 0 })]
}
