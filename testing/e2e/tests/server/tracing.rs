//! Compares the spans that `--enable-distributed-tracing` exports to an OpenTelemetry collector
//! with Go etcd 3.7's.

use api::pb::etcdserverpb as pb;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::{KeyValue, any_value::Value};
use opentelemetry_proto::tonic::trace::v1::Span;
use oxetcd_e2e::certs::{CertSpec, TestCa};
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use oxetcd_e2e::{request, web};
use prost::Message as _;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tonic::transport::server::TcpIncoming;

const TIMEOUT: Duration = Duration::from_secs(120);
const SECRET: &str = "planted-secret";
const USER_ADD: &str = "/etcdserverpb.Auth/UserAdd";
/// A W3C `traceparent` header with the sampled flag set.
const SAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
/// A W3C `traceparent` header with the sampled flag cleared.
const NOT_SAMPLED: &str = "00-1bf7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";
/// Span batching delay, in milliseconds, that exports almost immediately.
const SHORT_DELAY: &str = "20";
/// Span batching delay, in milliseconds, that defers the export until shutdown.
const LONG_DELAY: &str = "100000000";

/// An in-process OpenTelemetry collector that records exported spans.
struct Collector {
    address: String,
    exports: mpsc::UnboundedReceiver<ExportTraceServiceRequest>,
    /// The server spans received so far.
    spans: Vec<SpanSummary>,
    bytes: Vec<u8>,
}

struct Service(mpsc::UnboundedSender<ExportTraceServiceRequest>);

#[tonic::async_trait]
impl TraceService for Service {
    async fn export(
        &self,
        request: tonic::Request<ExportTraceServiceRequest>,
    ) -> Result<tonic::Response<ExportTraceServiceResponse>, tonic::Status> {
        self.0
            .send(request.into_inner())
            .map_err(|_| tonic::Status::unavailable("the test is over"))?;
        Ok(tonic::Response::new(ExportTraceServiceResponse::default()))
    }
}

/// The parts of an RPC's tracing span that are compared between oxetcd and Go etcd. Span events are
/// omitted, because they describe implementation details of Go etcd.
#[derive(Clone, Debug, PartialEq)]
struct SpanSummary {
    name: String,
    kind: i32,
    resource: BTreeMap<String, String>,
    attributes: BTreeMap<String, String>,
    /// The trace ID in hex, or `None` for a root span.
    trace: Option<String>,
    parent: String,
    /// OpenTelemetry status code: 0 means unset and 2 means error.
    status: i32,
}

