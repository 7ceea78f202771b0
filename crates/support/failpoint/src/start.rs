//! The global failpoint registry and its initialization from the environment.

use crate::http;
use crate::names::POINTS;
use crate::registry::{Registry, split_settings};
use crate::term::Value;
use std::net::TcpListener;
use std::sync::LazyLock;
use std::time::{SystemTime, UNIX_EPOCH};

/// Environment variable with the initial failpoints: `name=term;name=term`.
const SETTINGS: &str = "GOFAIL_FAILPOINTS";
/// Environment variable with the `host:port` of the HTTP control server.
const LISTEN: &str = "GOFAIL_HTTP";

static REGISTRY: LazyLock<Registry> = LazyLock::new(|| Registry::new(&POINTS, seed()));

fn seed() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.subsec_nanos().into()
}

/// Evaluates the named failpoint. Called by [`crate::point!`].
pub fn hit(name: &str) -> Option<Value> {
    REGISTRY.hit(name)
}

/// Enables the failpoints in `GOFAIL_FAILPOINTS` and starts the control server on `GOFAIL_HTTP`. As
/// in gofail, unknown names are skipped and invalid terms are only printed. With port 0, the chosen
/// address is printed to stderr.
///
/// # Errors
/// Fails if the failpoint list is malformed or the address cannot be bound. gofail exits with code
/// 1 in these cases.
pub fn start() -> Result<(), String> {
    let variable = |name| std::env::var(name).ok().filter(|v| !v.is_empty());
    if let Some(text) = variable(SETTINGS) {
        let settings =
            split_settings(&text).map_err(|e| format!("fail to parse failpoint: {e}"))?;
        for (name, term) in settings {
            // As in gofail, an unknown failpoint or an invalid action does not prevent startup.
            // `enable` has already printed any parse error.
            let _refused = REGISTRY.enable(name, term);
        }
    }
    match variable(LISTEN) {
        Some(address) => listen(&address).map_err(|e| format!("listen tcp {address}: {e}")),
        None => Ok(()),
    }
}

fn listen(address: &str) -> std::io::Result<()> {
    // As in Go, the address ":port" means listening on all interfaces.
    let listener = match address.strip_prefix(':') {
        Some(port) => TcpListener::bind(format!("[::]:{port}"))
            .or_else(|_| TcpListener::bind(format!("0.0.0.0:{port}"))),
        None => TcpListener::bind(address),
    }?;
    if address.ends_with(":0") {
        eprintln!("failpoint: listening on {}", listener.local_addr()?);
    }
    let registry: &'static Registry = &REGISTRY;
    std::thread::Builder::new()
        .name("failpoint-http".into())
        .spawn(move || http::serve(&listener, registry))?;
    Ok(())
}
