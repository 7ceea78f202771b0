//! The episodes with a second cluster, or with a new production cluster.

use super::cluster::{Image, new_disk};
use super::world::{CLUSTER_ID, NOTICED_WITHIN_MS, World};
use api::Lineage;
use archive::restore::Target;
use archive::{Graph, Record, Role, Timeline, names};

impl World {
    /// Starts a cluster other than production. If it `writes`, it makes a change of its own.
    fn start_other(&mut self, image: &Image, writes: bool) {
        let mut other = self.start(image);
        if writes {
            other.put(&mut self.rng, "k0".into(), 0);
        }

        self.has_rivals = true;
        self.others.push(other);
    }

    fn promote(&mut self, timeline: Timeline) {
        let inventory = self.inventory();
        for promotion in Graph::new(&inventory).promote(timeline) {
            Record::Promotion(promotion).put(&*self.store).expect("the store is up");
        }

        self.count("promotions");
        let kept = self.production.as_ref().map(|production| production.state_at(u64::MAX));
        self.oracle.borrow_mut().drop_all_but(kept);
    }

    /// Stops the other clusters or lets them run. Does what the leader's log advises until
    /// production's backup is healthy.
    pub(super) fn settle(&mut self) -> Result<(), String> {
        self.run_up_to(15_000)?;
        if self.rng.one_in(2) {
            self.others.retain(|other| other.is_dropped);
        }
        self.run_for(NOTICED_WITHIN_MS)?;

        let write_every = std::mem::take(&mut self.write_every);
        let is_tip = |world: &mut World| {
            let timeline = world.production().timeline();
            timeline.is_some_and(|own| Graph::new(&world.inventory()).tips().contains(&own))
        };
        for attempt in 0.. {
            self.run_until("health or a conflict", |world| {
                let is_current = world.true_ms >= world.unchecked_until_ms;
                let has_conflict = world.production().status().has_conflict;
                is_current && (world.is_healthy() || has_conflict && is_tip(world))
            })?;

            // A cluster with production's data is no rival yet, but would become one.
            if self.is_healthy() {
                self.others.retain(|other| other.is_dropped);
                self.put();
                self.run_for(NOTICED_WITHIN_MS)?;
                if self.is_healthy() {
                    break;
                }
                continue;
            }
            if attempt > 4 {
                return Err("promotions do not end the conflict".to_owned());
            }

            let timeline = self.production().timeline().expect("production is a tip");
            self.promote(timeline);
            self.others.iter_mut().for_each(|other| other.is_dropped = true);
            self.run_for(NOTICED_WITHIN_MS)?;
        }

        if self.others.iter_mut().any(|other| other.status().age_ms == 0) {
            return Err("a cluster that was dropped reports a healthy backup".to_owned());
        }
        self.write_every = write_every;
        self.has_rivals = false;
        self.check_complete()
    }

    // ---- Other clusters ----

    /// Starts a copy of production's disks, which may be from some time ago.
    pub(super) fn copy(&mut self) -> Result<(), String> {
        self.wait_for_health()?;
        let image = self.production().image();
        if self.rng.one_in(2) {
            self.run_up_to(10_000)?;
        }

        let writes = !self.rng.one_in(3);
        self.start_other(&image, writes);
        if self.rng.one_in(3) {
            self.run_up_to(4000)?;
            self.outage_until_ms = self.true_ms + self.rng.below(9000);
        }
        self.settle()
    }

    /// Runs a copy that changes nothing. It needs no operator once it has stopped.
    pub(super) fn idle_copy(&mut self) -> Result<(), String> {
        self.wait_until_complete()?;
        let image = self.production().image();
        self.start_other(&image, false);
        self.run_up_to(15_000)?;
        self.others.pop();

        self.put();
        self.wait_until_complete()?;
        self.has_rivals = false;
        Ok(())
    }

