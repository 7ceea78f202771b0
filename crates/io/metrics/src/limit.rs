//! Reports that a built-in limit has been reached.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Minimum time between two log lines about the same limit.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A built-in limit that clients can reach. `docs/reference/limits.md` lists them by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Limit {
    MemoryWait,
    MemoryRefusal,
    MemoryEviction,
    RequestMemory,
    RequestSize,
    RequestQueue,
    WriteBacklog,
    Space,
    Connections,
    PinnedPages,
    PeerMemory,
    CatchUp,
    UnreadSnapshot,
    BackupBuffer,
    SilentConnection,
    HeaderSize,
    Pings,
    ProxyConnections,
    LogQueue,
    AuditQueue,
}

impl Limit {
    /// Counts the event in `oxetcd_limit_reached_total`, and logs it at most every 10 s.
    pub fn report(self) {
        static LOGGED_AT: Mutex<BTreeMap<Limit, Instant>> = Mutex::new(BTreeMap::new());

        self.count();

        let mut logged_at = LOGGED_AT.lock();
        if logged_at.get(&self).is_some_and(|time| time.elapsed() < LOG_INTERVAL) {
            return;
        }
        logged_at.insert(self, Instant::now());
        drop(logged_at);

        let (limit, hint) = self.name_and_hint();
        tracing::warn!(limit, hint, "reached a limit");
    }

    /// Counts the event without logging it, for the code that writes the log.
    pub fn count(self) {
        let (limit, _) = self.name_and_hint();
        crate::LIMITS_REACHED.with(&[limit]).inc();
    }

    fn name_and_hint(self) -> (&'static str, &'static str) {
        const MORE_MEMORY: &str = "find the client with etcdctl top, or raise --memory-limit";

        match self {
            Limit::MemoryWait => ("memory_wait", MORE_MEMORY),
            Limit::MemoryRefusal => ("memory_refusal", MORE_MEMORY),
            Limit::MemoryEviction => ("memory_eviction", MORE_MEMORY),
            Limit::RequestMemory => {
                ("request_memory", "split the request, or raise --memory-limit")
            }
            Limit::RequestSize => ("request_size", "raise --max-request-bytes or --max-txn-ops"),
            Limit::RequestQueue => ("request_queue", "send fewer requests at once, or add CPUs"),
            Limit::WriteBacklog => ("write_backlog", "check the disks with etcdctl check doctor"),
            Limit::Space => ("space", "compact, delete keys, or raise --quota-backend-bytes"),
            Limit::Connections => ("connections", "raise the limit of open files"),
            Limit::PinnedPages => ("pinned_pages", "read responses faster, or compact less often"),
            Limit::PeerMemory => ("peer_memory", "restrict the peer port, or raise --memory-limit"),
            Limit::CatchUp => {
                ("catch_up", "unless the follower is new, check its disk and network")
            }
            Limit::UnreadSnapshot => ("unread_snapshot", "check the database snapshot's receiver"),
            Limit::BackupBuffer => {
                ("backup_buffer", "check the backup store, or raise --backup-buffer-bytes")
            }
            Limit::SilentConnection => {
                ("silent_connection", "find the client that connects and then stalls")
            }
            Limit::HeaderSize => ("header_size", "send smaller headers and auth tokens"),
            Limit::Pings => ("pings", "ping less often, or lower --grpc-keepalive-min-time"),
            Limit::ProxyConnections => ("proxy_connections", "add proxies"),
            Limit::LogQueue => ("log_queue", "check the log's reader"),
            Limit::AuditQueue => ("audit_queue", "check the audit log's disk"),
        }
    }
}
