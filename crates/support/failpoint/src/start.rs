//! The global failpoint registry and its initialization from the environment.

use crate::http;
use crate::names::POINTS;
use crate::registry::{Registry, split_settings};
use crate::term::Value;
use std::net::TcpListener;
use std::sync::OnceLock;
use std::time::{SystemTime, UNIX_EPOCH};

/// Environment variable with the initial failpoints: `name=term;name=term`.
const SETTINGS: &str = "GOFAIL_FAILPOINTS";
/// Environment variable with the `host:port` of the HTTP control server.
const LISTEN: &str = "GOFAIL_HTTP";

/// Set by [`start`], and only if the environment asks for failpoints.
static REGISTRY: OnceLock<Registry> = OnceLock::new();

/// Returns the registry if failpoints are in use. Without the `failpoints` feature this is a
/// constant `None`, so the compiler removes the code that depends on it.
#[inline(always)]
fn registry() -> Option<&'static Registry> {
    if cfg!(feature = "failpoints") { REGISTRY.get() } else { None }
}

fn seed() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.subsec_nanos().into()
}

/// Evaluates the named failpoint. Called by [`crate::point!`].
#[inline(always)]
pub fn hit(name: &str) -> Option<Value> {
    registry()?.hit(name)
}

/// Returns whether a test has enabled the named failpoint, without evaluating it.
#[inline(always)]
pub fn is_armed(name: &str) -> bool {
    registry().is_some_and(|registry| registry.status(name).is_ok())
}

/// Enables the failpoints in `GOFAIL_FAILPOINTS` and starts the control server on `GOFAIL_HTTP`. As
/// in gofail, unknown names are skipped and invalid terms are only printed. With port 0, the chosen
/// address is printed to stderr. Does nothing without the `failpoints` feature.
///
/// # Errors
/// Fails if the failpoint list is malformed or the address cannot be bound. gofail exits with code
/// 1 in these cases.
pub fn start() -> Result<(), String> {
    if !cfg!(feature = "failpoints") {
        return Ok(());
    }

    let variable = |name| std::env::var(name).ok().filter(|v| !v.is_empty());
    let settings = variable(SETTINGS);
    let address = variable(LISTEN);
    if settings.is_none() && address.is_none() {
        return Ok(());
    }
    let registry = REGISTRY.get_or_init(|| Registry::new(&POINTS, seed()));

    if let Some(text) = settings {
        let settings =
            split_settings(&text).map_err(|e| format!("fail to parse failpoint: {e}"))?;
        for (name, term) in settings {
            // As in gofail, an unknown failpoint or an invalid action does not prevent startup.
            // `enable` has already printed any parse error.
            let _refused = registry.enable(name, term);
        }
    }

    if let Some(address) = address {
        listen(&address, registry).map_err(|e| format!("listen tcp {address}: {e}"))?;
    }
    Ok(())
}

fn listen(address: &str, registry: &'static Registry) -> std::io::Result<()> {
    // As in Go, the address ":port" means listening on all interfaces.
    let listener = match address.strip_prefix(':') {
        Some(port) => TcpListener::bind(format!("[::]:{port}"))
            .or_else(|_| TcpListener::bind(format!("0.0.0.0:{port}"))),
        None => TcpListener::bind(address),
    }?;
    if address.ends_with(":0") {
        eprintln!("failpoint: listening on {}", listener.local_addr()?);
    }

    std::thread::Builder::new()
        .name("failpoint-http".into())
        .spawn(move || http::serve(&listener, registry))?;
    Ok(())
}
