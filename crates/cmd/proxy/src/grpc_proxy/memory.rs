//! Reserves memory for responses on their way from the cluster to clients, by a member's rules.
//!
//! The proxy cannot pass a slow client's backpressure on to the cluster, because clients share
//! its connections. Instead, it reserves memory for each message as soon as the size is known. If
//! there is none, a read or a watch is canceled upstream, waits for its turn, and starts again. A
//! write cannot be repeated, so its connection is closed, as on a member.

use bytes::Bytes;
use grpc::Owner;
use grpc::memory::{Purpose, Reservation};
use parking_lot::Mutex;
use std::sync::Arc;
use tonic::Status;

/// Estimated bytes of bookkeeping for one queued message.
pub const MESSAGE_OVERHEAD: usize = 256;
/// Number of copies of a message that exist while it is encoded again.
const COPIES: usize = 2;

/// The memory for the message that a read or a watch is receiving from the cluster.
#[derive(Debug)]
pub struct ReadAdmission(Mutex<ReadState>);

#[derive(Debug)]
struct ReadState {
    reservation: Reservation,
    /// Whether the messages serve several connections.
    is_shared: bool,
    /// Size in bytes up to which a message needs no reservation.
    exempt_bytes: usize,
    /// Size in bytes of the message that was refused, if any.
    refused_bytes: Option<usize>,
}

impl ReadAdmission {
    /// Creates an admission that reserves memory for messages above `exempt_bytes` bytes.
    pub fn new(owner: &Owner, exempt_bytes: usize) -> Arc<ReadAdmission> {
        let reservation = Reservation::new(owner);
        let state = ReadState { reservation, is_shared: false, exempt_bytes, refused_bytes: None };
        Arc::new(ReadAdmission(Mutex::new(state)))
    }

    /// Returns whether a message was refused, so that the call must wait and start again.
    pub fn was_refused(&self) -> bool {
        self.0.lock().refused_bytes.is_some()
    }

    /// Waits for, and reserves, the memory for the message that was refused.
    ///
    /// # Errors
    /// As [`Reservation::wait`].
    pub async fn wait_for_memory(&self) -> Result<(), client::Error> {
        let Some(bytes) = self.0.lock().refused_bytes.take() else { return Ok(()) };

        let reservation = wait(&self.owner(), COPIES * bytes).await?;
        self.0.lock().reservation = reservation;
        Ok(())
    }

    /// Counts `data`, which was encoded from an admitted message, until its last slice is dropped.
    pub fn count_until_dropped(&self, data: Vec<u8>) -> Bytes {
        let mut reservation = Reservation::new(&self.owner());
        reservation.set(Purpose::Work, data.capacity() + MESSAGE_OVERHEAD);
        reservation.attach(data.into())
    }

    /// Takes the memory of the admitted message.
    pub fn take(&self) -> Reservation {
        let mut state = self.0.lock();

        // Each message of a shared watch has its own owner, so that neither the watcher that came
        // first nor one that is slow to read delays the others.
        let owner =
            if state.is_shared { Owner::default() } else { state.reservation.owner().clone() };
        std::mem::replace(&mut state.reservation, Reservation::new(&owner))
    }

    /// Records that later messages also serve the clients of `other`.
    pub fn share_with(&self, other: &ReadAdmission) {
        let is_other_connection = self.owner().id() != other.owner().id();
        self.0.lock().is_shared |= is_other_connection;
    }

    fn owner(&self) -> Owner {
        self.0.lock().reservation.owner().clone()
    }
}

/// Like [`Reservation::wait`], with the error type of upstream calls.
pub async fn wait(owner: &Owner, bytes: usize) -> Result<Reservation, client::Error> {
    Reservation::wait(owner, bytes).await.map_err(|e| client::Error::from_server_error(&e))
}

impl client::Admission for ReadAdmission {
    fn admit(&self, bytes: usize) -> Result<(), Status> {
        let mut state = self.0.lock();
        if bytes <= state.exempt_bytes || state.reservation.try_start(COPIES * bytes) {
            return Ok(());
        }

        state.refused_bytes = Some(bytes);
        Err(Status::resource_exhausted("oxetcd: the proxy is low on response memory"))
    }
}

/// The memory for a message from the cluster that cannot be requested again.
#[derive(Debug)]
pub struct WriteAdmission(Mutex<Reservation>);

impl WriteAdmission {
    pub fn new(owner: &Owner) -> Arc<WriteAdmission> {
        Arc::new(WriteAdmission(Mutex::new(Reservation::new(owner))))
    }

    /// Takes the memory of the admitted message.
    pub fn take(&self) -> Reservation {
        self.0.lock().take()
    }
}

impl client::Admission for WriteAdmission {
    fn admit(&self, bytes: usize) -> Result<(), Status> {
        self.0.lock().hold_response(bytes)
    }
}
