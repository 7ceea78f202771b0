//! Turns a request body into gRPC messages, and messages into a response body.
//!
//! Length prefixes, compression, trailers and the early end of a response belong here. What a
//! message means does not.

pub(crate) mod cancellation;
pub(crate) mod gzip;
pub(crate) mod reader;
pub(crate) mod request_body;
pub(crate) mod response_body;
