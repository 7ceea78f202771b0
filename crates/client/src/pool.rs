//! The endpoints: connected when needed, used in turn, left alone for a while after a failure.
//!
//! ```text
//! Idle ─► Dialling ─► Up ─(the connection ends)─► Idle
//!            │  ▲
//!            ▼  │ when the wait is over and somebody asks
//!            Down
//! ```
//! Who calls waits for an endpoint, not for one attempt: dialling goes on without him, so that a host that does not answer holds
//! a call up for [`HEAD_START`] and no longer, and is known to be down afterwards.

use crate::cause::Cause;
use crate::config::{Address, Config};
use crate::dial::{Link, Undialled, attempt_timeout, dial};
use parking_lot::Mutex;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Wait after the first failure to connect, and the most (clientv3's dialler waits at most 3 s).
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(3);
/// So long an endpoint whose turn it is may take before the next one is dialled, too (RFC 8305, 5).
const HEAD_START: Duration = Duration::from_millis(250);

/// The endpoints of one client.
#[derive(Debug)]
pub struct Pool {
    /// Replaced as a whole, when endpoints come or go.
    slots: RwLock<Slots>,
    next: AtomicUsize,
    setup: Arc<Setup>,
}

/// What all endpoints are dialled with.
#[derive(Debug)]
struct Setup {
    config: Config,
    /// What connections are secured with, or why they can't be.
    secure: Result<Option<tls::Client>, String>,
    /// An attempt to connect has ended.
    news: Notify,
}

type Slots = Arc<[Arc<Slot>]>;

#[derive(Debug)]
struct Slot {
    /// As the configuration names it.
    endpoint: String,
    address: Address,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    phase: Phase,
    backoff: Duration,
    /// Why the last attempt failed, and when.
    failure: Option<(Instant, String)>,
    /// Whether an attempt has timed out since the last success. Later attempts then get more time.
    has_timed_out: bool,
}

#[derive(Debug)]
enum Phase {
    Idle,
    Dialling {
        since: Instant,
        task: JoinHandle<()>,
    },
    Up(Arc<Link>),
    /// Not dialled before.
    Down {
        until: Instant,
    },
}

/// What there is to do about an endpoint.
enum Look {
    Take(Arc<Link>),
    /// It is being dialled; until then it is not worth asking others.
    Expect(Instant),
    /// It is to be dialled then.
    Rest(Instant),
}

impl Pool {
    pub fn new(config: &Config) -> Pool {
        let slots = RwLock::new(config.endpoints.iter().map(|endpoint| Slot::new(endpoint)).collect());
        let setup = Setup { config: config.clone(), secure: config.secure(), news: Notify::new() };
        // Start at a random endpoint, as grpc-go's round robin does. Otherwise every etcdctl command would use the first.
        let first = getrandom::u32().unwrap_or(0) as u16;
        Pool { slots, next: AtomicUsize::new(first.into()), setup: Arc::new(setup) }
    }

    /// Whether connections can be secured, where they have to be.
    pub fn secured(&self) -> Result<(), &String> {
        self.setup.secure.as_ref().map(drop)
    }

    pub fn config(&self) -> &Config {
        &self.setup.config
    }

    fn slots(&self) -> Slots {
        self.slots.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// How many endpoints there are.
    pub fn len(&self) -> usize {
        self.slots().len()
    }

    /// Asks these from now on; those that were asked before keep their connections. Calls that are under way go on.
    pub fn replace(&self, endpoints: &[String]) {
        let before = self.slots();
        let known = |endpoint: &String| before.iter().find(|slot| slot.endpoint == *endpoint).cloned();
        let slots = endpoints.iter().map(|endpoint| known(endpoint).unwrap_or_else(|| Slot::new(endpoint))).collect();
        *self.slots.write().unwrap_or_else(PoisonError::into_inner) = slots;
    }

    /// What it asks.
    pub fn endpoints(&self) -> Vec<String> {
        self.slots().iter().map(|slot| slot.endpoint.clone()).collect()
    }

    /// The first endpoint without its scheme: what Go's client calls its target.
    pub fn target(&self) -> String {
        self.slots().first().map(|slot| slot.address.authority().to_owned()).unwrap_or_default()
    }

    /// The next endpoint that is connected or can be. Waits for one until the deadline; then tells the last failure, also
    /// when the deadline comes while another attempt is under way.
    pub async fn ready(&self, deadline: Option<Instant>) -> Result<Arc<Link>, String> {
        let first = self.next.fetch_add(1, Ordering::Relaxed);
        loop {
            let mut news = pin!(self.setup.news.notified());
            // What ends from now on is news.
            news.as_mut().enable();
            let again_at = match self.look(first) {
                Ok(link) => return Ok(link),
                Err(again_at) => again_at,
            };
            let wake = [again_at, deadline].into_iter().flatten().min();
            if within(wake, news).await.is_none() && deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Err(self.over());
            }
        }
    }

    /// Asks the endpoints in turn, and has them dialled as need be. Without a connection: when to look again, unless there are
    /// news before.
    fn look(&self, first: usize) -> Result<Arc<Link>, Option<Instant>> {
        let (slots, now) = (self.slots(), Instant::now());
        let mut again_at: Option<Instant> = None;
        for slot in (0..slots.len()).map(|i| &slots[(first + i) % slots.len()]) {
            match slot.look(&self.setup, now) {
                Look::Take(link) => return Ok(link),
                Look::Expect(until) if until > now => return Err(Some(until)),
                Look::Expect(_) => {}
                Look::Rest(until) => again_at = Some(again_at.map_or(until, |at| at.min(until))),
            }
        }
        Err(again_at)
    }

    /// A call's time was over first. Answers the last failure.
    fn over(&self) -> String {
        let config = self.config();
        let mut last: Option<(Instant, String)> = None;
        for slot in self.slots().iter() {
            let state = slot.state.lock();
            if matches!(state.phase, Phase::Dialling { .. }) {
                config.failures.note_first(&slot.endpoint, Cause::DialTimeout(attempt_timeout(config, false)));
            }
            last = last.max(state.failure.clone());
        }
        last.map(|(_, failure)| failure).unwrap_or_default()
    }
}

/// The future's value, unless the deadline comes first.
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
            state: Mutex::new(State { phase: Phase::Idle, backoff: BACKOFF_MIN, failure: None, has_timed_out: false }),
        })
    }

    /// What there is to do about it; it is dialled where its time has come.
    fn look(self: &Arc<Slot>, setup: &Arc<Setup>, now: Instant) -> Look {
        let mut state = self.state.lock();
        let since = match &state.phase {
            Phase::Up(link) if !link.is_lost() => return Look::Take(link.clone()),
            Phase::Down { until } if *until > now => return Look::Rest(*until),
            // A task that ended without a word went with its runtime.
            Phase::Dialling { since, task } if !task.is_finished() => *since,
            _ => {
                let timeout = attempt_timeout(&setup.config, state.has_timed_out);
                let task =
                    tokio::spawn(Slot::connect(Arc::downgrade(self), self.endpoint.clone(), setup.clone(), timeout));
                state.phase = Phase::Dialling { since: now, task };
                now
            }
        };
        // Who failed before is waited for only when there is nobody else.
        Look::Expect(if state.failure.is_none() { since + HEAD_START } else { now })
    }

    /// One attempt. An endpoint that nobody asks any more has nothing to tell.
    async fn connect(slot: Weak<Slot>, endpoint: String, setup: Arc<Setup>, timeout: Duration) {
        let dialled = match &setup.secure {
            Ok(secure) => dial(&endpoint, &setup.config, secure.as_ref(), timeout).await,
            Err(why) => Err(Undialled { text: why.clone(), cause: Cause::Other(why.clone()) }),
        };
        let Some(slot) = slot.upgrade() else { return };
        match dialled {
            Ok(link) => {
                *slot.state.lock() = State {
                    phase: Phase::Up(Arc::new(link)),
                    backoff: BACKOFF_MIN,
                    failure: None,
                    has_timed_out: false,
                };
            }
            Err(Undialled { text, cause }) => {
                let timed_out = matches!(cause, Cause::DialTimeout(_) | Cause::Mute(_));
                setup.config.failures.note(&endpoint, cause);
                let (mut state, now) = (slot.state.lock(), Instant::now());
                *state = State {
                    phase: Phase::Down { until: now + state.backoff },
                    backoff: (state.backoff * 2).min(BACKOFF_MAX),
                    failure: Some((now, text)),
                    has_timed_out: state.has_timed_out || timed_out,
                };
            }
        }
        setup.news.notify_waiters();
    }
}
