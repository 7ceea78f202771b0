//! Downloads a database snapshot (clientv3's `snapshot`). The data is verified against its trailing
//! checksum, and the file gets its final name only after it is fully on disk.

use crate::call::Stream;
use crate::client::Client;
use crate::error::Error;
use api::pb::etcdserverpb as pb;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
#[cfg(not(feature = "tls"))]
use sha2::{Digest as _, Sha256};
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

/// Size of the SHA-256 checksum at the end of the stream, in bytes.
const CHECKSUM_BYTES: u64 = 32;
/// Every database size is a multiple of this many bytes, so a snapshot ends with a checksum only if
/// its size exceeds such a multiple by `CHECKSUM_BYTES`.
const SECTOR_BYTES: u64 = 512;
/// Time that the other members have to report a leader. It equals etcdctl's default for a command.
const LEADER_SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Size and storage version of a downloaded database snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedSnapshot {
    /// Size in bytes, including the trailing checksum.
    pub size: u64,
    /// The server's storage version, or empty if the server is too old to report it.
    pub version: String,
    /// Whether the snapshot may lack acknowledged writes, because neither its member nor any other
    /// that responds has a leader. Go etcd does not report this.
    pub is_unconfirmed: bool,
}

/// Why a snapshot was not saved.
#[derive(Debug)]
pub enum SaveError {
    /// The server returned an error, or the connection broke.
    Rpc(Error),
    /// The snapshot file could not be written.
    Io(io::Error),
    /// The stream did not end with a checksum.
    MissingChecksum {
        /// Number of bytes received.
        bytes: u64,
    },
    /// The checksum does not match the received data.
    ChecksumMismatch,
    /// The member is cut off from its cluster or far behind it, so its data may be old.
    Stale {
        /// The client URL of a member that has a leader.
        endpoint: String,
    },
}

impl std::fmt::Display for SaveError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            SaveError::Rpc(e) => e.fmt(f),
            SaveError::Io(e) => f.write_str(&gocompat::format_os_error(e)),
            // Keep Go's text, because scripts match on it.
            SaveError::MissingChecksum { bytes } => {
                write!(f, "sha256 checksum not found [bytes: {bytes}]")
            }
            SaveError::ChecksumMismatch => f.write_str(
                "sha256 checksum mismatch: the snapshot was corrupted in transit; save it again",
            ),
            SaveError::Stale { endpoint } => write!(
                f,
                "this member's data may be old, because it cannot catch up with the cluster's \
                 leader; save the snapshot from {endpoint}"
            ),
        }
    }
}

impl std::error::Error for SaveError {}

impl From<Error> for SaveError {
    fn from(e: Error) -> SaveError {
        SaveError::Rpc(e)
    }
}

impl From<io::Error> for SaveError {
    fn from(e: io::Error) -> SaveError {
        SaveError::Io(e)
    }
}

impl Client {
    /// Saves a database snapshot to a file that only its owner can read. Select the member with
    /// `Client::with_endpoint`, because otherwise any endpoint may serve the request.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # let dir = tempfile::tempdir()?;
    /// # let path = dir.path().join("backup.db");
    /// let saved = client.save_snapshot(&path).await?;
    /// assert_eq!(std::fs::metadata(path)?.len(), saved.size);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails on a server error, an I/O error or a bad checksum, or if the cluster goes on without
    /// the member. An incomplete download never creates or replaces the file at `path`. A pipe or a
    /// device is written to directly.
    ///
    /// # Cancel safety
    /// If this method is dropped, it deletes its partial download and does not change `path`.
    pub async fn save_snapshot(&self, path: &Path) -> Result<SavedSnapshot, SaveError> {
        if let Some(mut pipe) = open_in_place(path)? {
            return self.receive_snapshot(self.snapshot().await?, &mut pipe, |_, _| ()).await;
        }

        let mut part = path.as_os_str().to_owned();
        part.push(".part");
        let part = PartFile { path: part.into(), is_renamed: false };

        let saved = self.save_part(&part.path).await?;
        part.rename_to(path)?;
        sync_directory_of(path)?;
        Ok(saved)
    }

