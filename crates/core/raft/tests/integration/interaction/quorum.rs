//! Runs etcd-io/raft's data-driven tests for quorums.

use super::script::{Command, CommandHandler};
use api::{LogIndex, MemberId};
use raft::quorum::{JointConfig, MajorityConfig, VoteResult};
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// Runs quorum test commands, which share no state.
pub struct QuorumEnv;

impl CommandHandler for QuorumEnv {
    fn run(&mut self, c: &Command) -> String {
        let incoming: MajorityConfig = c.numbers("cfg").into_iter().map(MemberId).collect();
        let joint = c.has("cfgj");
        let outgoing: MajorityConfig = match c.value("cfgj") {
            None | Some("zero") => MajorityConfig::default(),
            Some(_) => c.numbers("cfgj").into_iter().map(MemberId).collect(),
        };
        let config = JointConfig { incoming, outgoing };
        let voters = config.ids();

        match c.name.as_str() {
            "committed" => {
                committed(&config, joint, &acks(&mentioned(c, &voters), c.values("idx")))
            }
            "vote" => vote(&config, &votes(&mentioned(c, &voters), c.values("votes"))),
            other => panic!("unknown command {other}"),
        }
    }
}

/// Returns the voter IDs in the order in which they first appear in the command's `cfg` and `cfgj`
/// arguments. The `idx` and `votes` arguments list their values in that order.
fn mentioned(c: &Command, voters: &[MemberId]) -> Vec<MemberId> {
    let named = c
        .values("cfg")
        .iter()
        .chain(c.values("cfgj"))
        .filter_map(|id| id.parse().ok().map(MemberId));

    let mut order: Vec<MemberId> = Vec::new();
    for id in named {
        if !order.contains(&id) {
            order.push(id);
        }
    }

    assert_eq!(order.len(), voters.len());
    order
}

fn acks(voters: &[MemberId], values: &[String]) -> BTreeMap<MemberId, LogIndex> {
    assert_eq!(voters.len(), values.len(), "expected one index per voter");
    voters.iter().zip(values).filter_map(|(id, v)| Some((*id, LogIndex(v.parse().ok()?)))).collect()
}

fn votes(voters: &[MemberId], values: &[String]) -> BTreeMap<MemberId, bool> {
    assert_eq!(voters.len(), values.len(), "expected one vote per voter");
    voters.iter().zip(values).filter(|(_, v)| *v != "_").map(|(id, v)| (*id, v == "y")).collect()
}

fn committed(config: &JointConfig, joint: bool, acked: &BTreeMap<MemberId, LogIndex>) -> String {
    let ack = |id| acked.get(&id).copied();
    let index = config.committed_index(ack);

    if !joint {
        assert_eq!(
            config.incoming.committed_index(ack),
            index,
            "an empty outgoing set must not affect the commit index"
        );
    }

    let swapped =
        JointConfig { incoming: config.outgoing.clone(), outgoing: config.incoming.clone() };
    assert_eq!(
        swapped.committed_index(ack),
        index,
        "swapping the voter sets must not affect the commit index"
    );
    assert_eq!(
        index,
        slow_committed(config, acked),
        "the commit index must match the brute-force result"
    );

    format!(
        "{}{}\n",
        table(&config.ids(), acked),
        if index == LogIndex::MAX { "∞".into() } else { index.to_string() }
    )
}

/// Computes the commit index by brute force: the highest index acknowledged by a majority of both
/// voter sets.
fn slow_committed(config: &JointConfig, acked: &BTreeMap<MemberId, LogIndex>) -> LogIndex {
    if config.ids().is_empty() {
        return LogIndex::MAX;
    }

    let enough = |half: &MajorityConfig, index: LogIndex| {
        let count = half.iter().filter(|id| acked.get(id).is_some_and(|a| *a >= index)).count();
        half.is_empty() || count > half.len() / 2
    };
    let both =
        |index: &LogIndex| enough(&config.incoming, *index) && enough(&config.outgoing, *index);

    acked.values().copied().filter(both).max().unwrap_or(LogIndex(0))
}

/// Formats the voters' acknowledged indexes as the bar chart that etcd-io/raft's test data expects.
/// The length of a voter's bar is the number of voters with a lower index.
fn table(voters: &[MemberId], acked: &BTreeMap<MemberId, LogIndex>) -> String {
    let n = voters.len();
    if n == 0 {
        return "<empty majority quorum>".into();
    }

    let index = |id: &MemberId| acked.get(id).copied().unwrap_or(LogIndex(0));
    let mut text = format!("{:n$}    idx\n", "");
    for id in voters {
        let behind = voters.iter().filter(|other| index(other) < index(id)).count();
        let bar = match acked.contains_key(id) {
            true => format!("{}>{}", "x".repeat(behind), " ".repeat(n - behind)),
            false => format!("?{}", " ".repeat(n)),
        };
        let _ = writeln!(text, "{bar} {:>5}    (id={id})", index(id));
    }

    text
}

fn vote(config: &JointConfig, votes: &BTreeMap<MemberId, bool>) -> String {
    let result = config.vote_result(|id| votes.get(&id).copied());
    match result {
        VoteResult::Pending => "VotePending".into(),
        VoteResult::Lost => "VoteLost".into(),
        VoteResult::Won => "VoteWon".into(),
    }
}
