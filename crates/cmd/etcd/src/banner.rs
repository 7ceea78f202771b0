//! Tells a person who starts the server at a terminal what it is and where it listens.

use server::config::{Config, Url};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// Time after which a member that is not ready says so.
const WAITING_AFTER: Duration = Duration::from_secs(5);
/// Delay that lets the last log lines of the start come first, so that the banner stays in view.
const DELAY: Duration = Duration::from_millis(500);

/// Prints the banner to stderr when the returned sender reports that the member is ready. Returns
/// `None` if a program may be reading stderr.
pub fn start(config: &Config) -> Option<mpsc::Sender<()>> {
    // Tools that parse the log from a pseudo-terminal, such as etcd's own tests, give it no size.
    let size = rustix::termios::tcgetwinsize(std::io::stderr()).ok()?;
    if size.ws_col == 0 || !cli::advice::is_enabled() {
        return None;
    }

    let waiting = text(config, "is not ready yet: it is starting or waiting for its peers");
    let ready = text(config, "is ready");
    let (sender, readiness) = mpsc::channel();

    let print_when_due = move || {
        let mut result = readiness.recv_timeout(WAITING_AFTER);
        if result == Err(RecvTimeoutError::Timeout) {
            cli::eprint_line(waiting);
            result = readiness.recv().map_err(RecvTimeoutError::from);
        }

        if result.is_ok() {
            std::thread::sleep(DELAY);
            cli::eprint_line(ready);
        }
    };
    std::thread::Builder::new().name("banner".into()).spawn(print_when_due).ok()?;
    Some(sender)
}

fn text(config: &Config, state: &str) -> String {
    let list = |urls: &[Url]| urls.iter().map(Url::as_str).collect::<Vec<_>>().join(", ");

    let version = env!("CARGO_PKG_VERSION");
    let mut title = format!("oxetcd {version} (etcd {}) {state}", api::version::SERVER);
    if std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()) {
        title = format!("\x1b[1;36m{title}\x1b[0m");
    }

    let lines = [
        title,
        format!("Clients: {}", list(&config.listen_client_urls)),
        format!("Peers:   {}", list(&config.listen_peer_urls)),
        format!("Data:    {}", config.data_path().display()),
        "Press Ctrl-C to stop. For a shorter log, pass --log-level=warn.".to_owned(),
    ];
    format!("\n  {}\n", lines.join("\n  "))
}
