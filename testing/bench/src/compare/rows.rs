//! The benchmarks that `compare` can run. Each one is a named row of the result table.

use super::background::BackgroundLoad;
use rustix::process::Signal;
use std::fmt;

/// The benchmarks selected by `--rows all`, in table order.
pub const ALL: [&str; 31] = [
    "put-1",
    "put-64",
    "put-1000",
    "put-one-1",
    "put-one-64",
    "put-one-1000",
    "range-s-1",
    "range-s-64",
    "range-s-1000",
    "range-l-1",
    "range-l-64",
    "range-l-1000",
    "lease-64",
    "lease-1000",
    "txn-mixed-64",
    "txn-mixed-1000",
    "open-put",
    "open-put-watch",
    "open-put-compact",
    "open-put-defrag",
    "open-put-list",
    "open-put-list-distinct",
    "watch-1-500",
    "watch-100-500",
    "watch-1-max",
    "watch-100-max",
    "put-16000",
    "range-s-16000",
    "range-l-16000",
    "flood-4000",
    "load",
];

/// The benchmarks that are meant for three members, and that `--rows all` therefore omits.
pub const CLUSTER_ROWS: [&str; 11] = [
    "failover-kill",
    "failover-term",
    "failover-stop",
    "slow-follower-200",
    "slow-leader-200",
    "slow-follower-5000",
    "slow-leader-5000",
    "return-6000",
    "small-idle",
    "small-100",
    "snapshot-130",
];

/// Size parameters shared by all benchmarks.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// Number of keys in the key space.
    pub keys: u64,
    /// Value size in bytes.
    pub value: usize,
    /// Number of keys written by the `load` benchmark.
    pub load_keys: u64,
    /// Number of revisions that the background watcher must catch up on.
    pub behind: u64,
    /// Number of revisions that the background compaction discards.
    pub compacted: u64,
    /// Number of watchers in the watch benchmarks.
    pub watchers: usize,
    /// Number of put clients in the watch benchmarks that have no rate limit.
    pub watch_put_clients: usize,
    /// Number of clients in the open-loop benchmarks.
    pub open_clients: usize,
    /// Number of independent clusters in the `small-*` benchmarks.
    pub clusters: usize,
}

/// The workload of a benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Puts to random keys in the key space, or to one key if `single` is set.
    Put {
        single: bool,
    },
    Range {
        serializable: bool,
    },
    Lease,
    TxnMixed,
    /// Open-loop puts at a fixed rate, with latency measured from the scheduled send time.
    OpenLoop {
        background: Option<BackgroundLoad>,
    },
    /// Watchers spread over `keys` keys, with `rate` puts per second to those keys, or as many as
    /// possible if `rate` is `None`.
    Watch {
        keys: usize,
        rate: Option<u64>,
    },
    /// Unthrottled puts to watched keys, beside a bystander that sends keepalives and Gets.
    Flood,
    /// Writes many keys, restarts the server, and measures the time to the first read.
    Load,
    /// Puts through a follower while the leader receives `signal`.
    Failover {
        signal: Signal,
    },
    /// Requests at the leader or a follower, each of whose syncs is delayed by `delay_ms`.
    SlowDisk {
        is_leader: bool,
        delay_ms: u32,
    },
    /// The return of a follower that has missed `puts` puts.
    Return {
        puts: u32,
    },
    /// Clusters with little data, each of which receives `rate` puts per second, possibly 0.
    Small {
        rate: u32,
    },
    /// The download of a database snapshot that holds `megabytes` of values.
    Snapshot {
        megabytes: u32,
    },
}

impl Kind {
    /// Returns whether the other members must form a quorum without one.
    pub fn needs_three_members(self) -> bool {
        matches!(self, Kind::Failover { .. } | Kind::SlowDisk { .. } | Kind::Return { .. })
    }
}

/// The data that is loaded into a server before a benchmark starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dataset {
    pub keys: u64,
    /// Number of additional puts to random keys after all keys were created.
    pub history: u64,
}

/// One benchmark, which is shown as a row of the result table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    pub name: String,
    pub kind: Kind,
    pub clients: usize,
}

impl Row {
    /// Parses a benchmark name such as `put-64` or `open-put-compact`. Any positive client count is
    /// accepted.
    pub fn parse(name: &str, sizes: &Sizes) -> Option<Row> {
        let row = |kind, clients| Some(Row { name: name.to_owned(), kind, clients });
        if let Some(background) = name.strip_prefix("open-put") {
            return row(
                Kind::OpenLoop { background: background_from_suffix(background, sizes)? },
                sizes.open_clients,
            );
        }
        if name == "load" {
            return row(Kind::Load, LOAD_CLIENTS);
        }

        let (start, last) = name.rsplit_once('-')?;
        let number = last.parse().ok().filter(|number| *number > 0);
        match (start, last) {
            ("failover", "kill") => return row(Kind::Failover { signal: Signal::KILL }, 1),
            ("failover", "term") => return row(Kind::Failover { signal: Signal::TERM }, 1),
            ("failover", "stop") => return row(Kind::Failover { signal: Signal::STOP }, 1),
            ("slow-follower" | "slow-leader", _) => {
                let is_leader = start == "slow-leader";
                return row(Kind::SlowDisk { is_leader, delay_ms: number? }, 1);
            }
            ("return", _) => return row(Kind::Return { puts: number? }, 1),
            ("small", "idle") => return row(Kind::Small { rate: 0 }, 0),
            ("small", _) => return row(Kind::Small { rate: number? }, SMALL_CLIENTS),
            ("snapshot", _) => return row(Kind::Snapshot { megabytes: number? }, 1),
            _ => {}
        }

        if let Some(keys) = start.strip_prefix("watch-") {
            let rate = if last == "max" {
                None
            } else {
                Some(last.parse().ok().filter(|rate| *rate > 0)?)
            };
            let clients = if rate.is_some() { PACED_PUT_CLIENTS } else { sizes.watch_put_clients };
            return row(
                Kind::Watch { keys: keys.parse().ok().filter(|keys| *keys > 0)?, rate },
                clients,
            );
        }
        row(closed_loop_kind(start)?, last.parse().ok().filter(|clients| *clients > 0)?)
    }

