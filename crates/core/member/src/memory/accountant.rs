//! Decides which client connection gets memory, which waits, and which is closed.
//!
//! ```text
//! │ the process's own memory │ capacity │ margin │ loan │ margin │
//!                                       ▲        ▲      ▲        ▲
//!                        requests wait ─┘        │      │        └─ the end of the reserve for
//!            data that has arrived is refused ───┘      │           small requests
//!                               new streams are refused ┘
//! ```
//!
//! There is one rule for fairness: the client that holds least goes first, and the one that holds
//! most yields. Hosts are compared before connections, so more connections gain a host nothing.

use super::queue::{Candidate, Front, Queue, Ticket, size_class};
use api::Error;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

/// Interval at which the caller must run [`Accountant::review`], in milliseconds.
pub const REVIEW_MS: u64 = 2000;
/// Bytes up to which a connection or a request may use the reserve.
const SMALL_BYTES: usize = 64 << 10;
/// Bytes of traffic that a connection may need before its first request.
const HANDSHAKE_BYTES: u64 = 8 << 10;
/// A connection is stalled if it would need more than this many reviews for its data in transit.
const STALL_REVIEWS: u64 = 30;
/// Number of reviews at the front of the queue after which a request displaces larger holders.
const DISPLACE_REVIEWS: u32 = 2;
/// Number of reviews for which the queue may be stuck before its requests are refused.
const REFUSE_REVIEWS: u32 = 10;
/// Maximum number of size classes that a request gains by being at the front, one for each review.
/// Requests of an eighth of its size still overtake it, but not a stream of slightly smaller ones.
const AGING_MAX: u32 = 2;
/// Maximum loan, in margins. With both margins, it takes over half of the process's reserve.
const LOAN_MARGINS: usize = 4;
/// Number of margins by which an idle process may be larger than expected.
const IDLE_MARGINS: usize = 4;

const BUSY: Error = Error::RequestTooManyRequests;
/// The error for a request that an idle process would refuse too, so that a retry cannot help.
pub const TOO_LARGE: Error = Error::Coded(
    api::Code::ResourceExhausted,
    std::borrow::Cow::Borrowed(
        "etcdserver: the request needs more memory than the server has; split it into smaller \
         requests, or raise --memory-limit",
    ),
);

/// A client connection.
pub trait Connection: Clone {
    /// Returns a number that no other open connection has. Later connections have higher ones.
    fn id(&self) -> u32;
    /// Returns a number that identifies the client's machine.
    fn host(&self) -> u128;
    /// Returns the number of bytes that have been sent and received so far.
    fn transferred(&self) -> u64;
}

/// What memory is used for, which determines who can release it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Purpose {
    /// Buffers, streams, watchers and received requests.
    #[default]
    State,
    /// A request that is running. The server finishes it without the client's help. Also data
    /// whose readers have `Shared` claims.
    Work,
    /// A response that the client has yet to read, or a request that it has yet to complete.
    Transit,
    /// Like `Transit`, for data that several connections share. Another claim pays for it, so this
    /// one only shows who keeps it alive.
    Shared,
    /// A request whose call has ended, but which the server must still finish or clean up.
    Abandoned,
}

/// An amount of memory that a connection holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Claim {
    pub purpose: Purpose,
    pub bytes: usize,
}

/// What the caller must carry out. `W` identifies a waiting request.
#[derive(Debug)]
pub enum Decision<C, W> {
    /// The request may run, and its connection now holds the claim.
    Start(W, C, Claim),
    /// The request must fail.
    Refuse(W, Error),
    /// The connection must close, and release its claims.
    Close(C),
}

/// A sum of claims, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Balance {
    state: usize,
    work: usize,
    transit: usize,
    shared: usize,
    abandoned: usize,
}

impl Balance {
    fn part(&mut self, purpose: Purpose) -> &mut usize {
        match purpose {
            Purpose::State => &mut self.state,
            Purpose::Work => &mut self.work,
            Purpose::Transit => &mut self.transit,
            Purpose::Shared => &mut self.shared,
            Purpose::Abandoned => &mut self.abandoned,
        }
    }

