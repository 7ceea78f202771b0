//! Hides a member from ordinary HTTP/2 clients and from proxies until it has caught up.
//!
//! clientv3 uses every endpoint that sends the HTTP/2 preface, and a proxy every one that completes
//! the TLS handshake, whatever its calls return. Both therefore wait, as they do in Go etcd. HTTP/1
//! passes, for probes. So does a client that offers [`DIAGNOSIS_PROTOCOL`] and then announces
//! [`DIAGNOSIS_WINDOW_BYTES`]. That grants no permission.

use crate::call::settings::Protocols;
use crate::http2::frames::{Frame, PREFACE};
use crate::member_api::until_visibility;
use bytes::BufMut as _;
use oxetcd_net::{BoxedIo, DIAGNOSIS_PROTOCOL, DIAGNOSIS_WINDOW_BYTES};
use std::io::Cursor;
use std::time::Duration;
use tokio::io::AsyncReadExt as _;
use tokio::sync::watch;
use tokio::time::timeout;

/// Time after which a held connection is closed, so that a client behind a proxy gets another
/// member. It is not shorter, because each close lengthens a gRPC client's pause between attempts.
const HOLD_MAX: Duration = Duration::from_secs(10);

/// Number of bytes that are read from a waiting client, in order to notice that it has left.
const RECEIVED_MAX: usize = 4096;
/// The ID of `SETTINGS_INITIAL_WINDOW_SIZE`, which is followed by its value.
const WINDOW_SETTING: [u8; 2] = [0, 4];

/// Decides when one connection to a port that serves gRPC may proceed.
pub(crate) struct Gate {
    pub visibility: watch::Receiver<bool>,
    protocols: Protocols,
    /// Whether the client has offered HTTP/2, but gets HTTP/1 because of the wait.
    pub is_downgraded: bool,
}

impl Gate {
    pub fn new(visibility: watch::Receiver<bool>, protocols: Protocols) -> Gate {
        Gate { visibility, protocols, is_downgraded: false }
    }

    fn is_hidden(&self) -> bool {
        !*self.visibility.borrow()
    }

    /// Waits until a ClientHello may get its response. Returns `false` if that takes too long.
    pub async fn admit_hello(&mut self, offers: impl Fn(&str) -> bool) -> bool {
        if !self.is_hidden() || !offers("h2") || offers(DIAGNOSIS_PROTOCOL) {
            return true;
        }

        // HTTPS probes offer both versions of HTTP.
        self.is_downgraded = offers("http/1.1") && self.protocols == Protocols::All;
        self.is_downgraded
            || timeout(HOLD_MAX, until_visibility(&mut self.visibility, true)).await.is_ok()
    }

    /// Returns whether [`Gate::admit`] must see the connection after its handshake.
    pub fn is_closed(&self) -> bool {
        self.is_hidden() || self.is_downgraded
    }

    /// Returns `io` once the member is visible or the client may pass. Returns `None` if the client
    /// leaves, or must connect again.
    pub async fn admit(&mut self, mut io: BoxedIo) -> Option<BoxedIo> {
        let mut received = Vec::new();
        let identified = async {
            while !may_pass(&received) {
                let space = RECEIVED_MAX - received.len();
                if space == 0 {
                    std::future::pending::<()>().await;
                }
                let mut limited = (&mut received).limit(space);
                io.read_buf(&mut limited).await.ok().filter(|len| *len > 0)?;
            }
            Some(())
        };

        tokio::select! {
            biased;
            identified = identified => identified?,
            () = until_visibility(&mut self.visibility, true) => {
                // A proxy would send its next gRPC call over this idle HTTP/1 connection.
                if self.is_downgraded {
                    return None;
                }
            }
            () = tokio::time::sleep(HOLD_MAX) => return None,
        }

        let (reader, writer) = tokio::io::split(io);
        Some(Box::new(tokio::io::join(Cursor::new(received).chain(reader), writer)))
    }
}

