//! How a backup names a state of its cluster.
//!
//! A state's name must show whether two states have the same data, but must not let a reader of the
//! store test a guess at an encrypted value. Names therefore hold MACs under a [`Secret`].

use api::{Revision, Term};
use store::capture::Point;

/// A state of a cluster, as an object's name describes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct State {
    /// The raft index.
    pub position: u64,
    pub revision: Revision,
    pub term: Term,
    pub stamp: Stamp,
}

/// The part of a name that distinguishes the states at one position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stamp {
    /// What release 0.1.0 wrote. It says nothing about the data.
    Legacy { term_hash: u32, fingerprint: u64 },
    Mac {
        /// The [`Secret::id`]. MACs under different secrets cannot be compared.
        key: u32,
        /// The MAC of the revision and of [`Point::digest`].
        data: u64,
        /// The MAC of [`Point::fingerprint`], or 0 if that is unknown.
        request: u32,
    },
}

impl State {
    /// Returns what the name says in the clear.
    pub fn point(&self) -> Point {
        let fingerprint = match self.stamp {
            Stamp::Legacy { fingerprint, .. } => fingerprint,
            Stamp::Mac { .. } => 0,
        };

        let State { position, revision, term, .. } = *self;
        Point { position, revision, term, fingerprint, digest: 0 }
    }

    /// Returns the ID of the secret, or 0 for a name from release 0.1.0.
    pub fn secret(&self) -> u32 {
        match self.stamp {
            Stamp::Legacy { .. } => 0,
            Stamp::Mac { key, .. } => key,
        }
    }

    /// Returns the value by which a change file names this state as its parent. 0 is unknown.
    pub fn check(&self) -> u64 {
        match self.stamp {
            Stamp::Legacy { fingerprint, .. } => fingerprint,
            Stamp::Mac { data, .. } => data,
        }
    }

    /// Returns whether this state is known to have the data with this MAC.
    pub fn has_data(&self, mac: u64) -> bool {
        self.secret() != 0 && self.check() == mac
    }
}

/// The key of the MACs in names. The members of a cluster share it, and the store never has it. A
/// restore does not need it, because each object also holds the digests themselves.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Secret(pub [u8; blake3::KEY_LEN]);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Secret({:08x})", self.id())
    }
}

impl Secret {
    /// The secret of unencrypted backups, whose readers see all values anyway.
    pub const PUBLIC: Secret = Secret([0; blake3::KEY_LEN]);

    /// Returns a nonzero number that identifies the secret.
    pub fn id(&self) -> u32 {
        (self.mac(&[0]) as u32).max(1)
    }

    /// Returns the name of the state `point`, whose digest must be known.
    pub fn name(&self, point: Point) -> State {
        let Point { position, revision, term, fingerprint, digest } = point;
        let request =
            if fingerprint == 0 { 0 } else { (self.mac(&[1, fingerprint]) as u32).max(1) };

        let stamp = Stamp::Mac { key: self.id(), data: self.data(revision, digest), request };
        State { position, revision, term, stamp }
    }

    /// Returns the nonzero MAC of the data with this `revision` and `digest`.
    pub fn data(&self, revision: Revision, digest: u64) -> u64 {
        self.mac(&[2, revision.0 as u64, digest]).max(1)
    }

    fn mac(&self, numbers: &[u64]) -> u64 {
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        for number in numbers {
            hasher.update(&number.to_le_bytes());
        }

        u64::from_le_bytes(
            *hasher.finalize().as_bytes().first_chunk().expect("a hash has 32 bytes"),
        )
    }
}
