//! The metrics of `backup upload`.

use archive::upload::Status;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper_util::rt::{TokioIo, TokioTimer};
use metrics::BackupStats;
use parking_lot::Mutex;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

/// Maximum number of open connections. Further ones wait.
const CONNECTIONS_MAX: usize = 16;
/// Pause after a failed `accept`, which usually means that no file descriptor is free.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// How long a status counts as current. A running uploader reports many times per second.
const STATUS_LIFETIME: Duration = Duration::from_secs(1);

/// The status of the uploaders that one process runs in turn, one for each timeline.
pub struct Tracker(Mutex<State>);

struct State {
    latest: Status,
    reported: Instant,
    /// When all changes were last known to be restorable.
    complete: Instant,
    /// The counters of all uploaders, and the failed requests to the cluster.
    totals: BackupStats,
}

impl Tracker {
    pub fn new() -> Tracker {
        let now = Instant::now();
        let totals = BackupStats::default();
        Tracker(Mutex::new(State {
            latest: Status::default(),
            reported: now,
            complete: now,
            totals,
        }))
    }

    pub fn set_status(&self, status: Status) {
        let state = &mut *self.0.lock();

        // A new uploader starts its counters at zero.
        let growth = |new: u64, old: u64| new.checked_sub(old).unwrap_or(new);
        state.totals.uploaded_bytes += growth(status.uploaded_bytes, state.latest.uploaded_bytes);
        state.totals.failures += growth(status.failures, state.latest.failures);
        state.totals.damaged_objects +=
            growth(status.damaged_objects, state.latest.damaged_objects);

        state.latest = status;
        state.reported = Instant::now();
        if status.restorable.is_some() {
            let complete = state.reported.checked_sub(Duration::from_millis(status.age_ms));
            state.complete = state.complete.max(complete.unwrap_or(state.complete));
        }
    }

    /// Counts a failed request to the cluster.
    pub fn count_failure(&self) {
        self.0.lock().totals.failures += 1;
    }

    fn stats(&self) -> BackupStats {
        let state = self.0.lock();
        let is_current = state.reported.elapsed() < STATUS_LIFETIME;
        let restorable = if is_current { state.latest.restorable } else { None };

        let age = match restorable {
            Some(_) => Duration::from_millis(state.latest.age_ms),
            None => state.complete.elapsed(),
        };
        BackupStats {
            age,
            revision: restorable.map_or(0, |object| object.end.revision.0),
            has_conflict: state.latest.has_conflict,
            ..state.totals
        }
    }
}

/// Serves `/metrics` until the process exits.
pub async fn serve(tracker: Arc<Tracker>, listener: TcpListener) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));

    while let Ok(slot) = slots.clone().acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };

        let tracker = tracker.clone();
        let service = hyper::service::service_fn(move |request| {
            std::future::ready(Ok::<_, Infallible>(respond(&tracker, &request).map(Full::new)))
        });

        // The timer enables hyper's timeout for request headers.
        let mut builder = hyper::server::conn::http1::Builder::new();
        builder.timer(TokioTimer::new()).keep_alive(false);
        let connection = builder.serve_connection(TokioIo::new(stream), service);
        tokio::spawn(async move {
            let _slot = slot;
            let _ = connection.await;
        });
    }
}

fn respond<B>(tracker: &Tracker, request: &Request<B>) -> Response<bytes::Bytes> {
    let (status, text) = match request.uri().path() {
        "/metrics" => match metrics::scrape_backup(&tracker.stats(), request.headers()) {
            Ok(response) => return response,
            Err(reason) => (StatusCode::INTERNAL_SERVER_ERROR, reason),
        },
        _ => (StatusCode::NOT_FOUND, "404 page not found\n".to_owned()),
    };

    let mut response = Response::new(text.into());
    *response.status_mut() = status;
    response
}