    /// Resumes a clone of production's machines, with their memory and so without an election.
    pub(super) fn memory_clone(&mut self) -> Result<(), String> {
        self.wait_until_complete()?;
        let image = self.production().image();
        let mut clone = self.open(&image);
        clone.resume(&mut self.rng);

        // Production is ahead before it uploads, so the clone finds out with its first listing.
        (0..3).for_each(|_| self.put());
        self.wait_until_complete()?;
        clone.put(&mut self.rng, "k0".into(), 0);
        self.has_rivals = true;
        self.others.push(clone);
        self.run_for(NOTICED_WITHIN_MS)?;
        self.settle()?;

        // The hash of a term that has forked proves nothing, so a gap would need another promotion.
        self.production.as_mut().expect("production is running").elect(&mut self.rng);
        self.wait_until_complete()
    }

    /// Lets such a clone upload a state that lies inside one of production's change files. The
    /// clone is lost before it notices, so only production can.
    pub(super) fn lost_memory_clone(&mut self) -> Result<(), String> {
        self.wait_until_complete()?;
        let image = self.production().image();
        let mut clone = self.open(&image);
        clone.resume(&mut self.rng);
        clone.is_dropped = true;
        self.has_rivals = true;
        self.others.push(clone);
        self.run_for(2000)?;

        self.others.last_mut().expect("it was just added").put(&mut self.rng, "k0".into(), 0);
        (0..3).for_each(|_| self.put());
        self.run_for(2 * self.flags.config.interval_ms)?;
        self.others.pop();
        self.await_notice();
        self.settle()?;

        // A follower may still have the deltas that contradict the clone, and forks if it leads.
        let production = self.production.as_mut().expect("production is running");
        production.elect(&mut self.rng);
        self.has_rivals = true;
        self.settle()?;

        self.production.as_mut().expect("production is running").elect(&mut self.rng);
        self.settle()?;
        self.restart_in_place();
        self.wait_until_complete()
    }

    /// Restores the backup onto other machines, which use production's URL.
    pub(super) fn rehearsal(&mut self) -> Result<(), String> {
        self.wait_for_health()?;
        let target = if self.rng.one_in(2) { Target::Latest } else { self.random_target() };
        let Some(image) = self.restore_cluster(target)? else { return Ok(()) };

        let writes = self.rng.one_in(2);
        self.start_other(&image, writes);
        self.settle()
    }

    /// Starts a copy or a rehearsal while production is frozen or down. Nothing can tell it from a
    /// restart or a real restore until production returns.
    pub(super) fn other_during_downtime(&mut self) -> Result<(), String> {
        self.wait_for_health()?;
        let mut production = self.production.take().expect("production is running");
        let image = production.image();

        let restored =
            if self.rng.one_in(2) { self.restore_cluster(Target::Latest)? } else { None };
        self.start_other(restored.as_ref().unwrap_or(&image), true);
        self.run_up_to(20_000)?;
        if self.rng.one_in(2) {
            self.others.pop();
        }

        let was_frozen = self.rng.one_in(2);
        self.production = Some(if was_frozen { production } else { self.start(&image) });
        self.await_notice();
        self.settle()
    }

    /// Stops production, and runs a cluster from an earlier point for longer than the retention.
    pub(super) fn long_downtime(&mut self) -> Result<(), String> {
        self.wait_until_complete()?;
        let earlier = self.production().image();
        let revision = self.production().revision();
        self.put();
        self.wait_until_complete()?;

        let mut production = self.production.take().expect("production is running");
        let last = production.image();
        let timeline = production.timeline().ok_or("the leader has no timeline")?;
        let target = Target::Revision(revision);
        let restored = if self.rng.one_in(2) { self.restore_cluster(target)? } else { None };

        self.start_other(restored.as_ref().unwrap_or(&earlier), true);
        self.write_every = 10;
        self.run_for(3 * self.flags.config.retention_ms.min(25_000))?;
        self.check_timeline(&names::timeline(timeline))?;

        self.production = Some(self.start(&last));
        self.await_notice();
        self.settle()
    }

