//! Classifies failed attempts: whether the server or the transport failed, and whether the request
//! may have been applied.

use crate::cause::Cause;
use crate::dial::{Connection, ConnectionClosed};
use std::error::Error;
use std::sync::Arc;
use tonic::{Code, Status};

/// A failed attempt of a call.
#[derive(Debug)]
pub struct AttemptError {
    pub status: Status,
    /// The connection used, or `None` if none could be established.
    pub conn: Option<Arc<Connection>>,
    pub ending: Ending,
}

/// How an attempt failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// It is certain that no server processed the request, which makes even a write safe to resend.
    Unsent,
    /// The member cannot serve the request, and it is safe to send it to another.
    Redirected,
    /// The client's deadline expired while it waited for the response.
    TimedOut,
    /// The server returned an error, or the connection broke.
    Failed,
}

impl AttemptError {
    /// Creates the error for an attempt that got no connection.
    pub fn unconnected(status: Status) -> AttemptError {
        AttemptError { status, conn: None, ending: Ending::Unsent }
    }
}

impl From<AttemptError> for crate::Error {
    fn from(failed: AttemptError) -> crate::Error {
        match failed.ending {
            Ending::TimedOut => crate::Error::TIMED_OUT,
            Ending::Unsent if failed.status.code() == Code::DeadlineExceeded => {
                crate::Error::DeadlineExceeded { was_sent: false }
            }
            _ => failed.status.into(),
        }
    }
}

/// Converts a tonic status to the one that grpc-go would return, and derives its cause. A status
/// produced by the transport means that the connection broke, so the connection is marked as lost
/// and the status becomes `Unavailable`.
pub fn classify(status: Status, conn: &Connection, request_bytes: usize) -> (Status, Cause) {
    let rejected = |status: Status| {
        let code = status.code();
        let message = status.message().to_owned();
        let cause = match code {
            Code::DeadlineExceeded => Cause::NoResponse,
            _ => Cause::Rejected { code, message, request_bytes },
        };
        (status, cause)
    };

    if let Some(sizes) = too_large(status.message()) {
        return rejected(Status::resource_exhausted(format!(
            "grpc: received message larger than max {sizes}"
        )));
    }

    // Only a status produced by the transport has a source.
    if status.source().is_none() {
        return rejected(status);
    }

    conn.mark_lost();
    let cause = Cause::Broken(status.message().to_owned());
    (Status::unavailable(format!("error reading from server: {}", status.message())), cause)
}

/// Extracts the sizes from tonic's error for an oversized response, in grpc-go's format:
/// `(28 vs. 10)`.
fn too_large(message: &str) -> Option<String> {
    let rest = message.strip_prefix("Error, decoded message length too large: found ")?;
    let (size, rest) = rest.split_once(" bytes, the limit is: ")?;
    let limit = rest.strip_suffix(" bytes")?;
    Some(format!("({size} vs. {limit})"))
}

/// Returns whether the error proves that the request was never sent or never processed. Returns
/// `false` when in doubt.
pub fn is_unsent(status: &Status) -> bool {
    std::iter::successors(status.source(), |&error| error.source()).any(|error| {
        // The connection closed before the request was submitted.
        error.is::<ConnectionClosed>()
            // The connection closed while the request was still queued.
            || error.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_canceled)
            || error.downcast_ref::<h2::Error>().is_some_and(is_refused)
    })
}

/// Returns whether the server did not process the request, because it refused the HTTP/2 stream or
/// sent a GOAWAY whose last stream ID is below this stream's (RFC 9113, section 8.7). A stream that
/// the server may have processed fails with a closed connection instead.
fn is_refused(error: &h2::Error) -> bool {
    error.is_remote() && (error.is_go_away() || error.reason() == Some(h2::Reason::REFUSED_STREAM))
}
