//! The `backup restore-prefix` command, which writes old values back into a running cluster.

use super::{AUTH_KEY, IDENTITY, Selection, TEMP_DIR, TIMELINE, TO};
use crate::session::globals::Ctl;
use crate::standard::kv::rpc_error;
use api::LeaseId;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use archive::restore::{Choice, Observer as _};
use base64::Engine as _;
use bytes::Bytes;
use cli::progress::Progress;
use cli::{Call, Command, Exit, Flag, Out, Parsed, print_line};
use etcdutl::Steps;
use pb::request_op::Request;
use prost::Message as _;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use store::Applied;

/// Keys per transaction: half of the default `--max-txn-ops`.
const TXN_KEYS: usize = 64;
/// Bytes above which a transaction is split: a third of the default `--max-request-bytes`.
const TXN_BYTES: usize = 512 << 10;

pub const COMMAND: Command = Command {
    usage: "restore-prefix <url> <prefix> [prefix...] --to {revision or time} [options]",
    has_binary_args: true,
    short: "Restores the keys under prefixes into a running cluster",
    long: "Restores the keys under prefixes into a running cluster. Keys are created and updated to \
           match the backup, and get new revisions. Only --delete removes keys.\n\nThis is not \
           atomic: it writes up to 64 keys per transaction, and clients see each one. A key that \
           changes meanwhile is left alone and reported as a conflict. Run the command again if it \
           fails.\n\nA key with a lease may be a lock, and belongs to its client. One that has a \
           lease now is always skipped. One that had a lease in the backup is skipped unless \
           --regrant-leases is given.",
    flags: &[
        Flag { default: "", ..TO }.required(),
        TIMELINE,
        IDENTITY,
        AUTH_KEY,
        TEMP_DIR,
        Flag::switch("dry-run", "Print the differences without changing anything"),
        Flag::switch("only-missing", "Only create missing keys; do not update any"),
        Flag::switch("delete", "Also delete the keys that the backup does not have"),
        Flag::switch(
            "regrant-leases",
            "Also restore keys that had a lease, and grant expired leases again",
        ),
        Flag::switch(
            "allow-lower-revision",
            "Also restore into a cluster whose revision is below the backup's. Clients that saw \
             the backup's revisions, such as Kubernetes, must then be restarted",
        ),
    ],
    range_args: (2, None),
    run: Some(run),
    ..Command::EMPTY
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Create,
    Update,
    Delete,
    /// The key has a lease, or had one in the backup.
    Skip,
    /// The key changed after it was compared.
    Conflict,
}

/// The name of each [`Action`], in order.
const ACTIONS: [&str; 5] = ["create", "update", "delete", "skip", "conflict"];

/// A key that differs between the backup and the cluster.
struct Difference {
    key: Bytes,
    action: Action,
    /// The key's revision in the cluster, or 0 if it is missing there.
    mod_revision: i64,
    /// Whether the key has a lease in the cluster.
    is_leased: bool,
}

/// Returns a request for the keys under `prefix`.
pub fn range(prefix: &[u8]) -> pb::RangeRequest {
    let key = Bytes::copy_from_slice(if prefix.is_empty() { b"\0" } else { prefix });
    let range_end = if prefix.is_empty() { key.clone() } else { client::prefix_end(&key) };
    pb::RangeRequest { key, range_end, ..Default::default() }
}

fn run(call: &mut Call) -> Result<(), Exit> {
    let ctl = Ctl::open_quiet(call)?;
    let is_json = super::is_json(call)?;
    let flags = &call.parsed;

    let deletes = flags.is_true("delete");
    if deletes && flags.is_true("only-missing") {
        return Err(Exit::arguments("--delete cannot be combined with --only-missing"));
    }

    // Drop the prefixes that a shorter one covers. An empty prefix sorts first.
    let mut prefixes = call.args()[1..].to_vec();
    prefixes.sort();
    prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
    if prefixes[0].is_empty() {
        return Err(Exit::arguments(
            "a prefix is empty; to restore all keys, use etcd --restore-url",
        ));
    }

    let steps = Steps::cancelable()?;
    let selection = Selection::from_flags(call, &steps, true).map_err(Exit::error)?;

    // Read the header only now, so that a cluster is never behind its own backup.
    let probe = pb::RangeRequest { count_only: true, ..range(&prefixes[0]) };
    let header = ctl.block_on(ctl.timed().send(probe)).map_err(rpc_error)?.header;
    check_target(&selection.choice, header.unwrap_or_default(), flags)?;

    // Restore the whole backup to a temporary database.
    let dir = backup::temp_dir(&super::temp_parent(call)).map_err(Exit::error)?;
    let restored = selection.restore(dir.path(), &steps).map_err(Exit::error)?;
    let (state, _) = restored.open(&steps).map_err(Exit::error)?.publish();
    let restore = Restore { ctl: &ctl, backup: &state, steps: &steps };

    steps.begin("comparing keys", 0);
    let mut differences = Vec::new();
    for prefix in prefixes {
        differences.extend(ctl.block_on(restore.compare(prefix.into()))?);
    }
    if flags.is_true("only-missing") {
        differences.retain(|difference| difference.action == Action::Create);
    }
    let newer = differences.extract_if(.., |d| d.action == Action::Delete && !deletes).count();
    let grants = restore.review_leases(&mut differences, flags.is_true("regrant-leases"))?;
    steps.clear();

    if newer > 0 {
        cli::eprint_line(format!(
            "Keeping {newer} keys that the backup does not have; to delete them, add --delete"
        ));
    }

    let is_dry_run = flags.is_true("dry-run");
    if !is_dry_run {
        restore.write_all(&mut differences, grants).map_err(|exit| {
            let cause = exit.error.unwrap_or_default();
            Exit::error(format!(
                "{cause}; some keys may have been restored, so run the command again"
            ))
        })?;
    }

    report(super::describe(&restored.choice), &differences, is_dry_run, is_json)
}

