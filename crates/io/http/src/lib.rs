//! The plain HTTP endpoints of the client port.
//!
//! | path | module |
//! |---|---|
//! | `/v3/…` | `gateway`: the gRPC API as JSON, also over websockets |
//! | `/health`, `/livez`, `/readyz` | `health` |
//! | `/debug/vars`, `/debug/pprof/…` | `debug` |
//! | `/metrics`, `/version` | `router`, which also checks `Host` and `origin`, and applies CORS |
//!
//! The `grpc` crate owns the connections. A member passes [`handler`] to [`grpc::serve()`]. A proxy
//! routes requests itself, and uses only [`serve_metrics`] and [`profiles`].

mod debug;
#[doc(hidden)]
pub mod decoders;
mod gateway;
mod health;
mod origin;
mod router;
mod util;

pub use debug::profiles;
pub use health::is_live;
pub use router::{HttpConfig, handler, serve_metrics};
