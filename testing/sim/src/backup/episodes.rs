//! What operators and faults do to a backup.

use super::cluster::{Cluster, Image, new_disk};
use super::keys::Keys;
use super::world::{CLUSTER_ID, World};
use api::Lineage;
use api::pb::leasepb::Lease;
use archive::restore::Target;
use archive::{Kind, Link, Object, Record, Role, Timeline, format, names};
use prost::Message as _;
use std::collections::BTreeSet;
use store::capture::{Delta, Point, Write};

const HOUR_MS: i64 = 3_600_000;
const YEAR_MS: i64 = 365 * 24 * HOUR_MS;
/// Time within which a leader has listed and checked its objects, in milliseconds.
const CHECKED_WITHIN_MS: u64 = 25_000;

type Episode = fn(&mut World) -> Result<(), String>;

const EPISODES: &[(&str, Episode)] = &[
    ("traffic", World::traffic),
    ("restart", World::restart),
    ("reboot", World::reboot),
    ("outage", World::outage),
    ("clock step", World::clock_step),
    ("copy", World::copy),
    ("rehearsal", World::rehearsal),
    ("copy during downtime", World::copy_during_downtime),
    ("rehearsal during downtime", World::rehearsal_during_downtime),
    ("disaster", World::disaster),
    ("empty cluster", World::empty_cluster),
    ("rollback", World::rollback),
    ("damage", World::damage),
    ("forgery", World::forgery),
    ("key change", World::key_change),
    ("snapshot request", World::snapshot_request),
];

impl World {
    pub fn run_episodes(&mut self) -> Result<(), String> {
        self.wait_for_health()?;

        for _ in 0..6 {
            let (name, episode) = EPISODES[self.rng.below(EPISODES.len() as u64) as usize];
            self.begin(name);
            episode(self)?;

            for _ in 0..3 {
                self.check_random_restore()?;
            }
        }

        self.begin("end");
        self.others.clear();
        self.wait_until_complete()?;

        if self.rng.one_in(3) {
            self.begin("all clocks step");
            self.all_clocks_step()?;
        }
        Ok(())
    }

    fn begin(&mut self, episode: &'static str) {
        self.episodes.push(episode);
        self.count(&format!("episode: {episode}"));
        self.write_every = [0, 2, 2, 10, 40][self.rng.below(5) as usize];
    }

    fn run_up_to(&mut self, max_ms: u64) -> Result<(), String> {
        let duration_ms = self.rng.below(max_ms);
        self.run_for(duration_ms)
    }

    /// Waits without writes until production reports health.
    fn wait_for_health(&mut self) -> Result<(), String> {
        let write_every = std::mem::take(&mut self.write_every);
        self.run_until("health", World::is_healthy)?;

        self.write_every = write_every;
        Ok(())
    }

    /// Stops the writes, and checks that the backup gets exactly the last state.
    fn wait_until_complete(&mut self) -> Result<(), String> {
        self.write_every = 0;
        self.run_for(self.unchecked_until_ms.saturating_sub(self.true_ms) + 2000)?;
        self.wait_for_health()?;
        self.run_for(2000)?;
        self.run_until("an objection", |world| world.inventory().pending_replacement().is_none())?;
        self.wait_for_health()?;

        self.check_restore(Target::Latest)?;
        self.check_complete()
    }

    /// Makes one change that no other cluster has.
    fn put(&mut self) {
        let production = self.production.as_mut().expect("production is running");
        production.put(&mut self.rng, "k0".into(), 0);
        self.log_state();
    }

    /// Restarts all of production's uploaders on the same machines.
    fn restart_in_place(&mut self) {
        let mut production = self.production.take().expect("production is running");
        let saved = production.saved();

        production.start(&mut self.rng, &saved);
        self.production = Some(production);
    }

    /// Does what the leader's log advises: promotes production's timeline.
    fn promote_production(&mut self) -> Result<(), String> {
        self.run_until("a conflict", |world| world.production().status().has_conflict)?;
        let timeline = self.production().timeline().ok_or("the leader has no timeline")?;

        self.promote(timeline);
        self.wait_for_health()
    }

    fn promote(&mut self, timeline: Timeline) {
        let promotion = self.inventory().promote(timeline);
        promotion.put(&*self.store).expect("the store is up");
    }