    /// Restores onto new machines while the old cluster still runs, and only then stops that.
    pub(super) fn migration(&mut self) -> Result<(), String> {
        self.wait_for_health()?;
        let Some(image) = self.restore_cluster(Target::Latest)? else { return Ok(()) };

        self.others.extend(self.production.take());
        self.has_rivals = true;
        let old_state = self.log.len() - 1;
        let start_ms = self.true_ms;
        self.replace_production(&image);
        self.run_up_to(15_000)?;
        self.others.pop();
        self.undone.push((start_ms..self.true_ms, old_state));

        self.put();
        self.settle()
    }

    // ---- Disasters ----

    fn replace_production(&mut self, image: &Image) {
        self.production = Some(self.start(image));
        self.log_state();
    }

    /// Destroys production, and restores it. That needs no further command.
    pub(super) fn disaster(&mut self) -> Result<(), String> {
        self.run_up_to(5000)?;
        let image = self.production.take().expect("production is running").image();
        self.run_up_to(20_000)?;

        let target = if self.rng.one_in(2) { Target::Latest } else { self.random_target() };
        if self.rng.one_in(4) {
            self.check_crashed_data_dirs(target)?;
            self.check_crashed_snapshot_files(target)?;
        }

        // If the backup refuses, the operator is lucky and finds the old disks.
        let restored = self.restore_cluster(target)?;
        self.replace_production(restored.as_ref().unwrap_or(&image));
        self.wait_for_health()
    }

    /// Restores a revision, and leaves that flag in place until a second disaster.
    pub(super) fn leftover_flag(&mut self) -> Result<(), String> {
        self.put();
        let target = Target::Revision(self.production().revision());

        // Once retention has run, the revision means this snapshot's later position.
        self.wait_until_complete()?;
        self.production.as_mut().expect("production is running").elect(&mut self.rng);
        self.snapshot_request()?;
        self.put();
        self.wait_until_complete()?;

        let Some(image) = self.restore_cluster(target)? else { return Ok(()) };
        self.replace_production(&image);
        self.put();
        self.run_up_to(3 * self.flags.config.retention_ms.clamp(1, 25_000))?;
        self.wait_until_complete()?;

        if self.restore_member(target, new_disk(0)).is_ok() {
            return Err("a leftover --restore-to drops the restored cluster's writes".to_owned());
        }
        let image = self.restore_cluster(Target::Latest)?.ok_or("a healthy backup is refused")?;
        self.replace_production(&image);
        self.wait_for_health()
    }

    /// Recovers a new cluster from a member that has all writes.
    pub(super) fn recovery(&mut self) -> Result<(), String> {
        self.run_up_to(5000)?;
        let mut production = self.production.take().expect("production is running");

        let image = production.recovered(&mut self.rng);
        self.replace_production(&image);
        self.wait_for_health()
    }

    /// Destroys production, and starts it without `--restore-url` by mistake.
    pub(super) fn empty_cluster(&mut self) -> Result<(), String> {
        self.put();
        self.wait_until_complete()?;
        self.production = None;

        let roles = Graph::new(&self.inventory()).roles;
        let own = roles.into_iter().find(|(_, role)| *role == Role::Current);
        let (timeline, _) = own.ok_or("a healthy backup has no current timeline")?;
        self.start_other(&Image::new(new_disk(0), CLUSTER_ID, Lineage::EMPTY), false);
        self.run_for(15_000)?;
        self.check_restore(Target::Latest)?;
        self.others.pop();

        self.promote(timeline);
        self.has_rivals = false;
        let image =
            self.restore_cluster(Target::Latest)?.ok_or("a promoted timeline is refused")?;
        self.replace_production(&image);
        self.wait_for_health()
    }

    /// Puts production's disks back to an earlier state, in place.
    pub(super) fn rollback(&mut self) -> Result<(), String> {
        self.wait_for_health()?;
        let image = self.production().image();
        let image_ms = self.true_ms;
        let image_entry = self.log.len() - 1;
        self.put();
        self.run_for(2000)?;
        self.wait_for_health()?;
        self.undone.push((image_ms..self.true_ms, image_entry));

        self.has_rivals = true;
        self.replace_production(&image);
        self.settle()
    }
}
