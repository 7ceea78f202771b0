//! Request routing for the gRPC proxy. RPCs that the proxy must inspect are decoded and handled here. All others are forwarded unchanged, including RangeStream, Snapshot, auth, locks, elections, health checks and unknown methods.

use super::call::{Asked, streaming, unary};
use super::cluster::View;
use super::kv::Kv;
use super::lease::{self, Renewals};
use super::metrics::{Line, counted, heard};
use super::watch::{self, Watches};
use super::web::Web;
use api::pb::etcdserverpb as pb;
use client::Client;
use http::header::{CONTENT_TYPE, HOST};
use http::{Request, Response, Version};
use hyper::body::Incoming;
use rpc::Answering;
use rpc::metrics::Passing;
use std::sync::Arc;
use std::time::Duration;
use tokio_stream::StreamExt as _;
use tonic::Status;
use tonic::body::Body;

/// The services of the gRPC proxy.
#[derive(Debug)]
pub struct Services {
    pub client: Client,
    pub kv: Arc<Kv>,
    pub watches: Arc<Watches>,
    pub renewals: Arc<Renewals>,
    pub view: Arc<View>,
    pub web: Web,
    /// Whether to log every RPC (`--experimental-enable-grpc-logging`).
    pub logs_calls: bool,
}

/// The request handler of the client listener.
#[derive(Clone, Debug)]
pub struct Door(pub Arc<Services>);

impl rpc::Relay for Door {
    type Body = Body;

    fn answer(&self, request: Request<Incoming>, _: bool) -> Answering<Body> {
        let services = self.0.clone();
        Box::pin(async move {
            let is_grpc =
                request.headers().get(CONTENT_TYPE).is_some_and(|v| v.as_bytes().starts_with(b"application/grpc"));
            if request.version() != Version::HTTP_2 || !is_grpc {
                return services.page(request).await;
            }
            let path = request.uri().path().to_owned();
            let line = services.logs_calls.then(|| Line::begin(&path));
            // Start recording metrics now, so that an RPC abandoned by the client is counted as canceled.
            let passing = Passing::begin(&path);
            let request = heard(passing.as_ref(), request);
            counted(passing, line, services.call(&path, request).await)
        })
    }
}

/// The HTTP-only request handler of the `--metrics-addr` listener.
#[derive(Clone, Debug)]
pub struct MetricsDoor(pub Arc<Services>);

impl rpc::Relay for MetricsDoor {
    type Body = Body;

    fn answer(&self, request: Request<Incoming>, _: bool) -> Answering<Body> {
        let services = self.0.clone();
        Box::pin(async move { services.page(request).await })
    }
}

/// Timeout of a linearizable MemberList before falling back to a serializable one.
const MAJORITY_WAIT: Duration = Duration::from_secs(1);

/// Lists members, trying a linearizable read first. Requests may reach any member, so a client could otherwise still see a member that it just removed. Without a quorum, a serializable request gets the possibly stale list.
async fn members(client: &Client, request: pb::MemberListRequest) -> Result<pb::MemberListResponse, client::Error> {
    if !request.linearizable {
        let newest = pb::MemberListRequest { linearizable: true };
        if let Ok(list) = client.with_timeout(MAJORITY_WAIT).member_list(newest).await {
            return Ok(list);
        }
    }
    client.member_list(request).await
}

/// Forwards MoveLeader, retrying on the leader. Only the leader accepts it, and proxy clients cannot choose a member.
async fn move_leader(client: &Client, request: pb::MoveLeaderRequest) -> Result<pb::MoveLeaderResponse, client::Error> {
    let refused = match client.move_leader(request).await {
        Err(e) if e.is(&api::Error::NotLeader) => e,
        outcome => return outcome,
    };
    let leader = client.status(pb::StatusRequest {}).await?.leader;
    let members = client.member_list(pb::MemberListRequest { linearizable: false }).await?.members;
    match members.iter().find(|member| member.id == leader).and_then(|member| member.client_ur_ls.first()) {
        Some(url) => client.only(url).move_leader(request).await,
        None => Err(refused),
    }
}

impl Services {
    async fn page(&self, request: Request<Incoming>) -> Response<Body> {
        // Update the gauge on demand, before metrics are scraped.
        let shared = self.watches.coalesced();
        rpc::metrics::PROXY_WATCHERS.set(i64::try_from(shared).unwrap_or(i64::MAX));
        self.web.answer(request).await
    }

