//! Keeping a lease alive: one stream, one renewal each third of the TTL, opened anew when the connection breaks or says nothing.
//!
//! The holder must know by himself when the lease may be gone: whoever can't reach the cluster is told by nobody. It surely lives
//! for one TTL from the moment when the last renewal that was answered had been sent, since the server counts from later on.

use crate::call::{Client, Method, Stream};
use crate::error::Error;
use crate::pool::within;
use api::pb::etcdserverpb as pb;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

const METHOD: Method = Method { path: "/etcdserverpb.Lease/LeaseKeepAlive", repeatable: true };
/// Wait before a broken stream is opened anew (clientv3 `retryConnWait`).
const RECONNECT_WAIT: Duration = Duration::from_millis(500);
/// Beyond the time to connect, how long the first answer may take where the TTL is not known (clientv3
/// `firstKeepAliveTimeout`).
const FIRST_ANSWER_WAIT: Duration = Duration::from_secs(1);

/// Whether another stream, perhaps of another member, may do better. `not a primary lessor` has no code of its own.
fn may_pass(client: &Client, e: &Error) -> bool {
    client.can_avoid_learner(e)
        || matches!(e.code(), Some(Code::Unavailable | Code::Unknown | Code::Internal | Code::Cancelled))
}

impl Client {
    /// Renews a lease once. Answers TTL 0 when there is no such lease.
    ///
    /// # Errors
    /// The server's, or that the deadline passed.
    pub async fn keep_alive_once(&self, lease: i64) -> Result<pb::LeaseKeepAliveResponse, Error> {
        self.in_time(self.renew_patiently(lease)).await
    }

    async fn renew_patiently(&self, lease: i64) -> Result<pb::LeaseKeepAliveResponse, Error> {
        loop {
            let request = pb::LeaseKeepAliveRequest { id: lease };
            let outcome = async {
                let mut stream = self.server_stream::<_, pb::LeaseKeepAliveResponse>(METHOD, request).await?;
                stream.next().await
            };
            match outcome.await {
                Ok(Some(response)) => return Ok(response),
                Ok(None) => {}
                Err(e) if !may_pass(self, &e) => return Err(e),
                Err(_) => {}
            }
            tokio::time::sleep(RECONNECT_WAIT).await;
        }
    }

    /// Renews a lease for as long as the answer is asked for replies.
    pub fn keep_alive(&self, lease: i64) -> KeepAlive {
        let patience = self.dial_timeout() + FIRST_ANSWER_WAIT;
        let logins = self.speaker.logins();
        KeepAlive { client: self.clone(), lease, open: None, next: None, patience, lives_until: None, logins }
    }

    /// The same for a lease that surely lives until this moment: one TTL behind the sending of its request.
    pub fn keep_alive_from(&self, lease: i64, lives_until: Instant) -> KeepAlive {
        let patience = lives_until.saturating_duration_since(Instant::now()) / 3;
        KeepAlive { patience, lives_until: Some(lives_until), ..self.keep_alive(lease) }
    }
}

/// Renewals of one lease.
#[derive(Debug)]
pub struct KeepAlive {
    client: Client,
    lease: i64,
    open: Option<(mpsc::Sender<pb::LeaseKeepAliveRequest>, Stream<pb::LeaseKeepAliveResponse>)>,
    /// When to renew.
    next: Option<Instant>,
    /// How long an answer may take before another stream, which may lead elsewhere, is tried.
    patience: Duration,
    /// The lease surely lives until then.
    lives_until: Option<Instant>,
    /// Of the client when the stream was opened.
    logins: u64,
}

impl KeepAlive {
    /// Waits until the next renewal is due, renews, and answers; `None` when the lease is gone, or may be: nobody answered for as
    /// long as it lives.
    ///
    /// # Errors
    /// What the server refuses the first renewal with, other than that it can't be reached; later, that the password is another, or
    /// that the client's time is over.
    pub async fn next(&mut self) -> Result<Option<pb::LeaseKeepAliveResponse>, Error> {
        if let Some(at) = self.next {
            tokio::time::sleep_until(at).await;
        }
        loop {
            let sent = Instant::now();
            if self.lives_until.is_some_and(|until| until <= sent) {
                return Ok(None);
            }
            match within(Some(self.before_the_end(sent + self.patience)), self.renew()).await {
                Some(Ok(Some(response))) if response.ttl <= 0 => return Ok(None),
                Some(Ok(Some(response))) => {
                    let ttl = Duration::from_secs(response.ttl.unsigned_abs());
                    self.patience = ttl / 3;
                    self.next = Some(Instant::now() + ttl / 3);
                    self.lives_until = Some(sent + ttl);
                    return Ok(Some(response));
                }
                // While the lease lives another member may renew it, as clientv3 has it: this one may be a learner.
                Some(Err(e)) if !may_pass(&self.client, &e) && (self.lives_until.is_none() || self.is_final(&e)) => {
                    return Err(e);
                }
                // Nobody there, or a stream that can't go on.
                Some(Ok(None) | Err(_)) => {}
                // Silence has lasted long enough.
                None => continue,
            }
            tokio::time::sleep_until(self.before_the_end(Instant::now() + RECONNECT_WAIT)).await;
        }
    }

    /// Whether no member will say anything else.
    fn is_final(&self, e: &Error) -> bool {
        self.client.is_over() || e.is(&api::Error::AuthFailed)
    }

    fn before_the_end(&self, at: Instant) -> Instant {
        self.lives_until.map_or(at, |until| until.min(at))
    }

    /// Until when the lease surely lives, as far as is known; `None`: only the server knows.
    pub fn lives_until(&self) -> Option<Instant> {
        self.lives_until
    }

    /// Renews, or logs in again where the stream was refused for that; `None`: another stream is needed.
    async fn renew(&mut self) -> Result<Option<pb::LeaseKeepAliveResponse>, Error> {
        match self.ask().await {
            Err(e) if self.client.speaker.may_mend(&e) => self.client.log_in_after(self.logins).await.map(|()| None),
            outcome => outcome,
        }
    }

    async fn ask(&mut self) -> Result<Option<pb::LeaseKeepAliveResponse>, Error> {
        let request = pb::LeaseKeepAliveRequest { id: self.lease };
        // It is put back with the answer: one that comes when nobody waits any more must not count for the next renewal.
        let (sender, mut stream) = match self.open.take() {
            Some((sender, stream)) => match sender.send(request).await {
                Ok(()) => (sender, stream),
                Err(_) => return Ok(None),
            },
            None => {
                let (sender, receiver) = mpsc::channel(1);
                // The channel is empty: there is room for the first request.
                let _ = sender.try_send(request);
                self.logins = self.client.speaker.logins();
                (sender, self.client.stream(METHOD, ReceiverStream::new(receiver)).await?)
            }
        };
        let response = stream.next().await?;
        if response.is_some() {
            self.open = Some((sender, stream));
        }
        Ok(response)
    }
}
