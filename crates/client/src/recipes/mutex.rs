//! A distributed lock.

use super::contender::{Hold, IfTaken, Refusal};
use super::session::Session;
use crate::error::Error;
use crate::kv::copy;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;

/// A named distributed lock. Contenders get it in the order of their arrival.
///
/// It excludes other sessions, and also other tasks of the same session. It is not reentrant.
/// Every key under `<name>/` counts as a contender, so store no data there, and do not nest names.
///
/// A holder can lose the lock at any time, for example if its process pauses for a whole TTL. Guard
/// writes to etcd with [`MutexGuard::is_owner`], and other writes with [`MutexGuard::revision`].
///
/// ```
/// # oxetcd_server::doctest(async |client| {
/// use oxetcd_client::{Mutex, Op, Session};
///
/// let session = Session::new(&client, 60).await?;
/// let guard = Mutex::new(&session, "job").lock().await?;
/// assert!(client.txn().when(guard.is_owner()).then(Op::put("a", "1")).await?.succeeded());
/// guard.unlock().await?;
/// # Ok(()) });
/// ```
#[derive(Clone, Debug)]
pub struct Mutex {
    session: Session,
    name: Bytes,
}

impl Mutex {
    /// Creates a handle to the lock `name`, without acquiring it. It keeps `session` alive.
    pub fn new(session: &Session, name: impl AsRef<[u8]>) -> Mutex {
        Mutex { session: session.clone(), name: copy(name) }
    }

    /// Waits for the lock, without a time limit. It outlasts the failure of members and
    /// connections, for as long as the session does.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// # let session = Session::new(&client, 60).await?;
    /// let mutex = Mutex::new(&session, "job");
    /// let guard = tokio::time::timeout(std::time::Duration::from_secs(60), mutex.lock()).await??;
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails with [`Error::SessionExpired`] as soon as the session ends or the waiter's key is
    /// deleted. Also fails if the server rejects a request, for example for lack of a permission.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the queue, and a task deletes its key. As with tokio's mutex, the
    /// next call starts at the end of the queue. To wait in a `select!` loop, pin the future
    /// outside the loop.
    pub async fn lock(&self) -> Result<MutexGuard, Error> {
        let guard = self.acquire(IfTaken::Wait).await?;
        Ok(guard.expect("a contender that waits is not turned away"))
    }

    /// Acquires the lock if it is free, and otherwise returns `None`.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// # let session = Session::new(&client, 60).await?;
    /// let mutex = Mutex::new(&session, "job");
    /// let guard = mutex.try_lock().await?;
    /// assert!(guard.is_some() && mutex.try_lock().await?.is_none());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the session has ended, the server returns an error or the request times out.
    ///
    /// # Cancel safety
    /// If the future is dropped, a task releases the lock in case it has been acquired.
    pub async fn try_lock(&self) -> Result<Option<MutexGuard>, Error> {
        let client = self.session.client.for_one_request();
        client.until_deadline(self.acquire(IfTaken::GiveUp)).await
    }

    async fn acquire(&self, if_taken: IfTaken) -> Result<Option<MutexGuard>, Error> {
        match Hold::acquire(&self.session, &self.name, None, if_taken).await {
            Ok(hold) => Ok(Some(MutexGuard(hold))),
            Err(Refusal::Taken) => Ok(None),
            Err(Refusal::Removed) => Err(Error::SessionExpired),
            Err(Refusal::Failed(error)) => Err(error),
        }
    }
}

/// One hold of a [`Mutex`]. It keeps the session alive.
///
/// Dropping the guard releases the lock in the background. Before the program exits, call
/// [`MutexGuard::unlock`] instead, or the lock stays taken until the lease expires.
#[derive(Debug)]
#[must_use = "the lock is released when the guard is dropped"]
pub struct MutexGuard(Hold);

impl MutexGuard {
    /// Returns the key that represents this hold: `<name>/<lease ID in hex>`.
    pub fn key(&self) -> &Bytes {
        &self.0.key
    }

    /// Returns the fencing token: the create revision of the key, which is higher for each later
    /// holder. Send it with each write to an external resource, and let that resource reject a
    /// token that is lower than one it has seen.
    pub fn revision(&self) -> i64 {
        self.0.grant.create_revision
    }

    /// Returns a revision at which the lock was held. It includes all guarded writes of earlier
    /// holders.
    pub fn acquired_revision(&self) -> i64 {
        self.0.grant.held_revision
    }

    /// Returns a comparison that is true only during this hold (clientv3's `IsOwner`). Use it with
    /// a client that has the session's namespace.
    pub fn is_owner(&self) -> pb::Compare {
        self.0.is_owner()
    }

    /// Completes when another contender may hold the lock, because the session has ended, the key
    /// was deleted, or the server refuses to let the client check that.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// # let session = Session::new(&client, 60).await?;
    /// # let work = async || ();
    /// let guard = Mutex::new(&session, "job").lock().await?;
    /// tokio::select! {
    ///     () = work() => guard.unlock().await?,
    ///     () = guard.lost() => eprintln!("lost the lock"),
    /// }
    /// # Ok(()) });
    /// ```
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn lost(&self) {
        self.0.lost().await;
    }

    /// Releases the lock, and waits until its key is gone. It never releases a later hold.
    ///
    /// # Errors
    /// Fails if the server rejects the request or it times out. A task then keeps trying.
    ///
    /// # Cancel safety
    /// If the future is dropped, the lock is still released.
    pub async fn unlock(self) -> Result<(), Error> {
        self.0.release().await
    }
}
