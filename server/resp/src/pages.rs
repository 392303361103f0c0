//! Fetches the pages that one attempt at a transaction needs, in bounded memory and time.
//!
//! **Invariant.** A row and its pages are one state, because pages never change. A page that is gone ends the attempt.

use super::{
    reply::{Code, Error, Result},
    store::Store,
    view::{Entries, Key, MissingPages, PageMap},
};
use bytes::Bytes;
use kvorum_api::{ReadLevel, Version, collection::PageId, frame::Entry};
use kvorum_server_core::services::{pages::PageRequest, txn::TxnCall};
use std::{
    slice,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::OwnedSemaphorePermit,
    task::yield_now,
    time::{Instant, timeout},
};

/// The limit on the size of an attempt's pages, counting `DECODED_ELEMENT_BYTES` for each of their elements.
const BYTES_MAX: u64 = 128 << 20;
const DECODED_ELEMENT_BYTES: u64 = 48;
/// An attempt that holds more than this is large, and a node runs only `LARGE_READS_MAX` large attempts at once.
const SMALL_BYTES_MAX: u64 = 8 << 20;
pub const LARGE_READS_MAX: usize = 2;
/// How long an attempt that uses collections may take.
const TIME_MAX: Duration = Duration::from_secs(60);
/// How long an attempt computes before it lets other tasks run.
const SLICE_TIME_MAX: Duration = Duration::from_millis(5);

const TOO_SLOW: Error = Error::fixed("the commands took over 60 seconds, and wrote nothing: split their work");
const TOO_LARGE: Error = Error::fixed(
    "this reads more than 128 MiB of collections, counting 48 bytes for each element: use ranges, COUNT or a scan",
);
const CHANGED: Error = Error::coded(Code::TryAgain, "the collection changed while it was read: send the command again");
const BUSY: Error = Error::coded(Code::TryAgain, "other reads of large collections took too long: send it again");

pub struct PageReads {
    /// Every page so far.
    pub fetched: PageMap,
    /// If a change of a large collection has ended the attempt, all large collections among its rows.
    pub contended: Vec<Key>,
    /// Set by each step of the attempt, once `watch_progress` has been called.
    has_progressed: Option<Arc<AtomicBool>>,
    bytes: u64,
    pub large_read: Option<OwnedSemaphorePermit>,
    started: Instant,
    yielded: Instant,
}

impl PageReads {
    pub fn new() -> Self {
        let now = Instant::now();
        PageReads {
            fetched: PageMap::new(),
            contended: Vec::new(),
            has_progressed: None,
            bytes: 0,
            large_read: None,
            started: now,
            yielded: now,
        }
    }

    /// A flag that is set whenever the attempt reads pages or computes.
    pub fn watch_progress(&mut self) -> Arc<AtomicBool> {
        self.has_progressed.get_or_insert_default().clone()
    }

    pub fn note_progress(&self) {
        if let Some(flag) = &self.has_progressed {
            flag.store(true, Ordering::Relaxed);
        }
    }

    /// Fetches pages of the collections in `stored`, and returns them.
    pub async fn fetch(&mut self, store: &mut Store, stored: &Entries, wanted: MissingPages) -> Result<PageMap> {
        let mut added = PageMap::new();
        for (key, ids) in wanted {
            let entry = stored.get(&key).and_then(Option::as_ref).expect("a page is named by a fetched row");
            let descriptor = entry.descriptor().expect("a page is named by a collection");
            let paging = descriptor.paging.expect("a page is named by a large collection");
            let ids = Vec::from_iter(ids);
            let mut rest = &ids[..];
            while !rest.is_empty() {
                self.note_progress();
                let mut bytes = 0;
                for page in read(store, &key, paging.generation, rest).await? {
                    let Some(page) = page else {
                        return Err(self.explain_loss(store, stored, &key, entry.version).await);
                    };
                    bytes += page.len() as u64;
                    added.insert((paging.generation, rest[0]), page);
                    rest = &rest[1..];
                }
                let elements = bytes.saturating_mul(descriptor.count) / paging.page_bytes.max(1);
                self.charge(store, bytes + elements.saturating_mul(DECODED_ELEMENT_BYTES)).await?;
            }
        }
        self.fetched.extend(added.clone());
        Ok(added)
    }

    /// Called between the steps of an attempt: lets other tasks run now and then, and ends it at its time limit.
    pub async fn pace(&mut self) -> Result<()> {
        if self.yielded.elapsed() > SLICE_TIME_MAX {
            if self.started.elapsed() > TIME_MAX {
                return Err(TOO_SLOW);
            }
            self.note_progress();
            yield_now().await;
            self.yielded = Instant::now();
        }
        Ok(())
    }

    async fn charge(&mut self, store: &Store, bytes: u64) -> Result<()> {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.bytes > BYTES_MAX {
            return Err(TOO_LARGE);
        }
        if self.bytes > SMALL_BYTES_MAX && self.large_read.is_none() {
            let permit = timeout(store.timeout(), store.server.large_reads.clone().acquire_owned()).await;
            self.large_read = Some(permit.map_err(|_| BUSY)?.map_err(|_| BUSY)?);
        }
        Ok(())
    }

    /// Why the leader lacks a page of the row with this version.
    async fn explain_loss(&mut self, store: &mut Store, stored: &Entries, (db, name): &Key, version: Version) -> Error {
        let current = match store.read_each(*db, slice::from_ref(name), Some(ReadLevel::Linearizable)).await {
            Ok(mut entries) => entries.remove(0),
            Err(error) => return error.without_effect(),
        };
        if current.is_none_or(|entry| entry.version != version) {
            for (key, entry) in stored {
                if entry.as_ref().and_then(Entry::descriptor).is_some_and(|it| it.paging.is_some()) {
                    self.contended.push(key.clone());
                }
            }
            return CHANGED;
        }
        tracing::error!(keyspace = %store.server.databases[*db], ?version, "a collection lacks one of its pages");
        Error::damaged("a page is missing")
    }
}

/// Reads the pages `ids`, or a prefix of them.
async fn read(store: &Store, (db, key): &Key, generation: u64, ids: &[PageId]) -> Result<Vec<Option<Bytes>>> {
    let keyspace = store.keyspace(*db).await?;
    let call = TxnCall::new(&store.server.frontend, &store.caller);
    let request = PageRequest { keyspace: &keyspace.row.name, key, generation, ids };
    let pages = store.server.pages.read(&call, keyspace.row.id, request).await;
    pages.map_err(|error| Error::from(error).without_effect())
}
