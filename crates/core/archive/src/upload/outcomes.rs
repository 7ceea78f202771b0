//! Updates an [`Uploader`] with the results of its tasks.

use super::attempts::Attempts;
use super::retention::Uptime;
use super::{Descent, Listing, Notice, Observation, Outcome, Sighting, Standing, TaskKind};
use super::{FIRST_CHECK_MS, Uploader};
use crate::format::Invalid;
use crate::{Error, Graph, Inventory, Kind, Now, Object, Past, Record};

/// Upload intervals between two listings. Listings tell followers what they can drop, and
/// providers charge for each.
const LIST_INTERVALS: u64 = 30;
/// Upload intervals between two listings of a follower that knows no restore point.
const SEARCH_INTERVALS: u64 = 5;
/// Maximum time between two listings after a failure or before a verdict, in milliseconds.
const RETRY_LIST_MS: u64 = 1000;
/// Number of rounds in which a new leader adds an entry, verdicts, links and an announcement.
const USUAL_PUTS: u32 = 4;
/// Time that a leader gives a quorum to show whose data is right, in milliseconds. Members compare
/// their data every two seconds.
const VERDICT_MS: u64 = 10_000;
/// Number of listing intervals after which a listing no longer shows that the backup exists.
const LISTING_LIFETIME: u64 = 3;
/// Minimum time for which a listing shows that the backup exists, in milliseconds.
const MIN_LISTING_LIFETIME_MS: u64 = 5000;
/// Maximum number of upload intervals between two attempts to upload a snapshot.
const MAX_SNAPSHOT_BACKOFF: u64 = 64;
/// Maximum time between two such attempts, in milliseconds. The alert `EtcdBackupFailing` needs a
/// failure every five minutes.
const MAX_SNAPSHOT_BACKOFF_MS: u64 = 64_000;
/// Minimum time between two reports of failures, in milliseconds.
const WARNING_INTERVAL_MS: u64 = 10_000;

impl Uploader {
    /// Handles the result of a task of this `kind`.
    pub fn complete(&mut self, now: Now, kind: TaskKind, result: Result<Outcome, Error>) {
        self.schedule.running.remove(&kind);
        let outcome = match result {
            Ok(outcome) => outcome,
            Err(error) => return self.on_failed(now, kind, error),
        };
        if self.warned.take_if(|(_, failed)| *failed == kind).is_some() {
            self.notices.push(Notice::Recovered);
        }

        match outcome {
            Outcome::Listed(listing) => self.on_listed(now, *listing),
            Outcome::Polled(control) => {
                if self.has_news(&control) {
                    self.schedule.hurry(TaskKind::List);
                }
            }
            Outcome::Put => self.on_put(now),
            Outcome::Uploaded(object) => self.on_uploaded(object),
            Outcome::Outdated => self.is_snapshot_wanted = true,
            Outcome::Checked(damaged, progress) => {
                self.check_progress = progress;
                for (object, reason) in damaged {
                    self.on_damaged(object, reason);
                }
            }
            Outcome::Pruned(0) => {}
            Outcome::Pruned(count) => self.notices.push(Notice::Pruned(count)),
        }
    }

    /// Returns whether `control` has other records than the last listing, or a mark that another
    /// cluster has added since.
    fn has_news(&self, control: &Inventory) -> bool {
        let Some(outline) = &self.outline else { return false };
        let is_new = |mark: Object| {
            let is_own = self.descent.log.has(mark.timeline, mark.end.position)
                && mark.end.position <= self.buffer.end();
            let known = outline.catalogs.get(&mark.timeline);
            !is_own && known.is_none_or(|catalog| !catalog.objects.contains(&mark))
        };

        control.records != outline.records || control.objects().any(is_new)
    }

    /// Counts a failure, and reports it unless another has just been reported.
    fn report(&mut self, now: Now, kind: TaskKind, error: Error) {
        self.status.failures += 1;
        if self.warned.is_none_or(|(at_ms, _)| now.monotonic_ms >= at_ms + WARNING_INTERVAL_MS) {
            self.warned = Some((now.monotonic_ms, kind));
            self.notices.push(Notice::Failed(error));
        }
    }

