//! The member's role and health. The core thread writes them, and all threads read them.

use crate::runtime::access::auth;
use crate::runtime::process::watchdog::Watchdog;
use api::MemberId;
use member::{Member, Stall, Wait};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// What other threads know about the member without asking the core thread.
pub struct Status {
    /// Whether a leader is known.
    leader: watch::Sender<bool>,
    /// The leader's ID, or 0 if no leader is known.
    leader_id: AtomicU64,
    wait: Mutex<Option<Wait>>,
    stall: Mutex<Option<Stall>>,
    /// When the member's last step began.
    stepped_at: Mutex<Option<Instant>>,
    may_block: AtomicBool,
    /// Whether this member is a learner.
    learner: AtomicBool,
    /// Whether this member was started as a replica.
    pub is_replica: bool,
    /// [`Member::serves_old_data`], as of the start.
    pub serves_old_data: bool,
    /// The overall gRPC health status, reported for the empty service name.
    healthy: watch::Sender<bool>,
    /// Whether the member has applied the attributes entry that it proposes at startup, and
    /// therefore everything that was committed while it was down.
    caught_up: AtomicBool,
    /// Whether ordinary clients are served: once the member has caught up or if it serves old data,
    /// unless a full disk has left it behind.
    visible: watch::Sender<bool>,
    /// When the member had loaded its data and could first hear from a leader.
    loaded_at: Instant,
    /// Whether this member has been removed from the cluster.
    removed: AtomicBool,
    /// Whether the core thread is idle and the published state can serve linearizable reads
    /// directly ([`member::Member::can_skip_read_index`]). Such reads then need not wake the core
    /// thread.
    can_read_locally: AtomicBool,
    /// The server-side request timeout.
    timeout: Duration,
    /// Watches the core thread.
    pub watchdog: Watchdog,
}

impl Status {
    pub fn new<T>(member: &Member<T>, timeout: Duration) -> Status {
        Status {
            leader: watch::Sender::new(member.leader() != MemberId::NONE),
            leader_id: AtomicU64::new(member.leader().0),
            wait: Mutex::new(member.wait()),
            stall: Mutex::default(),
            stepped_at: Mutex::default(),
            may_block: AtomicBool::new(!member.is_pipelined()),
            learner: AtomicBool::new(member.is_learner()),
            is_replica: member.is_replica(),
            serves_old_data: member.serves_old_data(),
            healthy: watch::Sender::new(true),
            caught_up: AtomicBool::new(false),
            visible: watch::Sender::new(member.serves_old_data()),
            loaded_at: Instant::now(),
            removed: AtomicBool::new(false),
            can_read_locally: AtomicBool::new(false),
            timeout,
            watchdog: Watchdog::detached(),
        }
    }

    /// Returns the leader's ID, or 0 if no leader is known.
    pub fn leader(&self) -> MemberId {
        MemberId(self.leader_id.load(Ordering::Relaxed))
    }

    /// Subscribes to whether a leader is known.
    pub fn watch_leader(&self) -> watch::Receiver<bool> {
        self.leader.subscribe()
    }

    pub fn set_leader(&self, id: MemberId) {
        self.leader_id.store(id.0, Ordering::Relaxed);

        let has_leader = id != MemberId::NONE;
        self.leader.send_if_modified(|known| {
            let had_leader = std::mem::replace(known, has_leader);
            had_leader != has_leader
        });
    }

    /// Returns why the member does not help to elect a leader.
    pub fn wait(&self) -> Option<Wait> {
        // Requests call this, and need not take the lock in a healthy cluster.
        if self.leader() == MemberId::NONE { *self.wait.lock() } else { None }
    }

    /// Returns whether the member must not serve its data, because that is not the cluster's.
    pub fn is_fenced(&self) -> bool {
        self.wait().is_some_and(Wait::is_fence)
    }

    pub fn set_wait(&self, wait: Option<Wait>) {
        *self.wait.lock() = wait;
    }

    /// Returns [`Member::stall`], unless the core thread is blocked and cannot update it.
    pub fn stall(&self) -> Option<Stall> {
        let is_applying = self.is_blocked() && !self.is_core_stuck();
        if is_applying { Some(Stall::Apply) } else { *self.stall.lock() }
    }

