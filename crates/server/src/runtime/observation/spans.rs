//! Exports RPC spans to an OpenTelemetry collector over OTLP/gRPC, as Go etcd does with
//! `--enable-distributed-tracing`. Sampling follows the parent trace if there is one, and otherwise
//! `--distributed-tracing-sampling-rate`. The connection uses TLS if the environment names a
//! certificate.
//!
//! ```text
//! RPC ─► queue (2048 spans, excess dropped) ─► SDK thread (every 5 s or 512 spans) ─► collector
//! ```
//!
//! Spans contain keys, but no values or credentials.

mod environment;

use crate::config::Config;
use environment::Environment;
use grpc::{Attribute, CallTracer, Span, SpanOrigin};
use hyper_util::rt::TokioIo;
use member::Fatal;
use opentelemetry::propagation::{Extractor, TextMapPropagator as _};
use opentelemetry::trace::{
    Span as _, SpanBuilder, SpanKind, Status, TraceContextExt as _, Tracer as _,
    TracerProvider as _,
};
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _, WithTonicConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{self as sdk, Sampler, SdkTracer, SdkTracerProvider, SpanData};
use rafthttp::BoxedIo;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::oneshot;
use tonic::Code;
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::Endpoint;
use tracing::{debug, error, info, warn};

/// Denominator of the sampling rate, which is given in spans per million.
const MILLION: f64 = 1_000_000.0;
/// Maximum characters of a status message in a span, because a message may quote a request header
/// of any size.
const MESSAGE_MAX: usize = 1024;
/// How long shutdown waits for the remaining spans to be exported.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// The connection to the OpenTelemetry collector. Dropping it flushes the remaining spans.
pub struct Collector {
    provider: SdkTracerProvider,
    tracer: Arc<Recorder>,
    /// Dropping this stops the thread that drives the collector connection.
    shutdown: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Collector {
    /// Creates the span exporter if tracing is enabled. It connects on the first export.
    ///
    /// A certificate that cannot be used turns tracing off. Go etcd starts too, but then exports
    /// the keys unencrypted.
    ///
    /// # Errors
    /// The collector address is invalid, or the thread could not be spawned.
    pub fn from_config(config: &Config) -> Result<Option<Collector>, Fatal> {
        if !config.enable_distributed_tracing {
            return Ok(None);
        }

        let environment = Environment::of_process();
        let tls = match environment.tls() {
            Ok(tls) => tls.map(Arc::new),
            Err(error) => {
                error!(error, "tracing is off; fix the OTEL_EXPORTER_OTLP_* TLS files and restart");
                return Ok(None);
            }
        };

        let address = &config.distributed_tracing_address;
        let failed = |reason: String| {
            Fatal::Config(format!("--distributed-tracing-address={address}: {reason}"))
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|e| failed(e.to_string()))?;

        // Create the exporter, whose connection belongs to `runtime`.
        let exporter = {
            let _entered = runtime.enter();
            let endpoint = Endpoint::from_shared(format!("http://{address}"))
                .map_err(|e| failed(e.to_string()))?;

            // The dialer adds TLS, so only the requests have the scheme `https`.
            let scheme = if tls.is_some() { "https" } else { "http" };
            let origin = http::Uri::try_from(format!("{scheme}://{address}"))
                .map_err(|e| failed(e.to_string()))?;

            let timeout = environment.export_timeout();
            let endpoint = endpoint.origin(origin).timeout(timeout).connect_timeout(timeout);
            SpanExporter::builder()
                .with_tonic()
                .with_timeout(timeout)
                .with_channel(endpoint.connect_with_connector_lazy(Dialer { tls }))
                .build()
        };
        let exporter = LoggingExporter {
            inner: exporter.map_err(|e| failed(e.to_string()))?,
            failing: AtomicBool::new(false),
        };

        // Drive that runtime on a thread, which exits when the shutdown sender is dropped.
        let (shutdown, shutdown_rx) = oneshot::channel::<()>();
        let thread = crate::runtime::process::threads::spawn("spans", move || {
            runtime.block_on(async {
                let _ = shutdown_rx.await;
            })
        })?;

        // Create the tracer, which samples spans and exports them in batches.
        let root_sampler = sampler(config.distributed_tracing_sampling_rate);
        let batches =
            sdk::BatchSpanProcessor::builder(exporter).with_batch_config(environment.batches());
        let provider = SdkTracerProvider::builder()
            .with_span_processor(batches.build())
            .with_sampler(Sampler::ParentBased(Box::new(root_sampler)))
            .with_resource(resource(config, &environment))
            .build();
        let tracer = provider.tracer("oxetcd");

        debug!(
            address,
            "service-name" = config.distributed_tracing_service_name,
            "service-instance-id" = config.distributed_tracing_instance_id,
            "sampling-rate" = config.distributed_tracing_sampling_rate,
            "distributed tracing enabled"
        );
        info!("distributed tracing setup enabled");

        let child_tracer = Arc::new(provider.tracer("go.etcd.io/etcd"));
        let tracer =
            Arc::new(Recorder { tracer, child_tracer, propagator: TraceContextPropagator::new() });
        Ok(Some(Collector { provider, tracer, shutdown: Some(shutdown), thread: Some(thread) }))
    }

    /// Returns the tracer that creates RPC spans.
    pub fn spans(&self) -> Arc<dyn CallTracer> {
        self.tracer.clone()
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        if let Err(e) = self.provider.shutdown_with_timeout(SHUTDOWN_TIMEOUT) {
            warn!(error = %e, "failed to flush tracing spans at shutdown");
        }

        self.shutdown = None;
        let thread = self.thread.take();
        if let Some(thread) = thread
            && thread.join().is_err()
        {
            warn!("the span exporter thread panicked");
        }
    }
}

/// Opens connections to the OpenTelemetry collector as grpc-go does: through the proxy in
/// `HTTPS_PROXY` if one applies to the address, and to port 443 if the address has no port.
struct Dialer {
    tls: Option<Arc<tls::Client>>,
}

impl Service<http::Uri> for Dialer {
    type Response = TokioIo<BoxedIo>;
    type Error = io::Error;
    type Future = BoxFuture<Self::Response, io::Error>;

