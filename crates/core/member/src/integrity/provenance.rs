//! What a member knows about its data beyond what etcd's files record.
//!
//! It is stored in `member/provenance`, which Go etcd ignores. Members also exchange it; see
//! [`crate::status`].

use super::format::{self, Stored};
use crate::{Evidence, Fatal, Floor, History, Layout, Rights};
use api::{Identity, Lineage, LogIndex, MemberId};
use disk::SharedDisk;
use std::collections::BTreeMap;
use std::io;

/// The origin of one member's data.
///
/// These invariants are checked whenever it is decoded or saved:
///
/// * The terms in the history ascend.
/// * A lineage that `--force-new-cluster` began is complete.
/// * The member is in no dispute with itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Provenance {
    pub identity: Identity,
    /// The peer URLs of all members, so that a member with a damaged backend can find its peers.
    pub members: BTreeMap<MemberId, Vec<String>>,
    pub history: History,
    pub evidence: Evidence,
    pub floor: Floor,
    pub rights: Rights,
    /// Whether every start since the lineage began had `--force-new-cluster`. If so, the flag was
    /// left in place by mistake.
    pub is_forced: bool,
}

impl Provenance {
    /// Returns the provenance of a member that has applied every entry of `lineage` itself.
    pub fn new(identity: Identity, lineage: Lineage) -> Provenance {
        Provenance { identity, history: History::new(lineage), ..Provenance::default() }
    }

    /// Returns the provenance of a backend at `index` that has no record of its origin, such as one
    /// from Go etcd. It may be a copy.
    pub fn unknown(identity: Identity, index: LogIndex) -> Provenance {
        let evidence = Evidence { copied_at: index, ..Evidence::default() };
        Provenance { identity, evidence, ..Provenance::default() }
    }

    /// Reads the file in `layout`. Returns `None` if it is missing or damaged.
    ///
    /// # Errors
    /// The disk failed, or a newer release has written the file in a format that this one lacks.
    pub fn load(disk: &SharedDisk, layout: &Layout) -> Result<Option<Provenance>, Fatal> {
        let path = layout.provenance();
        match format::read(disk, &path, format::decode_provenance)? {
            Stored::Intact(provenance) => Ok(Some(provenance)),
            Stored::Missing => Ok(None),
            Stored::Damaged => {
                tracing::warn!(
                    path = %path.display(),
                    "ignoring a damaged file; this member forgets any disputes, and cannot be \
                     repaired automatically until its data has matched that of its peers"
                );
                Ok(None)
            }
        }
    }

    /// Durably replaces the file in `layout`.
    ///
    /// # Errors
    /// The disk failed or is full.
    ///
    /// # Panics
    /// An invariant is violated.
    pub fn save(&self, disk: &SharedDisk, layout: &Layout) -> io::Result<()> {
        assert!(self.is_valid(), "the provenance violates an invariant: {self:?}");
        disk.write_atomically(&layout.provenance(), &format::encode_provenance(self))
    }

    /// Returns whether the invariants hold.
    pub fn is_valid(&self) -> bool {
        let history = &self.history;

        history.term_starts.is_sorted_by(|a, b| a.first.term < b.first.term)
            && (history.forced_at == LogIndex(0) || history.lineage.is_complete())
            && !self.evidence.disputed.contains_key(&self.identity.member_id)
    }

    /// Returns whether replacing this member's backend with that of `source` cannot erase one side
    /// of a dispute, which may be the only correct data.
    pub fn may_copy_from(&self, source: &Provenance) -> bool {
        let own = &self.evidence;
        let are_opponents =
            own.dispute_with(source).or(source.evidence.dispute_with(self)).is_some();
        let may_be_copy_of_opponent = !own.disputed.is_empty() && !own.accepts_as_witness(source);

        !are_opponents && !may_be_copy_of_opponent
    }

    /// Records that the backend becomes a copy of that of `source` at `index`. What the source
    /// knows about its data then holds for this member too, including its disputes.
    pub fn record_copy(&mut self, source: &Provenance, index: LogIndex) {
        self.history.record_copy(&source.history);

        let evidence = &mut self.evidence;
        evidence.replace_backend();
        evidence.mark_as_copy(index);

        evidence.vetted = source.evidence.vetted.clone();
        evidence.vetted.insert(source.identity.member_id, source.evidence.copied_at);

        evidence.disputed = source.evidence.disputed.clone();
        evidence.disputed.remove(&self.identity.member_id);
    }

    /// Replaces the member list, and forgets the evidence about members that have left.
    pub(crate) fn set_members(&mut self, members: BTreeMap<MemberId, Vec<String>>) {
        self.evidence.vetted.retain(|id, _| members.contains_key(id));
        self.evidence.disputed.retain(|id, _| members.contains_key(id));
        self.members = members;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::ClusterId;

    fn member(id: u64) -> Provenance {
        let identity = Identity { cluster_id: ClusterId(7), member_id: MemberId(id) };
        Provenance::new(identity, Lineage::EMPTY)
    }

    #[test]
    fn copy_is_a_witness_only_after_it_was_vetted() {
        let mut judged = member(2);
        let mut copy = member(3);
        assert!(judged.evidence.accepts_as_witness(&copy));

        copy.record_copy(&member(1), LogIndex(9));
        assert!(!judged.evidence.accepts_as_witness(&copy));

        judged.evidence.vetted.insert(MemberId(3), copy.evidence.copied_at);
        assert!(judged.evidence.accepts_as_witness(&copy));

        copy.record_copy(&member(1), LogIndex(9));
        assert!(!judged.evidence.accepts_as_witness(&copy), "a second copy at the same index");
    }

    #[test]
    fn disputed_member_copies_only_from_an_independent_peer() {
        let mut disputed = member(2);
        disputed.evidence.dispute(&member(1), LogIndex(5));
        let mut copy = member(3);
        copy.record_copy(&member(1), LogIndex(9));

        assert!(!disputed.may_copy_from(&member(1)));
        assert!(!member(1).may_copy_from(&disputed));
        assert!(!disputed.may_copy_from(&copy));
        assert!(disputed.may_copy_from(&member(3)));
    }
}
