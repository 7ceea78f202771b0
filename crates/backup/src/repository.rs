//! Blocking access to the objects under a backup URL.

use crate::{Volume, local, provider};
use archive::{Contents, Error, ObjectStore};
use bytes::{Buf as _, Bytes};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path;
use object_store::{GetOptions, GetResultPayload, ObjectStoreExt as _};
use std::collections::{BTreeSet, VecDeque};
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tokio::task::{JoinHandle, JoinSet};
use url::Url;

/// Bytes per download request and per part of an upload. S3's minimum part size is 5 MiB.
const PART_BYTES: u64 = 8 << 20;
/// Number of parts to plan for. S3 allows 10,000, and encryption adds a little to the size.
const MAX_PARTS: u64 = 9000;
/// Number of parts that upload at once.
const UPLOAD_CONCURRENCY: usize = 2;
/// Number of download requests in flight. Most are for small change files, so latency dominates.
const DOWNLOAD_CONCURRENCY: usize = 32;
/// Bytes of download requests in flight. More would make requests time out on a slow link.
const DOWNLOAD_BYTES: u64 = 4 * PART_BYTES;
/// Time allowed for removing the parts of a canceled upload.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which a waiting request checks for cancellation.
const CANCELLATION_POLL: Duration = Duration::from_millis(100);
/// Minimum time between two clients. Each new one loads the system's CAs and may request a token.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(5);

/// The client of one provider.
type Client = Arc<dyn object_store::ObjectStore>;

/// A client, and whether to replace it.
struct Connection {
    client: Client,
    created: Instant,
    has_failed: bool,
}

impl Connection {
    fn new(client: Client) -> Connection {
        Connection { client, created: Instant::now(), has_failed: false }
    }
}

/// The objects under one backup URL.
pub struct Repository {
    url: Url,
    root: Path,
    volume: Volume,
    connection: Mutex<Connection>,
    /// `None` only during `drop`.
    runtime: Option<Runtime>,
    /// Each makes all requests fail once it is set. The first belongs to [`Repository::cancel`].
    cancellations: Vec<Arc<AtomicBool>>,
    /// How long to wait for one request, including its retries.
    timeout: Duration,
}

impl Drop for Repository {
    /// Waits for writes to local files, but not for a name lookup, which cannot be canceled.
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take_if(|_| self.url.scheme() != "file") {
            runtime.shutdown_background();
        }
    }
}

impl Repository {
    /// Opens the store at `url` with the credentials of the environment. Sends no request.
    ///
    /// # Errors
    /// The URL or the provider's configuration is invalid.
    pub fn open(url: &str) -> Result<Repository, Error> {
        let url = provider::parse_url(url)?;
        let failed = |e: &(dyn std::error::Error + 'static)| {
            Error::Config(format!("cannot open {url}: {}", provider::describe(e)))
        };

        let client = provider::connect(&url).map_err(|e| failed(&e))?;
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        runtime.worker_threads(1).thread_name("backup-io").enable_all();

        Ok(Repository {
            root: Path::from_url_path(url.path()).map_err(|e| failed(&e))?,
            volume: Volume::default(),
            connection: Mutex::new(Connection::new(client)),
            runtime: Some(runtime.build().map_err(|e| failed(&e))?),
            cancellations: vec![Arc::default()],
            timeout: Duration::MAX,
            url,
        })
    }

    /// Makes all requests fail once `flag` is set.
    pub fn with_cancellation(mut self, flag: Arc<AtomicBool>) -> Repository {
        self.cancellations.push(flag);
        self
    }

    /// Makes each request that transfers no object fail after `timeout`, unless an earlier call has
    /// set a shorter one.
    pub fn with_timeout(mut self, timeout: Duration) -> Repository {
        self.timeout = self.timeout.min(timeout);
        self
    }

    /// Tracks the mount point of a `file://` store in `volume`.
    pub fn with_volume(mut self, volume: Volume) -> Repository {
        self.volume = volume;
        self
    }

    /// Fails if a request would reach the disk underneath an unmounted volume.
    fn check_volume(&self) -> Result<(), Error> {
        self.local_root().map_or(Ok(()), |directory| self.volume.check(&directory))
    }