fn attributes(pairs: &[KeyValue]) -> BTreeMap<String, String> {
    let text = |value: &Option<Value>| match value {
        Some(Value::StringValue(text)) => text.clone(),
        Some(Value::IntValue(n)) => n.to_string(),
        other => format!("{other:?}"),
    };
    pairs
        .iter()
        .map(|kv| (kv.key.clone(), text(&kv.value.as_ref().and_then(|v| v.value.clone()))))
        .collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn summarize(span: &Span, resource: &BTreeMap<String, String>) -> SpanSummary {
    let mut attributes = attributes(&span.attributes);
    assert!(
        span.start_time_unix_nano > 0 && span.end_time_unix_nano >= span.start_time_unix_nano,
        "{span:?}"
    );
    // Exclude the port, because it differs between runs.
    let port = attributes.remove("server.port").expect("the span has no server.port attribute");
    assert!(port.parse::<u16>().is_ok(), "{port}");
    let parent = hex(&span.parent_span_id);
    SpanSummary {
        name: span.name.clone(),
        kind: span.kind,
        resource: resource.clone(),
        attributes,
        // Omit the trace ID of a root span, because it is random.
        trace: (!parent.is_empty()).then(|| hex(&span.trace_id)),
        parent,
        status: span.status.as_ref().map_or(0, |status| status.code),
    }
}

impl Collector {
    async fn start() -> Collector {
        let listener =
            tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("failed to bind the socket");
        let address = listener.local_addr().expect("the socket has no local address").to_string();
        let (out, exports) = mpsc::unbounded_channel();
        let service = TraceServiceServer::new(Service(out));
        let server = tonic::transport::Server::builder();
        tokio::spawn(async move {
            server.serve_with_incoming(service, TcpIncoming::from(listener)).await
        });
        Collector { address, exports, spans: Vec::new(), bytes: Vec::new() }
    }

    /// Returns the launch configuration of a member that exports spans to this collector.
    fn launch(&self, binary: &Path, data: &Path, delay: &str, flags: &[&str]) -> Launch {
        let address = format!("--distributed-tracing-address={}", self.address);
        let tracing_flags = ["--enable-distributed-tracing", address.as_str(), "--bcrypt-cost=4"];
        let mut launch = Launch::new(binary, data).with_flags(&tracing_flags).with_flags(flags);
        // oxetcd and Go etcd both honor this standard OpenTelemetry environment variable.
        launch.env.insert("OTEL_BSP_SCHEDULE_DELAY".to_owned(), delay.to_owned());
        launch
    }

    /// Waits until the collector has received at least `count` server spans (one per RPC), and
    /// returns all of them.
    async fn calls(&mut self, count: usize) -> &[SpanSummary] {
        while self.spans.len() < count {
            let next = tokio::time::timeout(TIMEOUT, self.exports.recv()).await;
            let export = next
                .unwrap_or_else(|_| {
                    panic!("timed out waiting for spans; received {:#?}", self.spans)
                })
                .expect("the collector stopped");
            self.bytes.extend(export.encode_to_vec());
            for item in &export.resource_spans {
                let resource = attributes(
                    &item.resource.as_ref().expect("the export has no resource").attributes,
                );
                let spans = item.scope_spans.iter().flat_map(|scope| &scope.spans);
                self.spans.extend(
                    spans.filter(|span| span.kind == 2).map(|span| summarize(span, &resource)),
                );
            }
        }
        &self.spans
    }
}

/// Returns the oxetcd binary, followed by Go etcd's if it is available.
fn programs() -> Vec<PathBuf> {
    let go = Reference::find().map(|reference| reference.program("3.7", "etcd"));
    [oxetcd_binary()].into_iter().chain(go).collect()
}

async fn put(server: &Server, parent: Option<&str>) {
    let client = Wire::connect(&server.client_url()).await;
    let metadata: Vec<_> = parent.map(|parent| ("traceparent", parent)).into_iter().collect();
    let message = request::put("planted-key", SECRET).encode_to_vec();
    client.bytes(request::PUT, message.into(), &metadata).await.expect("put failed");
}

#[tokio::test(flavor = "multi_thread")]
async fn call_spans_match_go() {
    let dir = TempDir::new("spans-calls");
    let mut all = Vec::new();
    for (n, etcd) in programs().iter().enumerate() {
        let mut collector = Collector::start().await;
        let flags = [
            "--distributed-tracing-sampling-rate=1000000",
            "--distributed-tracing-service-name=etcd-test",
            "--distributed-tracing-instance-id=m1",
        ];
        let server =
            collector.launch(etcd, &dir.join(&format!("data{n}")), SHORT_DELAY, &flags).start();
        put(&server, Some(SAMPLED)).await;
        let client = Wire::connect(&server.client_url()).await;
        let compact = pb::CompactionRequest { revision: 100, ..Default::default() };
        let compacted: Result<pb::CompactionResponse, _> =
            client.unary(request::COMPACT, &compact).await;
        compacted.expect_err("compacting a future revision should fail");
        client
            .bytes("/etcdserverpb.KV/Nothing", bytes::Bytes::new(), &[])
            .await
            .expect_err("an unknown method should fail");
        let user = pb::AuthUserAddRequest {
            name: "u".into(),
            password: SECRET.into(),
            ..Default::default()
        };
        let added: Result<pb::AuthUserAddResponse, _> = client.unary(USER_ADD, &user).await;
        added.expect("failed to add the user");
        // This call exports no span, because its parent is not sampled.
        put(&server, Some(NOT_SAMPLED)).await;
        let (_, status) = client
            .collect::<_, pb::SnapshotResponse>(request::SNAPSHOT, &pb::SnapshotRequest {})
            .await;
        status.expect("the snapshot stream failed");
        let known = |spans: &[SpanSummary]| {
            spans.iter().filter(|s| !s.name.contains("Nothing")).cloned().collect::<Vec<_>>()
        };
        let mut count = 4;
        let spans = loop {
            let spans = known(collector.calls(count).await);
            if spans.len() >= 4 {
                break spans;
            }
            count += 1;
        };
        if n == 0 {
            let exported = String::from_utf8_lossy(&collector.bytes);
            assert!(exported.contains("etcdserverpb.Auth/UserAdd"));
            assert!(!exported.contains(SECRET), "{exported}");
        }
        all.push(spans);
    }
    let ours = &all[0];
    let names: Vec<&str> = ours.iter().map(|span| span.name.as_str()).collect();
    let expected = [
        "etcdserverpb.KV/Put",
        "etcdserverpb.KV/Compact",
        "etcdserverpb.Auth/UserAdd",
        "etcdserverpb.Maintenance/Snapshot",
    ];
    assert_eq!(names, expected);
    assert_eq!(ours[0].trace.as_deref(), Some("0af7651916cd43dd8448eb211c80319c"));
    assert_eq!(ours[0].parent, "b7ad6b7169203331");
    assert_eq!(ours[0].resource["service.name"], "etcd-test");
    assert_eq!(ours[0].resource["service.instance.id"], "m1");
    assert_eq!(ours[1].attributes["rpc.response.status_code"], "OUT_OF_RANGE");
    for go in &all {
        assert_eq!(go, ours);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn zero_sampling_rate_honors_sampled_parent_and_shutdown_flushes() {
    let dir = TempDir::new("spans-rate");
    for (n, etcd) in programs().iter().enumerate() {
        let mut collector = Collector::start().await;
        let server =
            collector.launch(etcd, &dir.join(&format!("data{n}")), LONG_DELAY, &[]).start();
        put(&server, None).await;
        put(&server, Some(SAMPLED)).await;
        server.stop();
        let spans = collector.calls(1).await;
        assert_eq!(spans.len(), 1, "{spans:?}");
        assert_eq!(spans[0].trace.as_deref(), Some("0af7651916cd43dd8448eb211c80319c"));
        assert_eq!(spans[0].resource["service.name"], "etcd");
        assert!(!spans[0].resource.contains_key("service.instance.id"), "{spans:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_collector_does_not_block_requests() {
    let dir = TempDir::new("spans-away");
    let flags = ["--enable-distributed-tracing", "--distributed-tracing-address=127.0.0.1:1"];
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&flags);
    launch.env.insert("OTEL_BSP_SCHEDULE_DELAY".to_owned(), SHORT_DELAY.to_owned());
    let server = launch.start();
    put(&server, Some(SAMPLED)).await;
    assert!(server.wait_for_log("failed to export tracing spans", TIMEOUT), "{}", server.log());
    put(&server, Some(SAMPLED)).await;
    server.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn child_spans_and_error_texts_match_go() {
    const CHILDREN: [&str; 11] = [
        "KV/Compact compact",
        "KV/DeleteRange delete_range",
        "KV/Put put",
        "KV/Range range",
        "KV/RangeStream range_streaming",
        "KV/Txn txn",
        "Lease/LeaseGrant lease_grant",
        "Lease/LeaseKeepAlive lease_renew",
        "Lease/LeaseRevoke lease_revoke",
        "Watch/Watch watch",
        "v3electionpb.Election/Leader range",
    ];
    let dir = TempDir::new("spans-children");
    let mut all = Vec::new();
    for (n, etcd) in programs().iter().enumerate() {
        let mut collector = Collector::start().await;
        let flags = ["--distributed-tracing-sampling-rate=1000000"];
        let server =
            collector.launch(etcd, &dir.join(&format!("data{n}")), SHORT_DELAY, &flags).start();
        for (path, body) in [
            ("lease/grant", r#"{"ID":7,"TTL":600}"#),
            ("lease/keepalive", r#"{"ID":7}"#),
            ("kv/put", r#"{"key":"YQ=="}"#),
            (
                "kv/range",
                r#"{"key":"YQ==","range_end":"Yg==","limit":3,"revision":2,"keys_only":true}"#,
            ),
            (
                "kv/txn",
                r#"{"compare":[{"key":"Yg=="}],"success":[{"request_put":{"key":"Yw==","lease":7}}]}"#,
            ),
            ("kv/deleterange", r#"{"key":"YQ==","range_end":"Yg=="}"#),
            ("kv/compaction", r#"{"revision":2,"physical":true}"#),
            ("election/leader", r#"{"name":"ZQ=="}"#),
            ("lease/revoke", r#"{"ID":7}"#),
        ] {
            web::post(&server.client_address(), &format!("/v3/{path}"), body);
        }
        let client = Wire::connect(&server.client_url()).await;
        client
            .collect::<_, pb::RangeStreamResponse>(request::RANGE_STREAM, &request::range("a", "z"))
            .await
            .1
            .expect("range request failed");
        let body = r#"{"create_request":{"key":"YQ==","range_end":"AA==","prev_kv":true}}"#;
        web::open(&server.client_address(), "POST", "/v3/watch", &[], body).close();

        let (mut spans, mut children) = (Vec::<Span>::new(), BTreeMap::new());
        while children.len() < CHILDREN.len() {
            let next = tokio::time::timeout(TIMEOUT, collector.exports.recv()).await;
            let export = next
                .unwrap_or_else(|_| {
                    panic!("{etcd:?}: timed out waiting for child spans; received {children:#?}")
                })
                .expect("the collector stopped");
            spans.extend(
                export
                    .resource_spans
                    .into_iter()
                    .flat_map(|item| item.scope_spans)
                    .flat_map(|item| item.spans),
            );
            for span in &spans {
                let Some(parent) =
                    spans.iter().find(|parent| parent.span_id == span.parent_span_id)
                else {
                    continue;
                };
                let name =
                    format!("{} {}", parent.name.trim_start_matches("etcdserverpb."), span.name);
                if CHILDREN.contains(&name.as_str()) {
                    children.insert(name, (span.kind, attributes(&span.attributes)));
                }
            }
        }
        let failed = spans
            .iter()
            .find(|span| span.name == "v3electionpb.Election/Leader")
            .expect("the Election/Leader span is missing");
        assert_eq!(
            failed.status.as_ref().expect("failed to get the status").message,
            "election: no leader"
        );
        assert_eq!(children["KV/Put put"].1["key"], "a");
        all.push(children);
    }
    assert_eq!(all.first(), all.last());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_exporter_connects_through_https_proxy() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let dir = TempDir::new("spans-proxy");
    let mut collector = Collector::start().await;
    let proxy =
        tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("failed to bind the socket");
    let flags = ["--distributed-tracing-address=collector.invalid:4317"];
    let mut launch = collector.launch(&oxetcd_binary(), &dir.join("data"), SHORT_DELAY, &flags);
    launch.env.insert(
        "HTTPS_PROXY".into(),
        format!("http://{}", proxy.local_addr().expect("the socket has no local address")),
    );
    let server = launch.start();
    put(&server, Some(SAMPLED)).await;
    let (mut client, _) = tokio::time::timeout(TIMEOUT, proxy.accept())
        .await
        .expect("the exporter did not connect to the proxy")
        .unwrap();
    let mut header = String::new();
    while !header.ends_with("\r\n\r\n") {
        header.push(client.read_u8().await.unwrap().into());
    }
    assert!(header.starts_with("CONNECT collector.invalid:4317 "), "{header}");
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
    let mut target = tokio::net::TcpStream::connect(&collector.address).await.unwrap();
    tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut target).await });
    assert_eq!(collector.calls(1).await[0].name, "etcdserverpb.KV/Put");
}

/// Starts a collector that requires TLS and a client certificate from `ca`.
async fn tls_collector(ca: &TestCa) -> Collector {
    let pair = ca.issue(&CertSpec::both("collector", "collector", &["127.0.0.1"]));
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca.file()).unwrap()).unwrap();

    let chain = vec![CertificateDer::from_pem_file(&pair.cert).unwrap()];
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier.build().unwrap())
        .with_single_cert(chain, PrivateKeyDer::from_pem_file(&pair.key).unwrap())
        .unwrap();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let config = Arc::new(config);

    let plain = Collector::start().await;
    let target = plain.address.clone();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let connection = rustls::ServerConnection::new(config.clone()).unwrap();
            let _ = terminate_tls(rustls::StreamOwned::new(connection, client), &target);
        }
    });
    Collector { address, ..plain }
}

/// Relays a connection to `target` until one side closes it. The directions take turns, because a
/// rustls stream cannot be split.
fn terminate_tls(
    mut client: rustls::StreamOwned<rustls::ServerConnection, TcpStream>,
    target: &str,
) -> io::Result<()> {
    fn relay(from: &mut impl Read, to: &mut impl Write) -> io::Result<()> {
        let mut buffer = [0; 4096];
        match from.read(&mut buffer) {
            Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(len) => to.write_all(&buffer[..len]),
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => Ok(()),
            Err(e) => Err(e),
        }
    }

    client.conn.complete_io(&mut client.sock)?;
    let mut server = TcpStream::connect(target)?;
    for socket in [&client.sock, &server] {
        socket.set_read_timeout(Some(Duration::from_millis(10)))?;
    }

    loop {
        relay(&mut client, &mut server)?;
        relay(&mut server, &mut client)?;
    }
}

fn with_otel(mut launch: Launch, variables: &[(&str, &str)]) -> Launch {
    for (name, value) in variables {
        launch.env.insert(format!("OTEL_{name}"), (*value).to_owned());
    }
    launch
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_and_resource_attributes_come_from_the_environment_as_in_go() {
    let dir = TempDir::new("spans-tls");
    let ca = TestCa::new(dir.path(), "ca");
    let other_ca = TestCa::new(dir.path(), "other");
    let client = ca.issue(&CertSpec::client("client", "client"));
    let variables = [
        ("EXPORTER_OTLP_CERTIFICATE", &*other_ca.file()),
        ("EXPORTER_OTLP_TRACES_CERTIFICATE", &ca.file()),
        ("EXPORTER_OTLP_CLIENT_CERTIFICATE", client.cert.to_str().unwrap()),
        ("EXPORTER_OTLP_CLIENT_KEY", client.key.to_str().unwrap()),
        ("EXPORTER_OTLP_INSECURE", "true"),
        ("SERVICE_NAME", "ignored"),
        ("RESOURCE_ATTRIBUTES", " a = x%2C%C3%A9+y ,bad,b=5%,service.name=n,service.instance.id=i"),
    ];

    for (n, etcd) in programs().iter().enumerate() {
        let mut collector = tls_collector(&ca).await;
        let launch = collector.launch(etcd, &dir.join(&format!("data{n}")), SHORT_DELAY, &[]);
        let server = with_otel(launch, &variables).start();
        put(&server, Some(SAMPLED)).await;

        let resource = &collector.calls(1).await[0].resource;
        let pairs = Vec::from_iter(resource.iter().map(|(key, value)| format!("{key}={value}")));
        assert_eq!(pairs, ["a=x,é+y", "b=5%", "service.instance.id=i", "service.name=etcd"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_variable_never_leads_to_plaintext_or_an_unverified_collector() {
    let dir = TempDir::new("spans-bad-tls");
    let ca = TestCa::new(dir.path(), "ca");
    let other_ca = TestCa::new(dir.path(), "other").file();
    let missing = dir.join("missing").display().to_string();
    let client = ca.issue(&CertSpec::client("client", "client"));
    let key = client.key.to_str().unwrap();

    for (mut collector, name, file, log) in [
        (Collector::start().await, "CERTIFICATE", &*missing, "tracing is off"),
        (Collector::start().await, "TRACES_CERTIFICATE", key, "tracing is off"),
        (Collector::start().await, "CLIENT_KEY", key, "tracing is off"),
        (Collector::start().await, "CERTIFICATE", &ca.file(), "failed to export"),
        (tls_collector(&ca).await, "CERTIFICATE", &other_ca, "unknown authority"),
    ] {
        let launch = collector.launch(&oxetcd_binary(), &dir.join("data"), SHORT_DELAY, &[]);
        let server = with_otel(launch, &[(&format!("EXPORTER_OTLP_{name}"), file)]).start();
        put(&server, Some(SAMPLED)).await;

        assert!(server.wait_for_log(log, TIMEOUT), "{name}: {}", server.log());
        server.stop();
        assert!(collector.exports.try_recv().is_err(), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unusual_otel_variables_do_not_prevent_the_export() {
    let dir = TempDir::new("spans-variables");
    let mut collector = Collector::start().await;
    let variables = [
        ("EXPORTER_OTLP_HEADERS", "a=%,b c=d,e-bin=!,f,g=%0A,h=é"),
        ("EXPORTER_OTLP_COMPRESSION", "gzip"),
        ("EXPORTER_OTLP_TRACES_COMPRESSION", "brotli"),
        ("EXPORTER_OTLP_PROTOCOL", "http/protobuf"),
        ("EXPORTER_OTLP_ENDPOINT", "not a URL"),
        ("EXPORTER_OTLP_TIMEOUT", "0"),
        ("EXPORTER_OTLP_TRACES_TIMEOUT", "10s"),
        ("BSP_MAX_QUEUE_SIZE", "1000000000"),
        ("BSP_MAX_EXPORT_BATCH_SIZE", "0"),
        ("BSP_EXPORT_TIMEOUT", "-1"),
        ("TRACES_SAMPLER", "unknown"),
        ("SPAN_ATTRIBUTE_COUNT_LIMIT", "-1"),
    ];

    let launch = collector.launch(&oxetcd_binary(), &dir.join("data"), "0", &[]);
    let server = with_otel(launch, &variables).start();
    put(&server, Some(SAMPLED)).await;

    assert_eq!(collector.calls(1).await[0].name, "etcdserverpb.KV/Put");
    assert!(server.wait_for_log("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", TIMEOUT), "{}", server.log());
}