    fn poll_ready(&mut self, _: &mut std::task::Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: http::Uri) -> Self::Future {
        let host = uri.host().unwrap_or_default();
        let port = uri.port_u16().unwrap_or(443);
        let authority = format!("{host}:{port}");
        let host = gocompat::without_zone(host.trim_matches(['[', ']'])).to_owned();
        let tls = self.tls.clone();

        Box::pin(async move {
            let stream = client::connect_tcp(&authority).await?;
            stream.set_nodelay(true)?;

            let stream: BoxedIo = match tls {
                Some(tls) => Box::new(tls.connect(&host, stream).await.map_err(io::Error::other)?),
                None => Box::new(stream),
            };
            Ok(TokioIo::new(stream))
        })
    }
}

/// Returns the sampler for root spans. As in Go etcd, a rate of 0 records only spans whose parent
/// trace is sampled.
fn sampler(rate: i64) -> Sampler {
    match rate {
        0 => Sampler::AlwaysOff,
        rate => Sampler::TraceIdRatioBased(rate as f64 / MILLION),
    }
}

/// Describes this member. As in Go etcd, the flags override the environment.
fn resource(config: &Config, environment: &Environment) -> Resource {
    let name = KeyValue::new("service.name", config.distributed_tracing_service_name.clone());
    let id = &config.distributed_tracing_instance_id;
    let id = (!id.is_empty()).then(|| KeyValue::new("service.instance.id", id.clone()));

    Resource::builder_empty()
        .with_attributes(environment.resource_attributes())
        .with_attributes([name].into_iter().chain(id))
        .build()
}

/// Creates OpenTelemetry spans for RPCs.
#[derive(Debug)]
struct Recorder {
    tracer: SdkTracer,
    /// The tracer for spans nested inside an RPC's span. It uses Go etcd's instrumentation scope
    /// name, `go.etcd.io/etcd`, because trace queries may filter by it.
    child_tracer: Arc<SdkTracer>,
    propagator: TraceContextPropagator,
}

impl CallTracer for Recorder {
    fn begin(
        &self,
        service: &'static str,
        method: &'static str,
        origin: &SpanOrigin<'_>,
    ) -> Option<Arc<dyn Span>> {
        let parent = self.propagator.extract_with_context(&Context::new(), &Headers(origin));
        let name = format!("{service}/{method}");

        let server = origin.server.map(|server| {
            let host = server.ip().to_string();
            let port = i64::from(server.port());
            [KeyValue::new("server.address", host), KeyValue::new("server.port", port)]
        });
        let call =
            [KeyValue::new("rpc.method", name.clone()), KeyValue::new("rpc.system.name", "grpc")];
        let builder = SpanBuilder::from_name(name)
            .with_kind(SpanKind::Server)
            .with_attributes(call.into_iter().chain(server.into_iter().flatten()));

        let span = self.tracer.build_with_context(builder, &parent);
        if !span.is_recording() {
            return None;
        }
        Some(Arc::new(OpenSpan::new(span, &self.child_tracer)))
    }
}

/// The W3C trace context headers of a request.
struct Headers<'a>(&'a SpanOrigin<'a>);

impl Extractor for Headers<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        match key {
            "traceparent" => self.0.traceparent,
            "tracestate" => self.0.tracestate,
            _ => None,
        }
    }

    fn keys(&self) -> Vec<&str> {
        vec!["traceparent", "tracestate"]
    }
}

