//! What a member knows about the origin of its data, and about whose data it can trust.
//!
//! etcd's files identify only the cluster and the member, and both IDs follow from flags. The
//! [`Provenance`] adds what is needed to answer three questions:
//!
//! * Does a peer have the same history? It must have the same [`Lineage`], and its terms must have
//!   begun with the same entries. The second test finds the *fork* that results when a majority
//!   restarts from old copies of its disks.
//! * Is a peer's data independent evidence? A copy of a database only repeats its source's errors.
//! * Has this member lost entries that it may have acknowledged?
//!
//! It is stored in `member/provenance`, which Go etcd ignores, as a line of JSON followed by a line
//! with its CRC-32C in hexadecimal. Members also exchange it; see [`crate::status`].

use crate::{Fatal, Layout};
use api::raft::Entry;
use api::{Identity, Lineage, LogIndex, LogPosition, MemberId, Term};
use disk::SharedDisk;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;

/// Number of recent terms whose start is remembered. A fork is found as long as either side still
/// remembers a term that began after it.
const TERM_STARTS_MAX: usize = 64;
/// Maximum size of the file that is read, in bytes. A real one has a few kilobytes.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The origin of one member's data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Provenance {
    pub identity: Identity,
    pub lineage: Lineage,
    /// How the most recent terms with a committed entry began, oldest first.
    term_starts: Vec<TermStart>,
    /// The peer URLs of all members, so that a member with a damaged backend can find its peers.
    pub members: BTreeMap<MemberId, Vec<String>>,

    /// The index at which the backend was last copied from another member, or 0 if this member has
    /// applied every entry itself. It also identifies the copy, so a second copy at the same index
    /// adds one. It is `LogIndex::MAX` for a Go etcd peer, which may be a copy.
    pub copied_at: LogIndex,
    /// For each peer whose copied backend has since matched this member's, its `copied_at`.
    pub vetted: BTreeMap<MemberId, LogIndex>,
    /// The peers whose data differs from this member's although no majority shows which is right,
    /// with the index at which the difference was seen.
    pub disputed: BTreeMap<MemberId, LogIndex>,

    /// Where this member's log ended before it lost entries. See `RawNode::raise_vote_floor`.
    pub vote_floor: LogPosition,
    /// Whether every start since the lineage began had `--force-new-cluster`. If so, the flag was
    /// left in place by mistake.
    pub is_forced: bool,
}

/// The first committed entries of a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct TermStart {
    /// The term's first entry, which is empty.
    first: LogPosition,
    /// A hash of the term's second entry, or 0 if there is none yet. That entry is almost always a
    /// request, whose ID includes a timestamp.
    hash: u32,
}

impl TermStart {
    /// Returns whether one log can contain both this term's start and the entry at `position`.
    fn is_consistent_with(&self, position: LogPosition) -> bool {
        (position.index >= self.first.index) == (position.term >= self.first.term)
    }
}

impl Provenance {
    /// Returns the provenance of a member that has applied every entry of `lineage` itself.
    pub fn new(identity: Identity, lineage: Lineage) -> Provenance {
        Provenance { identity, lineage, ..Provenance::default() }
    }

    /// Returns the provenance of a backend at `index` that has no record of its origin, such as one
    /// from Go etcd. It may be a copy.
    pub fn unknown(identity: Identity, index: LogIndex) -> Provenance {
        Provenance { copied_at: index, ..Provenance::new(identity, Lineage::UNKNOWN) }
    }

    /// Reads the file in `layout`. Returns `None` if it is missing or damaged.
    ///
    /// # Errors
    /// The disk failed.
    pub fn load(disk: &SharedDisk, layout: &Layout) -> Result<Option<Provenance>, Fatal> {
        let path = layout.provenance();
        let provenance = match disk.read(&path, FILE_BYTES_MAX) {
            Ok(bytes) => Provenance::decode(&bytes),
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) if e.kind() == io::ErrorKind::InvalidData => None,
            Err(e) => return Err(Fatal::reading(&path, &e)),
        };

