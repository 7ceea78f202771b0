//! What operators and faults do to a backup.

use super::keys::Keys;
use super::world::World;
use archive::restore::Target;
use archive::{Kind, Object, Parent, Record, Secret, format, names};
use std::collections::BTreeSet;
use store::capture::{Delta, Point};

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
    ("idle copy", World::idle_copy),
    ("memory clone", World::memory_clone),
    ("lost memory clone", World::lost_memory_clone),
    ("other cluster during downtime", World::other_during_downtime),
    ("long downtime", World::long_downtime),
    ("migration", World::migration),
    ("leftover flag", World::leftover_flag),
    ("recovery", World::recovery),
    ("wrong leader", World::wrong_leader),
    ("wrong snapshot", World::wrong_snapshot),
    ("missing recipients", World::missing_recipients),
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
        // A young cluster may restart before its followers have listed anything.
        if self.rng.one_in(3) {
            self.run_up_to(2000)?;
            self.reboot()?;
        }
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
        } else if self.flags.config.retention_ms > 0 && self.rng.one_in(8) {
            self.begin("all clocks jump ahead");
            self.all_clocks_jump_ahead()?;
        }
        Ok(())
    }

    fn begin(&mut self, episode: &'static str) {
        self.episodes.push(episode);
        self.count(&format!("episode: {episode}"));
        self.write_every = [0, 2, 2, 10, 40][self.rng.below(5) as usize];
    }

    pub(super) fn run_up_to(&mut self, max_ms: u64) -> Result<(), String> {
        let duration_ms = self.rng.below(max_ms);
        self.run_for(duration_ms)
    }

    /// Waits without writes until production reports health.
    pub(super) fn wait_for_health(&mut self) -> Result<(), String> {
        let write_every = std::mem::take(&mut self.write_every);
        self.run_until("health", World::is_healthy)?;

        self.write_every = write_every;
        Ok(())
    }

    /// Stops the writes, and checks that the backup gets exactly the last state.
    pub(super) fn wait_until_complete(&mut self) -> Result<(), String> {
        self.write_every = 0;
        self.run_for(self.unchecked_until_ms.saturating_sub(self.true_ms) + 2000)?;
        self.wait_for_health()?;

        self.check_restore(Target::Latest)?;
        self.check_complete()
    }

    /// Makes one change that no other cluster has.
    pub(super) fn put(&mut self) {
        let production = self.production.as_mut().expect("production is running");
        production.put(&mut self.rng, "k0".into(), 0);
        self.log_state();
    }

    /// Restarts all of production's uploaders on the same machines.
    pub(super) fn restart_in_place(&mut self) {
        let mut production = self.production.take().expect("production is running");
        production.start(&mut self.rng);
        self.production = Some(production);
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
                let keeps_secret = !self.rng.one_in(3);
                production.restart(&mut self.rng, member, keeps_secret, self.flags.keys);
            }

            self.production = Some(production);
            self.run_up_to(8000)?;
        }
        Ok(())
    }

    /// Reboots all machines.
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

    pub(super) fn snapshot_request(&mut self) -> Result<(), String> {
        self.wait_for_health()?;
        let snapshots = |world: &World| {
            BTreeSet::from_iter(world.inventory().objects().filter(Object::is_snapshot))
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

    /// Makes a member without the recipients of an encrypted backup the leader for a while.
    fn missing_recipients(&mut self) -> Result<(), String> {
        self.wait_for_health()?;
        let keys = self.flags.keys;

        for keys in [Keys { encryption: 0, ..keys }, keys] {
            let production = self.production.as_mut().expect("production is running");
            production.restart(&mut self.rng, 0, true, keys);
            production.elect_member(0);
            self.put();
            self.run_up_to(25_000)?;
        }
        self.wait_for_health()
    }

    // ---- Wrong data ----

    /// Gives a key a value that no later request changes.
    fn put_lasting(&mut self) {
        let production = self.production.as_mut().expect("production is running");
        production.put(&mut self.rng, format!("lasting{}", self.true_ms).into(), 0);
        self.log_state();
    }

    /// Lets a member with one wrong value lead and take a snapshot, until it is outvoted.
    fn wrong_leader(&mut self) -> Result<(), String> {
        if self.flags.members == 1 {
            return Ok(());
        }
        self.wait_until_complete()?;
        self.put_lasting();

        // If the backup has the value, the leader can see that it differs.
        if self.rng.one_in(2) {
            self.wait_until_complete()?;
        }
        self.is_tainted = true;
        let production = self.production.as_mut().expect("production is running");
        production.restart_wrong(&mut self.rng, 0);
        production.is_disputed = self.rng.one_in(4);
        Record::SnapshotRequest(0).put(&*self.store).expect("the store is up");
        self.write_every = 10;
        self.run_up_to(30_000)?;

        let production = self.production.as_mut().expect("production is running");
        let has_forked = production.timeline().is_some_and(|timeline| timeline.fork != 0);
        production.is_disputed = false;
        production.elect_member(1);
        production.restart(&mut self.rng, 0, true, self.flags.keys);

        // The next leader may no longer have the deltas that contradict all of a fork.
        if has_forked {
            self.has_rivals = true;
            self.settle()?;
        }
        self.wait_for_health()?;
        self.is_tainted = false;
        self.wait_until_complete()
    }

    /// Uploads a snapshot with a wrong value under the name of the right state, as after a bit flip
    /// in memory. No uploader can notice that, but a restore must.
    fn wrong_snapshot(&mut self) -> Result<(), String> {
        self.wait_until_complete()?;
        self.put_lasting();
        let production = self.production();
        production.snapshot_replica = Some(production.replica.corrupted());

        let unchecked_until_ms = std::mem::replace(&mut self.unchecked_until_ms, u64::MAX);
        self.snapshot_request()?;
        self.check_restore(Target::Latest)?;

        self.production().snapshot_replica = None;
        self.put();
        self.run_for(2000)?;
        self.snapshot_request()?;
        self.unchecked_until_ms = unchecked_until_ms;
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

    /// Moves all clocks a year ahead just before the uploaders read the store's again, ten minutes
    /// after their start. Only their uptime then keeps retention from deleting too much.
    fn all_clocks_jump_ahead(&mut self) -> Result<(), String> {
        self.unknowable = 0..u64::MAX;
        self.restart_in_place();
        self.write_every = 0;
        self.run_for(540_000)?;
        self.write_every = 10;
        self.run_for(55_000)?;

        self.store_offset_ms = YEAR_MS;
        self.production().clock_offset_ms = YEAR_MS;
        self.run_for(40_000)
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

    // ---- The store ----

    /// Deletes, truncates, corrupts or swaps some objects.
    fn damage(&mut self) -> Result<(), String> {
        let mut paths = self.store.paths();
        paths.retain(|path| names::parse_object(path, 0).is_some());
        self.oracle.borrow_mut().forget_uploads();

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
        // It changes no data, so that the digest cannot give it away.
        let digest = self.production.as_ref().expect("production is running").digest();
        let base = Point { digest, ..tip.end.point() };
        let end = Point { position: base.position + 1, fingerprint: 1, ..base };
        let forged = Delta { point: end, writes: Vec::new() };

        let object = Object {
            end: Secret::PUBLIC.name(end),
            kind: Kind::Changes(Parent::of(tip.end)),
            is_encrypted: forged_keys.encryption != 0,
            key_id: if forged_keys.encryption == 0 { 0 } else { tip.key_id },
            ..tip
        };

        let path = names::object(&object);
        let mut contents = Vec::new();
        let sealed =
            format::seal(&mut contents, &object, digest, &forged_keys.for_writing(), &mut |out| {
                format::write_changes(base, [(&forged, tip.time)].into_iter(), out, &|_| ())
            });
        sealed.map_err(|e| e.to_string())?;

        self.store.write(&path, Some(contents));
        Ok(path)
    }
}
