//! Key mirroring (clientv3's `mirror`). Reads all keys under a prefix at one revision, in pages,
//! then watches from the next revision. No change is missed or duplicated.

use crate::client::Client;
use crate::error::Error;
use crate::resumable::Resumable;
use crate::watch::Watch;
use api::pb::etcdserverpb as pb;
use api::recipes::prefix_end;
use bytes::Bytes;
use prost::Message as _;
use std::future::poll_fn;

/// Maximum number of keys per page (clientv3's `mirror.batchLimit`).
const PAGE_KEYS_MAX: i64 = 1000;
/// Number of keys in the first page, before value sizes are known.
const PAGE_KEYS_FIRST: i64 = 100;
/// Target page size in bytes, so that large values are fetched a few at a time.
const PAGE_BYTES: i64 = 4 << 20;

/// Reads the keys under a prefix, followed by their changes.
///
/// ```no_run
/// # async fn example(to: impl Fn(&[u8], Option<&[u8]>)) -> Result<(), oxetcd_client::Error> {
/// let client = oxetcd_client::Client::connect(oxetcd_client::Config::default()).await?;
/// let mut mirror = client.mirror("config/");
/// while let Some(page) = mirror.next_page().await? {
///     page.kvs.iter().for_each(|kv| to(&kv.key, Some(&kv.value)));
/// }
/// let mut changes = mirror.changes();
/// loop {
///     for event in changes.next_events().await? {
///         let kv = event.kv.clone().unwrap_or_default();
///         let is_put = event.r#type() == oxetcd_client::pb::mvccpb::event::EventType::Put;
///         to(&kv.key, is_put.then_some(&kv.value));
///     }
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct Mirror {
    client: Client,
    prefix: Bytes,
    /// Revision at which pages are read, or 0 before the first page.
    revision: i64,
    pages: Resumable<Pages, Result<Option<(i64, pb::RangeResponse)>, Error>>,
}

/// Reads the pages of a mirror.
struct Pages {
    client: Client,
    prefix: Bytes,
    revision: i64,
    page: Page,
}

enum Page {
    /// Start key and key limit of the next page.
    Next(Bytes, i64),
    Done,
}

impl Client {
    /// Mirrors the keys under `prefix`, as of the time the first page is read. An empty prefix
    /// selects all keys.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.put("a", "1").await?;
    /// let mut mirror = client.mirror("a");
    /// assert_eq!(mirror.next_page().await?.unwrap().kvs.len(), 1);
    /// # Ok(()) });
    /// ```
    pub fn mirror(&self, prefix: impl Into<Bytes>) -> Mirror {
        let prefix = prefix.into();
        let (first_key, _) = range_of(&prefix);
        let page = Page::Next(first_key, PAGE_KEYS_FIRST);
        Mirror::new(self, prefix, 0, page)
    }

    /// Mirrors only the changes under `prefix` after `revision`, without the initial copy.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let revision = client.put("a", "1").await?.revision();
    /// client.put("a", "2").await?;
    /// assert_eq!(client.mirror_from("a", revision).changes().next_events().await?.len(), 1);
    /// # Ok(()) });
    /// ```
    pub fn mirror_from(&self, prefix: impl Into<Bytes>, revision: i64) -> Mirror {
        Mirror::new(self, prefix.into(), revision, Page::Done)
    }
}

/// Returns the key and range end that cover `prefix`.
fn range_of(prefix: &Bytes) -> (Bytes, Bytes) {
    match prefix.is_empty() {
        true => (Bytes::from_static(&[0]), Bytes::from_static(&[0])),
        false => (prefix.clone(), prefix_end(prefix)),
    }
}

impl Mirror {
    fn new(client: &Client, prefix: Bytes, revision: i64, page: Page) -> Mirror {
        let pages = Pages { client: client.clone(), prefix: prefix.clone(), revision, page };
        Mirror { client: client.clone(), prefix, revision, pages: Resumable::new(pages) }
    }