    fn used(self) -> usize {
        self.state + self.in_flight() + self.abandoned
    }

    fn in_flight(self) -> usize {
        self.work + self.transit
    }

    fn awaiting_client(self) -> usize {
        self.transit + self.shared
    }

    /// Returns the part that closing a connection frees.
    fn closable(self) -> usize {
        self.state + self.transit
    }
}

#[derive(Debug)]
struct Account<C, W> {
    connection: C,
    balance: Balance,
    queue: BTreeMap<Ticket, Waiter<W>>,
    is_closing: bool,
    /// The lowest [`Balance::awaiting_client`] since the last review.
    backlog: usize,
    /// [`Connection::transferred`] at the last review.
    transferred: u64,
}

#[derive(Debug)]
struct Waiter<W> {
    request: W,
    bytes: usize,
    /// Number of reviews for which the request has waited, in all and at the front of the queue.
    reviews: u32,
    reviews_at_front: u32,
}

/// The claims and waiting requests of all connections of a process. All sizes are in bytes.
#[derive(Debug)]
pub struct Accountant<C, W> {
    /// The measured memory that no claim covers.
    own: usize,
    capacity: usize,
    /// The capacity plus what it has lost under a large request that was already admitted. The
    /// margins start here, so that the loss makes neither that request nor others fail.
    admitted: usize,
    /// The capacity of an otherwise idle process.
    idle_capacity: usize,
    total: Balance,
    hosts: BTreeMap<u128, Balance>,
    accounts: BTreeMap<u32, Account<C, W>>,
    /// The first waiting request of each account.
    waiting: Queue,
    /// The [`Balance::closable`] of the connections that must close.
    closing_bytes: usize,
    last_ticket: u64,
    /// Number of reviews since a waiting request has last started.
    stuck_reviews: u32,
    decisions: Vec<Decision<C, W>>,
}

impl<C, W> Default for Accountant<C, W> {
    /// Creates an accountant that has no limit until the first [`Accountant::measure`].
    fn default() -> Self {
        Accountant {
            own: 0,
            capacity: usize::MAX / 2,
            admitted: usize::MAX / 2,
            idle_capacity: usize::MAX / 2,
            total: Balance::default(),
            hosts: BTreeMap::new(),
            accounts: BTreeMap::new(),
            waiting: Queue::default(),
            closing_bytes: 0,
            last_ticket: 0,
            stuck_reviews: 0,
            decisions: Vec::new(),
        }
    }
}

impl<C: Connection, W> Accountant<C, W> {
    /// Sets the capacity so that the process stays at about `target`. `resident` is its present
    /// size, and `fixed` the part that it needs even when idle, such as the key index.
    pub fn measure(&mut self, target: usize, resident: usize, fixed: usize) {
        // Running requests may have allocated any part of their claims. With 50 MiB resident
        // and 30 claimed for work, 20 to 50 are our own, and the last value is the best guess.
        let at_least = resident.saturating_sub(self.total.used());
        let at_most = resident.saturating_sub(self.total.closable());
        self.own = self.own.clamp(at_least, at_most).max(fixed);

        // Clients must always be able to read, delete and compact.
        let minimum = target / 6;
        self.capacity = target.saturating_sub(self.own).max(minimum);
        self.idle_capacity = target.saturating_sub(fixed).max(minimum);

        let in_use = self.used().min(self.capacity + self.dominant_in_flight());
        self.admitted = self.admitted.min(in_use).max(self.capacity);
        self.start_waiters();
    }

    /// Returns the sum of all claims.
    pub fn used(&self) -> usize {
        self.total.used()
    }

    /// Returns whether clients need more memory than there is, so that caches should shrink.
    pub fn is_short(&self) -> bool {
        self.used() > self.capacity || self.front().is_some()
    }

    /// Returns whether small connections have used up the reserve, so that some are being closed.
    pub fn is_overdrawn(&self) -> bool {
        self.used() > self.reserve_end()
    }

    /// Returns whether each new call must ask [`Accountant::admits_call`].
    pub fn has_many_abandoned(&self) -> bool {
        self.total.abandoned > self.margin()
    }

