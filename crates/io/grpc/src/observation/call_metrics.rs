//! Reports the progress of a call to the metrics and to its tracing span.

use crate::observation::call_user::CallUser;
use crate::observation::spans::{CallTracer, Span, SpanOrigin};
use crate::observation::usage::UsageMeter;
use metrics::CallRecorder;
use std::sync::Arc;
use tonic::{Code, Status};

/// The metrics and the span of one call. A call that is dropped before it ends counts as canceled.
#[derive(Debug)]
pub(crate) struct CallMetrics {
    pub recorder: CallRecorder,
    /// Boxed to keep the call's future small, because most calls have none.
    observers: Option<Box<Observers>>,
}

#[derive(Debug, Default)]
struct Observers {
    span: Option<Arc<dyn Span>>,
    meter: Option<UsageMeter>,
    user: Option<CallUser>,
}

impl CallMetrics {
    /// Records the start of a call to the method at `index` in the method table. Returns `None` if
    /// the index is out of range.
    pub fn begin(index: usize) -> Option<CallMetrics> {
        Some(CallMetrics { recorder: CallRecorder::begin(index)?, observers: None })
    }

    /// Starts the call's span, if `tracer` samples it.
    pub fn start_span(&mut self, tracer: &dyn CallTracer, origin: &SpanOrigin<'_>) {
        let name = self.recorder.method();
        if let Some(span) = tracer.begin(name.service, name.method, origin) {
            self.observers.get_or_insert_default().span = Some(span);
        }
    }

    /// Counts the call's traffic for the Usage service.
    pub fn set_meter(&mut self, meter: UsageMeter) {
        self.observers.get_or_insert_default().meter = Some(meter);
    }

    /// Keeps the call's user, in case the call is slow and must be logged.
    pub fn set_user(&mut self, user: CallUser) {
        self.observers.get_or_insert_default().user = Some(user);
    }

    pub fn user(&self) -> Option<&str> {
        self.observers.as_ref()?.user.as_ref()?.name()
    }

    pub fn meter(&mut self) -> Option<&mut UsageMeter> {
        self.observers.as_mut()?.meter.as_mut()
    }

    /// Returns the client's name, if the call has a meter.
    pub fn client(&self) -> Option<&str> {
        Some(&self.observers.as_ref()?.meter.as_ref()?.client)
    }

    /// Records that `messages` messages with a total size of `bytes` were sent.
    pub fn sent(&mut self, messages: u64, bytes: u64) {
        self.recorder.sent(messages, bytes);
        if let Some(meter) = self.meter() {
            meter.sent(bytes);
        }
    }

    /// Returns the span of the call, if it is sampled.
    pub fn span(&self) -> Option<Arc<dyn Span>> {
        self.observers.as_ref()?.span.clone()
    }

    /// Counts an error response as a sent message, as Go etcd does.
    pub fn sent_error(&self) {
        self.recorder.sent(1, 0);
    }

    /// Records that the call ended with an error.
    pub fn fail(&mut self, err: &Status) {
        self.end(err.code(), err.message());
    }

    /// Records that the call ended with `code` and `message`.
    pub fn end(&mut self, code: Code, message: &str) {
        self.recorder.end(code);

        let span = self.observers.as_mut().and_then(|observers| observers.span.take());
        if let Some(span) = span {
            span.end(code, message);
        }
    }
}

impl Drop for CallMetrics {
    fn drop(&mut self) {
        self.end(Code::Cancelled, "");
    }
}