    /// Returns whether the core thread has spent a request timeout in one step.
    pub fn is_blocked(&self) -> bool {
        let stepped_at = *self.stepped_at.lock();
        stepped_at.is_some_and(|at| at.elapsed() >= self.timeout)
    }

    /// Returns whether the core thread itself applies entries, as that of a lone member with few
    /// CPUs does. A disk read that hangs then stops the member's timers too.
    pub fn may_block(&self) -> bool {
        self.may_block.load(Ordering::Relaxed)
    }

    pub fn set_may_block(&self, value: bool) {
        self.may_block.store(value, Ordering::Relaxed);
    }

    pub fn set_stall(&self, stall: Option<Stall>) {
        *self.stall.lock() = stall;
    }

    pub fn record_step(&self, now: Instant) {
        *self.stepped_at.lock() = Some(now);
    }

    /// Subscribes to the overall gRPC health status.
    pub fn watch_health(&self) -> watch::Receiver<bool> {
        self.healthy.subscribe()
    }

    /// Sets the overall gRPC health status, and returns whether it changed.
    pub fn set_healthy(&self, healthy: bool) -> bool {
        self.healthy.send_if_modified(|current| {
            let was_healthy = std::mem::replace(current, healthy);
            was_healthy != healthy
        })
    }

    /// Returns whether the core thread has made no progress for a whole request timeout.
    pub fn is_core_stuck(&self) -> bool {
        self.watchdog.has_expired(self.timeout)
    }

    pub fn is_learner(&self) -> bool {
        self.learner.load(Ordering::Relaxed)
    }

    pub fn set_learner(&self, value: bool) {
        self.learner.store(value, Ordering::Relaxed);
    }

    pub fn can_read_locally(&self) -> bool {
        self.can_read_locally.load(Ordering::SeqCst)
    }

    pub fn set_can_read_locally(&self, value: bool) {
        self.can_read_locally.store(value, Ordering::SeqCst);
    }

    pub fn is_removed(&self) -> bool {
        self.removed.load(Ordering::Acquire)
    }

    /// Records that the member was removed from the cluster. Returns `true` the first time.
    pub fn mark_removed(&self) -> bool {
        !self.removed.swap(true, Ordering::AcqRel)
    }

    pub fn is_caught_up(&self) -> bool {
        self.caught_up.load(Ordering::Acquire)
    }

    /// Records that the member has caught up after startup. Returns `true` the first time.
    pub fn mark_caught_up(&self) -> bool {
        let is_first = !self.caught_up.swap(true, Ordering::AcqRel);
        self.visible.send_replace(true);
        is_first
    }

    /// Takes [`Member::is_left_behind`].
    pub fn set_left_behind(&self, is_left_behind: bool) {
        let is_visible = (self.serves_old_data || self.is_caught_up()) && !is_left_behind;
        if *self.visible.borrow() != is_visible {
            self.visible.send_replace(is_visible);
        }
    }

    /// Returns whether the member is hidden from ordinary clients. It then shows its keys to no
    /// client, because it cannot know who may read them.
    pub fn is_hidden(&self) -> bool {
        !*self.visible.borrow()
    }

    /// See [`grpc::MemberApi::visibility`].
    pub fn watch_visibility(&self) -> watch::Receiver<bool> {
        self.visible.subscribe()
    }

    /// Returns whether the member has just started and may not have heard from the leader yet.
    pub fn is_starting(&self) -> bool {
        !self.is_caught_up() && self.loaded_at.elapsed() < self.timeout
    }

    /// Waits until this member has caught up after startup and may serve from local state. Returns
    /// `false` after the request timeout.
    ///
    /// Only a replica's clients and diagnosing tools get here before that. Without a leader, the
    /// wait returns `true` once the member has had its data loaded for one request timeout, and the
    /// caller serves stale state. The time spent loading is excluded, because a member with a large
    /// database would otherwise give up before the leader could reach it.
    pub async fn catch_up(&self) -> bool {
        let started = Instant::now();
        let mut backoff = auth::BACKOFF_MIN;

        while !self.caught_up.load(Ordering::Acquire) {
            if !*self.leader.borrow() && self.loaded_at.elapsed() >= self.timeout {
                return true;
            }
            if started.elapsed() >= self.timeout {
                return false;
            }

            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(auth::BACKOFF_MAX);
        }
        true
    }
}