/// Fails unless the `flags` allow `choice` to be restored into the cluster that has sent `header`.
fn check_target(choice: &Choice, header: pb::ResponseHeader, flags: &Parsed) -> Result<(), Exit> {
    let cluster_id = api::ClusterId(header.cluster_id);
    if !choice.timeline.is_related_to(cluster_id) && flags.text("timeline").is_empty() {
        return Err(Exit::error(format!(
            "the backup is not from this cluster ({cluster_id:x}); check --endpoints, or confirm \
             with --timeline={}",
            archive::names::timeline(choice.timeline)
        )));
    }

    // The keys' clients have seen the end of the backup, whichever state is restored.
    let (_, last) = choice.tip();
    let seen = last.end.revision.0;
    if header.revision < seen && !flags.is_true("allow-lower-revision") {
        return Err(Exit::error(format!(
            "this cluster is at revision {}, but the backup has reached {seen}, so clients that \
             watch these keys would miss changes without an error. To move the keys into a new \
             cluster with their revisions, use etcdutl snapshot split. To copy them anyway, pass \
             --allow-lower-revision, and restart those clients",
            header.revision
        )));
    }
    Ok(())
}

fn report(
    (source, mut json): (String, Value),
    differences: &[Difference],
    is_dry_run: bool,
    is_json: bool,
) -> Result<(), Exit> {
    let count = |action: usize| differences.iter().filter(|d| d.action as usize == action).count();

    if is_json {
        let change = |d: &Difference| {
            let key = base64::engine::general_purpose::STANDARD.encode(&d.key);
            json!({"action": ACTIONS[d.action as usize], "key": key})
        };
        json["dry_run"] = is_dry_run.into();
        json["changes"] = differences.iter().map(change).collect();
        print_line(json)?;
    } else {
        let mut out = Out::new();
        for Difference { key, action, is_leased, .. } in differences {
            let reason = match action {
                Action::Skip if *is_leased => " (it has a lease)",
                Action::Skip => " (it had a lease)",
                _ => "",
            };
            out.line(format!("{} {}{reason}", ACTIONS[*action as usize], key.escape_ascii()))?;
        }

        let counts = ACTIONS.iter().enumerate().map(|(n, name)| format!("{name}: {}", count(n)));
        let verb = if is_dry_run { "Dry run against" } else { "Restored from" };
        out.line(format!("{verb} {source}\n{}", counts.collect::<Vec<_>>().join(", ")))?;
        out.flush()?;
    }

    match count(Action::Conflict as usize) {
        0 => Ok(()),
        n => Err(Exit::error(format!(
            "{n} keys changed during the restore and were left alone; stop their writers and run \
             the command again"
        ))),
    }
}

struct Restore<'a> {
    ctl: &'a Ctl,
    backup: &'a Applied,
    steps: &'a Steps,
}

