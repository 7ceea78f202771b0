//! Connects the peer transport to the core thread, and serves the requests that peers send to this member.

use super::core::Message as ToCore;
use super::heartbeats::Heartbeats;
use super::incoming::Incoming;
use super::readers::{Job, Readers};
use super::{Inbox, Shared, Ticket};
use crate::config::Url;
use api::pb::etcdserverpb as pb;
use api::raft::{Message, MessageType};
use crossbeam_channel::{Receiver, Sender, unbounded};
use rpc::Caller;
use rpc::peer::{Awaited, HashKv, Identity, ImageSink, LeaseInfo, LeaseRefusal, Local, MemberInfo, Transport};
use server::member::{Outcome, image_name};
use server::{Request, Response, Who};
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::TrySendError;
use std::time::Instant;
use store::Applied;
use tokio::sync::oneshot;

/// Maximum number of peer messages queued for the core thread. Further ones are dropped, and raft resends them.
const MESSAGES_MAX: usize = 8192;

/// A message or report from the peer transport to the core thread.
#[derive(Debug)]
pub enum Input {
    Message(Message),
    /// A raft message whose sender waits until the core has processed it.
    Process {
        message: Message,
        taken: oneshot::Sender<Result<(), String>>,
    },
    Unreachable(u64),
    Snapshot {
        to: u64,
        arrived: bool,
    },
    /// A peer reported that this member was removed from the cluster.
    Removed,
}

/// The transport's interface to the member. It has its own queue to the core thread, so that client load cannot delay heartbeats.
#[derive(Clone)]
pub struct Door {
    inputs: Sender<Input>,
    /// Number of queued raft messages. Transport reports are rare and do not count against the limit.
    waiting: Arc<AtomicUsize>,
    /// Whether the core thread has been notified since it last drained the peer queue.
    told: Arc<AtomicBool>,
    inbox: Inbox,
    shared: Arc<Shared>,
    readers: Readers,
    identity: Identity,
    snap_dir: PathBuf,
    /// The member list that this member fetched when it joined the cluster.
    remotes: Arc<[MemberInfo]>,
}

/// The core thread's interface to the peer transport.
pub struct Peers {
    inputs: Receiver<Input>,
    waiting: Arc<AtomicUsize>,
    told: Arc<AtomicBool>,
    transport: Option<Transport>,
    shared: Arc<Shared>,
    own: u64,
    /// The peers registered with the transport, and their URLs.
    known: BTreeMap<u64, Vec<String>>,
    heartbeats: Heartbeats,
}

/// Creates both ends of the peer queue. The transport is added later with `Peers::attach`.
pub fn channel(
    inbox: Inbox,
    shared: Arc<Shared>,
    readers: Readers,
    identity: Identity,
    snap_dir: PathBuf,
    heartbeats: Heartbeats,
    remotes: &[MemberInfo],
) -> (Door, Peers) {
    let (sender, inputs) = unbounded();
    let (waiting, told) = (Arc::<AtomicUsize>::default(), Arc::<AtomicBool>::default());
    let own = identity.member;
    let door = Door {
        inputs: sender,
        waiting: waiting.clone(),
        told: told.clone(),
        inbox,
        shared: shared.clone(),
        readers,
        identity,
        snap_dir,
        remotes: remotes.into(),
    };
    (door, Peers { inputs, waiting, told, transport: None, shared, own, known: BTreeMap::new(), heartbeats })
}

impl Peers {
    /// Attaches the transport and connects it to the current members.
    pub fn attach(&mut self, transport: Transport, applied: &Applied) {
        self.transport = Some(transport);
        self.follow(applied);
    }

    /// Returns whether peer input is queued.
    pub fn are_waiting(&self) -> bool {
        !self.inputs.is_empty()
    }

    /// Drains the queued peer input without blocking.
    pub fn take(&self) -> impl Iterator<Item = Input> {
        self.told.store(false, Ordering::SeqCst);
        self.inputs.try_iter().inspect(|input| {
            if let Input::Message(_) | Input::Process { .. } = input {
                self.waiting.fetch_sub(1, Ordering::Relaxed);
            }
        })
    }

    /// Sends raft messages to peers.
    pub fn send(&mut self, messages: Vec<Message>) {
        self.heartbeats.watch(&messages, Instant::now());
        if let Some(transport) = self.transport.as_ref().filter(|_| !messages.is_empty()) {
            transport.send(messages);
        }
    }

    /// Sends a `MsgSnap` with a database snapshot of `applied`, which must be the state that was flushed for it.
    pub fn send_snapshot(&self, message: Message, applied: &Applied) {
        if let Some(transport) = &self.transport {
            transport.send_snapshot(message, Arc::new(self.shared.images.open(|| applied.image())));
        }
    }