    /// Runs a cluster other than production for a while. Half of them keep running.
    fn run_other(&mut self, image: &Image) -> Result<(), String> {
        let mut other = self.start(image);
        other.put(&mut self.rng, "k0".into(), 0);
        self.others.push(other);

        if self.rng.one_in(3) {
            self.run_up_to(4000)?;
            self.outage_until_ms = self.true_ms + self.rng.below(9000);
        }
        self.run_up_to(20_000)?;

        // Production must have objected before it may be restarted.
        if self.rng.one_in(2) {
            self.others.pop();
        } else {
            let is_silenced =
                |world: &mut World| world.others.iter_mut().all(|o| o.status().has_conflict);
            self.run_until("the other cluster to be silenced", is_silenced)?;
        }
        self.wait_for_health()
    }

    // ---- Ordinary operation ----

    fn traffic(&mut self) -> Result<(), String> {
        let restores_midway = self.rng.one_in(2);
        self.run_up_to(8000)?;

        if restores_midway {
            self.check_restore(Target::Latest)?;
        }
        self.run_up_to(40_000)
    }

    /// Restarts members, or only changes the leader.
    fn restart(&mut self) -> Result<(), String> {
        for _ in 0..=self.rng.below(3) {
            let mut production = self.production.take().expect("production is running");
            let member = self.rng.below(production.processes.len() as u64) as usize;

            if self.rng.one_in(3) {
                production.elect(&mut self.rng);
            } else {
                let keeps_proof = !self.rng.one_in(3);
                production.restart(&mut self.rng, member, keeps_proof);
            }

            self.production = Some(production);
            self.run_up_to(8000)?;
        }
        Ok(())
    }

    /// Reboots all machines, so that no member can prove that it is not a copy.
    fn reboot(&mut self) -> Result<(), String> {
        let image = self.production.take().expect("production is running").image();
        self.run_up_to(10_000)?;

        self.production = Some(self.start(&image));
        self.run_up_to(15_000)
    }

    fn outage(&mut self) -> Result<(), String> {
        self.outage_until_ms = self.true_ms + self.rng.below(30_000);
        self.run_for(self.outage_until_ms - self.true_ms)?;
        self.run_up_to(5000)
    }

    fn snapshot_request(&mut self) -> Result<(), String> {
        self.wait_for_health()?;
        let snapshots = |world: &World| {
            let catalogs = world.inventory().catalogs;
            BTreeSet::from_iter(catalogs.values().flat_map(|catalog| catalog.snapshots()))
        };
        let before = snapshots(self);

        let request = Record::SnapshotRequest(self.rng.next_u64() as u32);
        request.put(&*self.store).expect("the store is up");
        self.run_until("the snapshot", |world| !snapshots(world).is_subset(&before))
    }

    fn key_change(&mut self) -> Result<(), String> {
        self.flags.keys = Keys { encryption: self.flags.keys.encryption + 1, ..self.flags.keys };

        self.production().flags = self.flags.clone();
        self.restart_in_place();

        self.wait_for_health()?;
        self.check_restore(Target::Latest)?;
        Ok(())
    }

    // ---- Clocks ----

    fn random_offset_ms(&mut self) -> i64 {
        let size_ms = [10_000, HOUR_MS, YEAR_MS][self.rng.below(3) as usize];
        if self.rng.one_in(2) { size_ms } else { -size_ms }
    }

    /// Makes the clocks of the uploaders wrong for a while. The store's stays right.
    fn clock_step(&mut self) -> Result<(), String> {
        self.production().clock_offset_ms = self.random_offset_ms();
        self.put();
        if self.rng.one_in(2) {
            self.restart()?;
        }
        self.run_up_to(15_000)?;

        self.production().clock_offset_ms = 0;
        self.run_up_to(15_000)
    }

    /// Makes the store's clock wrong together with the uploaders', and restarts those, so that no
    /// second opinion exists. Only the order of the times can then reveal the step.
    fn all_clocks_step(&mut self) -> Result<(), String> {
        self.run_for(5000)?;
        self.put();
        self.run_for(5000)?;
        self.wait_for_health()?;
        let start_ms = self.true_ms;

        let offset_ms = self.random_offset_ms();
        let keeps_evidence = self.flags.config.retention_ms == 0;
        self.unknowable = if keeps_evidence { start_ms - 7500 } else { 0 }..u64::MAX;
        self.write_every = 2;
        for offset_ms in [offset_ms, 0] {
            self.store_offset_ms = offset_ms;
            self.production().clock_offset_ms = offset_ms;
            self.restart_in_place();
            self.run_for(15_000)?;
        }

        // The changes of the episode cannot have been made before the put that preceded it.
        self.check_restore(Target::Time(start_ms - 7600))?;
        Ok(())
    }

