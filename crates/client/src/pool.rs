//! Connection pool. Endpoints are dialed on demand, used round-robin, and backed off after a
//! failure.
//!
//! ```text
//! Idle ─► Dialing ─► Up ─(connection closes)─► Idle
//!            │  ▲
//!            ▼  │ backoff has elapsed and a call needs a connection
//!            Down
//! ```
//! Dialing runs in a background task, and a call waits for any endpoint to be ready. An
//! unresponsive host therefore delays a call by at most [`HEAD_START`], and is marked as down once
//! the dial fails. Among connected endpoints, the healthiest are used; see [`crate::health`].

use crate::cause::Cause;
use crate::config::{Address, Config};
use crate::dial::{Connection, DialError, attempt_timeout, dial};
use crate::health::Health;
use crate::token::Login;
use crate::watch::SharedStreams;
use parking_lot::Mutex;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Delay before redialing an endpoint after its first failure. It doubles with each further
/// failure.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// Maximum delay before redialing an endpoint. clientv3's dialer also waits at most 3 s.
const BACKOFF_MAX: Duration = Duration::from_secs(3);
/// Time to wait for one endpoint to connect before also dialing the next (RFC 8305, section 5).
const HEAD_START: Duration = Duration::from_millis(250);

/// A client's connections, at most one per endpoint, and the work that its clones share on them.
pub struct Pool {
    /// Per-endpoint state. The whole list is replaced when the endpoints change.
    slots: RwLock<Slots>,
    next: AtomicUsize,
    setup: Arc<Setup>,
    /// The latest login.
    pub login: Mutex<Option<Login>>,
    pub watch_streams: SharedStreams,
    /// Whether the task for [`Config::sync_interval`] has been started.
    pub is_syncing: AtomicBool,
}

/// Dial settings shared by all endpoints of a pool.
struct Setup {
    config: Config,
    /// The TLS client (`None` for plaintext), or the error from loading the TLS configuration.
    tls_client: Result<Option<crate::config::TlsClient>, String>,
    /// Notified whenever a connection attempt finishes.
    dial_finished: Notify,
}

type Slots = Arc<[Arc<Slot>]>;

struct Slot {
    /// The endpoint as written in the configuration.
    endpoint: String,
    address: Address,
    state: Mutex<State>,
}

struct State {
    phase: Phase,
    backoff: Duration,
    /// Time and error message of the last failed connection attempt.
    failure: Option<(Instant, String)>,
    /// Whether an attempt has timed out since the last success. Later attempts then get more time.
    has_timed_out: bool,
}

enum Phase {
    Idle,
    Dialing {
        since: Instant,
        task: JoinHandle<()>,
    },
    Up(Arc<Connection>),
    /// The last attempt failed. The endpoint is not dialed again before `until`.
    Down {
        until: Instant,
    },
}

/// Whether an endpoint can serve a call now.
enum Readiness {
    Ready(Arc<Connection>),
    /// A dial is in progress. Other endpoints are not tried before the given time.
    Connecting(Instant),
    /// The endpoint is backing off and may be dialed again at the given time.
    BackingOff(Instant),
}

impl Pool {
    pub fn new(config: &Config) -> Pool {
        let setup = Setup {
            config: config.clone(),
            tls_client: config.tls_client(),
            dial_finished: Notify::new(),
        };
        Pool::with_setup(Arc::new(setup), &config.endpoints)
    }

    /// Creates a pool whose dials all fail for this `reason`.
    pub fn refusing(config: &Config, reason: String) -> Pool {
        let setup =
            Setup { config: config.clone(), tls_client: Err(reason), dial_finished: Notify::new() };
        Pool::with_setup(Arc::new(setup), &config.endpoints)
    }

    /// Returns a pool with the same settings and current endpoints, and no connections.
    pub fn unconnected_copy(&self) -> Pool {
        Pool::with_setup(self.setup.clone(), &self.endpoints())
    }

