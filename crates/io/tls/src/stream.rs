//! An established TLS connection, which lasts only until the other side's certificate is revoked.

use crate::errors::format_error;
use crate::store::CertStore;
use crate::verify::VerifyDetails;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// An encrypted connection. All its I/O fails once the revocation list with which it was verified
/// gains a certificate that the other side has presented.
///
/// Its errors use Go's messages, because in TLS 1.3 a rejected client certificate is reported only
/// on the first read.
pub struct Stream<T> {
    pub(crate) inner: T,
    revocation: Revocation,
}

enum Revocation {
    /// There is no list, or the other side has presented no certificate.
    Impossible,
    /// The future completes with the error message.
    Awaited(Pin<Box<dyn Future<Output = String> + Send + Sync>>),
    Revoked(String),
}

impl<T> Stream<T> {
    /// Wraps a connection whose handshake with the files of `store` has yielded `details`.
    pub(crate) fn new(inner: T, store: &CertStore, details: VerifyDetails) -> Stream<T> {
        let list = store.settings().crl.clone();
        let name = match details.peer_cert {
            Some(certificate) if !list.is_empty() => certificate.names.primary().to_owned(),
            _ => return Stream { inner, revocation: Revocation::Impossible },
        };

        let revoked = store.revocation(details.serials);
        let logged = async move {
            let error = revoked.await;
            tracing::warn!(
                "cert-name" = name,
                "crl-file" = list,
                error,
                "closing a connection whose certificate has been revoked"
            );
            error
        };
        Stream { inner, revocation: Revocation::Awaited(Box::pin(logged)) }
    }
}

impl<T: Unpin> Stream<T> {
    /// Polls `operation`, unless the certificate has been revoked. A revocation wakes the task.
    fn poll<R>(
        &mut self,
        cx: &mut Context<'_>,
        operation: impl FnOnce(Pin<&mut T>, &mut Context<'_>) -> Poll<io::Result<R>>,
    ) -> Poll<io::Result<R>> {
        if let Revocation::Awaited(revoked) = &mut self.revocation
            && let Poll::Ready(error) = revoked.as_mut().poll(cx)
        {
            self.revocation = Revocation::Revoked(error);
        }
        if let Revocation::Revoked(error) = &self.revocation {
            return Poll::Ready(Err(io::Error::other(error.clone())));
        }

        operation(Pin::new(&mut self.inner), cx).map_err(|e| {
            let is_tls_error = e.get_ref().is_some_and(|inner| inner.is::<rustls::Error>());
            if is_tls_error { io::Error::new(e.kind(), format_error(&e)) } else { e }
        })
    }
}

impl<T: std::fmt::Debug> std::fmt::Debug for Stream<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.inner.fmt(f)
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Stream<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().poll(cx, |inner, cx| inner.poll_read(cx, buffer))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Stream<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll(cx, |inner, cx| inner.poll_write(cx, bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll(cx, T::poll_flush)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll(cx, T::poll_shutdown)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll(cx, |inner, cx| inner.poll_write_vectored(cx, parts))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }
}
