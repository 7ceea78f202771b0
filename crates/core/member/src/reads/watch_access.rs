//! Ends watches whose access has been revoked. Go etcd checks permissions only when a watch is
//! created.

use crate::Principal;
use api::pb::etcdserverpb::{self as pb, watch_request::RequestUnion};
use std::collections::BTreeMap;
use store::auth::{AccessType, Auth};
use store::watch::{Effect, Hub, Input, StreamId};

/// The principals of the watch streams of one [`Hub`].
#[derive(Debug, Default)]
pub struct WatchAccess {
    principals: BTreeMap<StreamId, Principal>,
    /// The auth revision at which watchers were last authorized; `None` if auth was disabled.
    /// Enabling auth does not change the revision.
    reviewed: Option<u64>,
}

impl WatchAccess {
    /// Records that `principal` was authorized to create a watcher on `stream`, in the auth state
    /// last passed to `review`.
    pub fn permitted(&mut self, stream: StreamId, principal: &Principal) {
        self.principals.insert(stream, principal.without_auth_revision());
    }

    /// Forgets a stream that was closed.
    pub fn closed(&mut self, stream: StreamId) {
        self.principals.remove(&stream);
    }

    /// Checks all watchers again if users or roles have changed. Call it before each input to the
    /// hub, with a state at least as new as that input, so that no event that follows a revocation
    /// is delivered.
    ///
    /// A stream whose credentials are revoked or missing, or that has a watcher whose keys its user
    /// may no longer read, is closed in the hub and returned with the reason. The caller must end
    /// it, so that its client creates the watchers again. Canceling only the watcher would go
    /// unreported, because clientv3 and python-etcd3 drop the reason.
    pub fn review(
        &mut self,
        auth: &Auth,
        hub: &mut Hub,
        out: &mut Vec<Effect>,
    ) -> Vec<(StreamId, api::Error)> {
        let current = auth.is_enabled().then(|| auth.revision());
        let has_changed = self.reviewed != current;
        self.reviewed = current;
        if !has_changed || current.is_none() {
            return Vec::new();
        }

        let mut ended = Vec::new();
        for (&stream, principal) in &self.principals {
            let access = principal.require_user(auth).and_then(|auth_info| {
                hub.check_watchers(stream, |key, end| {
                    auth.check(&auth_info, key, end, AccessType::Read)
                })
            });
            if let Err(error) = access {
                ended.push((stream, error));
            }
        }

        for &(stream, _) in &ended {
            self.closed(stream);

            // Idle watchers would otherwise resume from a revision that may be compacted.
            let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
            let request = pb::WatchRequest { request_union: Some(progress) };
            hub.handle(Input::Request { stream, request, permitted: Ok(()) }, out);
            hub.handle(Input::Close { stream }, out);
        }
        ended
    }
}
