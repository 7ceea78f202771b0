//! Request routing for the gRPC proxy. RPCs that the proxy must inspect are decoded and handled
//! here. All others are forwarded unchanged, including RangeStream, Snapshot, auth, health checks
//! and unknown methods.

use super::call::{CallContext, REQUEST_MAX, UnaryCall};
use super::cluster::ClusterView;
use super::forward;
use super::kv::Kv;
use super::lease::{self, LeaseProxy};
use super::locks::LockWrite;
use super::metrics::{CallLog, instrument_request, instrument_response};
use super::response::{self, Outgoing};
use super::transfer;
use super::upstreams::Upstreams;
use super::watch::{self, WatchProxy};
use super::web::HttpService;
use api::pb::etcdserverpb as pb;
use api::pb::v3electionpb::{CampaignRequest, ProclaimRequest, ResignRequest};
use api::pb::v3lockpb::{LockRequest, UnlockRequest};
use client::{Client, Namespace};
use grpc::{Account, RelayFuture, RequestReader};
use http::header::CONTENT_TYPE;
use http::{Request, Response, Version};
use hyper::body::Incoming;
use metrics::CallRecorder;
use std::sync::Arc;
use std::time::Duration;
use tokio_stream::StreamExt as _;
use tonic::Status;
use tonic::body::Body;

/// The services of the gRPC proxy.
#[derive(Debug)]
pub struct Services {
    pub upstreams: Arc<Upstreams>,
    pub kv: Arc<Kv>,
    pub watches: Arc<WatchProxy>,
    pub leases: Arc<LeaseProxy>,
    pub view: Arc<ClusterView>,
    pub web: HttpService,
    /// Whether to log every RPC (`--experimental-enable-grpc-logging`).
    pub logs_calls: bool,
}

/// The request handler of the client listener.
#[derive(Clone, Debug)]
pub struct ClientHandler(pub Arc<Services>);

impl grpc::Relay for ClientHandler {
    type Body = Body;

    fn handle(&self, request: Request<Incoming>, _: bool) -> RelayFuture<Body> {
        let services = self.0.clone();
        Box::pin(async move {
            let content_type = request.headers().get(CONTENT_TYPE);
            let is_grpc =
                content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
            if request.version() != Version::HTTP_2 || !is_grpc {
                return services.serve_http(request).await;
            }

            let path = request.uri().path().to_owned();
            let log = if services.logs_calls { Some(CallLog::begin(&path)) } else { None };
            // Start recording metrics now, so that an RPC abandoned by the client is counted as
            // canceled.
            let call_metrics = CallRecorder::begin_path(&path);

            let request = mark_busy_on_data(instrument_request(call_metrics.as_ref(), request));
            let is_known = call_metrics.is_some();
            let result = services.call(&path, is_known, request).await;
            instrument_response(call_metrics, log, result.unwrap_or_else(Status::into_http))
        })
    }
}

/// Returns `request` with a body that marks its connection as busy once the client sends data.
fn mark_busy_on_data(request: Request<Body>) -> Request<Body> {
    let owner = grpc::Owner::of(&request);
    let on_frame = move |frame| {
        owner.set_busy();
        frame
    };
    request.map(|body| Body::new(http_body_util::BodyExt::map_frame(body, on_frame)))
}

/// The HTTP-only request handler of the `--metrics-addr` listener.
#[derive(Clone, Debug)]
pub struct MetricsHandler(pub Arc<Services>);

impl grpc::Relay for MetricsHandler {
    type Body = Body;

    fn handle(&self, request: Request<Incoming>, _: bool) -> RelayFuture<Body> {
        let services = self.0.clone();
        Box::pin(async move { services.serve_http(request).await })
    }
}

/// Timeout of a linearizable MemberList before falling back to a serializable one.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves `MemberList`, trying a linearizable read even if the client asked for a serializable one.
/// The proxy may send each request to a different member, so the client could otherwise still see a
/// member that it just removed. If that read fails, as it does without a quorum, the original
/// request is forwarded.
async fn members(
    client: Client,
    request: pb::MemberListRequest,
) -> Result<pb::MemberListResponse, Status> {
    if !request.linearizable {
        let newest = pb::MemberListRequest { linearizable: true };
        if let Ok(list) = client.with_timeout(QUORUM_TIMEOUT).send(newest).await {
            return Ok(list);
        }
    }
    Ok(client.send(request).await?)
}

/// Forwards MoveLeader, retrying on the leader. Only the leader accepts it, and proxy clients
/// cannot choose a member.
async fn move_leader(
    client: Client,
    request: pb::MoveLeaderRequest,
) -> Result<pb::MoveLeaderResponse, Status> {
    let not_leader = match client.send(request).await {
        Err(e) if e.is(&api::Error::NotLeader) => e,
        result => return Ok(result?),
    };

    let leader_id = client.send(pb::StatusRequest {}).await?.leader;
    let members = client.send(pb::MemberListRequest { linearizable: false }).await?.members;
    let leader = members.iter().find(|member| member.id == leader_id);

    match leader.and_then(|leader| leader.client_ur_ls.first()) {
        Some(url) => Ok(client.with_endpoint(url).send(request).await?),
        None => Err(not_leader.into()),
    }
}

