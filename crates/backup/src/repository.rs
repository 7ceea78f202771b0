//! Blocking access to the objects under a backup URL.

use crate::{Catalog, Error, Object, Timeline, names, provider};
use bytes::{Buf as _, Bytes};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};
use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::os::unix::fs::DirBuilderExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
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
/// Time without a write after which a partial file in a `file://` store counts as abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);
/// Time allowed for removing the parts of a canceled upload.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which a waiting request checks for cancellation.
const CANCELLATION_POLL: Duration = Duration::from_millis(100);

/// The timelines under one backup URL.
pub struct Repository {
    url: Url,
    root: Path,
    store: Arc<dyn ObjectStore>,
    runtime: Runtime,
    /// Makes all requests fail once it is set.
    pub(crate) cancellation: Arc<AtomicBool>,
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
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        runtime.worker_threads(1).thread_name("backup-io").enable_all();
        Ok(Repository {
            cancellation: Arc::default(),
            root: Path::from_url_path(url.path()).map_err(|e| failed(&e))?,
            store: provider::connect(&url).map_err(|e| failed(&e))?,
            runtime: runtime.build().map_err(|e| failed(&e))?,
            url,
        })
    }

    /// Makes all requests fail once `flag` is set.
    pub fn with_cancellation(self, flag: Arc<AtomicBool>) -> Repository {
        Repository { cancellation: flag, ..self }
    }

    pub(crate) fn is_canceled(&self) -> bool {
        self.cancellation.load(Ordering::Relaxed)
    }

    /// Returns the URL without a trailing slash.
    pub fn url(&self) -> &str {
        self.url.as_str().trim_end_matches('/')
    }

    /// Waits for a request, or until the caller cancels.
    fn wait<T>(&self, request: impl Future<Output = T>) -> Result<T, Error> {
        let mut request = std::pin::pin!(request);
        self.runtime.block_on(async {
            while !self.is_canceled() {
                if let Ok(result) = tokio::time::timeout(CANCELLATION_POLL, &mut request).await {
                    return Ok(result);
                }
            }
            Err(Error::Canceled)
        })
    }

    fn path(&self, relative: &str) -> Path {
        self.root.parts().chain(relative.split('/').map(Into::into)).collect()
    }

    fn error(&self, action: &str, e: &(dyn std::error::Error + 'static)) -> Error {
        let remedy = match self.url.scheme() {
            "file" => "check the directory's permissions and free space",
            _ => "check the endpoint, the bucket and the credentials",
        };
        Error::Store(format!("cannot {action} {}: {}; {remedy}", self.url(), provider::describe(e)))
    }

    /// Returns the timelines, oldest first. Other directories are ignored.
    ///
    /// # Errors
    /// The store cannot be listed.
    pub fn timelines(&self) -> Result<Vec<Timeline>, Error> {
        let listed = self.wait(self.store.list_with_delimiter(Some(&self.root)))?;
        let directories = listed.map_err(|e| self.error("list", &e))?.common_prefixes;
        let mut timelines: Vec<_> =
            directories.iter().filter_map(|dir| names::parse_timeline(dir.filename()?)).collect();
        timelines.sort();
        Ok(timelines)
    }

    /// Lists all snapshots of a timeline, and the change files that end at or after the position
    /// that `first_position` derives from them. Objects with other names are ignored.
    ///
    /// # Errors
    /// The store cannot be listed.
    pub fn catalog(
        &self,
        timeline: Timeline,
        first_position: impl FnOnce(&Catalog) -> u64,
    ) -> Result<Catalog, Error> {
        let list = |catalog: &mut Catalog, kind: &str, position: u64| {
            let directory = format!("{}/{kind}", names::timeline(timeline));
            let offset = self.path(&format!("{directory}/{position:020}"));
            let listed: object_store::Result<()> = self.wait(async {
                let mut all = self.store.list_with_offset(Some(&self.path(&directory)), &offset);
                while let Some(meta) = all.try_next().await? {
                    let name = meta.location.filename().unwrap_or_default();
                    catalog.objects.extend(names::parse_object(name, meta.size));
                }
                Ok(())
            })?;
            listed.map_err(|e| self.error("list", &e))
        };
        let mut catalog = Catalog::default();
        list(&mut catalog, names::SNAPSHOTS, 0)?;
        let position = first_position(&catalog);
        list(&mut catalog, names::CHANGES, position)?;
        Ok(catalog)
    }

    /// Returns the directory of a timeline in a `file://` store.
    fn local_directory(&self, timeline: Timeline) -> Option<std::path::PathBuf> {
        let root = self.url.to_file_path().ok().filter(|_| self.url.scheme() == "file")?;
        Some(root.join(names::timeline(timeline)))
    }

    /// Stores what `contents` writes as `object`, whose `size` is an estimate. The object appears
    /// complete or not at all. Returns it with its actual size.
    pub(crate) fn upload(
        &self,
        timeline: Timeline,
        object: Object,
        contents: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<Object, Error> {
        if let Some(directory) = self.local_directory(timeline) {
            // A backup holds all secrets, so protect it like a data directory.
            let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory);
            created.map_err(|e| self.error("upload to", &e))?;
        }
        let mut upload = Upload {
            repository: self,
            path: self.path(&names::object(timeline, &object)),
            part_bytes: PART_BYTES.max(object.size / MAX_PARTS) as usize,
            buffer: Vec::new(),
            size: 0,
            multipart: None,
            parts: JoinSet::new(),
        };
        let result = contents(&mut upload)
            .and_then(|()| self.wait(upload.finish()).map_err(io::Error::other)?);
        if let Some(mut multipart) = upload.multipart.filter(|_| result.is_err()) {
            upload.parts.abort_all();
            // If this fails too, the bucket's lifecycle rules must remove the parts.
            let limit = if self.is_canceled() { CLEANUP_TIMEOUT } else { Duration::MAX };
            drop(
                self.runtime
                    .block_on(async { tokio::time::timeout(limit, multipart.abort()).await }),
            );
        }
        result.map_err(|e| self.error("upload to", &e))?;
        Ok(Object { size: upload.size, ..object })
    }

    /// Deletes objects, and the partial files that a killed uploader left in a `file://` store.
    pub(crate) fn delete(&self, timeline: Timeline, objects: &[Object]) -> Result<(), Error> {
        for same_kind in objects.chunk_by(|a, b| a.is_snapshot() == b.is_snapshot()) {
            let path = |object| Ok(self.path(&names::object(timeline, object)));
            let paths = stream::iter(same_kind.iter().map(path).collect::<Vec<_>>()).boxed();
            let results = async { self.store.delete_stream(paths).collect::<Vec<_>>().await };
            let mut errors = self.wait(results)?.into_iter().filter_map(Result::err);
            if let Some(e) = errors.find(|e| !matches!(e, object_store::Error::NotFound { .. })) {
                return Err(self.error("delete from", &e));
            }
        }
        let Some(directory) = self.local_directory(timeline) else { return Ok(()) };
        let kinds = [names::SNAPSHOTS, names::CHANGES].map(|kind| directory.join(kind).read_dir());
        for file in kinds.into_iter().flatten().flatten().flatten() {
            let age = || file.metadata().ok()?.modified().ok()?.elapsed().ok();
            if file.file_name().to_string_lossy().contains('#') && age() > Some(ABANDONED_AFTER) {
                std::fs::remove_file(file.path()).map_err(|e| self.error("delete from", &e))?;
            }
        }
        Ok(())
    }

    /// Returns a reader of the concatenated contents of `objects`, which downloads ahead.
    pub(crate) fn download(&self, timeline: Timeline, objects: Vec<Object>) -> Download<'_> {
        Download {
            repository: self,
            timeline,
            objects: objects.into(),
            offset: 0,
            requests: VecDeque::new(),
            chunk: Bytes::new(),
            failure: None,
        }
    }
}