    /// Adds, updates and removes transport peers to match the membership in `applied`.
    pub fn follow(&mut self, applied: &Applied) {
        let Some(transport) = &self.transport else { return };
        let members = applied.members().into_iter().filter(|m| m.id != self.own);
        let now: BTreeMap<u64, Vec<String>> = members.map(|m| (m.id, m.peer_ur_ls)).collect();
        for id in self.known.keys().filter(|id| !now.contains_key(id)) {
            transport.remove_peer(*id);
        }
        for (id, urls) in &now {
            let outcome = match self.known.get(id) {
                None => transport.add_peer(*id, urls),
                // Add the peer first, because it was never added if its previous URLs were invalid.
                Some(before) if before != urls => {
                    transport.add_peer(*id, urls).and_then(|()| transport.update_peer(*id, urls))
                }
                Some(_) => Ok(()),
            };
            if let Err(e) = outcome {
                tracing::error!(
                    "member-id" = format!("{id:x}"),
                    error = e,
                    "failed to add peer to the transport; update its peer URLs"
                );
            }
        }
        self.known = now;
    }

    /// Returns the time at which each connected peer became active, on the driver's clock.
    pub fn active_since_ms(&self, now_ms: u64) -> BTreeMap<u64, u64> {
        let Some(transport) = &self.transport else { return BTreeMap::new() };
        let now = Instant::now();
        let since = |id: &u64| {
            let elapsed = now.saturating_duration_since(transport.active_since(*id)?).as_millis();
            Some((*id, now_ms.saturating_sub(u64::try_from(elapsed).unwrap_or(u64::MAX))))
        };
        self.known.keys().filter_map(since).collect()
    }

    /// Stops the peer transport.
    pub fn stop(&self) {
        if let Some(transport) = &self.transport {
            transport.stop();
        }
    }
}

impl Door {
    fn tell(&self, input: Input) -> bool {
        let sent = self.inputs.send(input).is_ok();
        // No wakeup is needed if the inbox is full: the core is about to run, and it drains the peer queue first.
        if !self.told.swap(true, Ordering::SeqCst) {
            drop(self.inbox.try_send(ToCore::Peers));
        }
        sent
    }

    fn has_room(&self) -> bool {
        let room = self.waiting.fetch_add(1, Ordering::Relaxed) < MESSAGES_MAX;
        if !room {
            self.waiting.fetch_sub(1, Ordering::Relaxed);
        }
        room
    }

    /// Returns whether `message` is a `MsgSnap` whose database file was not received. Installing it would be fatal.
    fn lacks_image(&self, message: &Message) -> bool {
        let index = message.snapshot.as_ref().map_or(0, |snapshot| snapshot.metadata.index);
        let lacks = message.kind == MessageType::MsgSnap && !self.snap_dir.join(image_name(index)).exists();
        if lacks {
            tracing::warn!("from" = format!("{:x}", message.from), index, "dropped snapshot message because its database file is missing");
        }
        lacks
    }

    /// Sends a request to the core thread as root. `convert` maps the result to the peer's response.
    fn ask<T: Send + 'static>(
        &self,
        request: Request,
        answer: impl FnOnce(Outcome) -> T + Send + 'static,
    ) -> Awaited<T> {
        self.ask_as(Who::Member, request, answer)
    }

    fn ask_as<T: Send + 'static>(
        &self,
        who: Who,
        request: Request,
        answer: impl FnOnce(Outcome) -> T + Send + 'static,
    ) -> Awaited<T> {
        let (out, awaited) = oneshot::channel();
        // Ignore the send error if the peer has disconnected.
        let ticket = Ticket::then(move |outcome| drop(out.send(answer(outcome))));
        match self.inbox.try_send(ToCore::Call { ticket, who, request }) {
            Ok(()) => {}
            Err(TrySendError::Full(call) | TrySendError::Disconnected(call)) => {
                super::door::refuse(call, api::Error::RequestTooManyRequests);
            }
        }
        awaited
    }
}

fn lease_refusal(e: &api::Error) -> LeaseRefusal {
    match e {
        api::Error::LeaseNotFound => LeaseRefusal::NotFound,
        api::Error::NoLeader | api::Error::NotLeader => LeaseRefusal::NotPrimary,
        other => LeaseRefusal::Other(other.to_string()),
    }
}

fn infos(members: Vec<pb::Member>) -> Vec<MemberInfo> {
    let info = |m: pb::Member| MemberInfo {
        id: m.id,
        peer_urls: m.peer_ur_ls,
        is_learner: m.is_learner,
        name: m.name,
        client_urls: m.client_ur_ls,
    };
    members.into_iter().map(info).collect()
}

fn unexpected(response: &Response) -> api::Error {
    api::Error::Other(format!("internal error: unexpected response: {response:?}").into())
}

impl Local for Door {
    fn identity(&self) -> Identity {
        self.identity.clone()
    }

