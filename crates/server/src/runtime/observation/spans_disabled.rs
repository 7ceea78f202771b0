//! Replaces `spans` in builds without the `trace-export` feature. Validation rejects
//! `--enable-distributed-tracing` in such builds.

use crate::config::Config;
use grpc::CallTracer;
use member::Fatal;
use std::sync::Arc;

/// A connection to a trace collector that cannot be created.
pub enum Collector {}

impl Collector {
    pub fn from_config(_config: &Config) -> Result<Option<Collector>, Fatal> {
        Ok(None)
    }

    pub fn spans(&self) -> Arc<dyn CallTracer> {
        match *self {}
    }
}

/// Exists so that an explicit `drop` means the same with and without the feature.
impl Drop for Collector {
    fn drop(&mut self) {}
}