    fn with_setup(setup: Arc<Setup>, endpoints: &[String]) -> Pool {
        let slots = RwLock::new(endpoints.iter().map(|endpoint| Slot::new(endpoint)).collect());

        // Start at a random endpoint, as grpc-go's round robin does. Otherwise every etcdctl
        // command would use the first.
        let first = getrandom::u32().unwrap_or(0) as u16;
        Pool {
            slots,
            next: AtomicUsize::new(first.into()),
            setup,
            login: Mutex::default(),
            watch_streams: SharedStreams::default(),
            is_syncing: AtomicBool::default(),
        }
    }

    /// Returns the error from loading the TLS configuration, if there was one.
    pub(crate) fn check_tls(&self) -> Result<(), &String> {
        self.setup.tls_client.as_ref().map(drop)
    }

    pub fn config(&self) -> &Config {
        &self.setup.config
    }

    fn slots(&self) -> Slots {
        self.slots.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the number of endpoints.
    pub fn len(&self) -> usize {
        self.slots().len()
    }

    /// Replaces the endpoints. Those that remain keep their connections, and in-flight calls
    /// continue.
    pub fn replace(&self, endpoints: &[String]) {
        let old_slots = self.slots();
        let existing_slot =
            |endpoint: &String| old_slots.iter().find(|slot| slot.endpoint == *endpoint).cloned();
        let slots = endpoints
            .iter()
            .map(|endpoint| existing_slot(endpoint).unwrap_or_else(|| Slot::new(endpoint)))
            .collect();

        *self.slots.write().unwrap_or_else(PoisonError::into_inner) = slots;
    }

    /// Returns the current endpoints.
    pub fn endpoints(&self) -> Vec<String> {
        self.slots().iter().map(|slot| slot.endpoint.clone()).collect()
    }

    /// Returns the first endpoint without its scheme, which Go's client logs as its target.
    pub fn target(&self) -> String {
        self.slots().first().map(|slot| slot.address.authority().to_owned()).unwrap_or_default()
    }

    /// Returns the open connections, and starts the dials that are due.
    pub fn connections(&self) -> Vec<Arc<Connection>> {
        let now = Instant::now();
        let connection = |slot: &Arc<Slot>| match slot.poll(&self.setup, now) {
            Readiness::Ready(conn) => Some(conn),
            Readiness::Connecting(_) | Readiness::BackingOff(_) => None,
        };
        self.slots().iter().filter_map(connection).collect()
    }

    /// Waits for a connection to the next available endpoint. At the deadline, returns the latest
    /// dial error, even if another attempt is in progress.
    pub(crate) async fn ready(&self, deadline: Option<Instant>) -> Result<Arc<Connection>, String> {
        let first = self.next.fetch_add(1, Ordering::Relaxed);
        loop {
            let mut dial_finished = pin!(self.setup.dial_finished.notified());
            // Subscribe to finished dials before checking the endpoints, so that none is missed.
            dial_finished.as_mut().enable();

            let retry_at = match self.try_pick(first) {
                Ok(conn) => return Ok(conn),
                Err(retry_at) => retry_at,
            };

            let wake_at = [retry_at, deadline].into_iter().flatten().min();
            let timed_out = within(wake_at, dial_finished).await.is_none();
            if timed_out && deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Err(self.deadline_error());
            }
        }
    }

    /// Returns the first of the healthiest connections in round-robin order from index `first`,
    /// starting dials as needed. Otherwise returns the time at which to check again, unless a dial
    /// finishes earlier.
    fn try_pick(&self, first: usize) -> Result<Arc<Connection>, Option<Instant>> {
        let slots = self.slots();
        let now = Instant::now();

        let mut retry_at: Option<Instant> = None;
        let mut suspects = Vec::new();
        for offset in 0..slots.len() {
            let slot = &slots[(first + offset) % slots.len()];
            match slot.poll(&self.setup, now) {
                Readiness::Ready(conn) if conn.health() == Health::Trusted => return Ok(conn),
                Readiness::Ready(conn) => suspects.push(conn),
                Readiness::Connecting(until) if until > now => return Err(Some(until)),
                Readiness::Connecting(_) => {}
                Readiness::BackingOff(until) => {
                    retry_at = Some(retry_at.map_or(until, |at| at.min(until)))
                }
            }
        }

        suspects.into_iter().min_by_key(|conn| conn.health()).ok_or(retry_at)
    }