    fn on_failed(&mut self, now: Now, kind: TaskKind, error: Error) {
        self.report(now, kind, error);

        let interval_ms = self.config.interval_ms;
        match kind {
            TaskKind::List | TaskKind::Poll | TaskKind::Put => {
                let delay_ms = interval_ms.min(RETRY_LIST_MS);
                self.listing_expires_ms = self.listing_expires_ms.min(now.monotonic_ms);
                self.schedule.delay(TaskKind::List, now, delay_ms);

                // The record may have been stored, so look before writing it again.
                self.is_listed &= kind != TaskKind::Put;
            }
            TaskKind::Changes => self.schedule.delay(kind, now, interval_ms),
            TaskKind::Snapshot => {
                let backoff_ms = interval_ms.saturating_mul(self.snapshot_backoff);
                self.schedule.delay(kind, now, backoff_ms.min(MAX_SNAPSHOT_BACKOFF_MS));
                self.snapshot_backoff = (self.snapshot_backoff * 2).min(MAX_SNAPSHOT_BACKOFF);
                self.is_snapshot_wanted = true;
            }
            TaskKind::Check => {
                self.schedule.delay(kind, now, self.config.check_interval_ms.min(FIRST_CHECK_MS));
            }
            TaskKind::Mark | TaskKind::Prune => {}
        }
    }

    /// Lists the new records. A store that never shows them must not cause an endless, costly loop.
    fn on_put(&mut self, now: Now) {
        self.relist();
        self.puts_in_a_row += 1;
        if self.puts_in_a_row > USUAL_PUTS {
            self.schedule.delay(TaskKind::List, now, self.config.interval_ms);
        }
    }

    fn on_uploaded(&mut self, object: Object) {
        self.status.uploaded_bytes += object.size;
        if object.kind == Kind::Snapshot {
            self.attempts.finish_snapshot(&object);
            self.snapshot_backoff = 1;
            self.schedule.hurry(TaskKind::Changes);
            self.schedule.hurry(TaskKind::Prune);
            self.notices.push(Notice::Snapshot(object));
        }

        if !self.descent.log.has(object.timeline, object.end.position) {
            return;
        }

        // Other clusters poll only the marks, so the first object of a timeline needs one.
        let is_first = self.stored.restorable().is_none_or(|last| last.timeline != object.timeline);
        self.is_mark_due |= is_first && self.is_leader && object.kind != Kind::Mark;
        self.stored.insert(object);
        self.release_covered();

        // With other data, this cluster no longer shares a tip.
        if self.descent.standing == Standing::Shared && object.kind != Kind::Mark {
            self.descent.standing = Standing::Unknown;
            self.relist();
        }
    }

    fn on_damaged(&mut self, object: Object, reason: Invalid) {
        // Retention may have deleted the object while it was being checked.
        if !self.stored.remove_damaged(object) {
            return;
        }

        self.status.damaged_objects += 1;
        self.notices.push(Notice::Damaged(object, reason));
        self.is_snapshot_wanted = true;
        self.schedule.hurry(TaskKind::Snapshot);
    }

    fn on_listed(&mut self, now: Now, mut listing: Listing) {
        self.confirm(listing.confirmation);
        self.update_clocks(now, &listing);
        self.update_sighting(now, &listing);

        let could_upload_before = self.destination(now).is_some() && self.chain_reaches_buffer();
        self.first_listed_ms.get_or_insert(now.monotonic_ms);
        self.listed_start = self.buffer.start();
        let resized = self.stored.complete(&mut listing);
        self.doubt_strangers(&listing);
        self.attempts.keep_evidence(self.descent.timeline, &mut listing.inventory);
        self.update_descent(now, &listing);
        self.update_stored(&listing, resized);

        // Step in for a leader that has not uploaded changes within a whole listing interval.
        let overdue = std::mem::replace(&mut self.listed_end, self.buffer.end());
        if self.is_listed && self.stored.restorable().is_some() {
            self.fill_until = self.fill_until.max(overdue);
        }

        // Schedule the work that follows from the listing.
        if self.outline.as_ref().is_none_or(|old| old.records != listing.inventory.records) {
            self.schedule.hurry(TaskKind::Snapshot);
        }
        if !could_upload_before {
            self.schedule.hurry(TaskKind::Changes);
        }
        self.is_listed = true;
        self.listings += 1;
        if self.next_record().is_none() {
            self.puts_in_a_row = 0;
        }
        self.schedule_listing(now, listing.started);
        self.keep_outline(listing.inventory);

        if listing.confirmation.point.term < self.term {
            self.relist();
        }
    }

