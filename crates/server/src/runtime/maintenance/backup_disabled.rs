//! Replaces `backup` in builds without the `backup` feature. Validation rejects
//! `--backup-url` and `--restore-url` in such builds.

use super::backup_handles::Handles;
use crate::config::Config;
use crate::runtime::state::inbox::Inbox;
use api::{Identity, Term};
use member::InitialCluster;
use std::sync::Arc;
use store::capture::PendingDeltas;

/// An uploader that cannot be created.
pub enum Service {}

impl Service {
    pub fn record(&self, _leader_term: Option<Term>, _deltas: PendingDeltas) {
        match *self {}
    }

    pub fn close(self) {
        match self {}
    }
}

pub fn start(
    _config: &Config,
    _identity: Identity,
    _handles: &Arc<Handles>,
    _inbox: &Inbox,
) -> std::io::Result<Option<Service>> {
    Ok(None)
}

pub fn check(_config: &Config) -> std::io::Result<()> {
    Ok(())
}

pub fn restore(
    _config: &Config,
    _initial: &InitialCluster,
    _must_wait: impl FnOnce(&[api::pb::etcdserverpb::Member]) -> bool,
) -> Result<Option<InitialCluster>, String> {
    Err("oxetcd-server was built without the 'backup' feature".into())
}
