//! The `oxetcdpb.Usage` service, and the meters that count the traffic of calls for it.

use crate::ClientRegistry;
use crate::member_api::{Caller, MemberApi};
use crate::services::{Services, status};
use api::pb::oxetcdpb as pb;
use futures_util::future::BoxFuture;
use member::Request;
use member::activity::{Activity, prefix_of};
use parking_lot::Mutex;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;
use tonic::Status;

/// What the Usage service needs from the member.
pub trait UsageApi: Sync {
    /// Returns the recorder that all network threads of the member share.
    fn recorder(&self) -> &Arc<UsageRecorder>;
    /// Returns the registry of the member's connections.
    fn clients(&self) -> &Arc<ClientRegistry>;
    /// Returns the user of a valid auth token.
    fn user(&self, token: &str) -> Option<String>;
    /// Checks that `caller` has the root role, and returns the header for the response.
    fn check_admin(
        &self,
        caller: Caller,
    ) -> BoxFuture<'_, Result<api::pb::etcdserverpb::ResponseHeader, api::Error>>;
    /// Returns the recent traffic, without a header.
    fn activity(&self) -> BoxFuture<'_, Result<pb::ActivityResponse, api::Error>>;
    /// Checks that `caller`, or the login in `request`, has the root role, and inspects a member.
    fn inspect(
        &self,
        caller: Caller,
        request: pb::InspectRequest,
    ) -> BoxFuture<'_, Result<pb::Inspection, api::Error>>;
    /// Returns the limits and their use, without a header.
    fn limits(&self) -> BoxFuture<'_, Result<pb::LimitsResponse, api::Error>>;
    /// Returns the stored bytes under a prefix.
    fn prefix_sizes(
        &self,
        request: pb::SizeRequest,
    ) -> BoxFuture<'_, Result<pb::SizeResponse, api::Error>>;
}

/// Shares a member's [`Activity`] between threads.
#[derive(Debug)]
pub struct UsageRecorder {
    /// Whether `activity` is counting. It is written under the lock, and lets calls skip the lock.
    is_counting: AtomicBool,
    activity: Mutex<Activity>,
    started: Instant,
}

impl Default for UsageRecorder {
    fn default() -> UsageRecorder {
        UsageRecorder {
            is_counting: AtomicBool::new(false),
            activity: Mutex::default(),
            started: Instant::now(),
        }
    }
}

impl UsageRecorder {
    pub(crate) fn is_counting(&self) -> bool {
        self.is_counting.load(Ordering::Relaxed)
    }

    pub(crate) fn record_slow(&self, slow: pb::SlowRequest) {
        self.activity.lock().record_slow(self.now_ms(), slow);
    }

    /// Returns the traffic and the slow requests, and keeps counting for another minute.
    pub fn report(&self) -> pb::ActivityResponse {
        let mut activity = self.activity.lock();
        self.is_counting.store(true, Ordering::Relaxed);
        activity.report(self.now_ms())
    }

    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }
}

/// Returns `ADDRESS` or `USER@ADDRESS`. The port is left out, because one client can have many
/// connections.
pub(crate) fn client_name(user: Option<String>, remote: Option<&SocketAddr>) -> String {
    let address =
        remote.map_or("unix socket".into(), |remote| remote.ip().to_canonical().to_string());
    match user {
        Some(user) => format!("{user:.128}@{address}"),
        None => address,
    }
}

/// The hash and the user of a connection's latest valid token, so that naming the client does not
/// verify a JWT again for every call.
#[derive(Debug, Default)]
pub(crate) struct LastUser(Mutex<Option<(u64, String)>>);

impl LastUser {
    fn get(&self, usage: &dyn UsageApi, token: &str) -> Option<String> {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(token);

        let mut last = self.0.lock();
        if last.as_ref().is_none_or(|(known, _)| *known != hash) {
            *last = usage.user(token).map(|user| (hash, user));
        }

        last.as_ref().map(|(_, user)| user.clone())
    }
}

/// Counts the traffic of one call.
#[derive(Debug)]
pub(crate) struct UsageMeter {
    recorder: Arc<UsageRecorder>,
    pub client: String,
    prefix: Vec<u8>,
}

impl UsageMeter {
    pub fn new(
        usage: &dyn UsageApi,
        caller: &Caller,
        conn: &crate::dispatch::ConnectionInfo,
    ) -> UsageMeter {
        let user = match &caller.token {
            Some(token) => conn.owner.last_user().get(usage, token),
            None => caller.common_name.as_deref().cloned(),
        };

        UsageMeter {
            recorder: usage.recorder().clone(),
            client: client_name(user, conn.remote.as_deref()),
            prefix: Vec::new(),
        }
    }

    /// Counts the call, whose request has a size of `bytes`. `request` selects the key prefix.
    pub fn received(&mut self, request: Option<&Request>, bytes: usize) {
        self.prefix = request.map(prefix_of).unwrap_or_default().to_vec();
        self.record(&pb::Traffic {
            requests: 1,
            received_bytes: bytes as u64,
            ..Default::default()
        });
    }

    pub fn sent(&self, sent_bytes: u64) {
        self.record(&pb::Traffic { sent_bytes, ..Default::default() });
    }

    fn record(&self, traffic: &pb::Traffic) {
        if !self.recorder.is_counting() {
            return;
        }

        let mut activity = self.recorder.activity.lock();
        let is_counting =
            activity.record(self.recorder.now_ms(), &self.client, &self.prefix, traffic);
        if !is_counting {
            self.recorder.is_counting.store(false, Ordering::Relaxed);
        }
    }
}

impl<M: MemberApi> Services<M> {
    fn usage(&self) -> Result<&dyn UsageApi, Status> {
        self.member.usage().ok_or(Status::unimplemented("unknown service oxetcdpb.Usage"))
    }

    async fn usage_for(
        &self,
        caller: &Caller,
    ) -> Result<(&dyn UsageApi, api::pb::etcdserverpb::ResponseHeader), Status> {
        let usage = self.usage()?;
        let header = usage.check_admin(caller.clone()).await.map_err(|e| status(&e))?;
        Ok((usage, header))
    }

    pub(crate) async fn activity(
        &self,
        caller: &Caller,
        _: pb::ActivityRequest,
    ) -> Result<pb::ActivityResponse, Status> {
        let (usage, header) = self.usage_for(caller).await?;
        let response = usage.activity().await.map_err(|e| status(&e))?;
        Ok(pb::ActivityResponse { header: Some(header), ..response })
    }

    pub(crate) async fn inspect(
        &self,
        caller: &Caller,
        request: pb::InspectRequest,
    ) -> Result<pb::Inspection, Status> {
        self.usage()?.inspect(caller.clone(), request).await.map_err(|e| status(&e))
    }

    pub(crate) async fn limits(
        &self,
        caller: &Caller,
        _: pb::LimitsRequest,
    ) -> Result<pb::LimitsResponse, Status> {
        let (usage, header) = self.usage_for(caller).await?;
        let response = usage.limits().await.map_err(|e| status(&e))?;
        Ok(pb::LimitsResponse { header: Some(header), ..response })
    }

    pub(crate) async fn size(
        &self,
        caller: &Caller,
        request: pb::SizeRequest,
    ) -> Result<pb::SizeResponse, Status> {
        let (usage, _) = self.usage_for(caller).await?;
        usage.prefix_sizes(request).await.map_err(|e| status(&e))
    }
}