    // ---- Other clusters ----

    /// Starts a copy of production's disks, which may be from some time ago.
    fn copy(&mut self) -> Result<(), String> {
        self.wait_for_health()?;
        let image = self.production().image();
        if self.rng.one_in(2) {
            self.run_up_to(10_000)?;
        }
        self.run_other(&image)
    }

    fn rehearsal(&mut self) -> Result<(), String> {
        self.wait_for_health()?;
        let Some(image) = self.restore_cluster(Target::Latest)? else { return Ok(()) };
        self.run_other(&image)
    }

    /// Starts a copy while production is down. Nothing can tell it from a restart until production
    /// returns.
    fn copy_during_downtime(&mut self) -> Result<(), String> {
        self.wait_for_health()?;
        let mut production = self.production.take().expect("production is running");
        let image = production.image();

        // The copy takes over the backup, and sometimes stops again.
        self.is_captured = true;
        let mut copy = self.start(&image);
        copy.put(&mut self.rng, "k0".into(), 0);
        self.others.push(copy);
        let has_captured = |world: &mut World| {
            let copy = world.others.last_mut().expect("the copy is running");
            copy.timeline().is_some() && copy.status().restorable.is_some()
        };
        self.run_until("the copy's backup", has_captured)?;
        if self.rng.one_in(2) {
            self.others.pop();
        }

        // Production returns on the same machines, or after a reboot.
        let saved = if self.rng.one_in(2) { production.saved() } else { Vec::new() };
        let mut production = Cluster::open(&image, self.flags.clone(), self.true_ms);
        production.start(&mut self.rng, &saved);
        self.production = Some(production);

        self.run_until("a conflict", |world| world.production().status().has_conflict)?;
        self.run_for(3000)?;

        // Now that production has met the copy, a restore must return production's state.
        self.is_captured = false;
        self.check_restore(Target::Latest)?;
        self.promote_production()
    }

    /// Starts a rehearsal while production is down. Production returns, writes and goes down again,
    /// and then the rehearsal's machines reboot.
    fn rehearsal_during_downtime(&mut self) -> Result<(), String> {
        self.wait_until_complete()?;
        let Some(restored) = self.restore_cluster(Target::Latest)? else { return Ok(()) };
        let mut production = self.production.take().expect("production is running");
        let image = production.image();

        // The rehearsal starts while production is down.
        self.is_captured = true;
        let rehearsal = self.start(&restored);
        self.others.push(rehearsal);
        self.run_for(20_000)?;

        // Production returns on the same machines, and writes.
        let saved = production.saved();
        let mut production = Cluster::open(&image, self.flags.clone(), self.true_ms);
        production.start(&mut self.rng, &saved);
        self.production = Some(production);
        self.put();
        self.run_for(20_000)?;
        self.is_captured = false;

        // Production goes down again. The rehearsal reboots and writes, but a restore must still
        // return production's state.
        let image = self.production.take().expect("production is running").image();
        let rebooted = self.others.pop().expect("the rehearsal is running").image();
        let mut rehearsal = self.start(&rebooted);
        rehearsal.put(&mut self.rng, "k0".into(), 0);
        self.others.push(rehearsal);
        self.run_for(20_000)?;
        self.check_restore(Target::Latest)?;

        self.production = Some(self.start(&image));
        self.promote_production()
    }

    // ---- Disasters ----

    /// Destroys production, and restores it.
    fn disaster(&mut self) -> Result<(), String> {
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
        self.production = Some(self.start(restored.as_ref().unwrap_or(&image)));
        self.log_state();
        self.wait_for_health()
    }

    /// Destroys production, and starts it without `--restore-url` by mistake.
    fn empty_cluster(&mut self) -> Result<(), String> {
        self.put();
        self.wait_until_complete()?;
        self.production = None;

        let empty = self.start(&Image::new(new_disk(0), CLUSTER_ID, Lineage::EMPTY));
        let own = self.inventory().roles().into_iter().find(|(_, role)| *role == Role::Current);
        let (timeline, _) = own.ok_or("a healthy backup has no current timeline")?;
        self.others.push(empty);
        self.run_for(15_000)?;
        self.check_restore(Target::Latest)?;
        self.others.pop();

        self.promote(timeline);
        let image =
            self.restore_cluster(Target::Latest)?.ok_or("a promoted timeline is refused")?;
        self.production = Some(self.start(&image));
        self.log_state();
        self.wait_for_health()
    }