    /// Returns whether `connection` may start another call, which it could abandon too. It must
    /// leave as much free as it has abandoned, because closing it would free none of that.
    pub fn admits_call(&self, connection: &C) -> bool {
        match self.balance_of(connection).abandoned {
            // A host that reconnects for each call must leave the reserve to the others.
            ..=SMALL_BYTES if self.host_balance_of(connection).abandoned > self.margin() => {
                self.used() <= self.capacity
            }
            ..=SMALL_BYTES => self.used() <= self.stream_limit() + self.margin(),
            abandoned => self.used() + abandoned <= self.capacity,
        }
    }

    /// Returns the decisions since the last call. Any method that changes the state can make some.
    pub fn take_decisions(&mut self) -> Vec<Decision<C, W>> {
        std::mem::take(&mut self.decisions)
    }

    /// Replaces the claim `old` with `new`, regardless of the capacity.
    pub fn record(&mut self, connection: &C, old: Claim, new: Claim) {
        self.book(connection, old, new);
        self.start_waiters();
    }

    /// Replaces the claim `old` with `new`, for data that cannot wait because it has arrived.
    ///
    /// # Errors
    /// It does not fit, and no larger holder can yield. The connection keeps `old`.
    pub fn try_hold(&mut self, connection: &C, old: Claim, new: Claim) -> Result<(), Error> {
        let growth = new.bytes.saturating_sub(old.bytes);
        let limit = match new.purpose {
            Purpose::State => self.stream_limit(),
            _ => self.admitted + self.margin(),
        };

        if growth > 0 && self.used() + growth > limit {
            let is_small = self.balance_of(connection).used() + growth <= SMALL_BYTES;
            if is_small {
                self.restore_reserve();
            } else if self.is_idle_without(old.bytes) || new.bytes > self.idle_capacity {
                return Err(TOO_LARGE);
            } else {
                let has_made_space = self.displace(connection, growth, limit);
                // The reserve bridges the time until the closed connections are gone.
                if !has_made_space || self.used() + growth > limit + self.margin() {
                    return Err(BUSY);
                }
            }
        }

        self.record(connection, old, new);
        Ok(())
    }

    /// Claims `bytes` of [`Purpose::Work`] for a request, if it need not wait.
    pub fn try_start(&mut self, connection: &C, bytes: usize) -> Option<Claim> {
        let is_first =
            || self.front().is_none_or(|front| self.rank(connection, bytes) < front.rank);
        let in_flight = self.balance_of(connection).in_flight();
        let may_start = self.fits(in_flight, bytes) && (bytes <= SMALL_BYTES || is_first());
        may_start.then(|| self.start(connection, bytes))
    }

    /// Queues a request that needs `bytes`. It must hold no [`Purpose::Work`] while it waits,
    /// because other requests wait for that to be released.
    pub fn enqueue(&mut self, connection: &C, bytes: usize, request: W) -> Ticket {
        self.last_ticket += 1;
        let ticket = Ticket { size_class: size_class(bytes), number: self.last_ticket };
        if bytes > self.idle_capacity {
            self.decisions.push(Decision::Refuse(request, TOO_LARGE));
            return ticket;
        }

        let waiter = Waiter { request, bytes, reviews: 0, reviews_at_front: 0 };
        self.account(connection).queue.insert(ticket, waiter);
        self.requeue(connection);

        // Waiting cannot help if the request would not fit once all others have finished.
        if self.total.state + bytes > self.capacity {
            self.displace(connection, bytes, self.capacity);
        }
        self.start_waiters();
        ticket
    }

    /// Removes a request from the queue, if it is still there.
    pub fn cancel(&mut self, connection: &C, ticket: Ticket) {
        self.dequeue(connection.id(), ticket);
        self.start_waiters();
    }

    /// Ends the waits that would not end by themselves.
    pub fn review(&mut self) {
        if self.is_short() {
            self.close_stalled();
        }
        self.restore_reserve();
        self.review_front();

        for account in self.accounts.values_mut() {
            account.backlog = account.balance.awaiting_client();
            account.transferred = account.connection.transferred();
            for waiter in account.queue.values_mut() {
                waiter.reviews += 1;
            }
        }
        self.start_waiters();
    }