    /// Makes all requests fail.
    pub(crate) fn cancel(&self) {
        self.cancellations[0].store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_canceled(&self) -> bool {
        self.cancellations.iter().any(|flag| flag.load(Ordering::Relaxed))
    }

    /// Returns the client. After a failure it creates a new one, which reads the files with the
    /// credentials and the CAs again, because they may have been rotated.
    fn client(&self) -> Client {
        let mut connection = self.connection.lock().unwrap_or_else(PoisonError::into_inner);

        if connection.has_failed && connection.created.elapsed() >= RECONNECT_INTERVAL {
            // A file may be unreadable while it is being replaced.
            let client = provider::connect(&self.url).unwrap_or_else(|_| connection.client.clone());
            *connection = Connection::new(client);
        }
        connection.client.clone()
    }

    fn runtime(&self) -> &Runtime {
        self.runtime.as_ref().expect("only `drop` takes the runtime")
    }

    /// Waits for a request, or until the timeout passes or the caller cancels.
    fn wait<T>(&self, request: impl Future<Output = T>) -> Result<T, Error> {
        self.wait_at_most(self.timeout, request)
    }

    /// Waits for data, whose time depends on the link. The store's client ends a stalled transfer.
    fn wait_for_transfer<T>(&self, request: impl Future<Output = T>) -> Result<T, Error> {
        self.wait_at_most(Duration::MAX, request)
    }

    fn wait_at_most<T>(
        &self,
        timeout: Duration,
        request: impl Future<Output = T>,
    ) -> Result<T, Error> {
        let mut request = std::pin::pin!(request);
        let started = Instant::now();

        self.runtime().block_on(async {
            while !self.is_canceled() {
                if let Ok(result) = tokio::time::timeout(CANCELLATION_POLL, &mut request).await {
                    return Ok(result);
                }
                if started.elapsed() >= timeout {
                    return Err(Error::Store(format!(
                        "{} did not respond in {timeout:?}",
                        self.url
                    )));
                }
            }
            Err(Error::Canceled)
        })
    }

    fn path(&self, relative: &str) -> Path {
        self.root.parts().chain(relative.split('/').map(Into::into)).collect()
    }

    /// Notes that a request has failed, and returns the error for it.
    fn failed(&self, action: &str, e: &(dyn std::error::Error + 'static)) -> Error {
        self.connection.lock().unwrap_or_else(PoisonError::into_inner).has_failed = true;

        let cause = provider::describe(e);
        let remedy = match self.url.scheme() {
            "file" => "check the directory's permissions and free space",
            _ if cause.contains("UnknownIssuer") => {
                "if the endpoint uses a private CA, set SSL_CERT_FILE to the CA's certificate"
            }
            _ => "check the endpoint, the bucket and the credentials",
        };
        Error::Store(format!("cannot {action} {}: {cause}; {remedy}", self.url()))
    }

    /// Returns the directory of a `file://` store.
    fn local_root(&self) -> Option<PathBuf> {
        if self.url.scheme() == "file" { self.url.to_file_path().ok() } else { None }
    }

    /// Returns the entries after `after` in a `directory` of the `file://` store at `root`.
    fn list_local(
        &self,
        root: &std::path::Path,
        directory: &str,
        after: &str,
    ) -> Result<Vec<(String, std::fs::Metadata)>, Error> {
        let path = root.join(directory);
        let after = after.to_owned();
        let listing = self.runtime().spawn_blocking(move || local::entries(&path, &after));

        match self.wait(listing)?.map_err(|_| Error::Canceled)? {
            Err(_) if root.is_file() => Err(self.is_a_file()),
            listed => listed.map_err(|e| self.failed("list", &e)),
        }
    }

    fn is_a_file(&self) -> Error {
        Error::Config(format!("{}: {}", self.url(), provider::IS_A_FILE))
    }
}

impl ObjectStore for Repository {
    fn url(&self) -> &str {
        self.url.as_str().trim_end_matches('/')
    }

    fn is_metered(&self) -> bool {
        self.url.scheme() != "file"
    }

    fn directories(&self, parent: &str) -> Result<Vec<String>, Error> {
        self.check_volume()?;
        if let Some(root) = self.local_root() {
            let entries = self.list_local(&root, parent, "")?.into_iter();
            return Ok(entries.filter(|(_, entry)| entry.is_dir()).map(|(name, _)| name).collect());
        }

        let prefix = if parent.is_empty() { self.root.clone() } else { self.path(parent) };
        let listed = self.wait(self.client().list_with_delimiter(Some(&prefix)))?;
        let directories = listed.map_err(|e| self.failed("list", &e))?.common_prefixes;

        // A file lists like an empty directory. Some stores keep an empty object for a directory.
        if directories.is_empty()
            && parent.is_empty()
            && self.root.filename().is_some()
            && let Ok(object) = self.wait(self.client().head(&self.root))?
            && object.size > 0
        {
            return Err(self.is_a_file());
        }

        Ok(directories.iter().filter_map(|dir| Some(dir.filename()?.to_owned())).collect())
    }

    fn list(&self, directory: &str, after: &str) -> Result<Vec<(String, u64)>, Error> {
        self.check_volume()?;
        if let Some(root) = self.local_root() {
            let entries = self.list_local(&root, directory, after)?.into_iter();
            let files = entries.filter(|(_, entry)| !entry.is_dir());
            return Ok(files.map(|(name, file)| (name, file.len())).collect());
        }

        let prefix = self.path(directory);
        let client = self.client();

        let listed: object_store::Result<Vec<_>> = self.wait(async {
            let objects = match after {
                "" => client.list(Some(&prefix)),
                _ => client.list_with_offset(Some(&prefix), &prefix.clone().join(after)),
            };
            objects.try_collect().await
        })?;

        let mut objects = Vec::new();
        for meta in listed.map_err(|e| self.failed("list", &e))? {
            // The listing includes subdirectories.
            let name = meta.location.filename().unwrap_or_default();
            if meta.location == prefix.clone().join(name) {
                objects.push((name.to_owned(), meta.size));
            }
        }
        Ok(objects)
    }

    fn put(&self, path: &str, size_hint: u64, contents: Contents<'_>) -> Result<u64, Error> {
        self.check_volume()?;

        if let Some((root, (top, _))) = self.local_root().zip(path.split_once('/')) {
            // A backup holds all secrets, so protect it like a data directory.
            let created =
                std::fs::DirBuilder::new().recursive(true).mode(0o700).create(root.join(top));
            created.map_err(|e| self.failed("upload to", &e))?;
            platform::inherit_owner(&root.join(top));
        }

        let mut upload = Upload {
            repository: self,
            client: self.client(),
            path: self.path(path),
            part_bytes: PART_BYTES.max(size_hint / MAX_PARTS) as usize,
            buffer: Vec::new(),
            size: 0,
            multipart: None,
            parts: JoinSet::new(),
        };
        let result = contents(&mut upload)
            .and_then(|()| self.wait_for_transfer(upload.finish()).map_err(io::Error::other)?);

        if let Err(e) = result {
            upload.abort();
            return Err(self.failed("upload to", &e));
        }

        if let Some(root) = self.local_root() {
            platform::inherit_owner(&root.join(path));
        }
        Ok(upload.size)
    }

    fn modified_ms(&self, path: &str) -> Result<u64, Error> {
        let meta = self.wait(self.client().head(&self.path(path)))?;
        let meta = meta.map_err(|e| self.failed("read from", &e))?;

        Ok(u64::try_from(meta.last_modified.timestamp_millis()).unwrap_or(0))
    }

    fn get(&self, objects: Vec<(String, u64)>) -> Box<dyn Read + '_> {
        Box::new(Download {
            repository: self,
            objects: objects.into(),
            offset: 0,
            requests: VecDeque::new(),
            chunk: Bytes::new(),
        })
    }

    fn delete(&self, paths: Vec<String>) -> Result<(), Error> {
        let locations: Vec<_> = paths.iter().map(|path| Ok(self.path(path))).collect();
        let client = self.client();

        let results =
            async { client.delete_stream(stream::iter(locations).boxed()).collect().await };
        let results: Vec<_> = self.wait(results)?;
        let mut errors = results.into_iter().filter_map(Result::err);
        if let Some(e) = errors.find(|e| !matches!(e, object_store::Error::NotFound { .. })) {
            return Err(self.failed("delete from", &e));
        }

        if let Some(root) = self.local_root() {
            let directories = paths.iter().filter_map(|path| Some(path.rsplit_once('/')?.0));
            for directory in BTreeSet::from_iter(directories) {
                local::tidy(&root, directory);
            }
        }
        Ok(())
    }
}

/// Writes an object with one request if it is small, and in parts of equal size otherwise.
struct Upload<'a> {
    repository: &'a Repository,
    client: Client,
    path: Path,
    part_bytes: usize,
    buffer: Vec<u8>,
    size: u64,
    multipart: Option<Box<dyn object_store::MultipartUpload>>,
    parts: JoinSet<object_store::Result<()>>,
}