    /// Puts production's disks back to an earlier state, in place.
    fn rollback(&mut self) -> Result<(), String> {
        self.wait_for_health()?;
        let image = self.production().image();
        let saved = self.production().saved();
        let image_ms = self.true_ms;
        let image_entry = self.log.len() - 1;
        self.put();
        self.run_for(2000)?;
        self.wait_for_health()?;
        self.undone.push((image_ms..self.true_ms, image_entry));

        let mut production = Cluster::open(&image, self.flags.clone(), self.true_ms);
        production.start(&mut self.rng, &saved);
        self.production = Some(production);
        self.log_state();

        self.promote_production()
    }

    // ---- The store ----

    /// Deletes, truncates, corrupts or swaps some objects.
    fn damage(&mut self) -> Result<(), String> {
        let mut paths = self.store.paths();
        paths.retain(|path| {
            names::parse_timeline(path.split('/').next().unwrap_or_default()).is_some()
        });

        for _ in 0..=self.rng.below(3) {
            self.damage_one_of(&paths);
        }

        // Until the leader has checked its objects, a restore may refuse, but must not be wrong.
        self.unchecked_until_ms = self.true_ms + CHECKED_WITHIN_MS;
        for _ in 0..5 {
            self.check_random_restore()?;
        }

        // After that, the backup must become restorable again.
        self.run_for(CHECKED_WITHIN_MS)?;
        self.wait_for_health()?;
        self.check_restore(Target::Latest)?;
        Ok(())
    }

    /// Damages the object at one of `paths`, unless it is already deleted.
    fn damage_one_of(&mut self, paths: &[String]) {
        let path = self.rng.pick(paths);
        let other_path = self.rng.pick(paths);
        let Some(mut contents) = self.store.read(path) else { return };
        let offset = self.rng.below(contents.len() as u64) as usize;

        // Replace the object with another, truncate it, flip a bit, or delete it.
        let damaged = match self.rng.below(4) {
            0 => self.store.read(other_path),
            1 => Some(contents[..offset].to_vec()),
            2 if !contents.is_empty() => {
                contents[offset] ^= 1 << self.rng.below(8);
                Some(contents)
            }
            _ => None,
        };

        self.trace(|| format!("damaging {path}"));
        self.store.write(path, damaged);
    }

    /// Appends a change that grants a lease, without knowing a secret key.
    fn forgery(&mut self) -> Result<(), String> {
        // Without authentication, anyone who has the public key can encrypt, so only a plaintext
        // forgery can be detected. Without any keys, none can.
        let Keys { encryption, is_authenticated } = self.flags.keys;
        let forged_keys = match (encryption, is_authenticated) {
            (0, false) => return Ok(()),
            (_, false) => Keys::default(),
            (_, true) => Keys { encryption, is_authenticated: false },
        };

        self.wait_until_complete()?;
        let tip = self.production().status().restorable.ok_or("nothing is restorable")?;
        let path = self.write_forged_change(tip, forged_keys)?;

        // A restore of the latest state must refuse. The forged change creates no revision.
        self.unchecked_until_ms = self.true_ms + 1;
        let is_restored = self.check_restore(Target::Latest)?;
        self.check_restore(Target::Revision(tip.end.revision))?;

        // Delete the forgery.
        self.store.write(&path, None);
        if is_restored { Err("a forged change was restored".to_owned()) } else { Ok(()) }
    }

    /// Writes a change file that follows `tip` and is sealed with `forged_keys`. Returns its path.
    fn write_forged_change(&self, tip: Object, forged_keys: Keys) -> Result<String, String> {
        let end = Point { position: tip.end.position + 1, fingerprint: 1, ..tip.end };
        let lease = Lease { id: 99, ttl: 99, remaining_ttl: 0 };
        let grant = Write {
            bucket: "lease",
            key: lease.id.to_be_bytes().to_vec().into(),
            value: Some(lease.encode_to_vec().into()),
        };
        let forged = Delta { point: end, writes: vec![grant] };

        let object = Object {
            end,
            kind: Kind::Changes(Link::to(tip.end)),
            is_encrypted: forged_keys.encryption != 0,
            key_id: if forged_keys.encryption == 0 { 0 } else { tip.key_id },
            ..tip
        };

        let path = names::object(&object);
        let mut contents = Vec::new();
        let sealed = format::seal(&mut contents, &path, &forged_keys.for_writing(), &mut |out| {
            format::write_changes(tip.end, [(&forged, tip.time)].into_iter(), out, &|_| ())
        });
        sealed.map_err(|e| e.to_string())?;

        self.store.write(&path, Some(contents));
        Ok(path)
    }
}