    fn close_stalled(&mut self) {
        if failpoint::mutant!("stalledConnectionKept") {
            return;
        }

        // Free more than the next request needs, so that the rest need not run one by one.
        let needed = self.front().map_or(0, |front| front.candidate.bytes);
        let limit = self.capacity.saturating_sub(needed) / 2;
        let (stalled, _) = self.largest_holders(limit, Account::is_stalled);
        self.close(stalled);
    }

    fn review_front(&mut self) {
        let Some(Front { candidate: front, .. }) = self.front() else { return };
        let connection = self.accounts[&front.account_id].connection.clone();
        let Some(waiter) = self.account(&connection).queue.get_mut(&front.ticket) else { return };
        waiter.reviews_at_front += 1;
        let reviews = waiter.reviews_at_front;
        self.requeue(&connection);

        if reviews >= DISPLACE_REVIEWS {
            if self.is_idle_without(0) && self.accounts[&front.account_id].queue.len() == 1 {
                return self.refuse(front.account_id, front.ticket, TOO_LARGE);
            }
            self.displace(&connection, front.bytes, self.capacity);
        }
        if failpoint::mutant!("stuckQueueKept") {
            return;
        }

        self.stuck_reviews += 1;
        if reviews.min(self.stuck_reviews) <= REFUSE_REVIEWS {
            return;
        }

        // The waiting requests may themselves fill the memory, so refuse all that are as old.
        for id in self.waiting.account_ids() {
            let queue = self.accounts[&id].queue.iter();
            let overdue = queue.filter(|(_, waiter)| waiter.reviews >= REFUSE_REVIEWS);
            for ticket in Vec::from_iter(overdue.map(|(ticket, _)| *ticket)) {
                self.refuse(id, ticket, BUSY);
            }
        }
    }

    fn refuse(&mut self, account_id: u32, ticket: Ticket, error: Error) {
        let refused = self.dequeue(account_id, ticket);
        self.decisions.extend(refused.map(|request| Decision::Refuse(request, error)));
    }

    /// Returns whether the process is about as small as it gets, apart from a claim of `bytes`.
    fn is_idle_without(&self, bytes: usize) -> bool {
        let has_shrunk = self.capacity + IDLE_MARGINS * self.margin() >= self.idle_capacity;
        has_shrunk && self.used() - bytes <= self.margin()
    }

    /// Returns the bytes in flight of a connection that has most of them, if memory is short. A
    /// flood from many connections has none, and must yield as soon as the capacity shrinks.
    fn dominant_in_flight(&self) -> usize {
        if self.used() <= self.capacity {
            return 0;
        }

        let mut in_flight = self.accounts.values().map(|account| account.balance.in_flight());
        in_flight.find(|bytes| *bytes > self.total.in_flight() / 4 * 3).unwrap_or(0)
    }

    fn margin(&self) -> usize {
        self.idle_capacity / 32
    }

    /// Returns the limit for new streams and other state. They borrow against the reads in flight,
    /// which end without them. No large request starts meanwhile, so the loan is repaid.
    fn stream_limit(&self) -> usize {
        let loan = self.total.in_flight().min(LOAN_MARGINS * self.margin());
        self.admitted + self.margin() + loan
    }

    /// Returns whether there is memory for `bytes` more, for a connection with `in_flight` bytes.
    fn fits(&self, in_flight: usize, bytes: usize) -> bool {
        let used = self.used() + bytes;

        if in_flight + bytes <= SMALL_BYTES {
            used <= self.stream_limit() + self.margin()
        } else if bytes <= SMALL_BYTES {
            used <= self.capacity
        } else {
            // A connection leaves as much free as it already has in flight. One request can thus
            // use all memory, while a flood gets half (Choudhury and Hahne's dynamic threshold).
            // All connections together leave a fifth, for the data that cannot wait.
            used + in_flight.max(self.total.in_flight() / 4) <= self.capacity
        }
    }

