//! The `ui` command, which serves the web console in `crates/cmd/etcdctl/ui`.
//!
//! ```text
//! browser ─► server (Host, Origin, token) ─► Action ─► cluster, keys, access ─► etcd
//! ```
//!
//! The page can do only what an [`Action`] allows. `--write` and the hiding of secrets are enforced
//! here, not in the browser.

mod access;
mod action;
mod cluster;
mod keys;
mod secrets;
mod server;

pub use action::Action;

use crate::output::Format;
use crate::session::globals::Ctl;
use crate::session::signals::Signals;
use cli::{Call, Exit, Flag, Kind};
use client::{Client, Code};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http::StatusCode;
use serde_json::{Value, json};
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::net::TcpListener;

/// Flags of `ui`.
pub static FLAGS: &[Flag] = &[
    Flag::new("port", Kind::Int, "0", "port to listen on, on 127.0.0.1 (0 selects a free port)"),
    Flag::switch("write", "allow the console to edit, delete and import keys"),
];

/// The state of the console's server.
struct Console {
    ctl: Ctl,
    /// The client for the user's actions. Its errors must not mark a member as unreachable.
    client: Client,
    token: String,
    is_writable: bool,
    /// The lock makes several tabs share one sample of the cluster.
    monitor: tokio::sync::Mutex<cluster::Monitor>,
    /// Whether no endpoint could serve linearizable reads at the last sample.
    is_leaderless: AtomicBool,
}

/// A failed request: its HTTP status, and the message that the page shows.
#[derive(Debug)]
struct Failure(StatusCode, String);

impl From<client::Error> for Failure {
    fn from(error: client::Error) -> Failure {
        let hint = match error.code() {
            Some(Code::PermissionDenied) => ". This user's roles do not allow it; see --user.",
            Some(Code::DeadlineExceeded | Code::Unavailable) => {
                ". Check the overview, or raise --command-timeout."
            }
            _ if error.is(&api::Error::UserEmpty) => {
                ". Authentication is enabled, so start etcdctl ui with --user."
            }
            _ => "",
        };
        Failure(StatusCode::BAD_GATEWAY, format!("{error}{hint}"))
    }
}

impl Failure {
    fn of_write(error: client::Error) -> Failure {
        let is_uncertain = matches!(error.code(), Some(Code::DeadlineExceeded | Code::Unavailable));
        let Failure(status, text) = error.into();
        let warning = if is_uncertain { " The write may have been applied." } else { "" };
        Failure(status, text + warning)
    }
}

/// Runs `ui`.
pub fn run(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(Exit::arguments("ui command accepts no arguments"));
    }
    let port = u16::try_from(call.parsed.int("port"))
        .map_err(|_| Exit::arguments("--port must be between 0 and 65535"))?;
    let is_writable = call.parsed.is_true("write");

    let ctl = Ctl::open_diagnosing(call)?;
    let is_json = ctl.display.format == Format::Json;
    // The page explains failed endpoints.
    crate::session::hints::suppress();

    let mut random = [0; 16];
    getrandom::fill(&mut random).map_err(|e| Exit::error(format!("cannot create a token: {e}")))?;

    // The console lives until the process exits, and so do the tasks that refer to it.
    let console: &Console = Box::leak(Box::new(Console {
        client: ctl.client.with_own_failures(),
        ctl,
        token: format!("{:032x}", u128::from_le_bytes(random)),
        is_writable,
        monitor: tokio::sync::Mutex::default(),
        is_leaderless: AtomicBool::new(false),
    }));

    console.ctl.block_on_quietly(async {
        let failed = |e| {
            Exit::error(format!("cannot listen on 127.0.0.1:{port}: {e}; choose another --port"))
        };
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let mut signals = Signals::listen()?;

        let mode = if is_writable { "can change keys" } else { "is read-only (see --write)" };
        cli::eprint_line(format!(
            "The console {mode}. Open this link, and press Ctrl-C here to quit:"
        ));
        let url = format!("http://{address}/#token={}", console.token);
        cli::print_line(if is_json { json!({"url": url}).to_string() } else { url })?;

        // Learn the members now, in case the given endpoint dies before the page is opened.
        tokio::spawn(cluster::overview(console));
        tokio::spawn(server::serve(console, listener));
        signals.recv().await;
        Ok(())
    })
}

impl Console {
    /// Returns a client whose deadline is `--command-timeout` from now.
    fn timed(&self) -> Client {
        self.client.with_timeout(self.ctl.timeout())
    }

    /// Starts a read that also works without a quorum.
    fn read(&self, key: &[u8]) -> client::Request<api::pb::etcdserverpb::RangeRequest> {
        self.timed()
            .get(key)
            .with(|range| range.serializable = self.is_leaderless.load(Ordering::Relaxed))
    }

    /// Performs an action, and returns the lines of its response. Only a watch has more than one.
    async fn perform(&self, action: Action) -> Result<BoxStream<'static, Value>, Failure> {
        let writer = || {
            if !self.is_writable {
                let text = "The console is read-only. Start etcdctl ui with --write.";
                return Err(Failure(StatusCode::FORBIDDEN, text.into()));
            }
            Ok(self.timed())
        };

        let response = match action {
            Action::Overview => cluster::overview(self).await,
            Action::Doctor => cluster::full_check(self).await,
            Action::Sizes { prefix } => cluster::sizes(self, prefix.0).await?,
            Action::Children(scan) => keys::children(self, scan).await?,
            Action::Search { scan, text } => keys::search(self, scan, &text.0).await?,
            Action::Export { scan, read } => keys::export(self, scan, read).await?,
            Action::Get { key, read } => keys::get(self, &key.0, read).await?,
            Action::History { key, read, from } => keys::history(self, &key.0, read, from).await?,
            Action::Watch { key, is_prefix } => return keys::watch(self, &key.0, is_prefix).await,
            Action::Put { key, value, mod_revision } => {
                keys::put(&writer()?, &key.0, &value.0, mod_revision.0).await?
            }
            Action::Delete { key, mod_revision } => {
                let writer = writer()?;
                let delete = client::Op::delete(&key.0);
                keys::if_unchanged(&writer, &key.0, mod_revision.0, delete).await?
            }
            Action::Import { pairs, overwrite } => {
                keys::import(&writer()?, &pairs, overwrite).await?
            }
            Action::Leases { from } => access::leases(&self.timed(), from).await?,
            Action::Users { from } => access::users(&self.timed(), from).await?,
            Action::Roles { from } => access::roles(&self.timed(), from).await?,
        };
        Ok(stream::iter([response]).boxed())
    }
}
