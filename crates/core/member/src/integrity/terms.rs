//! The recent terms of a log, by which a backup recognizes the past of its cluster.

use super::history::History;
use api::raft::Entry;
use api::{LogIndex, LogPosition, Term};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use store::Store;

/// The entries that one term has in a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TermSpan {
    pub term: Term,
    /// See [`History::term_hash`]. Two logs with the same nonzero hash for a term are equal up to
    /// the earlier of the term's two ends.
    pub hash: u32,
    pub first: LogIndex,
    pub last: LogIndex,
}

impl TermSpan {
    /// Returns the value of [`store::FORMER_TERMS`] for `terms`.
    pub fn encode(terms: &[TermSpan]) -> Bytes {
        serde_json::to_vec(terms).expect("numbers can be serialized").into()
    }

    /// Parses the result of [`TermSpan::encode`]. Any other value has no terms, and so proves
    /// nothing.
    pub fn decode(value: &[u8]) -> Vec<TermSpan> {
        serde_json::from_slice(value).unwrap_or_default()
    }
}

impl History {
    /// Returns the terms that are known to be in a log that ends at `end`, oldest first.
    pub fn terms(&self, end: LogPosition) -> Vec<TermSpan> {
        let mut spans = Vec::new();

        for (n, start) in self.term_starts.iter().enumerate() {
            let LogPosition { term, index: first } = start.first;
            if term > end.term || first > end.index {
                break;
            }

            // Without the start of the next term, the end of this one is unknown.
            let last = match self.term_starts.get(n + 1) {
                _ if term == end.term => end.index,
                Some(next) => end.index.min(next.first.index - 1),
                None => break,
            };
            let hash = if last > first { start.hash } else { 0 };
            spans.push(TermSpan { term, hash, first, last });
        }
        spans
    }

    /// Returns the value of [`store::FORMER_TERMS`] for a new cluster that begins with `store` and
    /// the later ones among `entries`. With it, that cluster can prove that it continues a backup.
    pub(crate) fn former_terms(&self, store: &mut Store, entries: &[Entry]) -> Bytes {
        let (applied, _) = store.publish();
        let base = LogPosition { term: applied.term(), index: applied.index() };
        let entries = &entries[entries.partition_point(|entry| entry.index <= base.index)..];
        if self.compare_log(base, entries).is_different() {
            return Bytes::new();
        }

        let mut history = self.clone();
        history.record_committed(base.term, entries);
        TermSpan::encode(&history.terms(entries.last().map_or(base, Entry::position)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_end_where_the_log_or_the_next_term_says() {
        let log = [(2, ""), (2, "a"), (2, "b"), (4, ""), (5, ""), (5, "c")];
        let entry = |(index, (term, data)): (LogIndex, (u64, &'static str))| Entry {
            term: Term(term),
            index,
            data: data.into(),
            ..Entry::default()
        };
        let mut history = History::default();
        history
            .record_committed(Term(1), &Vec::from_iter(LogIndex(1).onward().zip(log).map(entry)));

        let terms = |term, index| {
            let spans = history.terms(LogPosition { term: Term(term), index: LogIndex(index) });
            assert_eq!(TermSpan::decode(&TermSpan::encode(&spans)), spans);
            Vec::from_iter(spans.iter().map(|span| (span.term.0, span.hash != 0, span.last.0)))
        };
        assert_eq!(terms(5, 9), [(2, true, 3), (4, false, 4), (5, true, 9)]);
        assert_eq!(terms(5, 5), [(2, true, 3), (4, false, 4), (5, false, 5)]);
        assert_eq!(terms(2, 2), [(2, true, 2)]);
        assert_eq!(terms(6, 9), [(2, true, 3), (4, false, 4)], "term 6 began at an unknown index");
    }
}
