//! Request routing for the gRPC proxy. RPCs that the proxy must inspect are decoded and handled
//! here. All others are forwarded unchanged, including RangeStream, Snapshot, auth, locks,
//! elections, health checks and unknown methods.

use super::call::{CallContext, streaming, unary};
use super::cluster::ClusterView;
use super::kv::Kv;
use super::lease::{self, LeaseProxy};
use super::metrics::{CallLog, instrument_request, instrument_response};
use super::watch::{self, WatchProxy};
use super::web::HttpService;
use api::pb::etcdserverpb as pb;
use client::{Client, Namespace};
use grpc::RelayFuture;
use http::header::{CONTENT_TYPE, HOST};
use http::{Request, Response, Version};
use hyper::body::Incoming;
use metrics::CallRecorder;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tonic::Status;
use tonic::body::Body;

/// The services of the gRPC proxy.
#[derive(Debug)]
pub struct Services {
    pub client: Client,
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
            let response = services.call(&path, request).await;
            instrument_response(call_metrics, log, response)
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
    client: &Client,
    request: pb::MemberListRequest,
) -> Result<pb::MemberListResponse, client::Error> {
    if !request.linearizable {
        let newest = pb::MemberListRequest { linearizable: true };
        if let Ok(list) = client.with_timeout(QUORUM_TIMEOUT).send(newest).await {
            return Ok(list);
        }
    }
    client.send(request).await
}