    /// Records a timeout for endpoints still being dialed when a call's deadline expires, and
    /// returns the latest dial error.
    fn deadline_error(&self) -> String {
        let config = self.config();

        let mut latest_failure: Option<(Instant, String)> = None;
        for slot in self.slots().iter() {
            let state = slot.state.lock();
            if matches!(state.phase, Phase::Dialing { .. }) {
                let cause = Cause::DialTimeout(attempt_timeout(config, false));
                config.failures.record_if_absent(&slot.endpoint, cause);
            }
            latest_failure = latest_failure.max(state.failure.clone());
        }

        latest_failure.map(|(_, message)| message).unwrap_or_default()
    }
}

/// Returns the output of `future`, or `None` if the deadline expires first.
pub async fn within<T>(deadline: Option<Instant>, future: impl Future<Output = T>) -> Option<T> {
    match deadline {
        Some(deadline) => tokio::time::timeout_at(deadline, future).await.ok(),
        None => Some(future.await),
    }
}

impl Slot {
    fn new(endpoint: &str) -> Arc<Slot> {
        Arc::new(Slot {
            endpoint: endpoint.to_owned(),
            address: Address::parse(endpoint),
            state: Mutex::new(State {
                phase: Phase::Idle,
                backoff: BACKOFF_MIN,
                failure: None,
                has_timed_out: false,
            }),
        })
    }

    /// Returns the endpoint's readiness, and starts a dial if one is due.
    fn poll(self: &Arc<Slot>, setup: &Arc<Setup>, now: Instant) -> Readiness {
        let mut state = self.state.lock();
        let since = match &state.phase {
            Phase::Up(conn) if !conn.is_lost() => return Readiness::Ready(conn.clone()),
            Phase::Down { until } if *until > now => return Readiness::BackingOff(*until),
            // Keep waiting only if the dial task is still running. A task that finished without
            // leaving `Dialing` was dropped with its tokio runtime, so the next arm dials again.
            Phase::Dialing { since, task } if !task.is_finished() => *since,
            _ => {
                let timeout = attempt_timeout(&setup.config, state.has_timed_out);
                let slot = Arc::downgrade(self);
                let connect = Slot::connect(slot, self.endpoint.clone(), setup.clone(), timeout);
                let task = tokio::spawn(connect);
                state.phase = Phase::Dialing { since: now, task };
                now
            }
        };

        // Give the dial `HEAD_START` to finish before other endpoints are tried, unless this
        // endpoint's previous dial failed.
        Readiness::Connecting(if state.failure.is_none() { since + HEAD_START } else { now })
    }

    /// Makes one connection attempt and stores the result, unless the endpoint has been removed in
    /// the meantime.
    async fn connect(slot: Weak<Slot>, endpoint: String, setup: Arc<Setup>, timeout: Duration) {
        let result = match &setup.tls_client {
            Ok(tls_client) => dial(&endpoint, &setup.config, tls_client.as_ref(), timeout).await,
            Err(reason) => {
                Err(DialError { text: reason.clone(), cause: Cause::Other(reason.clone()) })
            }
        };
        let Some(slot) = slot.upgrade() else { return };

        match result {
            Ok(conn) => {
                *slot.state.lock() = State {
                    phase: Phase::Up(Arc::new(conn)),
                    backoff: BACKOFF_MIN,
                    failure: None,
                    has_timed_out: false,
                };
            }
            Err(DialError { text, cause }) => {
                let timed_out = matches!(cause, Cause::DialTimeout(_) | Cause::PrefaceTimeout(_));
                setup.config.failures.record(&endpoint, cause);

                let mut state = slot.state.lock();
                let now = Instant::now();
                *state = State {
                    phase: Phase::Down { until: now + state.backoff },
                    backoff: (state.backoff * 2).min(BACKOFF_MAX),
                    failure: Some((now, text)),
                    has_timed_out: state.has_timed_out || timed_out,
                };
            }
        }

        setup.dial_finished.notify_waiters();
    }
}
