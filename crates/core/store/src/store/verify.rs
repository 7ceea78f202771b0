//! Exhaustive invariant checks for `ETCD_VERIFY` and tests. Each check scans the whole state, so
//! they do not run in production by default.

use super::Store;
use crate::auth::Auth;
use crate::backend::{Backend, RecordInfo, decode_kv, load_at};
use crate::error::Error;
use crate::index::{Item, Rev, Span};
use crate::state::{Applied, KvHash, Lease};
use api::pb::mvccpb::KeyValue;
use api::{LeaseId, MemberId, Revision};
use bytes::Bytes;
use prost::Message;
use std::collections::BTreeSet;

pub(crate) fn violation<T>(detail: String) -> Result<T, Error> {
    Err(Error::Fatal(format!("invariant violated: {detail}")))
}

impl Store {
    /// Checks that every backend page is either free, or valid and referenced exactly once. Must
    /// not run during a flush.
    ///
    /// # Errors
    /// Returns `Fatal` for the first invalid page.
    pub fn verify_pages(&self) -> Result<(), Error> {
        Ok(self.db.check()?)
    }

    /// Runs [`Applied::verify`] on the current state and checks the key-to-lease map.
    ///
    /// # Errors
    /// Returns `Fatal` with the first violation found.
    pub fn verify(&self) -> Result<(), Error> {
        self.state.verify()?;
        self.verify_record_table()?;
        self.verify_attached()
    }

    /// Checks that the record table describes exactly the records in the backend.
    fn verify_record_table(&self) -> Result<(), Error> {
        let flushed = Backend::new(self.state.backend.view.clone());
        let mut revisions = flushed.revisions(Rev::default())?;
        let mut table = self.records.iter_from(Rev::default());

        loop {
            match (table.next(), revisions.next_info()?) {
                (None, None) => return Ok(()),
                (known, stored) if known == stored => {}
                (known, stored) => {
                    return violation(format!(
                        "the record table has {known:?}, but the backend has {stored:?}"
                    ));
                }
            }
        }
    }

    /// Reloads the backend as a restart would, and checks that the result equals the current state.
    /// Call it after a flush. It does nothing if there are unflushed changes, because a restart
    /// would replay those from the WAL.
    ///
    /// # Errors
    /// Returns `Fatal` with the first difference found.
    pub fn verify_restart(&self) -> Result<(), Error> {
        if self.is_dirty() {
            return Ok(());
        }

        let reopened = self.reopen_read_only()?;
        self.state.verify_equal(&reopened.state)
    }
}

impl Applied {
    /// Checks that the key index matches the records, leases match their keys, and members match
    /// the raft configuration.
    ///
    /// # Errors
    /// Returns `Fatal` with the first violation found.
    pub fn verify(&self) -> Result<(), Error> {
        self.verify_conf_state()?;
        self.verify_records()?;
        self.verify_leases()
    }

    fn verify_conf_state(&self) -> Result<(), Error> {
        let members = |learner: bool| -> BTreeSet<MemberId> {
            self.members.values().filter(|m| m.is_learner == learner).map(|m| m.id).collect()
        };
        let counted = |ids: &[MemberId]| -> BTreeSet<MemberId> { ids.iter().copied().collect() };

        let voters = counted(&self.conf_state.voters);
        let learners = counted(&self.conf_state.learners);
        if voters != members(false) || learners != members(true) {
            return violation(format!(
                "the raft configuration has voters {voters:x?} and learners {learners:x?}, but \
                 the member list has {:x?} and {:x?}",
                members(false),
                members(true)
            ));
        }

        match self.members.keys().find(|id| self.removed.contains(id)) {
            Some(id) => violation(format!("member {id:x} is both active and marked as removed")),
            None => Ok(()),
        }
    }