/// Forwards MoveLeader, retrying on the leader. Only the leader accepts it, and proxy clients
/// cannot choose a member.
async fn move_leader(
    client: &Client,
    request: pb::MoveLeaderRequest,
) -> Result<pb::MoveLeaderResponse, client::Error> {
    let not_leader = match client.send(request).await {
        Err(e) if e.is(&api::Error::NotLeader) => e,
        result => return result,
    };

    let leader_id = client.send(pb::StatusRequest {}).await?.leader;
    let members = client.send(pb::MemberListRequest { linearizable: false }).await?.members;
    let leader = members.iter().find(|member| member.id == leader_id);

    match leader.and_then(|leader| leader.client_ur_ls.first()) {
        Some(url) => client.with_endpoint(url).send(request).await,
        None => Err(not_leader),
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

    async fn call(self: Arc<Self>, path: &str, request: Request<Body>) -> Response<Body> {
        let context = match CallContext::from_headers(request.headers()) {
            Ok(context) => context,
            Err(status) => return status.into_http(),
        };

        let kv = self.kv.clone();
        let view = self.view.clone();
        match path {
            "/etcdserverpb.KV/Range" => {
                unary(request, move |q| async move { kv.range(context, q).await }).await
            }
            "/etcdserverpb.KV/Put" => {
                unary(request, move |q| async move { kv.put(context, q).await }).await
            }
            "/etcdserverpb.KV/DeleteRange" => {
                unary(request, move |q| async move { kv.delete_range(context, q).await }).await
            }
            "/etcdserverpb.KV/Txn" => {
                unary(request, move |q| async move { kv.txn(context, q).await }).await
            }
            "/etcdserverpb.KV/Compact" => {
                unary(request, move |q| async move { kv.compact(context, q).await }).await
            }

            "/etcdserverpb.Watch/Watch" => self.watch(context, request).await,
            "/etcdserverpb.Lease/LeaseKeepAlive" => self.keep_alive(context, request).await,

            "/etcdserverpb.Cluster/MemberList" if !view.address.is_empty() => {
                let list = move |_: pb::MemberListRequest| async move {
                    let members = view.members().unwrap_or_default();
                    Ok(pb::MemberListResponse { members, ..Default::default() })
                };
                unary(request, list).await
            }

            "/etcdserverpb.KV/RangeStream" if kv.namespace.is_some() => {
                self.range_stream(context, request).await
            }
            "/etcdserverpb.Lease/LeaseTimeToLive" if kv.namespace.is_some() => {
                unary(request, move |q| async move { self.time_to_live(context, q).await }).await
            }

            "/etcdserverpb.Cluster/MemberList" => {
                let client = context.upstream_client(&self.client);
                unary(request, move |q| async move { Ok(members(&client, q).await?) }).await
            }
            "/etcdserverpb.Maintenance/MoveLeader" => {
                let client = context.upstream_client(&self.client);
                unary(request, move |q| async move { Ok(move_leader(&client, q).await?) }).await
            }

            "/etcdserverpb.Auth/AuthEnable" => {
                let response = self.forward(context, request).await;
                kv.reset_auth_probe();
                response
            }
            _ => self.forward(context, request).await,
        }
    }

    async fn watch(&self, context: CallContext, request: Request<Body>) -> Response<Body> {
        let watches = self.watches.clone();
        let options =
            watch::WatchOptions { token: context.token, leader_required: context.leader_required };
        let account = grpc::Account::new(&grpc::Owner::of(&request));
        streaming(request, move |requests| watch::serve(&watches, options, account, requests)).await
    }

    async fn keep_alive(&self, context: CallContext, request: Request<Body>) -> Response<Body> {
        let leases = self.leases.clone();
        let options =
            lease::StreamOptions { token: context.token, leader_required: context.leader_required };
        streaming(request, move |requests| leases.serve(&options, requests)).await
    }

    /// Serves `RangeStream`, adding the `--namespace` prefix to the requested range and stripping
    /// it from the keys in each streamed response.
    async fn range_stream(&self, context: CallContext, request: Request<Body>) -> Response<Body> {
        let client = context.upstream_client(&self.client);
        let namespace = self.kv.namespace.clone();

        let chunks = move |mut requests: tonic::Streaming<pb::RangeRequest>| {
            let (out, chunks) = mpsc::channel(1);
            tokio::spawn(async move {
                let relaying = relay_range_stream(&client, namespace.as_ref(), &mut requests, &out);
                tokio::select! {
                    result = relaying => if let Err(status) = result {
                        // Ignore a send error: it only means that the client has disconnected.
                        let _ = out.send(Err(status)).await;
                    },
                    () = out.closed() => {}
                }
            });
            tokio_stream::wrappers::ReceiverStream::new(chunks)
        };

        streaming::<_, pb::RangeStreamResponse, _, _>(request, chunks).await
    }

    async fn time_to_live(
        &self,
        context: CallContext,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Status> {
        let mut response = context.upstream_client(&self.client).send(request).await?;
        if let Some(namespace) = &self.kv.namespace {
            namespace.unprefix_lease_keys(&mut response);
        }
        Ok(response)
    }

    /// Forwards an RPC to the cluster without decoding it.
    async fn forward(&self, context: CallContext, request: Request<Body>) -> Response<Body> {
        let (mut head, body) = request.into_parts();
        // Drop the client's `Host` header, because the connection to the member sets its own.
        head.headers.remove(HOST);
        let request = Request::from_parts(head, body);

        // The relayed headers already carry the caller's token and deadline to the member. The
        // timeout set here only bounds the proxy's wait for a connection to a member.
        let client = match context.timeout {
            Some(timeout) => self.client.with_timeout(timeout),
            None => self.client.clone(),
        };
        match client.relay(request).await {
            Ok(response) => response,
            Err(status) => status.into_http(),
        }
    }
}

/// Sends the client's one `RangeStream` request to the cluster, and passes the chunks of the
/// response to `out` until they end or the client disconnects.
async fn relay_range_stream(
    client: &Client,
    namespace: Option<&Namespace>,
    requests: &mut tonic::Streaming<pb::RangeRequest>,
    out: &mpsc::Sender<Result<pb::RangeStreamResponse, Status>>,
) -> Result<(), Status> {
    let missing = || Status::internal("RangeStream requires a request message");
    let mut request = requests.next().await.unwrap_or_else(|| Err(missing()))?;
    if let Some(namespace) = namespace {
        namespace.prefix_range(&mut request)?;
    }

    let mut stream = client.range_stream(request).await?;
    while let Some(mut chunk) = stream.next().await? {
        if let Some(namespace) = namespace
            && let Some(range) = &mut chunk.range_response
        {
            namespace.unprefix_range(range);
        }
        if out.send(Ok(chunk)).await.is_err() {
            break;
        }
    }
    Ok(())
}
