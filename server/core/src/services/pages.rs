//! Reads the pages of large collections: from the node's cache, else from the local replica, else from the leader.
//!
//! A page never changes, so a copy from anywhere is current. Only the leader can tell that a page is gone.
//!
//! **Invariant.** A page reaches only callers who may read its collection's key.

use super::txn::{CollectionWrite, TxnCall};
use crate::{access::Need, error::Error, frontend::router::Keyspace};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, ReadAt, collection::PageId};
use kvorum_consensus::txn::PageRead;
use quick_cache::{Weighter, sync::Cache};

/// What one read asks for. It returns one page even if that is larger.
const READ_IDS_MAX: usize = 1_024;
const READ_BYTES_MAX: u32 = 4 << 20;

const CACHE_BYTES_MAX: u64 = 32 << 20;
const CACHE_PAGES_EXPECTED: usize = 8_192;
/// What a cached page costs besides its key and contents.
const CACHE_ENTRY_BYTES: usize = 160;

/// Pages of one collection.
#[derive(Clone, Copy, Debug)]
pub struct PageRequest<'a> {
    pub keyspace: &'a str,
    pub key: &'a Bytes,
    pub generation: u64,
    pub ids: &'a [PageId],
}

impl PageRequest<'_> {
    fn first_ids(&self) -> &[PageId] {
        &self.ids[..self.ids.len().min(READ_IDS_MAX)]
    }

    fn read_of(&self, key: Bytes) -> PageRead {
        PageRead { key, generation: self.generation, ids: self.first_ids().to_vec(), bytes_max: READ_BYTES_MAX }
    }

    fn authorize(&self, call: &TxnCall<'_>) -> Result<(), Error> {
        Ok(call.caller.authorizer()?.require(Need::read(self.keyspace, self.key))?)
    }
}

/// Reads the first of the pages, at least one. `None` stands for a page that is gone, because its collection has
/// changed since its row was read. `at` is the moment at which the row was read, if that was not the present.
///
/// # Errors
/// The caller may not read the key, or no replica has answered.
pub async fn read(
    call: &TxnCall<'_>,
    request: PageRequest<'_>,
    at: Option<&ReadAt>,
) -> Result<Vec<Option<Bytes>>, Error> {
    request.authorize(call)?;
    let keyspace = call.frontend.keyspace(request.keyspace).await?;
    let local = read_local(&keyspace, request).await;
    if !local.is_empty() || request.ids.is_empty() {
        metrics::counter!("kv_server_page_reads_total", "source" => "replica").increment(local.len() as u64);
        return Ok(local);
    }
    let pages = call.read_pages(request.keyspace, request.read_of(request.key.clone()), at).await?;
    metrics::counter!("kv_server_page_reads_total", "source" => "leader").increment(pages.len() as u64);
    Ok(pages)
}

/// The first of the pages, up to one that the local replica lacks. Whatever fails here is left to the leader.
async fn read_local(keyspace: &Keyspace, request: PageRequest<'_>) -> Vec<Option<Bytes>> {
    let placement = keyspace.row.sharding.placement_key(request.key);
    let replicator = keyspace.shard_of(&placement).replicator().ok();
    let Some(reader) = replicator.and_then(|replicator| replicator.page_reader()) else { return Vec::new() };
    let pages = reader.read(request.read_of(placement)).await.unwrap_or_default();
    pages.into_iter().take_while(Option::is_some).collect()
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct PageName {
    keyspace: KeyspaceId,
    key: Bytes,
    generation: u64,
    id: PageId,
}

#[derive(Clone)]
struct PageWeigher;

impl Weighter<PageName, Bytes> for PageWeigher {
    fn weight(&self, name: &PageName, page: &Bytes) -> u64 {
        (CACHE_ENTRY_BYTES + name.key.len() + page.len()) as u64
    }
}

/// The pages that this node has read or written lately. It needs no invalidation.
pub struct PageCache {
    pages: Cache<PageName, Bytes, PageWeigher>,
    hits: metrics::Counter,
}

impl Default for PageCache {
    fn default() -> Self {
        PageCache {
            pages: Cache::with_weighter(CACHE_PAGES_EXPECTED, CACHE_BYTES_MAX, PageWeigher),
            hits: metrics::counter!("kv_server_page_reads_total", "source" => "cache"),
        }
    }
}

impl PageCache {
    /// As [`read`] in the present. `keyspace` is the id of the request's.
    ///
    /// # Errors
    /// As [`read`].
    pub async fn read(
        &self,
        call: &TxnCall<'_>,
        keyspace: KeyspaceId,
        request: PageRequest<'_>,
    ) -> Result<Vec<Option<Bytes>>, Error> {
        request.authorize(call)?;
        let mut name = PageName { keyspace, key: request.key.clone(), generation: request.generation, id: 0 };
        let mut pages = Vec::new();
        let mut missing = Vec::new();
        for id in request.first_ids() {
            name.id = *id;
            let page = self.pages.get(&name);
            if page.is_none() {
                missing.push(*id);
            }
            pages.push(page);
        }
        self.hits.increment((pages.len() - missing.len()) as u64);
        if missing.is_empty() {
            return Ok(pages);
        }
        let mut fetched = Box::pin(read(call, PageRequest { ids: &missing, ..request }, None)).await?.into_iter();
        let mut answered = Vec::with_capacity(pages.len());
        for (id, mut page) in request.ids.iter().zip(pages) {
            if page.is_none() {
                let Some(next) = fetched.next() else { break };
                name.id = *id;
                page = next.map(|page| self.insert(&name, &page));
            }
            answered.push(page);
        }
        Ok(answered)
    }

    /// Keeps the pages of a committed write, which the next command on its key is likely to need.
    pub fn add_written(&self, keyspace: KeyspaceId, write: &CollectionWrite) {
        let Some(paging) = &write.descriptor.paging else { return };
        let mut name = PageName { keyspace, key: write.operation.key().clone(), generation: paging.generation, id: 0 };
        for (id, page) in &write.edits.added {
            name.id = *id;
            self.insert(&name, page);
        }
    }

    /// Stores copies, which do not keep a larger buffer alive, and returns that of the page.
    fn insert(&self, name: &PageName, page: &[u8]) -> Bytes {
        let page = Bytes::copy_from_slice(page);
        self.pages.insert(PageName { key: Bytes::copy_from_slice(&name.key), ..*name }, page.clone());
        page
    }
}
