//! The HTTP client of the cloud providers, which times out on a lack of progress.
//!
//! `object_store` limits the duration of a whole request, so a large one never finishes on a slow
//! link. Here, the kernel ends a connection whose peer accepts no data for 30 s, because reqwest
//! sets `TCP_USER_TIMEOUT`. This module limits the waits for a response and for each of its parts.

use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, StreamBody};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService, ReqwestConnector,
};
use object_store::{Certificate, ClientOptions};
use std::io;
use std::time::Duration;
use tokio::time::timeout;

/// Time without progress after which a request fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The lowest rate at which a request's body is expected to leave the buffers on its way, in bytes
/// per second. The response cannot begin before that.
const MIN_UPLOAD_RATE: u64 = 16 << 10;

/// Creates the clients.
#[derive(Debug)]
pub struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let mut options = options.clone().with_timeout_disabled();

        // Fall back to Mozilla's CAs on a system without any, such as our container image.
        let client = ReqwestConnector::default().connect(&options).or_else(|_| {
            for der in webpki_root_certs::TLS_SERVER_ROOT_CERTS {
                options = options.clone().with_root_certificate(Certificate::from_der(der)?);
            }
            ReqwestConnector::default().connect(&options)
        })?;
        Ok(HttpClient::new(Supervised(client)))
    }
}

#[derive(Debug)]
struct Supervised(HttpClient);

#[async_trait::async_trait]
impl HttpService for Supervised {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let sending = Duration::from_secs(request.body().content_length() as u64 / MIN_UPLOAD_RATE);
        let response = timeout(STALL_TIMEOUT + sending, self.0.execute(request)).await;
        let response = response.map_err(|_| stalled())??;

        Ok(response.map(|body| {
            let frames = stream::try_unfold(body, async |mut body| {
                let frame = timeout(STALL_TIMEOUT, body.frame()).await.map_err(|_| stalled())?;
                Ok::<_, HttpError>(frame.transpose()?.map(|frame| (frame, body)))
            });
            HttpResponseBody::new(StreamBody::new(frames.fuse()))
        }))
    }
}

fn stalled() -> HttpError {
    let cause = io::Error::new(io::ErrorKind::TimedOut, "the request timed out without progress");
    HttpError::new(HttpErrorKind::Timeout, cause)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use tokio::time::sleep;

    /// Responds after `delay` with ten parts, and pauses before each.
    #[derive(Debug)]
    struct Slow {
        delay: Duration,
        pause: Duration,
    }

    #[async_trait::async_trait]
    impl HttpService for Slow {
        async fn call(&self, _: HttpRequest) -> Result<HttpResponse, HttpError> {
            sleep(self.delay).await;

            let pause = self.pause;
            let frames = stream::iter(0..10).then(move |_| async move {
                sleep(pause).await;
                Ok(http_body::Frame::data(Bytes::from_static(b"x")))
            });
            Ok(HttpResponse::new(HttpResponseBody::new(StreamBody::new(frames))))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_lack_of_progress_times_out() {
        for (sent, delay_s, pause_s, succeeds) in [
            (8 << 20, 300, 0, true),
            (8 << 20, 3600, 0, false),
            (0, 31, 0, false),
            (0, 0, 29, true),
            (0, 0, 31, false),
        ] {
            let [delay, pause] = [delay_s, pause_s].map(Duration::from_secs);
            let client = Supervised(HttpClient::new(Slow { delay, pause }));

            let request = HttpRequest::new(vec![0; sent].into());
            let body = async { client.call(request).await?.into_body().bytes().await }.await;
            assert_eq!(body.is_ok(), succeeds, "{sent} bytes, {delay:?}, {pause:?}");
        }
    }
}