/// Writes an object with one request if it is small, and in parts of equal size otherwise.
struct Upload<'a> {
    repository: &'a Repository,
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
            none => none.insert(self.repository.store.put_multipart(&self.path).await?),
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
            None => self.repository.store.put(&self.path, rest).await?,
        };
        Ok(())
    }
}

impl Write for Upload<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() == self.part_bytes {
            self.repository
                .wait(self.send_part(UPLOAD_CONCURRENCY))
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

/// See [`Repository::download`].
pub(crate) struct Download<'a> {
    repository: &'a Repository,
    timeline: Timeline,
    /// The objects that are not fully requested, and the next offset in the first of them.
    objects: VecDeque<Object>,
    offset: u64,
    /// The requests in flight, each with its length.
    requests: VecDeque<(u64, JoinHandle<object_store::Result<Bytes>>)>,
    chunk: Bytes,
    /// The error, if a read failed because of the store and not because of the object.
    pub failure: Option<Error>,
}

impl Download<'_> {
    fn request_more(&mut self) {
        while self.requests.len() < DOWNLOAD_CONCURRENCY
            && self.requests.iter().map(|(len, _)| len).sum::<u64>() < DOWNLOAD_BYTES
            && let Some(object) = self.objects.front()
        {
            let len = PART_BYTES.min(object.size - self.offset);
            if len == 0 {
                self.objects.pop_front();
                self.offset = 0;
                continue;
            }
            let path = self.repository.path(&names::object(self.timeline, object));
            let (store, range) = (self.repository.store.clone(), self.offset..self.offset + len);
            let request = async move { store.get_range(&path, range).await };
            self.requests.push_back((len, self.repository.runtime.spawn(request)));
            self.offset += len;
        }
    }
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.is_empty() {
            self.request_more();
            let Some((_, request)) = self.requests.pop_front() else { return Ok(0) };
            let response = self
                .repository
                .wait(request)
                .map_err(|e| io::Error::other(self.failure.insert(e).to_string()))?;
            self.chunk = response?.map_err(|e| {
                if !matches!(e, object_store::Error::NotFound { .. }) {
                    self.failure = Some(self.repository.error("download from", &e));
                }
                crate::format::invalid("it is missing")
            })?;
        }
        (&mut self.chunk).reader().read(buffer)
    }
}

impl Drop for Download<'_> {
    fn drop(&mut self) {
        self.requests.iter().for_each(|(_, request)| request.abort());
    }
}
