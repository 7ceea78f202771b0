//! Per-RPC helpers for the gRPC proxy: request metadata, deadlines and unary calls.

use super::memory::{ReadAdmission, WriteAdmission};
use super::response::{self, Outgoing};
use super::upstreams::{ResponseSize, Route, Upstreams};
use api::wire::Message;
use client::{Admission, Client};
use grpc::memory::EXEMPT_BYTES;
use grpc::{Owner, RequestReader};
use http::{Request, Response};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

/// Maximum request size in bytes. This is grpc-go's default, which Go etcd's proxy does not change.
pub const REQUEST_MAX: usize = 4 << 20;

/// The metadata of a client RPC that is forwarded to the cluster.
#[derive(Clone)]
pub struct CallContext {
    pub token: Option<String>,
    pub leader_required: bool,
    /// The client's connection.
    pub owner: Owner,
    deadline: Option<Instant>,
    upstreams: Arc<Upstreams>,
    /// Set by [`CallContext::routed`].
    route: Option<Arc<Route>>,
    /// Reserves memory for the call's response, if it is unary.
    admission: Option<Arc<dyn Admission>>,
}

api::debug_without_secrets!(CallContext { leader_required, deadline });

impl CallContext {
    /// Extracts the context from the request headers.
    ///
    /// # Errors
    /// Fails if `grpc-timeout` is malformed or zero.
    pub fn of(request: &Request<Body>, upstreams: Arc<Upstreams>) -> Result<CallContext, Status> {
        let headers = request.headers();
        let timeout = grpc::parse_grpc_timeout(headers.get("grpc-timeout"))
            .map_err(|reason| Status::internal(format!("malformed grpc-timeout: {reason}")))?;
        if timeout == Some(Duration::ZERO) {
            return Err(deadline_exceeded());
        }
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));

        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let credentials = text("token").or(text("authorization"));
        let token =
            credentials.map(grpc::bare_token).filter(|token| !token.is_empty()).map(str::to_owned);
        let leader_required = text("hasleader") == Some("true");

        let owner = Owner::of(request);
        Ok(CallContext {
            token,
            leader_required,
            owner,
            deadline,
            upstreams,
            route: None,
            admission: None,
        })
    }

    /// Chooses the upstream for a response of at most `keys_max` keys. The call counts as in flight
    /// until all clones of the result are dropped.
    pub fn routed(self, keys_max: u64) -> CallContext {
        let route = self.upstreams.route(&self.owner, keys_max);
        CallContext { route: Some(Arc::new(route)), ..self }
    }

    /// Returns a client that uses the caller's token, leader requirement, deadline and memory.
    pub fn upstream_client(&self) -> Client {
        let upstream = self.route.as_ref().map_or(&self.upstreams.light, |route| &route.client);

        let mut client = upstream.with_token(self.token.clone());
        if self.leader_required {
            client = client.with_leader_required();
        }
        if let Some(deadline) = self.deadline {
            client = client.with_timeout(deadline.saturating_duration_since(Instant::now()));
        }
        if let Some(admission) = &self.admission {
            client = client.with_admission(admission.clone());
        }
        client
    }

    /// Reserves memory for a response of `bytes` that may have come from a cache instead of the
    /// cluster.
    ///
    /// # Errors
    /// As [`Admission::admit`].
    pub fn admit(&self, bytes: usize) -> Result<(), Status> {
        let Some(admission) = &self.admission else { return Ok(()) };
        admission.admit(bytes)
    }

    /// Runs `future`.
    ///
    /// # Errors
    /// Fails at the call's deadline.
    pub async fn until_deadline<T>(&self, future: impl Future<Output = T>) -> Result<T, Status> {
        let Some(deadline) = self.deadline else { return Ok(future.await) };
        tokio::time::timeout_at(deadline, future).await.map_err(|_| deadline_exceeded())
    }
}

fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// A unary RPC whose request has arrived.
pub struct UnaryCall<Q> {
    pub request: Q,
    context: CallContext,
    /// Counts the request against the memory budget until the response is ready.
    reader: RequestReader,
}

impl<Q: Message + Clone + ResponseSize> UnaryCall<Q> {
    /// Receives and decodes the request.
    ///
    /// # Errors
    /// As [`RequestReader::single`].
    pub async fn receive(context: CallContext, request: Request<Body>) -> Result<Self, Status> {
        let mut reader = RequestReader::new(request, REQUEST_MAX)?;
        let request: Q = reader.single().await?;
        let context = context.routed(request.keys_max());
        Ok(UnaryCall { request, context, reader })
    }

    /// Serves a call that may be repeated. If there is no memory for the response, `handler` runs
    /// again once there is.
    pub async fn read<R: Message, F: Future<Output = Result<R, Status>>>(
        self,
        handler: impl Fn(CallContext, Q) -> F,
    ) -> Result<Response<Body>, Status> {
        let handler = |context, request| {
            let response = handler(context, request);
            async { response.await.map(Outgoing::from) }
        };
        self.read_outgoing(handler).await
    }

    /// Like [`UnaryCall::read`], for a response that may already be encoded.
    pub async fn read_outgoing<R: Message, F: Future<Output = Result<Outgoing<R>, Status>>>(
        self,
        handler: impl Fn(CallContext, Q) -> F,
    ) -> Result<Response<Body>, Status> {
        let admission = ReadAdmission::new(&self.context.owner, EXEMPT_BYTES);
        let context = CallContext { admission: Some(admission.clone()), ..self.context };

        let message = loop {
            let attempt = async {
                let message = Box::pin(handler(context.clone(), self.request.clone())).await?;
                context.admit(message.encoded_len())?;
                Ok::<_, Status>(message)
            };
            match attempt.await {
                Ok(message) => break message,
                Err(_) if admission.was_refused() => {}
                Err(status) => return Err(status),
            }
            context.until_deadline(admission.wait_for_memory()).await??;
        };

        response::unary(message, admission.take(), self.reader.is_gzip())
    }

    /// Serves a call that must not be repeated. If there is no memory for the response, the
    /// connection is closed.
    pub async fn write<R: Message, F: Future<Output = Result<R, Status>>>(
        self,
        handler: impl FnOnce(CallContext, Q) -> F,
    ) -> Result<Response<Body>, Status> {
        let admission = WriteAdmission::new(&self.context.owner);
        let context = CallContext { admission: Some(admission.clone()), ..self.context };
        let message = Box::pin(handler(context, self.request)).await?;

        response::unary(Outgoing::from(message), admission.take(), self.reader.is_gzip())
    }
}