    /// Returns the size classes of what the host and the connection would have in flight.
    fn rank(&self, connection: &C, bytes: usize) -> (u32, u32) {
        let of_host = self.host_balance_of(connection).in_flight() + bytes;
        let of_connection = self.balance_of(connection).in_flight() + bytes;
        (size_class(of_host), size_class(of_connection))
    }

    fn front(&self) -> Option<Front> {
        // A request that waits for its own connection's responses holds up no other.
        self.waiting
            .front(|next| next.in_flight <= next.bytes || self.fits(next.in_flight, next.bytes))
    }

    /// Updates the queue after a change to the requests or the claims of `connection`.
    fn requeue(&mut self, connection: &C) {
        let account = self.accounts.get(&connection.id());
        let candidate = account.and_then(Account::candidate);
        let host_in_flight = self.host_balance_of(connection).in_flight();

        self.waiting.update(connection.host(), host_in_flight, connection.id(), candidate);
    }

    fn start_waiters(&mut self) {
        while let Some(Front { candidate, .. }) = self.front() {
            let Candidate { account_id, ticket, bytes, in_flight, .. } = candidate;
            if !self.fits(in_flight, bytes) {
                return;
            }

            self.stuck_reviews = 0;
            let connection = self.accounts[&account_id].connection.clone();
            let claim = self.start(&connection, bytes);
            let request = self.dequeue(account_id, ticket).expect("the front is queued");
            self.decisions.push(Decision::Start(request, connection, claim));
        }
    }

    fn start(&mut self, connection: &C, bytes: usize) -> Claim {
        let claim = Claim { purpose: Purpose::Work, bytes };
        self.book(connection, Claim::default(), claim);
        claim
    }

    /// Closes holders until `bytes` more for `connection` fit in `limit`, and returns whether that
    /// succeeded. Only a client that holds twice as much yields, so equals leave each other be.
    /// The unfinished handshakes of the connection's own host yield too.
    fn displace(&mut self, connection: &C, bytes: usize, limit: usize) -> bool {
        let of_host = self.host_balance_of(connection).used() + bytes;
        let of_connection = self.balance_of(connection).used() + bytes;
        let larger_hosts = self.hosts.iter().filter(|(_, host)| host.closable() > 2 * of_host);
        let larger_hosts: BTreeSet<u128> = larger_hosts.map(|(host, _)| *host).collect();

        let (holders, are_enough) = self.largest_holders(limit.saturating_sub(bytes), |other| {
            if other.connection.host() == connection.host() {
                let yields_to_request = other.is_in_handshake() && connection.transferred() > 0;
                yields_to_request || other.balance.closable() > 2 * of_connection
            } else {
                larger_hosts.contains(&other.connection.host())
            }
        });

        if are_enough {
            self.close(holders);
        }
        are_enough
    }

    /// Rises with the claims that closing every connection would not free.
    fn reserve_end(&self) -> usize {
        let unclosable = self.used() - self.total.closable();
        self.stream_limit() + self.margin() + unclosable.saturating_sub(self.admitted)
    }

    /// Closes the largest holders if small connections have used up the reserve.
    fn restore_reserve(&mut self) {
        if self.used() <= self.reserve_end() + self.closing_bytes {
            return;
        }

        // Free some more, so that each new connection does not repeat the search.
        let (holders, _) = self.largest_holders(self.reserve_end() - self.margin() / 2, |_| true);
        self.close(holders);
    }

    /// Chooses eligible accounts, largest first, until the others use at most `limit`. Returns
    /// their IDs, and whether there were enough.
    fn largest_holders(
        &self,
        limit: usize,
        is_eligible: impl Fn(&Account<C, W>) -> bool,
    ) -> (Vec<u32>, bool) {
        let mut used = self.used() - self.closing_bytes;
        let mut chosen = Vec::new();
        if used <= limit {
            return (chosen, true);
        }

        let mut candidates = BinaryHeap::new();
        for (id, account) in &self.accounts {
            let bytes = account.balance.closable();
            if !account.is_closing && bytes > 0 && is_eligible(account) {
                // Small holders count as equal. The oldest of those that have done little goes
                // first, so that idle connections displace neither a new client nor a busy one.
                let of_host = self.host_balance_of(&account.connection).closable();
                let traffic = account.connection.transferred().max(HANDSHAKE_BYTES);
                candidates.push((of_host, bytes.max(SMALL_BYTES), Reverse((traffic, *id))));
            }
        }

        while used > limit
            && let Some((_, _, Reverse((_, id)))) = candidates.pop()
        {
            chosen.push(id);
            used -= self.accounts[&id].balance.closable();
        }
        (chosen, used <= limit)
    }