impl Upload<'_> {
    /// Sends the buffer as a part, and waits until at most `in_flight` parts are unfinished.
    async fn send_part(&mut self, in_flight: usize) -> io::Result<()> {
        let multipart = match &mut self.multipart {
            Some(multipart) => multipart,
            none => none.insert(self.client.put_multipart(&self.path).await?),
        };
        self.parts.spawn(multipart.put_part(std::mem::take(&mut self.buffer).into()));
        while self.parts.len() > in_flight {
            self.parts.join_next().await.transpose()?.transpose()?;
        }
        Ok(())
    }

    async fn finish(&mut self) -> io::Result<()> {
        if self.multipart.is_some() {
            self.send_part(0).await?;
        }
        let rest = std::mem::take(&mut self.buffer).into();
        match &mut self.multipart {
            Some(multipart) => multipart.complete().await?,
            None => self.client.put(&self.path, rest).await?,
        };
        Ok(())
    }

    /// Removes the parts of a failed upload. If that fails too, the bucket's lifecycle rules must.
    fn abort(&mut self) {
        let Some(multipart) = &mut self.multipart else { return };
        self.parts.abort_all();

        let limit = if self.repository.is_canceled() { CLEANUP_TIMEOUT } else { Duration::MAX };
        let aborted = async { tokio::time::timeout(limit, multipart.abort()).await };
        let _ = self.repository.runtime().block_on(aborted);
    }
}