    async fn call(self: Arc<Self>, path: &str, request: Request<Body>) -> Response<Body> {
        let asked = match Asked::of(request.headers()) {
            Ok(asked) => asked,
            Err(status) => return status.into_http(),
        };
        let (kv, view) = (self.kv.clone(), self.view.clone());
        match path {
            "/etcdserverpb.KV/Range" => unary(request, move |q| async move { kv.range(asked, q).await }).await,
            "/etcdserverpb.KV/Put" => unary(request, move |q| async move { kv.put(asked, q).await }).await,
            "/etcdserverpb.KV/DeleteRange" => {
                unary(request, move |q| async move { kv.delete_range(asked, q).await }).await
            }
            "/etcdserverpb.KV/Txn" => unary(request, move |q| async move { kv.txn(asked, q).await }).await,
            "/etcdserverpb.KV/Compact" => unary(request, move |q| async move { kv.compact(asked, q).await }).await,
            "/etcdserverpb.Watch/Watch" => self.watch(asked, request).await,
            "/etcdserverpb.Lease/LeaseKeepAlive" => self.keep_alive(asked, request).await,
            "/etcdserverpb.Cluster/MemberList" if !view.address.is_empty() => {
                let list = move |_: pb::MemberListRequest| async move {
                    let members = view.members().unwrap_or_default();
                    Ok(pb::MemberListResponse { members, ..Default::default() })
                };
                unary(request, list).await
            }
            "/etcdserverpb.KV/RangeStream" if kv.namespace.is_some() => self.range_stream(asked, request).await,
            "/etcdserverpb.Lease/LeaseTimeToLive" if kv.namespace.is_some() => {
                unary(request, move |q| async move { self.time_to_live(asked, q).await }).await
            }
            "/etcdserverpb.Cluster/MemberList" => {
                let client = asked.speaker(&self.client);
                unary(request, move |q| async move { Ok(members(&client, q).await?) }).await
            }
            "/etcdserverpb.Maintenance/MoveLeader" => {
                let client = asked.speaker(&self.client);
                unary(request, move |q| async move { Ok(move_leader(&client, q).await?) }).await
            }
            "/etcdserverpb.Auth/AuthEnable" => {
                let response = self.pass(asked, request).await;
                kv.doubt();
                response
            }
            _ => self.pass(asked, request).await,
        }
    }

    async fn watch(&self, asked: Asked, request: Request<Body>) -> Response<Body> {
        let watches = self.watches.clone();
        let terms = watch::Terms { token: asked.token, leader_required: asked.leader_required };
        let account = rpc::Account::new(&rpc::Owner::of(&request));
        streaming(request, move |requests| watch::serve(&watches, terms, account, requests)).await
    }

    async fn keep_alive(&self, asked: Asked, request: Request<Body>) -> Response<Body> {
        let renewals = self.renewals.clone();
        let terms = lease::Terms { token: asked.token, leader_required: asked.leader_required };
        streaming(request, move |requests| renewals.serve(&terms, requests)).await
    }

    /// Serves RangeStream, adding the namespace prefix to the request and stripping it from each chunk.
    async fn range_stream(&self, asked: Asked, request: Request<Body>) -> Response<Body> {
        let (client, namespace) = (asked.speaker(&self.client), self.kv.namespace.clone());
        let pieces = move |mut requests: tonic::Streaming<pb::RangeRequest>| {
            let (out, pieces) = tokio::sync::mpsc::channel(1);
            tokio::spawn(async move {
                let outcome = async {
                    let missing = || Status::internal("RangeStream requires a request message");
                    let mut request = requests.next().await.unwrap_or_else(|| Err(missing()))?;
                    if let Some(namespace) = &namespace {
                        namespace.range(&mut request)?;
                    }
                    let mut stream = client.range_stream(request).await?;
                    while let Some(mut piece) = stream.next().await? {
                        if let (Some(namespace), Some(range)) = (&namespace, &mut piece.range_response) {
                            namespace.ranged(range);
                        }
                        if out.send(Ok(piece)).await.is_err() {
                            break;
                        }
                    }
                    Ok(())
                };
                tokio::select! {
                    outcome = outcome => if let Err(status) = outcome {
                        // The client may have disconnected.
                        drop(out.send(Err(status)).await);
                    },
                    () = out.closed() => {}
                }
            });
            tokio_stream::wrappers::ReceiverStream::new(pieces)
        };
        streaming::<_, pb::RangeStreamResponse, _, _>(request, pieces).await
    }

    async fn time_to_live(
        &self,
        asked: Asked,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Status> {
        let mut response = asked.speaker(&self.client).lease_time_to_live(request).await?;
        if let Some(namespace) = &self.kv.namespace {
            namespace.attached(&mut response);
        }
        Ok(response)
    }

    /// Forwards an RPC to the cluster without decoding it.
    async fn pass(&self, asked: Asked, request: Request<Body>) -> Response<Body> {
        let (mut head, body) = request.into_parts();
        // The upstream connection sets its own host.
        head.headers.remove(HOST);
        let request = Request::from_parts(head, body);
        // The forwarded headers already carry the caller's metadata. The timeout only bounds the wait for a connection.
        let client = match asked.limit {
            Some(limit) => self.client.with_timeout(limit),
            None => self.client.clone(),
        };
        match client.relay(request).await {
            Ok(response) => response,
            Err(status) => status.into_http(),
        }
    }
}