    fn close(&mut self, account_ids: Vec<u32>) {
        for id in account_ids {
            let account = self.accounts.get_mut(&id).expect("the account was just chosen");
            account.is_closing = true;
            self.closing_bytes += account.balance.closable();
            self.decisions.push(Decision::Close(account.connection.clone()));
        }
    }

    fn balance_of(&self, connection: &C) -> Balance {
        self.accounts.get(&connection.id()).map(|account| account.balance).unwrap_or_default()
    }

    fn host_balance_of(&self, connection: &C) -> Balance {
        self.hosts.get(&connection.host()).copied().unwrap_or_default()
    }

    fn account(&mut self, connection: &C) -> &mut Account<C, W> {
        self.accounts.entry(connection.id()).or_insert_with(|| Account {
            connection: connection.clone(),
            balance: Balance::default(),
            queue: BTreeMap::new(),
            is_closing: false,
            backlog: 0,
            transferred: 0,
        })
    }

    fn book(&mut self, connection: &C, old: Claim, new: Claim) {
        let replace = |balance: &mut Balance| {
            *balance.part(old.purpose) -= old.bytes;
            *balance.part(new.purpose) += new.bytes;
        };
        replace(&mut self.total);

        let host = self.hosts.entry(connection.host()).or_default();
        replace(host);
        if *host == Balance::default() {
            self.hosts.remove(&connection.host());
        }

        let account = self.account(connection);
        let was_closing = account.closing_bytes();
        replace(&mut account.balance);
        let now_closing = account.closing_bytes();
        account.backlog = account.backlog.min(account.balance.awaiting_client());
        if account.is_empty() {
            self.accounts.remove(&connection.id());
        }

        self.closing_bytes = self.closing_bytes - was_closing + now_closing;

        if !self.waiting.is_empty() {
            self.requeue(connection);
        }
    }

    fn dequeue(&mut self, account_id: u32, ticket: Ticket) -> Option<W> {
        let account = self.accounts.get_mut(&account_id)?;
        let waiter = account.queue.remove(&ticket)?;

        let connection = account.connection.clone();
        if account.is_empty() {
            self.accounts.remove(&account_id);
        }
        self.requeue(&connection);
        Some(waiter.request)
    }
}

impl<C: Connection, W> Account<C, W> {
    fn is_empty(&self) -> bool {
        self.balance == Balance::default() && self.queue.is_empty()
    }

    /// Returns the first of the account's waiting requests.
    fn candidate(&self) -> Option<Candidate> {
        let (&ticket, &Waiter { bytes, reviews_at_front, .. }) = self.queue.first_key_value()?;
        let in_flight = self.balance.in_flight();
        let age = reviews_at_front.min(AGING_MAX);

        let rank = size_class(in_flight + bytes).saturating_sub(age);
        Some(Candidate { rank, ticket, account_id: self.connection.id(), bytes, in_flight, age })
    }

    fn closing_bytes(&self) -> usize {
        if self.is_closing { self.balance.closable() } else { 0 }
    }

    /// Only a TLS handshake is in transit before the connection has had any traffic.
    fn is_in_handshake(&self) -> bool {
        self.balance.transit > 0 && self.connection.transferred() == 0
    }

    fn is_stalled(&self) -> bool {
        let progress = self.connection.transferred() - self.transferred;
        let is_significant = self.backlog > SMALL_BYTES || self.is_in_handshake();
        is_significant && progress * STALL_REVIEWS < self.backlog as u64
    }
}

#[cfg(test)]
mod tests;