impl Write for Upload<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() == self.part_bytes {
            self.repository
                .wait_for_transfer(self.send_part(UPLOAD_CONCURRENCY))
                .map_err(io::Error::other)??;
        }
        let len = bytes.len().min(self.part_bytes - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..len]);
        self.size += len as u64;
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Downloads `range` of an object. Resumes after each failure that follows some progress, because
/// `object_store` stops retrying a fixed time after the request began.
async fn download_part(
    client: Client,
    path: Path,
    range: Range<u64>,
) -> object_store::Result<Bytes> {
    let len = (range.end - range.start) as usize;
    let mut received = Vec::with_capacity(len);

    loop {
        let before = received.len();
        let rest = range.start + before as u64..range.end;
        let response = client.get_opts(&path, GetOptions::new().with_range(Some(rest))).await?;
        let GetResultPayload::Stream(mut chunks) = response.payload else {
            return response.bytes().await;
        };

        let mut result = Ok(());
        while result.is_ok()
            && let Some(chunk) = chunks.next().await
        {
            result = chunk.map(|chunk| received.extend_from_slice(&chunk));
        }

        let is_complete = received.len() == len;
        match result {
            Err(_) if received.len() > before && !is_complete => {}
            Err(error) if !is_complete => return Err(error),
            _ => return Ok(received.into()),
        }
    }
}

/// Reads objects one after the other, and requests the next parts ahead of time.
struct Download<'a> {
    repository: &'a Repository,
    /// The paths and sizes of the objects that are not fully requested.
    objects: VecDeque<(String, u64)>,
    /// The next offset in the first of those.
    offset: u64,
    /// The requests in flight, each with its length.
    requests: VecDeque<(u64, JoinHandle<object_store::Result<Bytes>>)>,
    chunk: Bytes,
}