    /// Returns the revision at which pages are read and after which changes start, or 0 before the
    /// first page.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.put("a", "1").await?;
    /// let mut mirror = client.mirror("a");
    /// while mirror.next_page().await?.is_some() {}
    /// assert_eq!(mirror.revision(), 2);
    /// # Ok(()) });
    /// ```
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the next page in key order, or `None` after the last. The call can be retried after
    /// an error.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.put("a", "1").await?;
    /// let mut mirror = client.mirror("a");
    /// while let Some(page) = mirror.next_page().await? {
    ///     assert_eq!(page.kvs[0].key, "a");
    /// }
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the deadline expires or the server returns an error, for example because the
    /// revision was compacted.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is dropped, the next call continues the same read.
    pub async fn next_page(&mut self) -> Result<Option<pb::RangeResponse>, Error> {
        let read = poll_fn(|cx| self.pages.poll(cx, |pages| Box::pin(pages.next()))).await?;
        let Some((revision, page)) = read else { return Ok(None) };

        self.revision = revision;
        Ok(Some(page))
    }

    /// Returns a watch on the changes after the mirrored revision.
    ///
    /// # Panics
    /// Panics if there is no revision yet because no page has been read.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.put("a", "1").await?;
    /// let mut mirror = client.mirror("a");
    /// while mirror.next_page().await?.is_some() {}
    /// client.delete("a").await?;
    /// assert_eq!(mirror.changes().next_events().await?.len(), 1);
    /// # Ok(()) });
    /// ```
    pub fn changes(&self) -> Watch {
        assert!(self.revision > 0, "next_page must be called before changes");

        let (key, range_end) = range_of(&self.prefix);
        let start_revision = self.revision.saturating_add(1);
        self.client.watch_with(pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            ..Default::default()
        })
    }
}

impl Pages {
    /// Returns the next page and the revision at which it was read.
    async fn next(&mut self) -> Result<Option<(i64, pb::RangeResponse)>, Error> {
        let Page::Next(ref key, limit) = self.page else { return Ok(None) };
        let key = key.clone();

        if self.revision == 0 {
            // Read one key only to learn the store's current revision. Use the prefix as that key,
            // because the user may not be permitted to read outside it.
            let readable = if self.prefix.is_empty() {
                Bytes::from_static(b"foo")
            } else {
                self.prefix.clone()
            };
            let request = pb::RangeRequest { key: readable, ..Default::default() };
            let response = self.client.send(request).await?;
            self.revision = response.header.map_or(0, |header| header.revision);
        }

        let (_, range_end) = range_of(&self.prefix);
        let request = pb::RangeRequest {
            key,
            range_end,
            revision: self.revision,
            limit,
            ..Default::default()
        };
        let page = self.client.send(request).await?;

        self.page = match page.kvs.last() {
            Some(last) if page.more => {
                // Appending a zero byte gives the smallest key after the last one.
                let next_key = [&last.key[..], &[0]].concat().into();
                let bytes = i64::try_from(page.encoded_len()).unwrap_or(i64::MAX).max(1);
                Page::Next(next_key, next_page_limit(page.kvs.len() as i64, bytes))
            }
            _ => Page::Done,
        };

        Ok(Some((self.revision, page)))
    }
}

/// Returns the key limit for the next page, given the key count and size of the previous page.
fn next_page_limit(keys: i64, bytes: i64) -> i64 {
    (keys.saturating_mul(PAGE_BYTES) / bytes).clamp(1, PAGE_KEYS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_of_large_values_have_fewer_keys() {
        assert_eq!(next_page_limit(100, 100 * 20), PAGE_KEYS_MAX);
        assert_eq!(next_page_limit(100, 100 << 20), 4);
        assert_eq!(next_page_limit(1, i64::MAX), 1);
    }

    #[test]
    fn empty_prefix_covers_all_keys() {
        let end = |prefix: &'static str| range_of(&prefix.into());
        assert_eq!(end(""), ("\0".into(), "\0".into()));
        assert_eq!(end("a"), ("a".into(), "b".into()));
    }
}