    /// Returns the number of connections: one per client, up to 100.
    pub fn conns(&self) -> usize {
        self.clients.min(CONNS_MAX)
    }

    /// Returns the data to preload, or `None` if the benchmark starts with an empty server.
    pub fn dataset(&self, sizes: &Sizes) -> Option<Dataset> {
        let history = match self.kind {
            Kind::OpenLoop { background } => background.map_or(0, BackgroundLoad::history),
            Kind::Put { single: false }
            | Kind::Range { .. }
            | Kind::TxnMixed
            | Kind::Return { .. } => 0,
            Kind::Put { single: true }
            | Kind::Lease
            | Kind::Watch { .. }
            | Kind::Flood
            | Kind::Failover { .. }
            | Kind::SlowDisk { .. }
            | Kind::Small { .. }
            | Kind::Snapshot { .. }
            | Kind::Load => {
                return None;
            }
        };
        Some(Dataset { keys: sizes.keys, history })
    }
}

const CONNS_MAX: usize = 100;
/// Benchmarks with more clients than this are also run with this client count, to show how
/// throughput scales.
pub const REFERENCE_CLIENTS: usize = 1000;
/// Number of clients in the `load` benchmark.
pub const LOAD_CLIENTS: usize = 256;
/// Number of put clients in the fixed-rate watch benchmarks.
const PACED_PUT_CLIENTS: usize = 16;
/// Number of put clients per cluster in the `small-*` benchmarks.
const SMALL_CLIENTS: usize = 4;

fn background_from_suffix(name: &str, sizes: &Sizes) -> Option<Option<BackgroundLoad>> {
    Some(match name {
        "" => None,
        "-watch" => Some(BackgroundLoad::Watch { behind: sizes.behind }),
        "-compact" => Some(BackgroundLoad::Compact { revisions: sizes.compacted }),
        "-defrag" => Some(BackgroundLoad::Defragment),
        "-list" => Some(BackgroundLoad::List { keys: sizes.keys, distinct: false }),
        "-list-distinct" => Some(BackgroundLoad::List { keys: sizes.keys, distinct: true }),
        _ => return None,
    })
}

fn closed_loop_kind(name: &str) -> Option<Kind> {
    Some(match name {
        "put" => Kind::Put { single: false },
        "put-one" => Kind::Put { single: true },
        "range-s" => Kind::Range { serializable: true },
        "range-l" => Kind::Range { serializable: false },
        "flood" => Kind::Flood,
        "lease" => Kind::Lease,
        "txn-mixed" => Kind::TxnMixed,
        _ => return None,
    })
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Small benchmark sizes for unit tests.
    pub const SIZES: Sizes = Sizes {
        keys: 100,
        value: 8,
        load_keys: 5,
        behind: 50,
        compacted: 60,
        watchers: 10,
        watch_put_clients: 32,
        open_clients: 64,
        clusters: 1,
    };

    #[test]
    fn all_row_names_parse() {
        for name in ALL.into_iter().chain(CLUSTER_ROWS) {
            assert_eq!(Row::parse(name, &SIZES).map(|row| row.name).as_deref(), Some(name));
        }
    }

    #[test]
    fn saturated_watch_rows_use_configured_put_clients() {
        let row = |name| Row::parse(name, &SIZES).map(|row| (row.kind, row.clients));
        assert_eq!(
            row("watch-1-500"),
            Some((Kind::Watch { keys: 1, rate: Some(500) }, PACED_PUT_CLIENTS))
        );
        assert_eq!(row("watch-100-max"), Some((Kind::Watch { keys: 100, rate: None }, 32)));
    }

    #[test]
    fn parses_any_client_count_and_rejects_invalid_names() {
        let row = Row::parse("range-l-16000", &SIZES);
        assert_eq!(
            row.as_ref().map(|row| (row.kind, row.clients, row.conns())),
            Some((Kind::Range { serializable: false }, 16_000, 100))
        );
        let row = Row::parse("open-put-compact", &SIZES);
        let state = Dataset { keys: 100, history: 60 };
        assert_eq!(row.map(|row| (row.clients, row.dataset(&SIZES))), Some((64, Some(state))));
        for invalid in [
            "",
            "put",
            "put-0",
            "put-x",
            "open-put-x",
            "watch-x-max",
            "watch-0-max",
            "watch-1-0",
            "watch-1-fast",
            "get-5",
            "failover-9",
            "small-0",
            "snapshot-0",
        ] {
            assert_eq!(Row::parse(invalid, &SIZES), None, "{invalid}");
        }
    }
}
