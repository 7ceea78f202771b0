//! What a restored database notes about the backup that it came from.
//!
//! The note is in the database, and not in a side file, so that it reaches every member: through a
//! raft snapshot, or through `etcdutl snapshot restore`.

use crate::names::{self, parse_hex};
use crate::{Link, LinkKind, RestorePoint, Secret, Timeline};
use api::{ClusterId, Revision};

/// The value of [`store::RESTORED_FROM`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Restoration {
    /// The timeline that the restore has started from, and its last position at that time.
    pub tip: Timeline,
    pub position: u64,
    pub point: RestorePoint,
    /// The revision and the digest with which the new cluster begins.
    pub revision: Revision,
    pub digest: u64,
}

impl Restoration {
    /// Returns the link by which the timeline `to` of the restored cluster follows the tip.
    pub fn link(&self, to: Timeline, secret: Secret) -> Link {
        let kind = LinkKind::Restores(self.point);
        let data = secret.data(self.revision, self.digest);
        Link { to, from: self.tip, position: self.position, kind, data }
    }

    pub fn encode(&self) -> String {
        let Restoration { tip, position, point, revision, digest } = *self;
        let point = format!("{:016x} {}", point.cluster_id.0, point.position);
        format!("{} {position} {point} {revision} {digest:016x}", names::timeline(tip))
    }

    /// Parses the result of [`Restoration::encode`]. Later releases may add fields.
    pub fn decode(value: &[u8]) -> Option<Restoration> {
        let mut fields = str::from_utf8(value).ok()?.split(' ');

        Some(Restoration {
            tip: names::parse_timeline(fields.next()?)?,
            position: fields.next()?.parse().ok()?,
            point: RestorePoint {
                cluster_id: ClusterId(parse_hex(fields.next()?)?),
                position: fields.next()?.parse().ok()?,
            },
            revision: Revision(fields.next()?.parse().ok()?),
            digest: parse_hex(fields.next()?)?,
        })
    }
}