impl Download<'_> {
    fn request_more(&mut self) {
        while self.requests.len() < DOWNLOAD_CONCURRENCY
            && self.requests.iter().map(|(len, _)| len).sum::<u64>() < DOWNLOAD_BYTES
            && let Some((path, size)) = self.objects.front()
        {
            let len = PART_BYTES.min(size - self.offset);
            if len == 0 {
                self.objects.pop_front();
                self.offset = 0;
                continue;
            }

            let client = self.repository.client();
            let path = self.repository.path(path);
            let range = self.offset..self.offset + len;
            let request = download_part(client, path, range);

            self.requests.push_back((len, self.repository.runtime().spawn(request)));
            self.offset += len;
        }
    }
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.is_empty() {
            self.request_more();
            let Some((len, request)) = self.requests.pop_front() else { return Ok(0) };

            let response = self.repository.wait_for_transfer(request).map_err(io::Error::other)?;
            self.chunk = match response.map_err(|_| io::Error::other(Error::Canceled))? {
                Ok(chunk) if chunk.len() as u64 == len => chunk,
                Ok(_) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Err(object_store::Error::NotFound { .. }) => {
                    return Err(io::ErrorKind::NotFound.into());
                }
                Err(e) => {
                    return Err(io::Error::other(self.repository.failed("download from", &e)));
                }
            };
        }

        (&mut self.chunk).reader().read(buffer)
    }
}

impl Drop for Download<'_> {
    fn drop(&mut self) {
        self.requests.iter().for_each(|(_, request)| request.abort());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use archive::names;

    const MARK: &str = "control/1-mark";

    #[tokio::test]
    async fn download_resumes_for_as_long_as_it_makes_progress() {
        use std::io::BufRead as _;

        // The server ends each connection after one byte, and sends none from offset 6 on.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let lines = io::BufReader::new(&stream).lines().map_while(Result::ok);
                let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
                let range =
                    head.iter().find_map(|line| line.strip_prefix("range: bytes=")).unwrap();
                let (first, last) = range.split_once('-').unwrap();
                let [first, last] = [first, last].map(|n| n.parse::<u8>().unwrap());

                let body = if first < 6 { first.to_string() } else { String::new() };
                let response = format!(
                    "HTTP/1.1 206 OK\r\nconnection: close\r\ncontent-range: bytes {range}/9\r\n\
                     content-length: {}\r\n\r\n{body}",
                    last + 1 - first
                );
                stream.write_all(response.as_bytes()).unwrap();
            }
        });

        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let builder = object_store::aws::AmazonS3Builder::new()
            .with_http_connector(crate::http::Connector)
            .with_endpoint(endpoint)
            .with_allow_http(true)
            .with_bucket_name("bucket")
            .with_access_key_id("dummy")
            .with_secret_access_key("dummy");
        let client: Client = Arc::new(builder.build().unwrap());

        assert_eq!(download_part(client.clone(), "a".into(), 1..6).await.unwrap(), "12345");
        assert!(download_part(client, "a".into(), 1..9).await.is_err());
    }

    #[test]
    fn unmounted_volume_fails_until_it_returns() {
        let directory = tempfile::tempdir().unwrap();
        let mount_point = directory.path().join("volume");
        let url = format!("file://{}/backup", mount_point.display());

        // A link to another file system stands in for a mount, which needs privileges.
        let mount = || std::os::unix::fs::symlink("/dev", &mount_point).unwrap();
        mount();
        let running = Repository::open(&url).unwrap();
        running.list(names::CONTROL, "").unwrap();

        std::fs::remove_file(&mount_point).unwrap();
        let saved = Volume::new(running.volume.mount_point());
        let restarted = Repository::open(&url).unwrap().with_volume(saved);
        for repository in [&running, &restarted] {
            assert!(repository.directories("").is_err());
            assert!(repository.put(MARK, 0, &mut |_| Ok(())).is_err());
        }

        mount();
        running.list(names::CONTROL, "").unwrap();
    }
}
