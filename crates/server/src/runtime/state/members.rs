//! The current members, with the peer URLs at which to dial them.

use super::applied::AppliedState;
use api::pb::etcdserverpb as pb;
use member::moves::Moves;
use std::sync::Arc;

/// The applied member list, combined with the moves that were pending when the member started.
#[derive(Clone)]
pub struct DialedMembers {
    pub applied: Arc<AppliedState>,
    pub moves: Moves,
}

impl DialedMembers {
    /// Returns the members, with the peer URLs at which to dial them.
    pub fn list(&self) -> Vec<pb::Member> {
        self.moves.dialed(self.applied.load().members())
    }
}