    fn keep_outline(&mut self, mut inventory: Inventory) {
        for catalog in inventory.catalogs.values_mut() {
            let tip = catalog.tip();
            catalog.objects.retain(|object| object.start().is_none() || Some(*object) == tip);
        }
        self.outline = Some(inventory);
    }

    fn update_sighting(&mut self, now: Now, listing: &Listing) {
        let snapshots = listing.inventory.objects().filter(Object::is_snapshot);
        let snapshot = snapshots.max_by_key(|snapshot| snapshot.uptime_ms);

        let earlier = self.status.sighting.filter(|earlier| earlier.snapshot == snapshot);
        let since_ms = earlier.map_or(now.monotonic_ms, |earlier| earlier.since_ms);
        let listed_ms = listing.started.monotonic_ms;
        self.status.sighting = Some(Sighting { snapshot, since_ms, listed_ms });
    }

    /// Updates the uptime and the store's clock from `listing`, and reports if the clocks differ.
    fn update_clocks(&mut self, now: Now, listing: &Listing) {
        let uptime = Uptime::update(self.uptime, now, &listing.inventory);
        self.uptime = Some(uptime);
        if self.attempts.term != self.led_term {
            self.attempts = Attempts::new(self.led_term, uptime.ms_at(now));
        }

        let Some(clock) = listing.clock else { return };
        self.clock = Some(clock);

        let time = clock.time_at(now);
        if time.earliest_ms < time.latest_ms {
            self.notices.push(Notice::ClocksDiffer(time));
        }
    }

    /// Stops counting on the states that another process has added to this leader's timeline, if
    /// it has dropped the deltas to compare them with. They may come from a follower's clone.
    fn doubt_strangers(&mut self, listing: &Listing) {
        let Listing { inventory, facts, .. } = listing;
        let catalog = self.descent.timeline.and_then(|own| inventory.catalogs.get(&own));
        if failpoint::mutant!("backupStrangerTrusted") {
            return;
        }
        if !self.is_leader || !self.is_listed {
            return;
        }

        // After an election, followers upload what precedes the leader's second entry.
        let term_start = facts.terms.last().map_or(0, |span| span.first.0);
        let released = term_start + 1..self.buffer.start();

        // `Attempts` accounts for the leader's objects.
        let objects = catalog.into_iter().flat_map(|catalog| &catalog.objects);
        let incomparable = objects.filter(|object| {
            let is_by_follower = !object.is_by_leader && object.kind != Kind::Mark;
            is_by_follower && released.contains(&object.end.position)
        });
        self.stored.doubt_unknown(incomparable.map(|object| object.end));
    }

    /// Takes the objects of this member's log from `listing`, and drops the deltas that they cover.
    fn update_stored(&mut self, listing: &Listing, resized: Vec<Object>) {
        self.secret = listing.secret;
        let catalog = self.descent.log.catalog(&listing.inventory);
        self.stored.replace(catalog, self.config.key_id, self.secret, self.is_leader);

        for object in resized {
            let reason = Invalid::Contents("its size has changed".to_owned());
            self.on_damaged(object, reason);
        }
        self.release_covered();
    }