    fn receive(&self, message: Message) -> bool {
        !self.lacks_image(&message) && self.has_room() && self.tell(Input::Message(message))
    }

    fn process(&self, message: Message) -> Awaited<Result<(), String>> {
        let (taken, awaited) = oneshot::channel();
        if self.lacks_image(&message) {
            drop(taken.send(Err("snapshot messages must be sent to /raft/snapshot together with their database".into())));
        } else if self.has_room() {
            self.tell(Input::Process { message, taken });
        } else {
            drop(taken.send(Err("raft message queue is full".into())));
        }
        awaited
    }

    fn report_unreachable(&self, id: u64) {
        self.tell(Input::Unreachable(id));
    }

    fn report_snapshot(&self, id: u64, arrived: bool) {
        self.tell(Input::Snapshot { to: id, arrived });
    }

    fn removed(&self, id: u64) -> bool {
        self.shared.applied.load().is_removed(id)
    }

    fn was_removed(&self) {
        self.tell(Input::Removed);
    }

    /// Returns the member list. Right after joining, falls back to the list fetched at startup, because a joining Go etcd member would treat an empty list as final.
    fn members(&self) -> Vec<MemberInfo> {
        let members = infos(self.shared.applied.load().members());
        if members.is_empty() { self.remotes.to_vec() } else { members }
    }

    fn versions(&self) -> (String, String) {
        super::door::versions(&self.shared)
    }

    /// Handles a promotion that another member forwarded, authorizing it with the original client's token.
    fn promote(&self, id: u64, token: Option<String>) -> Awaited<Result<Vec<MemberInfo>, api::Error>> {
        let caller = Caller { token: token.as_deref().map(|token| rpc::bare_token(token).into()), ..Caller::default() };
        let who = self.shared.auth.judge_now(&caller, &self.shared.applied.load());
        self.ask_as(who, Request::MemberPromote(pb::MemberPromoteRequest { id }), |outcome| match outcome? {
            Response::MemberPromote(r) => Ok(infos(r.members)),
            other => Err(unexpected(&other)),
        })
    }

    fn hash_kv(&self, revision: i64) -> Awaited<Result<HashKv, api::Error>> {
        let (out, awaited) = oneshot::channel();
        let ticket = Ticket::then(move |outcome: Outcome| {
            let answer = outcome.and_then(|response| match response {
                Response::HashKv(r) => Ok(HashKv {
                    revision: r.header.map_or(0, |header| header.revision),
                    hash: r.hash,
                    compact_revision: r.compact_revision,
                    hash_revision: r.hash_revision,
                }),
                other => Err(unexpected(&other)),
            });
            drop(out.send(answer));
        });
        let request = Request::HashKv(pb::HashKvRequest { revision });
        self.readers.run(Job::Read { ticket, who: Who::Member, request });
        awaited
    }

    fn renew_lease(&self, id: i64) -> Awaited<Result<i64, LeaseRefusal>> {
        failpoint::point!("beforeServeHTTPLeaseRenew");
        self.ask(Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id }), |outcome| match outcome {
            Ok(Response::LeaseKeepAlive(r)) if r.ttl > 0 => Ok(r.ttl),
            Ok(Response::LeaseKeepAlive(_)) => Err(LeaseRefusal::NotFound),
            Ok(other) => Err(lease_refusal(&unexpected(&other))),
            Err(e) => Err(lease_refusal(&e)),
        })
    }

    fn lease_time_to_live(&self, id: i64, keys: bool) -> Awaited<Result<LeaseInfo, LeaseRefusal>> {
        failpoint::point!("beforeLookupWhenForwardLeaseTimeToLive");
        self.ask(Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id, keys }), |outcome| match outcome {
            Ok(Response::LeaseTimeToLive(r)) if r.ttl >= 0 => {
                Ok(LeaseInfo { ttl: r.ttl, granted_ttl: r.granted_ttl, keys: r.keys })
            }
            Ok(Response::LeaseTimeToLive(_)) => Err(LeaseRefusal::NotFound),
            Ok(other) => Err(lease_refusal(&unexpected(&other))),
            Err(e) => Err(lease_refusal(&e)),
        })
    }

    fn downgrade_enabled(&self) -> Awaited<Result<bool, String>> {
        let shared = self.shared.clone();
        self.ask(Request::MemberList(pb::MemberListRequest { linearizable: true }), move |outcome| match outcome {
            Ok(_) => Ok(shared.applied.load().downgrade().enabled),
            Err(e) => Err(e.to_string()),
        })
    }

    fn receive_image(&self, message: &Message) -> io::Result<Box<dyn ImageSink>> {
        let snapshot = message.snapshot.as_ref().ok_or_else(|| io::Error::other("no snapshot in the message"))?;
        Ok(Box::new(Incoming::create(&self.snap_dir, snapshot.metadata.index)?))
    }
}

/// Converts URLs to strings.
pub fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(Url::to_string).collect()
}