/// Returns whether the first bytes of a connection show that it need not wait.
fn may_pass(received: &[u8]) -> bool {
    let Some(frame) = received.strip_prefix(PREFACE) else { return !PREFACE.starts_with(received) };

    // The first frame holds the client's settings.
    let Some((header, rest)) = frame.split_first_chunk() else { return false };
    let len = Frame::parse(header).len;
    let (settings, _) = rest.get(..len).unwrap_or_default().as_chunks::<6>();
    settings
        .iter()
        .any(|s| s[..2] == WINDOW_SETTING && s[2..] == DIAGNOSIS_WINDOW_BYTES.to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use tokio::io::AsyncWriteExt as _;

    fn hidden(protocols: Protocols) -> (watch::Sender<bool>, Gate) {
        let (sender, receiver) = watch::channel(false);
        (sender, Gate::new(receiver, protocols))
    }

    fn preface(window: u32) -> Vec<u8> {
        let header = [0, 0, 12, 4, 0, 0, 0, 0, 0];
        let no_push = [0, 2, 0, 0, 0, 0];
        [&PREFACE[..], &header, &no_push, &WINDOW_SETTING, &window.to_be_bytes()].concat()
    }

    #[test]
    fn only_http1_and_a_whole_announcement_pass() {
        let announced = preface(DIAGNOSIS_WINDOW_BYTES);
        assert!(may_pass(&announced) && may_pass(b"G") && may_pass(b"PO"));

        assert!(!may_pass(&preface(1 << 20)));
        assert!((0..announced.len()).all(|len| !may_pass(&announced[..len])));
    }

    #[tokio::test]
    async fn waiting_client_loses_no_bytes_and_may_leave() {
        let sent = [preface(1 << 20), vec![7; 2 * RECEIVED_MAX]].concat();
        let (mut client, server) = tokio::io::duplex(1 << 20);
        client.write_all(&sent).await.unwrap();
        drop(client);

        let (visibility, mut gate) = hidden(Protocols::All);
        let mut admitted = Box::pin(gate.admit(Box::new(server)));
        assert!((&mut admitted).now_or_never().is_none());
        visibility.send_replace(true);

        let mut read = Vec::new();
        admitted.await.unwrap().read_to_end(&mut read).await.unwrap();
        assert_eq!(read, sent);

        let (_, server) = tokio::io::duplex(1);
        let (_visibility, mut gate) = hidden(Protocols::All);
        assert!(matches!(gate.admit(Box::new(server)).now_or_never(), Some(None)));
    }

    #[tokio::test(start_paused = true)]
    async fn hello_is_held_only_if_it_can_only_be_for_grpc() {
        for (protocols, offered, passes, is_downgraded) in [
            (Protocols::All, &["h2"][..], false, false),
            (Protocols::All, &["grpc-exp", "h2"], false, false),
            (Protocols::Grpc, &["h2", "http/1.1"], false, false),
            (Protocols::All, &["h2", "http/1.1"], true, true),
            (Protocols::All, &["http/1.1"], true, false),
            (Protocols::All, &[], true, false),
            (Protocols::Grpc, &["h2", DIAGNOSIS_PROTOCOL], true, false),
        ] {
            let (_visibility, mut gate) = hidden(protocols);
            let started = tokio::time::Instant::now();

            assert_eq!(gate.admit_hello(|name| offered.contains(&name)).await, passes);
            assert_eq!(gate.is_downgraded, is_downgraded, "{offered:?}");
            assert_eq!(started.elapsed(), if passes { Duration::ZERO } else { HOLD_MAX });
        }
    }

    #[tokio::test]
    async fn end_of_the_wait_releases_a_hello_and_closes_an_idle_downgraded_connection() {
        let (visibility, mut gate) = hidden(Protocols::All);
        let mut downgraded = Gate::new(visibility.subscribe(), Protocols::All);
        assert!(downgraded.admit_hello(|name| name != DIAGNOSIS_PROTOCOL).await);
        let mut held = Box::pin(gate.admit_hello(|name| name == "h2"));
        assert!((&mut held).now_or_never().is_none());

        visibility.send_replace(true);
        assert!(held.await);

        let (_client, server) = tokio::io::duplex(1);
        assert!(downgraded.is_closed());
        assert!(matches!(downgraded.admit(Box::new(server)).now_or_never(), Some(None)));
    }
}
