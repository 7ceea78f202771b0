//! The `grpc_server_*` metrics of go-grpc-middleware. The counters of every method exist from
//! startup. A call costs six additions to thread-local counters, two of them for byte counts.
//! Latency is measured only with `--metrics=extensive`.

use crate::Families;
use crate::instrument::{Counter, Histogram, counter_metric, histogram_metric};
use crate::shards::{self, CODES, LocalCounter, METHODS, MethodCounters};
use prometheus::proto::MetricType;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, OnceLock};
use std::time::{Duration, Instant};
use tonic::Code;

/// The names that Go uses for gRPC status codes, indexed by code.
const CODE_NAMES: [&str; CODES] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// Upper bounds of the latency histogram buckets, in seconds.
const LATENCIES: &[f64] = &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// Maximum number of client API versions with their own series, because unauthenticated clients
/// choose the label value.
const VERSIONS_MAX: usize = 64;
/// Maximum length in bytes of a client API version with its own series. A typical one is `3.7`.
const VERSION_LEN_MAX: usize = 64;
/// The `client_api_version` label value that aggregates versions beyond `VERSIONS_MAX` or longer
/// than `VERSION_LEN_MAX`.
const OTHERS: &str = "others";

/// Counts of unary and streaming calls per client API version. Looking up a known version only
/// compares strings.
static VERSIONS: [OnceLock<(Box<str>, [Counter; 2])>; VERSIONS_MAX] =
    [const { OnceLock::new() }; VERSIONS_MAX];
/// Counts of unary and streaming calls for client versions that do not fit in `VERSIONS`.
static OTHER_VERSIONS: LazyLock<[Counter; 2]> = LazyLock::new(|| [Counter::new(), Counter::new()]);

/// Counts a call by its client's version (`client-api-version`).
pub fn count_client_version(stream: bool, version: Option<&str>) {
    let version = version.unwrap_or("unknown");
    let kind = usize::from(stream);
    if version.len() > VERSION_LEN_MAX || version == OTHERS {
        OTHER_VERSIONS[kind].inc();
        return;
    }

    // Slots fill in order, so a new version takes the first empty one.
    for slot in &VERSIONS {
        let (known, counts) =
            slot.get_or_init(|| (version.into(), [Counter::new(), Counter::new()]));
        if **known == *version {
            counts[kind].inc();
            return;
        }
    }

    OTHER_VERSIONS[kind].inc();
}

fn gather_versions(families: &mut Families) {
    let has_others = OTHER_VERSIONS.iter().any(|count| count.read() > 0);
    let others = has_others.then_some((OTHERS, &*OTHER_VERSIONS));
    let known =
        VERSIONS.iter().filter_map(OnceLock::get).map(|(version, counts)| (&**version, counts));

    let metrics = known.chain(others).flat_map(|(version, counts)| {
        let kinds = counts.iter().zip(["unary", "stream"]).filter(|(count, _)| count.read() > 0);
        kinds.map(move |(count, kind)| {
            counter_metric(&[("type", kind), ("client_api_version", version)], count.read() as f64)
        })
    });

    let help = "The total number of client requests per client version.";
    families.add("etcd_server_client_requests_total", help, MetricType::COUNTER, metrics.collect());
}

/// Whether latencies are measured.
static EXTENSIVE: AtomicBool = AtomicBool::new(false);

/// Enables latency histograms for subsequent calls (`--metrics=extensive`).
pub fn measure_latencies() {
    EXTENSIVE.store(true, Ordering::Relaxed);
}

/// The label values that identify a gRPC method.
#[derive(Debug)]
pub struct MethodLabels {
    /// The full service name, such as `etcdserverpb.KV`.
    pub service: &'static str,
    /// The method name, such as `Range`.
    pub method: &'static str,
    /// `unary`, `server_stream` or `bidi_stream`.
    pub kind: &'static str,
}

impl MethodLabels {
    /// Returns the full method name, `/service/method`.
    pub fn path(&self) -> String {
        format!("/{}/{}", self.service, self.method)
    }

    /// Returns whether the method's series appear only after its first call. In Go etcd, this
    /// applies to Lock and Election, which are registered late. Go has no Usage service.
    fn is_lazily_exported(&self) -> bool {
        self.service.starts_with("v3") || self.service.starts_with("oxetcd")
    }

    fn labels(&self) -> [(&'static str, &'static str); 3] {
        [("grpc_type", self.kind), ("grpc_service", self.service), ("grpc_method", self.method)]
    }
}

static LATENCY: LazyLock<[Histogram; METHODS]> =
    LazyLock::new(|| std::array::from_fn(|_| Histogram::new(LATENCIES.to_vec())));

/// Counts the request messages of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestMeter(u8);

impl RequestMeter {
    fn index(self) -> usize {
        usize::from(self.0)
    }