    /// Checks that every revision in the index has a record, and that every record above the
    /// compaction revision is in the index.
    fn verify_records(&self) -> Result<(), Error> {
        let mut found = 0;
        let mut revisions = self.backend.revisions(Rev::default())?;
        while let Some((rev, tombstone, value)) = revisions.advance()? {
            let kv = decode_kv(&value)?;
            let known = self.keys.get(&kv.key).and_then(|history| history.find(rev));
            let item = RecordInfo::of(rev, tombstone, &value).item(&kv);

            match known {
                // Compaction removes revisions from the index before it deletes their records.
                None if rev.main <= self.compact_revision => {}
                Some(known) if known == item => found += 1,
                known => {
                    return violation(format!(
                        "revision {}_{} of key {:?}: the index has {known:?}, but the backend has \
                         {item:?}",
                        rev.main, rev.sub, kv.key
                    ));
                }
            }

            if !tombstone && !value.is_empty() {
                self.verify_put(rev, &kv)?;
            }
            if rev.main > self.revision {
                return violation(format!(
                    "revision {} is stored, but the current revision is {}",
                    rev.main, self.revision
                ));
            }
        }

        let indexed: usize = self.keys.iter_from(&[]).map(|(_, history)| history.revisions()).sum();
        if indexed != found {
            return violation(format!(
                "the index has {indexed} revisions, but the backend has only {found} of them"
            ));
        }
        Ok(())
    }

    /// Checks that a put's create revision and version follow from the key's previous revision.
    /// They cannot be checked if that revision was compacted.
    fn verify_put(&self, rev: Rev, kv: &KeyValue) -> Result<(), Error> {
        let before = self.keys.get(&kv.key).and_then(|history| history.before(rev));
        let (expected_created, expected_version) = match before {
            Some(Item { created, version, .. }) if version > 0 => {
                (created, version.wrapping_add(1))
            }
            None if rev.main <= self.compact_revision => (Revision(kv.create_revision), kv.version),
            _ => (rev.main, 1),
        };

        let is_as_expected = Revision(kv.create_revision) == expected_created
            && Revision(kv.mod_revision) == rev.main
            && kv.version == expected_version;
        if !is_as_expected {
            return violation(format!(
                "key {:?} at revision {} has create revision {} and mod revision {}, and has \
                 version {}; its history implies {}, {} and {}",
                kv.key,
                rev.main,
                kv.create_revision,
                kv.mod_revision,
                kv.version,
                expected_created,
                rev.main,
                expected_version
            ));
        }
        Ok(())
    }

    /// Checks that each lease's key set contains exactly the live keys that reference the lease.
    fn verify_leases(&self) -> Result<(), Error> {
        let everything = Bytes::from_static(&[0]);
        let all_keys = Span { key: &everything, end: &everything };

        let mut attached = 0;
        for (key, item) in self.keys.live(all_keys, self.revision) {
            let id = load_at(&self.backend, item.rev)?.lease;
            if id == 0 {
                continue;
            }
            let Some(lease) = self.leases.get(&LeaseId(id)) else { continue };

            if lease.keys.get(key).is_none() {
                return violation(format!(
                    "key {:?} references lease {id:016x}, but is not attached to it",
                    text(key)
                ));
            }
            attached += 1;
        }

        let held: usize = self.leases.iter().map(|(_, lease)| lease.keys.iter().count()).sum();
        if held != attached {
            return violation(format!(
                "leases have {held} attached keys, but {attached} keys reference a lease"
            ));
        }
        Ok(())
    }

    /// Checks that `reopened`, the state loaded from the backend, equals this state.
    fn verify_equal(&self, reopened: &Applied) -> Result<(), Error> {
        let differ = |detail: &str,
                      now: &dyn std::fmt::Debug,
                      after_restart: &dyn std::fmt::Debug| {
            violation(format!(
                "{detail} would be different after a restart: {after_restart:?} instead of {now:?}"
            ))
        };

        macro_rules! same {
            ($what:literal, $of:expr) => {
                let of = $of;
                let now = of(self);
                let then = of(reopened);
                if now != then {
                    return differ($what, &now, &then);
                }
            };
        }

        same!("the consistent index and its term", |s: &Applied| (s.index, s.term));
        same!("the current and compaction revisions", |s: &Applied| (
            s.revision,
            s.compact_revision
        ));
        same!("the cluster version", |s: &Applied| s.cluster_version.clone());
        same!("the storage version", |s: &Applied| s.storage_version.clone());
        same!("the alarms", |s: &Applied| s.alarms.clone());
        same!("the members", |s: &Applied| (s.members.clone(), s.removed.clone()));
        same!("the auth status and revision", |s: &Applied| (
            s.auth.is_enabled(),
            s.auth.revision()
        ));
        same!("the user and role checksums", |s: &Applied| checksums(&s.auth));
        same!("the downgrade state", |s: &Applied| s.downgrade.clone());
        same!("the leases", |s: &Applied| {
            let lease = |(id, lease): (LeaseId, &Lease)| (id, lease.ttl, lease.keys());
            s.leases().map(lease).collect::<Vec<_>>()
        });

        let now = self.fresh_hash()?;
        let after_restart = reopened.fresh_hash()?;
        if now != after_restart {
            return differ("HashKV", &now, &after_restart);
        }
        Ok(())
    }