impl Services {
    async fn serve_http(&self, request: Request<Incoming>) -> Response<Body> {
        // The gauge of coalesced watchers is computed on demand. Refresh it now because this HTTP
        // request may be a metrics scrape.
        let shared = self.watches.coalesced();
        metrics::PROXY_WATCHERS.set(i64::try_from(shared).unwrap_or(i64::MAX));
        self.web.handle(request).await
    }

    /// Serves the RPC at `path`. `is_known` is true if it is one of etcd's methods.
    async fn call(
        &self,
        path: &str,
        is_known: bool,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let context = CallContext::of(&request, self.upstreams.clone())?;
        let kv = &self.kv;

        match path {
            "/etcdserverpb.KV/Range" => {
                let call = UnaryCall::receive(context, request).await?;
                call.read_outgoing(|context, range| kv.range(context, range)).await
            }
            "/etcdserverpb.KV/Put" => {
                let call = UnaryCall::receive(context, request).await?;
                call.write(|context, put| kv.put(context, put)).await
            }
            "/etcdserverpb.KV/DeleteRange" => {
                let call = UnaryCall::receive(context, request).await?;
                call.write(|context, delete| kv.delete_range(context, delete)).await
            }
            "/etcdserverpb.KV/Txn" => {
                let call = UnaryCall::receive(context, request).await?;
                let handler = |context, txn| kv.txn(context, txn);
                if client::has_writes(&call.request) {
                    call.write(handler).await
                } else {
                    call.read(handler).await
                }
            }
            "/etcdserverpb.KV/Compact" => {
                let call = UnaryCall::receive(context, request).await?;
                call.write(|context, compaction| kv.compact(context, compaction)).await
            }

            LockRequest::PATH => self.lock_write::<LockRequest>(context, request).await,
            UnlockRequest::PATH => self.lock_write::<UnlockRequest>(context, request).await,
            CampaignRequest::PATH => self.lock_write::<CampaignRequest>(context, request).await,
            ProclaimRequest::PATH => self.lock_write::<ProclaimRequest>(context, request).await,
            ResignRequest::PATH => self.lock_write::<ResignRequest>(context, request).await,

            "/etcdserverpb.Watch/Watch" => self.watch(context, request),
            "/etcdserverpb.Lease/LeaseKeepAlive" => self.keep_alive(context, request),

            "/etcdserverpb.KV/RangeStream" if let Some(namespace) = &kv.namespace => {
                transfer::range_stream(namespace.clone(), context, request).await
            }
            "/etcdserverpb.KV/RangeStream" | "/etcdserverpb.Maintenance/Snapshot" => {
                transfer::forward(context, request).await
            }
            "/etcdserverpb.Lease/LeaseTimeToLive" if kv.namespace.is_some() => {
                let call = UnaryCall::receive(context, request).await?;
                call.read(|context, request| self.time_to_live(context, request)).await
            }

            "/etcdserverpb.Cluster/MemberList" if !self.view.address.is_empty() => {
                let call = UnaryCall::<pb::MemberListRequest>::receive(context, request).await?;
                let list_proxies = |_, _| async {
                    let members = self.view.members().unwrap_or_default();
                    Ok(pb::MemberListResponse { members, ..Default::default() })
                };
                call.read(list_proxies).await
            }
            "/etcdserverpb.Cluster/MemberList" => {
                let call = UnaryCall::receive(context, request).await?;
                call.read(|context, request| members(context.upstream_client(), request)).await
            }
            "/etcdserverpb.Maintenance/MoveLeader" => {
                let call = UnaryCall::receive(context, request).await?;
                call.write(|context, request| move_leader(context.upstream_client(), request)).await
            }

            "/etcdserverpb.Auth/AuthEnable" => {
                let response = forward::call(context, request).await;
                kv.reset_auth_probe();
                response
            }
            // oxetcd's own services concern a whole member, and their reports name its keys.
            _ if kv.namespace.is_some() && path.starts_with("/oxetcdpb.") => {
                Err(Status::unimplemented(Namespace::REFUSAL))
            }
            _ if is_known => forward::call(context, request).await,
            _ => forward::pass_through(context, request).await,
        }
    }

    async fn lock_write<Q: LockWrite>(
        &self,
        context: CallContext,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let call = UnaryCall::<Q>::receive(context, request).await?;
        call.write(|context, request| self.kv.lock_write(context, request)).await
    }

    fn watch(
        &self,
        context: CallContext,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let requests = RequestReader::new(request, REQUEST_MAX)?;
        let is_gzip = requests.is_gzip();
        let options =
            watch::WatchOptions { token: context.token, leader_required: context.leader_required };

        let responses =
            watch::serve(&self.watches, self.kv.clone(), options, &context.owner, requests);
        Ok(response::streaming(responses, Account::new(&context.owner), is_gzip))
    }

    fn keep_alive(
        &self,
        context: CallContext,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let requests = RequestReader::new(request, REQUEST_MAX)?;
        let is_gzip = requests.is_gzip();
        let options =
            lease::StreamOptions { token: context.token, leader_required: context.leader_required };

        let renewals = self.leases.serve(&options, requests);
        let responses = renewals.map(|renewal| renewal.map(Outgoing::from));
        Ok(response::streaming(responses, Account::new(&context.owner), is_gzip))
    }

    async fn time_to_live(
        &self,
        context: CallContext,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Status> {
        let mut response = context.upstream_client().send(request).await?;
        if let Some(namespace) = &self.kv.namespace {
            namespace.unprefix_lease_keys(&mut response);
        }
        Ok(response)
    }
}
