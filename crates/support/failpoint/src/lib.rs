//! Failpoints: named locations in the code where a test can make the member crash, sleep or fail.
//!
//! The external interface matches etcd's `gofail` v0.2.0 (term syntax, environment variables, HTTP
//! API and names), so that etcd's own robustness tests can drive this server. It requires the cargo
//! feature `failpoints`. Without it, [`point!`] expands to nothing.
//!
//! ```text
//! GOFAIL_FAILPOINTS ─┐                    ┌── point!("raftBeforeSave")      in the server code
//! GOFAIL_HTTP ─ http ┴─► Registry ◄─ hit ─┴── point!("defragdbFail", |v| …)
//!                          └ one slot per failpoint: text, hit count, chain of Terms
//! ```
//!
//! `docs/failpoints.md` lists the failpoints, their locations and the differences from gofail.

#[cfg(any(test, feature = "failpoints"))]
mod act;
#[cfg(any(test, feature = "failpoints"))]
mod http;
#[cfg(any(test, feature = "failpoints"))]
mod names;
#[cfg(any(test, feature = "failpoints"))]
mod registry;
#[cfg(any(test, feature = "failpoints"))]
mod start;
#[cfg(any(test, feature = "failpoints"))]
mod term;

#[cfg(any(test, feature = "failpoints"))]
pub use names::{Kind, POINTS, Point};
#[cfg(any(test, feature = "failpoints"))]
pub use start::{hit, start};
#[cfg(any(test, feature = "failpoints"))]
pub use term::Value;

#[cfg(feature = "mutants")]
pub mod mutant;

/// Evaluates to whether the named mutant (a deliberately injected bug) is enabled. Always `false`
/// unless the calling crate enables its `mutants` feature, which must enable the same feature of
/// this crate.
#[macro_export]
macro_rules! mutant {
    ($name:literal) => {{
        #[cfg(feature = "mutants")]
        let on = $crate::mutant::is_on($name);
        #[cfg(not(feature = "mutants"))]
        let on = false;
        on
    }};
}

/// Declares a failpoint, where a test can make the process pause or exit: `point!("name")`. The
/// form `point!("name", |v| expression)` can also inject an error. If the test sets the failpoint
/// to `return(value)`, the expression runs with `v` bound to that value and may return from the
/// enclosing function.
///
/// Expands to nothing unless the calling crate enables its `failpoints` feature, which must enable
/// the same feature of this crate.
#[macro_export]
macro_rules! point {
    ($name:literal) => {
        #[cfg(feature = "failpoints")]
        let _ = $crate::hit($name);
    };
    ($name:literal, |$value:ident| $body:expr) => {
        #[cfg(feature = "failpoints")]
        if let Some($value) = $crate::hit($name) {
            $body
        }
    };
}