impl Restore<'_> {
    /// Returns the key's value in the backup. Fails after a signal, which ends every loop.
    fn stored(&self, key: &Bytes) -> Result<Option<KeyValue>, Exit> {
        if self.steps.is_canceled() {
            return Err(Exit::error(archive::Error::Canceled));
        }
        let request = pb::RangeRequest { key: key.clone(), ..Default::default() };
        Ok(self.backup.range(&request).map_err(Exit::error)?.kvs.pop())
    }

    /// Returns the differences under `prefix` in key order. Only keys are kept in memory.
    async fn compare(&self, prefix: Bytes) -> Result<Vec<Difference>, Exit> {
        // Start by assuming that the cluster lacks every key of the backup.
        let request = pb::RangeRequest { keys_only: true, ..range(&prefix) };
        let stored = self.backup.range(&request).map_err(Exit::error)?.kvs;
        let mut differences: BTreeMap<_, _> =
            stored.into_iter().map(|kv| (kv.key, (Action::Create, 0, false))).collect();
        if differences.is_empty() {
            self.steps.clear();
            cli::eprint_line(format!(
                "Warning: the backup has no keys under {}",
                prefix.escape_ascii()
            ));
        }

        // Correct that for each key that the cluster has.
        let mut pages = self.ctl.client.mirror(prefix);
        while let Some(page) = self.ctl.with_timeout(pages.next_page()).await.map_err(rpc_error)? {
            for live in page.kvs {
                // Copy the key, because it shares its buffer with the values of the whole page.
                let key = Bytes::copy_from_slice(&live.key);
                let is_leased = live.lease != 0;
                match self.stored(&key)? {
                    Some(old) if (&old.value, old.lease) == (&live.value, live.lease) => {
                        differences.remove(&key)
                    }
                    Some(_) => {
                        differences.insert(key, (Action::Update, live.mod_revision, is_leased))
                    }
                    None => differences.insert(key, (Action::Delete, live.mod_revision, is_leased)),
                };
            }
        }

        Ok(differences
            .into_iter()
            .map(|(key, (action, mod_revision, is_leased))| Difference {
                key,
                action,
                mod_revision,
                is_leased,
            })
            .collect())
    }

    /// Marks the keys that have a lease as skipped. Without `regrant`, it also marks those that had
    /// one. Returns the grants for the expired leases of the others.
    fn review_leases(
        &self,
        differences: &mut [Difference],
        regrant: bool,
    ) -> Result<Vec<pb::LeaseGrantRequest>, Exit> {
        let mut is_expired = BTreeMap::from([(0, false)]);
        for difference in differences {
            let id = self.stored(&difference.key)?.map_or(0, |kv| kv.lease);
            if difference.is_leased || id != 0 && !regrant {
                difference.action = Action::Skip;
            } else if let std::collections::btree_map::Entry::Vacant(entry) = is_expired.entry(id) {
                let request = pb::LeaseTimeToLiveRequest { id, keys: false };
                let lease = self.ctl.block_on(self.ctl.timed().send(request));
                entry.insert(lease.map_err(rpc_error)?.granted_ttl == 0);
            }
        }

        let ttl = |id| self.backup.lease(LeaseId(id)).map_or(1, store::Lease::ttl);
        let expired = is_expired.into_iter().filter(|(_, is_expired)| *is_expired);
        Ok(expired.map(|(id, _)| pb::LeaseGrantRequest { id, ttl: ttl(id) }).collect())
    }

    fn write_all(
        &self,
        differences: &mut [Difference],
        grants: Vec<pb::LeaseGrantRequest>,
    ) -> Result<(), Exit> {
        for grant in grants {
            self.ctl.block_on(self.ctl.timed().send(grant)).map_err(rpc_error)?;
        }
        let mut pending: Vec<_> =
            differences.iter_mut().filter(|d| d.action != Action::Skip).collect();
        let progress = Progress::items("restoring keys", pending.len() as u64);
        for batch in pending.chunks_mut(TXN_KEYS) {
            self.write(batch)?;
            progress.advance(batch.len());
        }
        Ok(())
    }

    /// Writes `batch` in one transaction. Splits it if it is too large, or to isolate a key that
    /// has changed or whose lease has just expired.
    fn write(&self, batch: &mut [&mut Difference]) -> Result<(), Exit> {
        let txn = self.build_txn(batch)?;
        let is_single_key = batch.len() == 1;

        if is_single_key || txn.encoded_len() <= TXN_BYTES {
            let is_too_large = |e: &client::Error| {
                e.is(&api::Error::TooManyOps) || e.is(&api::Error::RequestTooLarge)
            };
            let obstacle = match self.ctl.block_on(self.ctl.timed().send(txn)) {
                Ok(response) if response.succeeded => return Ok(()),
                Ok(_) => Some(Action::Conflict),
                Err(e) if e.is(&api::Error::LeaseNotFound) => Some(Action::Skip),
                Err(e) if is_too_large(&e) && batch.len() > 1 => None,
                Err(e) => return Err(rpc_error(e)),
            };

            // Only a batch of one key shows which key the obstacle belongs to.
            if is_single_key && let Some(action) = obstacle {
                batch[0].action = action;
                return Ok(());
            }
        }

        let (first, second) = batch.split_at_mut(batch.len() / 2);
        self.write(first)?;
        self.write(second)
    }

    /// Returns a transaction that restores the keys of `batch`, if none of them has changed since
    /// it was compared.
    fn build_txn(&self, batch: &[&mut Difference]) -> Result<pb::TxnRequest, Exit> {
        let mut txn = pb::TxnRequest::default();
        for Difference { key, mod_revision, .. } in batch.iter().map(|d| &**d) {
            txn.compare.push(pb::Compare {
                key: key.clone(),
                target: pb::compare::CompareTarget::Mod.into(),
                target_union: Some(pb::compare::TargetUnion::ModRevision(*mod_revision)),
                ..Default::default()
            });

            let request = match self.stored(key)? {
                Some(KeyValue { key, value, lease, .. }) => {
                    Request::RequestPut(pb::PutRequest { key, value, lease, ..Default::default() })
                }
                None => Request::RequestDeleteRange(pb::DeleteRangeRequest {
                    key: key.clone(),
                    ..Default::default()
                }),
            };
            txn.success.push(pb::RequestOp { request: Some(request) });
        }

        Ok(txn)
    }
}