    async fn save_part(&self, part: &Path) -> Result<SavedSnapshot, SaveError> {
        let mut file = create(part)?;
        let stream = self.snapshot().await?;
        let saved = self.receive_snapshot(stream, &mut file, |_, _| ()).await?;
        file.sync_all()?;
        Ok(saved)
    }

    /// Writes a stream from [`Client::snapshot`] to `to` and verifies its trailing checksum. After
    /// each chunk, calls `progress` with the bytes received and the bytes remaining. The server's
    /// count of remaining bytes excludes the checksum.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let mut bytes = Vec::new();
    /// let stream = client.snapshot().await?;
    /// let saved = client.receive_snapshot(stream, &mut bytes, |_, _| ()).await?;
    /// assert_eq!(bytes.len() as u64, saved.size);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::save_snapshot`]. The data written so far is then not a valid snapshot.
    pub async fn receive_snapshot(
        &self,
        mut stream: Stream<pb::SnapshotResponse>,
        to: &mut impl Write,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<SavedSnapshot, SaveError> {
        let mut verifier = Verifier::default();
        while let Some(chunk) = stream.next().await? {
            if !verifier.saved.is_unconfirmed
                && let Some(source) = chunk.unconfirmed()
            {
                if let Some(endpoint) = self.find_voter_with_leader(source).await {
                    return Err(SaveError::Stale { endpoint });
                }
                verifier.saved.is_unconfirmed = true;
            }

            to.write_all(&chunk.blob)?;
            verifier.update(&chunk);
            progress(verifier.saved.size, chunk.remaining_bytes);
        }

        verifier.finish()
    }

    /// Returns the client URL of a voter other than `source` that reports a leader. A learner is no
    /// witness, because it keeps reporting a leader that is gone.
    async fn find_voter_with_leader(&self, source: pb::ResponseHeader) -> Option<String> {
        // Leave at least half of the caller's time for the download.
        let half_left = self.deadline.map(|deadline| (deadline - Instant::now()) / 2);
        let client = self.with_timeout(LEADER_SEARCH_TIMEOUT).limited_to(half_left);

        let list = client.send(pb::MemberListRequest { linearizable: false }).await.ok()?;
        let others = list.members.into_iter().filter(|member| member.id != source.member_id);
        let urls = others.flat_map(|member| member.client_ur_ls);
        let mut statuses: FuturesUnordered<_> = urls
            .map(|url| {
                let member = client.with_endpoint(&url);
                async move { (url, member.status().await) }
            })
            .collect();

        while let Some((url, status)) = statuses.next().await {
            let Ok(status) = status else { continue };

            // A URL such as `localhost` can lead to another server than the one that advertises it.
            let header = status.header.unwrap_or_default();
            let is_peer =
                header.cluster_id == source.cluster_id && header.member_id != source.member_id;
            if is_peer && !status.is_learner && status.leader != 0 {
                return Some(url);
            }
        }
        None
    }
}

/// A download in progress. Dropping it deletes the file.
struct PartFile {
    path: std::path::PathBuf,
    /// Once this is set, a file at `path` belongs to another download.
    is_renamed: bool,
}

impl PartFile {
    fn rename_to(mut self, target: &Path) -> io::Result<()> {
        std::fs::rename(&self.path, target)?;
        self.is_renamed = true;
        Ok(())
    }
}

impl Drop for PartFile {
    fn drop(&mut self) {
        if !self.is_renamed {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// Creates a snapshot file with mode 0600, because it will hold all keys and password hashes.
///
/// # Errors
/// Fails if the file cannot be created.
pub fn create(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)
}

/// Opens `path` for writing if it must not be replaced by a file, because it is a pipe, a device,
/// or a name of an open descriptor such as `/dev/stdout`. Opening a pipe waits for its reader.
///
/// # Errors
/// Fails if it cannot be opened.
pub fn open_in_place(path: &Path) -> io::Result<Option<File>> {
    let Ok(target) = std::fs::metadata(path) else { return Ok(None) };

    // Duplicate the descriptor, because a socket cannot be opened by its path.
    if is_stdout(path) {
        return Ok(Some(io::stdout().as_fd().try_clone_to_owned()?.into()));
    }

    let descriptors = ["/dev/fd", "/dev/stderr", "/proc/self/fd"];
    let is_descriptor = descriptors.iter().any(|name| path.starts_with(name));
    if target.is_dir() || (target.is_file() && !is_descriptor) {
        return Ok(None);
    }
    OpenOptions::new().write(true).append(target.is_file()).open(path).map(Some)
}

/// Returns whether `path` leads to the standard output of this process.
pub fn is_stdout(path: &Path) -> bool {
    let stdout = io::stdout().as_fd().try_clone_to_owned().and_then(|fd| File::from(fd).metadata());

    match (stdout, std::fs::metadata(path)) {
        (Ok(stdout), Ok(target)) => (stdout.dev(), stdout.ino()) == (target.dev(), target.ino()),
        _ => false,
    }
}

/// Fsyncs the parent directory of `path`, which makes the file's name durable.
///
/// # Errors
/// Fails if the directory cannot be opened or synced.
pub fn sync_directory_of(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(parent)?.sync_all()
}

/// SHA-256 from the TLS library, which is twice as fast as `sha2` on CPUs without SHA instructions.
#[cfg(feature = "tls")]
struct Sha256(aws_lc_rs::digest::Context);

#[cfg(feature = "tls")]
impl Sha256 {
    fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    fn finalize(self) -> Vec<u8> {
        self.0.finish().as_ref().to_vec()
    }
}

#[cfg(feature = "tls")]
impl Default for Sha256 {
    fn default() -> Sha256 {
        Sha256(aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256))
    }
}

/// Hashes all but the last 32 bytes of a stream, to compare the hash with those bytes at the end.
#[derive(Default)]
struct Verifier {
    saved: SavedSnapshot,
    sum: Sha256,
    /// The last 32 bytes received, which are the checksum if the stream ends here.
    tail: Vec<u8>,
}

impl Verifier {
    fn update(&mut self, chunk: &pb::SnapshotResponse) {
        self.saved.size += chunk.blob.len() as u64;
        if !chunk.version.is_empty() {
            self.saved.version.clone_from(&chunk.version);
        }

        self.tail.extend_from_slice(&chunk.blob);
        let surplus = self.tail.len().saturating_sub(CHECKSUM_BYTES as usize);
        self.sum.update(&self.tail[..surplus]);
        self.tail.drain(..surplus);
    }

