//! Failpoints: named locations in the code where a test can make the member crash, sleep or fail.
//!
//! The external interface matches etcd's `gofail` v0.2.0 (term syntax, environment variables, HTTP
//! API and names), so that etcd's own robustness tests can drive this server. It requires the cargo
//! feature `failpoints`. Without it, [`point!`] compiles to nothing.
//!
//! ```text
//! GOFAIL_FAILPOINTS ─┐                    ┌── point!("raftBeforeSave")      in the server code
//! GOFAIL_HTTP ─ http ┴─► Registry ◄─ hit ─┴── point!("defragdbFail", |v| …)
//!                          └ one slot per failpoint: text, hit count, chain of Terms
//! ```
//!
//! The crate's `README.md` lists the failpoints, their locations and the differences from gofail.

mod act;
mod http;
pub mod mutant;
mod names;
mod registry;
mod start;
mod term;

pub use act::set_panic_printer;
pub use names::{Kind, POINTS, Point, checked_name};
pub use start::{hit, is_armed, start};
pub use term::Value;

/// Evaluates to whether the named mutant (a deliberately injected bug) is enabled. Always `false`
/// without the `mutants` feature. A name that [`mutant`](mod@mutant) does not list is a compile
/// error.
#[macro_export]
macro_rules! mutant {
    ($name:literal) => {
        $crate::mutant::is_on(const { $crate::mutant::checked_name($name) })
    };
}

/// Declares a failpoint, where a test can make the process pause or exit: `point!("name")`. The
/// form `point!("name", |v| expression)` can also inject an error. If the test sets the failpoint
/// to `return(value)`, the expression runs with `v` bound to that value and may return from the
/// enclosing function.
///
/// Does nothing without the `failpoints` feature. A name that is not in [`POINTS`] is a compile
/// error:
///
/// ```compile_fail,E0080
/// failpoint::point!("noSuchFailpoint");
/// ```
#[macro_export]
macro_rules! point {
    ($name:literal) => {
        let _ = $crate::hit(const { $crate::checked_name($name) });
    };
    ($name:literal, |$value:ident| $body:expr) => {
        if let Some($value) = $crate::hit(const { $crate::checked_name($name) }) {
            $body
        }
    };
}

/// Compares two strings in a constant expression, where `==` is not available.
const fn const_eq(left: &str, right: &str) -> bool {
    if left.len() != right.len() {
        return false;
    }

    let mut index = 0;
    while index < left.len() {
        if left.as_bytes()[index] != right.as_bytes()[index] {
            return false;
        }
        index += 1;
    }
    true
}