    /// Computes HashKV from the records, ignoring stored compaction hashes.
    fn fresh_hash(&self) -> Result<KvHash, Error> {
        let plain = Applied { hashes: Default::default(), ..self.clone() };
        plain.hash_kv(Revision(0), &|_| ())
    }
}

/// Returns checksums of all users and of all roles, so that a mismatch can be reported without
/// exposing password hashes.
fn checksums(auth: &Auth) -> (u32, u32) {
    let add = |crc: u32, bytes: Vec<u8>| crc32c::crc32c_append(crc, &bytes);
    let users = auth.users().map(Message::encode_length_delimited_to_vec).fold(0, add);
    let roles = auth.roles().map(Message::encode_length_delimited_to_vec).fold(0, add);
    (users, roles)
}

fn text(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Options;
    use api::pb::etcdserverpb as pb;
    use api::raft::{Entry, EntryKind};
    use api::{LogIndex, Term};
    use disk::{SimDisk, SimOptions};
    use pb::InternalRaftRequest;
    use std::path::Path;
    use std::sync::Arc;

    fn put(key: &'static str, lease: i64) -> InternalRaftRequest {
        let put = pb::PutRequest { key: key.into(), lease, ..Default::default() };
        InternalRaftRequest { put: Some(put), ..Default::default() }
    }

    /// Returns a txn that changes one key several times through nested txns.
    fn txn_changing_key_repeatedly() -> pb::TxnRequest {
        use pb::request_op::Request;
        let nested = |request| {
            let success = vec![pb::RequestOp { request: Some(request) }];
            let txn = pb::TxnRequest { success, ..Default::default() };
            pb::RequestOp { request: Some(Request::RequestTxn(txn)) }
        };
        let delete = pb::DeleteRangeRequest { key: "c".into(), ..Default::default() };
        let put = || pb::PutRequest { key: "c".into(), ..Default::default() };
        let success = vec![
            nested(Request::RequestPut(put())),
            nested(Request::RequestDeleteRange(delete)),
            nested(Request::RequestPut(put())),
        ];
        pb::TxnRequest { success, ..Default::default() }
    }

    /// Returns a flushed store with puts, a delete, a lease with one key, and an unfinished
    /// compaction.
    fn store() -> Store {
        let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
        disk.shared().create_dir_all(Path::new("/d"), 0o700).unwrap();
        let options = Options { cache_bytes: 1 << 20, ..Options::default() };
        let mut store = Store::open(disk.shared(), Path::new("/d/db"), options).unwrap();

        let lease = pb::LeaseGrantRequest { id: 7, ttl: 100 };
        let delete = pb::DeleteRangeRequest { key: "a".into(), ..Default::default() };
        let compaction = pb::CompactionRequest { revision: 3, ..Default::default() };
        let requests = [
            InternalRaftRequest { lease_grant: Some(lease), ..Default::default() },
            put("a", 0),
            put("a", 0),
            put("b", 7),
            InternalRaftRequest { delete_range: Some(delete), ..Default::default() },
            put("a", 0),
            InternalRaftRequest { txn: Some(txn_changing_key_repeatedly()), ..Default::default() },
            InternalRaftRequest { compaction: Some(compaction), ..Default::default() },
        ];

        for (index, mut request) in (1..).zip(requests) {
            request.header = Some(pb::RequestHeader { id: index, ..Default::default() });
            let entry = Entry {
                term: Term(1),
                index: LogIndex(index),
                kind: EntryKind::Normal,
                data: request.encode_to_vec().into(),
            };
            store.apply(&entry).unwrap();
        }

        store.compact_index(100);
        let mut flush = store.freeze().unwrap();
        flush.run(&|_| ()).unwrap();
        store.finish_flush(flush);
        store
    }

    fn first_violation(store: &Store) -> String {
        store
            .verify_pages()
            .and_then(|()| store.verify())
            .and_then(|()| store.verify_restart())
            .unwrap_err()
            .to_string()
    }

    #[test]
    fn valid_store_passes_during_compaction() {
        let store = store();
        store.verify_pages().unwrap();
        store.verify().unwrap();
        store.verify_restart().unwrap();
    }

    #[test]
    fn key_of_a_missing_lease_is_detached_at_startup() {
        let mut store = store();
        store.set(crate::backend::schema::LEASE, &7_i64.to_be_bytes(), None);
        let mut flush = store.freeze().unwrap();
        flush.run(&|_| ()).unwrap();
        drop(flush);

        let disk = store.disk.clone();
        let path = store.path.clone();
        drop(store);
        let store = Store::open(disk, &path, Options::default()).unwrap();

        assert_eq!(store.state.keys.get(b"b").unwrap().lease, LeaseId::NONE);
        store.verify().unwrap();
    }

    #[test]
    fn each_invariant_violation_is_reported() {
        fn ignore<T>(_: T) {}
        type Case<'a> = (&'a dyn Fn(&mut Store), &'a str);
        let cases: [Case<'_>; 10] = [
            (
                &|s| ignore(s.state.keys.tombstone(b"b", Rev { main: Revision(9), sub: 0 })),
                "the index has",
            ),
            (
                &|s| {
                    s.state.keys.put(
                        b"new",
                        Rev { main: Revision(4), sub: 1 },
                        LeaseId::NONE,
                        &mut KeyValue::default(),
                    );
                },
                "the index has",
            ),
            (
                &|s| s.with_lease(LeaseId(7), |lease| ignore(lease.keys.remove(b"b".as_slice()))),
                "is not attached to it",
            ),
            (
                &|s| {
                    s.with_lease(LeaseId(7), |l| {
                        ignore(l.keys.insert(b"a".as_slice(), crate::state::Attached))
                    })
                },
                "leases have 2",
            ),
            (&|s| s.state.keys.clear_lease(b"b"), "does not match the leases' key sets"),
            (
                &|s| {
                    let mut keys = crate::tree::Builder::default();
                    for (key, history) in s.state.keys.iter_from(&[]) {
                        let mut history = history.clone();
                        history.lease = LeaseId(7);
                        keys.push(key, history);
                    }
                    s.state.keys = crate::index::KeyIndex::new(keys.finish());
                },
                "does not match the leases' key sets",
            ),
            (
                &|s| Arc::make_mut(&mut s.state.conf_state).voters.push(MemberId(5)),
                "the raft configuration has",
            ),
            (&|s| s.state.revision = Revision(5), "the current revision is 5"),
            (
                &|s| s.state.cluster_version = Some("3.7.0".into()),
                "the cluster version would be different",
            ),
            (
                &|s| ignore(Arc::make_mut(&mut s.state.alarms).insert((MemberId(1), 1), false)),
                "the alarms would be different",
            ),
        ];

        for (number, (corrupt, name)) in cases.iter().enumerate() {
            let mut store = store();
            corrupt(&mut store);
            let text = first_violation(&store);
            assert!(text.contains(name), "{number}: {text}");
        }
    }

    #[test]
    fn record_with_wrong_version_is_reported() {
        let mut store = store();
        let rev = Rev { main: store.state.revision + 1, sub: 0 };
        let kv = KeyValue {
            key: "d".into(),
            create_revision: rev.main.0,
            mod_revision: rev.main.0,
            version: 4,
            ..KeyValue::default()
        };
        store.state.revision = rev.main;
        store.set_record(crate::backend::Record::put(rev, kv.into(), None));

        let mut batch = crate::index::Batch::default();
        let everything = Bytes::from_static(&[0]);
        let keys: Vec<Bytes> = store
            .state
            .keys
            .all(Span { key: &everything, end: &everything })
            .map(|(key, _)| text(key))
            .collect();
        assert_eq!(keys, ["a", "b", "c"]);

        // Rebuild the index from the records, as a restart would.
        store.state.keys = Default::default();
        let mut revisions = store.state.backend.revisions(Rev::default()).unwrap();
        while let Some((rev, tombstone, value)) = revisions.advance().unwrap() {
            let kv = decode_kv(&value).unwrap();
            let item = RecordInfo::of(rev, tombstone, &value).item(&kv);
            batch.push(&kv.key, item, LeaseId(kv.lease));
        }
        store.state.keys.restore(&mut batch);

        let text = store.verify().unwrap_err().to_string();
        assert!(text.contains("has version 4"), "{text}");
    }
}