    fn finish(self) -> Result<SavedSnapshot, SaveError> {
        if self.saved.size % SECTOR_BYTES != CHECKSUM_BYTES {
            return Err(SaveError::MissingChecksum { bytes: self.saved.size });
        }

        match self.sum.finalize().as_slice() == self.tail {
            true => Ok(self.saved),
            false => Err(SaveError::ChecksumMismatch),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verify(chunks: &[&[u8]]) -> Result<SavedSnapshot, SaveError> {
        let mut verifier = Verifier::default();
        for chunk in chunks {
            verifier.update(&pb::SnapshotResponse {
                blob: chunk.to_vec().into(),
                ..Default::default()
            });
        }

        verifier.finish()
    }

    #[test]
    fn truncated_or_corrupted_snapshot_is_rejected() {
        let pages = vec![7; 1024];
        let sum = <sha2::Sha256 as sha2::Digest>::digest(&pages);

        // The checksum may be split across chunks.
        assert_eq!(verify(&[&pages, &sum]).unwrap().size, 1056);
        assert_eq!(verify(&[&pages[..1], &pages[1..], &sum[..5], &sum[5..]]).unwrap().size, 1056);

        assert!(matches!(verify(&[&pages]), Err(SaveError::MissingChecksum { bytes: 1024 })));
        assert!(matches!(
            verify(&[&pages, &sum[..31]]),
            Err(SaveError::MissingChecksum { bytes: 1055 })
        ));
        assert!(matches!(verify(&[]), Err(SaveError::MissingChecksum { bytes: 0 })));

        let mut damaged = pages.clone();
        damaged[100] ^= 1;
        assert!(matches!(verify(&[&damaged, &sum]), Err(SaveError::ChecksumMismatch)));
    }
}