    /// Decides from `listing` what this member writes, and reports what has changed.
    fn update_descent(&mut self, now: Now, listing: &Listing) {
        let since_ms = self.differs_since_ms.unwrap_or(now.monotonic_ms);
        let observation = Observation {
            inventory: &listing.inventory,
            facts: &listing.facts,
            latest: listing.confirmation.point,
            reached: self.buffer.end(),
            state_at: &|position| self.buffer.point(position),
            is_by_clone: &|object| self.is_leader && self.attempts.is_by_clone(object),
            cluster_id: self.config.cluster_id,
            secret: listing.secret,
            key_id: self.config.key_id,
            previous: self.descent.timeline,
            is_leader: self.is_leader,
            has_awaited_verdict: now.monotonic_ms >= since_ms + VERDICT_MS,
        };
        let mut descent = observation.decide();
        self.differs_since_ms = descent.has_difference.then_some(since_ms);

        let is_unconfirmed = listing.facts.has_witnesses && listing.facts.confirmed == 0;
        self.awaits_comparison =
            is_unconfirmed && now.monotonic_ms < self.leads_since_ms + VERDICT_MS;

        if descent.timeline.is_some()
            && let Err(error) = self.check_keys(&listing.inventory, &descent.log)
        {
            descent = Descent { timeline: None, log: descent.log, ..Descent::default() };
            if self.is_leader {
                self.report(now, TaskKind::Snapshot, error);
            }
        }

        for record in &descent.records {
            if let Record::Outvoted { timeline, position, .. } = *record {
                self.notices.push(Notice::Outvoted(timeline, position));
            }
        }

        let old = std::mem::replace(&mut self.descent, descent);
        let Descent { timeline, standing, .. } = &self.descent;
        if let Some(timeline) = *timeline
            && self.is_leader
            && (old.timeline != Some(timeline) || old.standing != *standing)
        {
            self.notices.push(Notice::Standing(timeline, standing.clone()));
            self.schedule.hurry(TaskKind::Snapshot);
        }
    }

    /// Fails if this member would drop the backup's encryption or authentication by mistake.
    fn check_keys(&self, inventory: &Inventory, log: &Past) -> Result<(), Error> {
        if failpoint::mutant!("backupUploadsPlaintext") {
            return Ok(());
        }

        // Only a new cluster must match the others, so that none can stop a running backup.
        let mut catalogs = vec![log.catalog(inventory)];
        if catalogs[0].objects.is_empty() {
            let graph = Graph::new(inventory);
            catalogs.extend(graph.tips().into_iter().map(|tip| graph.catalog(tip)));
        }

        // The first snapshot with new keys and the last change file with old ones can cross.
        let mut last_uploads = Vec::new();
        for catalog in catalogs {
            let mut objects = Vec::from_iter(catalog.objects);
            objects.sort_by_key(|object| object.uptime_ms);
            last_uploads.extend(objects.iter().rfind(|o| o.kind != Kind::Mark).copied());
            last_uploads.extend(objects.into_iter().rfind(Object::is_snapshot));
        }

        let refusal = |state: &str, flag: &str| {
            Err(Error::Config(format!(
                "the backup is {state}, but this member has no {flag}; set it, or set {flag}=none \
                 to do without"
            )))
        };
        if !self.config.may_follow_encrypted && last_uploads.iter().any(|o| o.is_encrypted) {
            return refusal("encrypted", "--backup-recipients");
        }
        if !self.config.may_follow_signed && last_uploads.iter().any(|o| o.is_signed) {
            return refusal("authenticated", "--backup-auth-key-file");
        }
        Ok(())
    }

    /// Schedules the listing after the one that has `started` and is complete `now`.
    fn schedule_listing(&mut self, now: Now, started: Now) {
        let interval_ms = self.config.interval_ms;
        let usual_ms = interval_ms.saturating_mul(LIST_INTERVALS);

        let awaits_peers = self.descent.has_difference || self.awaits_comparison;
        let delay_ms = match self.descent.standing {
            Standing::Dropped => usual_ms,
            _ if self.is_leader && awaits_peers => interval_ms.min(RETRY_LIST_MS),
            Standing::Shared if self.is_leader => self.poll_ms(),
            _ if self.chain_reaches_buffer() => usual_ms,
            _ if self.is_leader => interval_ms,
            _ => interval_ms.saturating_mul(SEARCH_INTERVALS),
        };
        self.schedule.delay(TaskKind::List, now, delay_ms);

        let lifetime_ms = usual_ms.saturating_mul(LISTING_LIFETIME).max(MIN_LISTING_LIFETIME_MS);
        self.listing_expires_ms = started.monotonic_ms.saturating_add(lifetime_ms);
    }
}
