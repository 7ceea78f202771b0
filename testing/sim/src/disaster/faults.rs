//! What can happen to the disk of a machine whose process is down.

use super::ledger;
use super::machine::{self, WAL_OPTIONS, layout};
use super::world::World;
use api::LogPosition;
use api::raft::{Entry, HardState};
use disk::{Fault, SimDisk};
use member::restore::Alarms;
use member::{InitialCluster, Provenance};
use std::path::PathBuf;

const SECTOR_BYTES: usize = 512;
/// The first bytes of a CRC record in the WAL. One begins each batch of records.
const CRC_RECORD: [u8; 3] = [0x08, 4, 0x10];

/// Returns the offset before which a WAL `segment` may be damaged: its last nonzero byte, or with
/// `spares_last_batch`, a sector before the start of its last batch.
fn damageable_end(segment: &[u8], spares_last_batch: bool) -> usize {
    if !spares_last_batch {
        return segment.iter().rposition(|byte| *byte != 0).unwrap_or(0);
    }

    // Records are aligned to 8 bytes, and each follows an 8-byte length.
    let crc_word = segment.chunks(8).rposition(|word| word.starts_with(&CRC_RECORD));
    let crc_offset = crc_word.unwrap_or(0) * 8;
    crc_offset.saturating_sub(8 + SECTOR_BYTES)
}

impl World {
    /// Gives machine `m` a new, empty disk, and discards the old one.
    pub fn wipe(&mut self, m: usize) {
        self.machines[m].disk = machine::empty_disk(&mut self.rng);
    }

    /// Unmounts the volume of machine `m`, which leaves it an empty directory.
    pub fn unmount(&mut self, m: usize) {
        let volume = self.machines[m].disk.fork();
        self.unmounted.push((m, volume));
        self.wipe(m);
    }

    /// Mounts the oldest unmounted volume of machine `m` again, over whatever it has written since.
    pub fn mount(&mut self, m: usize) {
        let position = self.unmounted.iter().position(|(owner, _)| *owner == m);
        let (_, volume) = self.unmounted.remove(position.expect("the volume is unmounted"));

        let hidden = std::mem::replace(&mut self.machines[m].disk, volume);
        self.unmounted.push((m, hidden));
    }

    /// Restores `database` on a new disk of machine `m`, as `etcdutl snapshot restore` does.
    pub fn restore(&mut self, m: usize, database: &[u8], cluster: &InitialCluster) {
        self.wipe(m);
        let disk = self.machines[m].disk.shared();
        let layout = layout();

        let restore = || -> Result<(), Box<dyn std::error::Error>> {
            layout.prepare(&disk)?;
            disk.write_atomically(&layout.db, database)?;
            let db = bolt::Db::open(disk.clone(), &layout.db, bolt::Options::default())?;
            member::restore::rewrite_database(&db, &cluster.members, None, Alarms::Keep)?;
            Ok(member::restore::write_wal(disk.clone(), &layout, cluster, WAL_OPTIONS)?)
        };
        restore().expect("a restore to a healthy disk succeeds");
    }

    /// Makes reads of the database, the WAL or all files of machine `m` fail until it is healed.
    pub fn make_unreadable(&mut self, m: usize) {
        let paths = [layout().db, layout().wal, layout().data];
        let path = paths[self.rng.below(3) as usize].clone();
        self.machines[m].disk.inject(Fault::Unreadable(path));
    }

    fn segments(&self, m: usize) -> Vec<PathBuf> {
        let mut files = self.machines[m].disk.list();
        files.retain(|path| path.starts_with(layout().wal));
        files.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
        files
    }

    /// Zeroes a sector or flips a byte in the WAL of machine `m`, usually near its end. With
    /// `spares_last_batch`, leaves alone the records that a power failure could have torn anyway.
    pub fn damage_wal(&mut self, m: usize, spares_last_batch: bool) {
        // Choose the last segment, or sometimes the one before it.
        let mut segments = self.segments(m);
        if self.rng.one_in(4) && segments.len() > 1 {
            segments.pop();
        }
        let Some(path) = segments.pop() else { return };
        let disk = &self.machines[m].disk;
        let bytes = disk.read_whole(&path).expect("the segment exists");

        // Choose an offset.
        let end = damageable_end(&bytes, spares_last_batch);
        if end == 0 {
            return;
        }
        let max_distance = if self.rng.one_in(4) { end } else { end.min(4 * SECTOR_BYTES) };
        let target = end - 1 - self.rng.below(max_distance as u64) as usize;

        // Flip one of the bits there.
        if self.rng.one_in(3) {
            let bit = 1 << self.rng.below(8);
            disk.corrupt(&path, target as u64, bit);
            return;
        }

        // Or zero the sector, by XORing each byte with itself.
        let sector_start = target - target % SECTOR_BYTES;
        for (offset, byte) in bytes.iter().enumerate().skip(sector_start).take(SECTOR_BYTES) {
            disk.corrupt(&path, offset as u64, *byte);
        }
    }