/// A span of the SDK that can be shared between tasks.
#[derive(Debug)]
struct OpenSpan {
    context: Context,
    child_tracer: Arc<SdkTracer>,
}

impl OpenSpan {
    fn new(span: sdk::Span, child_tracer: &Arc<SdkTracer>) -> OpenSpan {
        OpenSpan { context: Context::new().with_span(span), child_tracer: child_tracer.clone() }
    }
}

impl Span for OpenSpan {
    fn child(&self, name: &'static str) -> Box<dyn Span> {
        let span = self.child_tracer.start_with_context(name, &self.context);
        Box::new(OpenSpan::new(span, &self.child_tracer))
    }

    fn set(&self, name: &'static str, value: Attribute) {
        let attribute = match value {
            Attribute::Text(value) => KeyValue::new(name, value),
            Attribute::Int(value) => KeyValue::new(name, value),
            Attribute::Bool(value) => KeyValue::new(name, value),
        };
        self.context.span().set_attribute(attribute);
    }

    fn record_error(&self, message: &str) {
        let attributes = vec![KeyValue::new("exception.message", message.to_owned())];
        self.context.span().add_event("exception", attributes);
    }

    fn end(&self, code: Code, message: &str) {
        let span = self.context.span();
        span.set_attribute(KeyValue::new("rpc.response.status_code", code_name(code)));

        // Mark the span as failed only for server errors. The other codes indicate client errors.
        let is_server_error = matches!(
            code,
            Code::Unknown
                | Code::DeadlineExceeded
                | Code::Unimplemented
                | Code::Internal
                | Code::Unavailable
                | Code::DataLoss
        );
        if is_server_error {
            span.set_status(Status::error(format!("{message:.MESSAGE_MAX$}")));
        }

        span.end();
    }
}

/// Returns the canonical name of a gRPC status code.
fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

/// A span exporter that logs when exports start failing and when they recover.
#[derive(Debug)]
struct LoggingExporter {
    inner: SpanExporter,
    failing: AtomicBool,
}

impl sdk::SpanExporter for LoggingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans = batch.len();
        let outcome = self.inner.export(batch).await;

        let failed_before = self.failing.swap(outcome.is_err(), Ordering::Relaxed);
        match &outcome {
            Err(e) if !failed_before => {
                warn!(error = %e, spans, "failed to export tracing spans; dropping them")
            }
            Ok(()) if failed_before => info!("tracing span export recovered"),
            _ => {}
        }

        outcome
    }

    fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
        self.inner.shutdown()
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.inner.force_flush()
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.inner.set_resource(resource);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_and_sampler_follow_config() {
        assert!(Collector::from_config(&Config::default()).unwrap().is_none());

        let config = Config {
            distributed_tracing_service_name: "etcd-a".into(),
            distributed_tracing_instance_id: "m1".into(),
            ..Config::default()
        };
        let attributes = |config: &Config| {
            let mut all: Vec<_> = resource(config, &Environment::default())
                .iter()
                .map(|(key, value)| format!("{key}={value}"))
                .collect();
            all.sort();
            all
        };
        assert_eq!(attributes(&config), ["service.instance.id=m1", "service.name=etcd-a"]);
        assert_eq!(attributes(&Config::default()), ["service.name=etcd"]);

        assert!(matches!(sampler(0), Sampler::AlwaysOff));
        assert!(
            matches!(sampler(250_000), Sampler::TraceIdRatioBased(ratio) if (ratio - 0.25).abs() < 1e-9)
        );

        let bad = Config {
            enable_distributed_tracing: true,
            distributed_tracing_address: "a b".into(),
            ..Config::default()
        };
        let reason = Collector::from_config(&bad).err().unwrap().to_string();
        assert!(reason.contains("--distributed-tracing-address=a b: "), "{reason}");
    }
}
