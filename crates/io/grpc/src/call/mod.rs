//! Takes one HTTP request from its headers to its response.
//!
//! [`dispatch`] routes and admits the request, and [`future`] drives a gRPC call through its
//! service. Plain HTTP leaves the crate through [`handler`].

pub(crate) mod dispatch;
mod future;
pub mod handler;
pub(crate) mod headers;
pub(crate) mod settings;
pub(crate) mod state;
#[cfg(test)]
pub(crate) mod tests;