    /// Takes machine `m` back to `old_disk`. It remembers only that its log has reached `last`.
    pub fn lose_entries_since(&mut self, m: usize, old_disk: SimDisk, last: LogPosition) {
        let disk = old_disk.shared();
        let mut provenance = Provenance::load(&disk, &layout()).ok().flatten().expect("it has run");
        provenance.floor.raise(last);
        provenance.save(&disk, &layout()).expect("the disk is healthy");
        self.machines[m].disk = old_disk;
    }

    /// Changes one byte of an old value in the database of machine `m`. Returns its write, or
    /// `None` if the database has none yet.
    pub fn flip_value(&mut self, m: usize) -> Option<u64> {
        let disk = &self.machines[m].disk;
        let database = disk.read_whole(&layout().db)?;
        let older_half = self.ledger.required.len() as u64 / 2;
        let serial = *self.ledger.required.get(self.rng.below(older_half.max(1)) as usize)?;

        // Free pages may hold further copies of the value.
        let value = ledger::value(serial);
        let mut is_found = false;
        for (at, window) in database.windows(value.len()).enumerate() {
            if window == value {
                is_found |= disk.corrupt(&layout().db, (at + value.len() - 1) as u64, 1);
            }
        }
        is_found.then_some(serial)
    }

    /// Changes a value in the database of machine `m`, and removes the checksums that would show
    /// it.
    pub fn tamper(&mut self, m: usize) {
        self.ledger.tampered = self.flip_value(m);
        let _ = self.machines[m].disk.shared().remove_file(&layout().checksums());
    }

    /// Copies the database file of machine `from` over that of machine `to`.
    pub fn copy_database(&mut self, from: usize, to: usize) {
        let database =
            self.machines[from].disk.read_whole(&layout().db).expect("it has a database");
        let disk = self.machines[to].disk.shared();
        disk.write_atomically(&layout().db, &database).expect("the disk is healthy");
    }

    /// Deletes the database file of machine `m`.
    pub fn remove_database(&mut self, m: usize) {
        let disk = self.machines[m].disk.shared();
        disk.remove_file(&layout().db).expect("it has a database");
    }

    /// Leaves the WAL of machine `m` as a torn write can: with the first entry of a new term, but
    /// without the hard state that has this term.
    pub fn tear_new_term(&mut self, m: usize) {
        let disk = self.machines[m].disk.shared();

        let tear = || -> Result<(), wal::WalError> {
            let snapshots = wal::valid_snapshots(&disk, &layout().wal)?;
            let start = snapshots.into_iter().max_by_key(|s| s.index).unwrap_or_default();
            let (mut wal, replay) =
                wal::Wal::open(disk.clone(), &layout().wal, &start, WAL_OPTIONS)?;
            let index = replay.last_position(&start).index + 1;
            let entry = Entry { term: replay.hard_state.term + 1, index, ..Entry::default() };
            wal.append(&HardState::default(), &[entry])?;
            wal.close()
        };
        tear().expect("the WAL is intact");
    }

    /// Returns whether the checksums of machine `m` would reveal a changed byte in its database.
    /// A database from a peer has none before its first commit.
    pub fn has_checksums(&self, m: usize) -> bool {
        const META_BYTES: usize = 88;
        const PAGE_BYTES: usize = 4096;
        let disk = &self.machines[m].disk;
        let database = disk.read_whole(&layout().db).unwrap_or_default();
        let checksums = disk.read_whole(&layout().checksums()).unwrap_or_default();

        (0..2).all(|slot| {
            let saved = checksums.get(slot * SECTOR_BYTES..).and_then(|b| b.get(..META_BYTES));
            saved.is_some()
                && saved == database.get(slot * PAGE_BYTES..).and_then(|b| b.get(..META_BYTES))
        })
    }
}