        if provenance.is_none() {
            tracing::warn!(
                path = %path.display(),
                "ignoring a damaged file; this member forgets any disputes, and \
                 cannot be repaired automatically until its data has matched that of its peers"
            );
        }
        Ok(provenance)
    }

    /// Durably replaces the file in `layout`.
    ///
    /// # Errors
    /// The disk failed or is full.
    pub fn save(&self, disk: &SharedDisk, layout: &Layout) -> io::Result<()> {
        disk.write_atomically(&layout.provenance(), &self.encode())
    }

    /// Returns the contents of the file.
    pub fn encode(&self) -> Vec<u8> {
        let json = serde_json::to_string(self).expect("all map keys are integers");
        let checksum = crc32c::crc32c(json.as_bytes());
        format!("{json}\n{checksum:08x}\n").into_bytes()
    }

    /// Parses the result of [`Provenance::encode`]. Returns `None` if it is invalid.
    pub fn decode(bytes: &[u8]) -> Option<Provenance> {
        let text = std::str::from_utf8(bytes).ok()?;
        let (json, checksum) = text.trim_end().rsplit_once('\n')?;
        if u32::from_str_radix(checksum, 16).ok()? != crc32c::crc32c(json.as_bytes()) {
            return None;
        }

        let provenance: Provenance = serde_json::from_str(json).ok()?;
        provenance.is_within_limits().then_some(provenance)
    }

    /// Returns whether a provenance from outside is small enough to be compared and kept.
    pub(crate) fn is_within_limits(&self) -> bool {
        self.term_starts.len() <= TERM_STARTS_MAX
    }

    // ---- History ----

    /// Notes how terms begin in the committed `entries`, which follow an entry of `previous_term`.
    /// Completes the lineage with the first request. Returns whether anything has changed.
    pub fn record_committed(&mut self, mut previous_term: Term, entries: &[Entry]) -> bool {
        let mut has_changed = false;

        for entry in entries {
            // Term 1 has only the initial members, which are the same in unrelated histories.
            let newest_term = self.term_starts.last().map_or(Term(1), |start| start.first.term);
            let begins_term = entry.term > previous_term && entry.term > newest_term;
            if begins_term {
                self.record_first_entry(entry);
                has_changed = true;
            } else {
                has_changed |= self.record_if_second_entry(entry);
            }

            previous_term = entry.term;
        }
        has_changed
    }

    /// Remembers that `entry` begins a term, and forgets the oldest term if there are too many.
    fn record_first_entry(&mut self, entry: &Entry) {
        if self.term_starts.len() == TERM_STARTS_MAX {
            self.term_starts.remove(0);
        }
        self.term_starts.push(TermStart { first: entry.position(), hash: 0 });
    }

    /// Sets the newest term's hash if it has none and `entry` is its second entry. Returns whether
    /// it did.
    fn record_if_second_entry(&mut self, entry: &Entry) -> bool {
        let Some(start) = self.term_starts.last_mut() else { return false };
        let is_second_entry = start.hash == 0
            && start.first == LogPosition { term: entry.term, index: entry.index - 1 };
        if !is_second_entry {
            return false;
        }

        // A hash of 0 means that the term has no second entry yet.
        start.hash = crc32c::crc32c(&entry.data).max(1);
        if self.lineage != Lineage::UNKNOWN && !self.lineage.is_complete() {
            self.lineage = self.lineage.with_branch(start.hash);
        }
        true
    }

    /// Forgets the terms that began after the end of this member's log at `last`.
    pub(crate) fn truncate_history(&mut self, last: LogIndex) {
        self.term_starts.retain(|start| start.first.index <= last);
    }

    /// Returns the hash that identifies `term` in this history, or 0 if it is unknown.
    pub fn term_hash(&self, term: Term) -> u32 {
        let start = self.term_starts.iter().rfind(|start| start.first.term == term);
        start.map_or(0, |start| start.hash)
    }

    /// If `position` is the empty first entry of a term, returns the hash of the last earlier term
    /// with a request, or 0 if that is unknown. It identifies the changes up to `position`.
    pub fn hash_before(&self, position: LogPosition) -> Option<u32> {
        let term = self.term_starts.iter().rposition(|start| start.first == position)?;

        let earlier = self.term_starts[..term].iter().rfind(|start| start.hash != 0);
        Some(earlier.map_or(0, |start| start.hash))
    }

    /// Returns whether another history has used `term` with a different `hash`. A hash of 0 is
    /// unknown.
    pub(crate) fn contradicts_term_hash(&self, term: Term, hash: u32) -> bool {
        hash != 0 && ![0, hash].contains(&self.term_hash(term))
    }

    /// Returns whether this history, which is committed up to `committed`, has the entry at
    /// `position`, whose term has `term_hash`. Returns `None` if that is unknown.
    pub fn has_committed(
        &self,
        committed: LogPosition,
        position: LogPosition,
        term_hash: u32,
    ) -> Option<bool> {
        if position.index > committed.index {
            return Some(false);
        }
        // A database from before etcd 3.5 does not record its term.
        if position.term == Term(0) || committed.term == Term(0) {
            return None;
        }

        let is_contradicted = position.term > committed.term
            || self.has_skipped(position.term)
            || self.contradicts_term_hash(position.term, term_hash)
            || self.term_starts.iter().any(|start| !start.is_consistent_with(position));
        if is_contradicted {
            return Some(false);
        }

        // Only the hash can prove that the entry is the same.
        let has_same_hash = term_hash != 0 && term_hash == self.term_hash(position.term);
        has_same_hash.then_some(true)
    }

    /// Returns whether this history went from an earlier term than `term` straight to a later one.
    fn has_skipped(&self, term: Term) -> bool {
        let mut terms = self.term_starts.iter().map(|start| start.first.term);
        let has_earlier_term = terms.clone().any(|known| known < term);

        has_earlier_term && terms.find(|known| *known >= term).is_some_and(|next| next > term)
    }

    /// Returns whether this member and `other` have committed different entries at some index.
    /// `committed` and `other_committed` are positions that each has committed, or 0.
    pub fn has_forked_from(
        &self,
        committed: LogPosition,
        other: &Provenance,
        other_committed: LogPosition,
    ) -> bool {
        if failpoint::mutant!("forkIgnored") {
            return false;
        }

        let has_other_hash =
            |start: &TermStart| self.contradicts_term_hash(start.first.term, start.hash);
        other.term_starts.iter().any(has_other_hash)
            || self.contradicts_positions_of(other, other_committed)
            || other.contradicts_positions_of(self, committed)
    }

    fn contradicts_positions_of(&self, other: &Provenance, committed: LogPosition) -> bool {
        let starts = other.term_starts.iter().map(|start| start.first);
        // A database from before etcd 3.5 does not record its term.
        let mut positions = starts.chain([committed]).filter(|position| position.term > Term(0));

        positions.any(|position| {
            self.term_starts.iter().any(|start| !start.is_consistent_with(position))
        })
    }

    // ---- Evidence ----

    /// Returns whether the data of `peer` is independent evidence about this member's. A copy is
    /// independent only if it has matched this member's data since it was made, because it may
    /// have been wrong from the start.
    pub fn accepts_as_witness(&self, peer: &Provenance) -> bool {
        if failpoint::mutant!("copyCountsAsWitness") {
            return true;
        }

        let is_original = peer.copied_at == LogIndex(0);
        is_original || self.vetted.get(&peer.identity.member_id) == Some(&peer.copied_at)
    }

    /// Returns whether replacing this member's backend with that of `source` cannot erase one side
    /// of a dispute, which may be the only correct data.
    pub fn may_copy_from(&self, source: &Provenance) -> bool {
        let are_opponents = self.disputed.contains_key(&source.identity.member_id)
            || source.disputed.contains_key(&self.identity.member_id);
        let may_be_copy_of_opponent = !self.disputed.is_empty() && !self.accepts_as_witness(source);

        !are_opponents && !may_be_copy_of_opponent
    }

    /// Records that the backend becomes a copy of that of `source` at `index`. What the source
    /// knows about its data then holds for this member too.
    pub(crate) fn record_copy(&mut self, source: &Provenance, index: LogIndex) {
        // An incomplete lineage cannot be completed once the first request has been skipped.
        if !self.lineage.is_complete() {
            self.lineage = source.lineage;
        }
        if !source.term_starts.is_empty() {
            self.term_starts = source.term_starts.clone();
        }

        self.mark_as_copy(index);
        self.vetted = source.vetted.clone();
        self.vetted.insert(source.identity.member_id, source.copied_at);
        self.disputed = source.disputed.clone();
        self.disputed.remove(&self.identity.member_id);
    }

    /// Records that the backend at `index` is a copy, so that no peer counts it as a witness until
    /// their data has matched.
    pub(crate) fn mark_as_copy(&mut self, index: LogIndex) {
        self.copied_at = index.max(self.copied_at.saturating_add(1));
    }

    /// Replaces the member list, and forgets the evidence about members that have left.
    pub(crate) fn set_members(&mut self, members: BTreeMap<MemberId, Vec<String>>) {
        self.vetted.retain(|id, _| members.contains_key(id));
        self.disputed.retain(|id, _| members.contains_key(id));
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

    /// Returns a member that has committed entries with these terms and payloads from index 1 on,
    /// and the position of the last one.
    fn with_log(log: &[(u64, &'static str)]) -> (Provenance, LogPosition) {
        let mut entries = Vec::new();
        for (index, (term, data)) in LogIndex(1).onward().zip(log) {
            entries.push(Entry {
                term: Term(*term),
                index,
                data: (*data).into(),
                ..Entry::default()
            });
        }

        let mut provenance = member(1);
        provenance.record_committed(Term(0), &entries);
        (provenance, entries.last().unwrap().position())
    }

    fn have_forked(a: &[(u64, &'static str)], b: &[(u64, &'static str)]) -> bool {
        let (a, a_committed) = with_log(a);
        let (b, b_committed) = with_log(b);

        let has_forked = a.has_forked_from(a_committed, &b, b_committed);
        assert_eq!(has_forked, b.has_forked_from(b_committed, &a, a_committed));
        has_forked
    }

    #[test]
    fn first_request_completes_the_lineage() {
        let lineage = |log| with_log(log).0.lineage;

        assert_eq!(lineage(&[(1, "add"), (1, "add"), (2, ""), (3, "")]), Lineage::EMPTY);
        let first = lineage(&[(1, "add"), (2, ""), (2, "a")]);
        assert!(first.is_complete());
        assert_eq!(lineage(&[(1, "add"), (2, ""), (2, "a"), (3, ""), (3, "b")]), first);
        assert!(lineage(&[(1, "add"), (2, ""), (2, "b")]).conflicts_with(first));
    }

    #[test]
    fn prefix_of_a_history_is_not_a_fork() {
        let log = [(1, "add"), (2, ""), (2, "a"), (2, "b"), (4, ""), (5, ""), (5, "c")];

        for len in 1..=log.len() {
            assert!(!have_forked(&log, &log[..len]), "{len}");
        }
    }

    #[test]
    fn fork_is_found_whether_or_not_terms_are_reused() {
        let longer_term = [(2, ""), (2, "a"), (2, "b")];
        let new_term = [(2, ""), (2, "a"), (3, ""), (3, "x")];
        let same_new_term = [(2, ""), (2, "a"), (3, ""), (3, "y")];
        let later_new_term = [(2, ""), (2, "a"), (4, "")];

        assert!(have_forked(&longer_term, &new_term));
        assert!(have_forked(&same_new_term, &new_term));
        assert!(have_forked(&later_new_term, &new_term));
    }

    #[test]
    fn entry_is_recognized_by_its_position_and_its_terms_hash() {
        let (own, committed) = with_log(&[(2, ""), (2, "a"), (4, ""), (4, "b"), (4, "c")]);
        let has_last_entry_of = |log| {
            let (other, last) = with_log(log);
            own.has_committed(committed, last, other.term_hash(last.term))
        };

        assert_eq!(has_last_entry_of(&[(2, ""), (2, "a")]), Some(true));
        assert_eq!(has_last_entry_of(&[(2, ""), (2, "a"), (4, "")]), None);
        assert_eq!(has_last_entry_of(&[(2, ""), (2, "a"), (2, "x")]), Some(false));
        assert_eq!(has_last_entry_of(&[(2, ""), (3, "")]), Some(false));
        assert_eq!(has_last_entry_of(&[(2, ""), (2, "a"), (4, ""), (4, "x")]), Some(false));
        assert_eq!(
            has_last_entry_of(&[(2, ""), (2, "a"), (4, ""), (4, "b"), (5, "")]),
            Some(false)
        );
    }

    #[test]
    fn copy_is_a_witness_only_after_it_was_vetted() {
        let mut judged = member(2);
        let mut copy = member(3);
        assert!(judged.accepts_as_witness(&copy));

        copy.record_copy(&member(1), LogIndex(9));
        assert!(!judged.accepts_as_witness(&copy));

        judged.vetted.insert(MemberId(3), copy.copied_at);
        assert!(judged.accepts_as_witness(&copy));

        copy.record_copy(&member(1), LogIndex(9));
        assert!(!judged.accepts_as_witness(&copy), "a second copy at the same index");
    }

    #[test]
    fn disputed_member_copies_only_from_an_independent_peer() {
        let mut disputed = member(2);
        disputed.disputed.insert(MemberId(1), LogIndex(5));
        let mut copy = member(3);
        copy.record_copy(&member(1), LogIndex(9));

        assert!(!disputed.may_copy_from(&member(1)));
        assert!(!member(1).may_copy_from(&disputed));
        assert!(!disputed.may_copy_from(&copy));
        assert!(disputed.may_copy_from(&member(3)));
    }

    #[test]
    fn any_changed_byte_invalidates_the_file() {
        let mut provenance = with_log(&[(2, ""), (2, "a")]).0;
        provenance.disputed.insert(MemberId(u64::MAX), LogIndex(5));
        let bytes = provenance.encode();
        assert_eq!(Provenance::decode(&bytes), Some(provenance));

        for at in 0..bytes.len() - 1 {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!(Provenance::decode(&damaged), None, "byte {at}");
        }
    }
}