    /// Records a received message of size `bytes`.
    pub fn received(self, bytes: usize) {
        shards::with_local(|shard| {
            shard.methods[self.index()].received.add(1);
            shard.received_bytes.add(bytes as u64);
        });
    }
}

/// Defines the labels of all methods, in the order of the `grpc` crate's method table.
macro_rules! meters {
    ($( in $service:literal: $( $method:literal $kind:literal, )* )*) => {
        static NAMES: [MethodLabels; METHODS] =
            [$( $( MethodLabels { service: $service, method: $method, kind: $kind }, )* )*];
    };
}

meters! {
    in "etcdserverpb.KV":
        "Range" "unary", "Put" "unary", "Txn" "unary", "DeleteRange" "unary", "Compact" "unary",
        "RangeStream" "server_stream",
    in "etcdserverpb.Watch": "Watch" "bidi_stream",
    in "etcdserverpb.Lease":
        "LeaseGrant" "unary", "LeaseRevoke" "unary", "LeaseTimeToLive" "unary", "LeaseLeases" "unary",
        "LeaseKeepAlive" "bidi_stream",
    in "etcdserverpb.Cluster":
        "MemberAdd" "unary", "MemberRemove" "unary", "MemberUpdate" "unary", "MemberList" "unary",
        "MemberPromote" "unary",
    in "etcdserverpb.Maintenance":
        "Alarm" "unary", "Status" "unary", "Defragment" "unary", "Hash" "unary", "HashKV" "unary",
        "MoveLeader" "unary", "Downgrade" "unary", "Snapshot" "server_stream",
    in "etcdserverpb.Auth":
        "AuthStatus" "unary", "Authenticate" "unary", "AuthEnable" "unary", "AuthDisable" "unary",
        "UserAdd" "unary", "UserGet" "unary", "UserList" "unary", "UserDelete" "unary",
        "UserChangePassword" "unary", "UserGrantRole" "unary", "UserRevokeRole" "unary", "RoleAdd" "unary",
        "RoleGet" "unary", "RoleList" "unary", "RoleDelete" "unary", "RoleGrantPermission" "unary",
        "RoleRevokePermission" "unary",
    in "v3lockpb.Lock": "Lock" "unary", "Unlock" "unary",
    in "v3electionpb.Election":
        "Campaign" "unary", "Proclaim" "unary", "Leader" "unary", "Observe" "server_stream", "Resign" "unary",
    in "grpc.health.v1.Health": "Check" "unary", "List" "unary", "Watch" "server_stream",
    in "oxetcdpb.Usage": "Activity" "unary", "Size" "unary", "Limits" "unary", "Inspect" "unary",
    in "oxetcdpb.Recovery": "Assess" "unary", "Recover" "unary",
}

/// Records the metrics of one call. The call counts as started on creation, as handled when it
/// ends, and as canceled if it is dropped before that.
#[derive(Debug)]
pub struct CallRecorder {
    meter: RequestMeter,
    started_at: Instant,
    ended: bool,
}

impl CallRecorder {
    /// Records the start of a call to the method at `index` in [`methods`]. Returns `None` if the
    /// index is out of range.
    pub fn begin(index: usize) -> Option<CallRecorder> {
        if index >= METHODS {
            return None;
        }
        let meter = RequestMeter(u8::try_from(index).ok()?);

        shards::with_local(|shard| shard.methods[index].started.add(1));
        Some(CallRecorder { meter, started_at: Instant::now(), ended: false })
    }

    /// Records the start of a call. Returns `None` if `path` is not the `/service/method` of an
    /// etcd method.
    pub fn begin_path(path: &str) -> Option<CallRecorder> {
        let (service, method) = path.strip_prefix('/')?.rsplit_once('/')?;
        let index =
            NAMES.iter().position(|name| name.service == service && name.method == method)?;
        CallRecorder::begin(index)
    }

    /// Returns the method that was called.
    pub fn method(&self) -> &'static MethodLabels {
        &NAMES[self.meter.index()]
    }

    /// Returns the time since the call started.
    pub fn elapsed(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Returns a handle for counting the messages received from the client.
    pub fn request_meter(&self) -> RequestMeter {
        self.meter
    }

    /// Records that `messages` messages with a total size of `bytes` were sent to the client.
    pub fn sent(&self, messages: u64, bytes: u64) {
        shards::with_local(|shard| {
            shard.methods[self.meter.index()].sent.add(messages);
            shard.sent_bytes.add(bytes);
        });
    }

    /// Records the final status of the call. Only the first status counts.
    pub fn end(&mut self, code: Code) {
        if self.ended {
            return;
        }
        self.ended = true;

        let index = self.meter.index();
        shards::with_local(|shard| shard.methods[index].handled[code as usize].add(1));
        if EXTENSIVE.load(Ordering::Relaxed) {
            LATENCY[index].observe_seconds(self.elapsed());
        }
    }
}

impl Drop for CallRecorder {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}

/// Returns all gRPC methods, in the order of the `grpc` crate's method table.
pub fn methods() -> &'static [MethodLabels] {
    &NAMES
}

/// A per-method metric: its name, its help text, and an accessor for its counter.
type Row = (&'static str, &'static str, fn(&MethodCounters) -> &LocalCounter);

/// The gRPC methods whose series are exported, each with its index in `NAMES`.
type ExportedMethods = [(usize, &'static MethodLabels)];

pub(crate) fn gather(families: &mut Families) {
    gather_versions(families);
    gather_bytes(families);

    let was_called = |index: usize| total(index, |method| &method.started) > 0;
    let exported: Vec<_> = NAMES
        .iter()
        .enumerate()
        .filter(|(index, method)| !method.is_lazily_exported() || was_called(*index))
        .collect();

    gather_counts(families, &exported);
    gather_status_codes(families, &exported);
    if EXTENSIVE.load(Ordering::Relaxed) {
        gather_latencies(families, &exported);
    }
}

/// Sums one counter of the method at `index` over all shards.
fn total(index: usize, counter: fn(&MethodCounters) -> &LocalCounter) -> u64 {
    shards::sum(|shard| counter(&shard.methods[index]))
}

/// Adds the bytes sent to and received from all clients.
fn gather_bytes(families: &mut Families) {
    let bytes = shards::sum(|shard| &shard.sent_bytes) as f64;
    families.counter(
        "etcd_network_client_grpc_sent_bytes_total",
        "The total number of bytes sent to grpc clients.",
        bytes,
    );

    let bytes = shards::sum(|shard| &shard.received_bytes) as f64;
    families.counter(
        "etcd_network_client_grpc_received_bytes_total",
        "The total number of bytes received from grpc clients.",
        bytes,
    );
}

/// Adds each method's numbers of started calls, received messages and sent messages.
fn gather_counts(families: &mut Families, exported: &ExportedMethods) {
    let rows: [Row; 3] = [
        ("grpc_server_started_total", "Total number of RPCs started on the server.", |method| {
            &method.started
        }),
        (
            "grpc_server_msg_received_total",
            "Total number of RPC stream messages received on the server.",
            |method| &method.received,
        ),
        (
            "grpc_server_msg_sent_total",
            "Total number of gRPC stream messages sent by the server.",
            |method| &method.sent,
        ),
    ];

    for (name, help, counter) in rows {
        let metrics = exported
            .iter()
            .map(|(index, method)| counter_metric(&method.labels(), total(*index, counter) as f64));
        families.add(name, help, MetricType::COUNTER, metrics.collect());
    }
}

/// Adds each method's number of completed calls, by status code.
fn gather_status_codes(families: &mut Families, exported: &ExportedMethods) {
    let mut handled = Vec::new();
    for (index, method) in exported {
        for (code, code_name) in CODE_NAMES.iter().enumerate() {
            let count = shards::sum(|shard| &shard.methods[*index].handled[code]);
            if count > 0 || !method.is_lazily_exported() {
                let [kind, service, name] = method.labels();
                let labels = [kind, service, name, ("grpc_code", *code_name)];
                handled.push(counter_metric(&labels, count as f64));
            }
        }
    }

    families.add(
        "grpc_server_handled_total",
        "Total number of RPCs completed on the server, regardless of success or failure.",
        MetricType::COUNTER,
        handled,
    );
}

/// Adds each method's latency histogram.
fn gather_latencies(families: &mut Families, exported: &ExportedMethods) {
    let latencies = exported
        .iter()
        .map(|(index, method)| histogram_metric(&method.labels(), LATENCY[*index].read()));
    let help = "Histogram of response latency (seconds) of gRPC that had been \
                application-level handled by the server.";
    families.add("grpc_server_handling_seconds", help, MetricType::HISTOGRAM, latencies.collect());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_versions_are_bounded_in_length_and_number() {
        count_client_version(false, Some(&"9".repeat(VERSION_LEN_MAX + 1)));
        count_client_version(false, Some(OTHERS));
        for n in 0..1000 {
            count_client_version(false, Some(&n.to_string()));
        }

        let mut families = Families::default();
        gather_versions(&mut families);

        let series = families.0[0].get_metric();
        let mut versions: Vec<_> = series.iter().map(|s| s.get_label()[0].value()).collect();
        let mut expected: Vec<_> =
            (0..VERSIONS_MAX).map(|n| n.to_string()).chain([OTHERS.to_owned()]).collect();
        versions.sort_unstable();
        expected.sort_unstable();
        assert_eq!(versions, expected);
        assert_eq!(OTHER_VERSIONS[0].read(), 1002 - VERSIONS_MAX as u64);
    }
}
