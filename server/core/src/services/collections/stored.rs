//! One version of a stored collection: its row, and the pages that have been fetched for it.

use crate::{
    error::Error,
    frontend::{GetRequest, RequestHeader, convert::from_proto},
    services::{
        pages::{self, PageRequest},
        txn::{Step, TxnCall, TxnOperation, TxnRequest},
    },
};
use bytes::Bytes;
use kvorum_api::{Mode, ReadAt, Stamp, Version, collection::PageId, proto};
use kvorum_collections::{Collection, Pages};
use std::collections::{BTreeMap, BTreeSet};

/// Where a collection is read.
pub(super) struct Location<'a> {
    pub(super) call: &'a TxnCall<'a>,
    pub(super) keyspace: &'a str,
    pub(super) key: &'a Bytes,
    /// `None` is the present.
    pub(super) at: Option<ReadAt>,
    /// The highest stamp that the caller has seen.
    pub(super) stamp: Stamp,
}

/// A row that holds a collection.
pub(super) struct StoredRow {
    pub(super) collection: Collection,
    pub(super) version: Version,
    pub(super) expires_ms: Option<u64>,
    pub(super) pages: FetchedPages,
}

#[derive(Default)]
pub(super) struct FetchedPages {
    found: BTreeMap<PageId, Bytes>,
    /// The pages that were asked for and are not here, in that order. An id may repeat.
    pub(super) wanted: Vec<PageId>,
    /// Of those that are here.
    pub(super) bytes: usize,
}

impl Pages for FetchedPages {
    fn page(&mut self, id: PageId) -> Option<Bytes> {
        let page = self.found.get(&id).cloned();
        if page.is_none() {
            self.wanted.push(id);
        }
        page
    }
}

impl Location<'_> {
    /// Reads the row; `None` if it is no collection. Later reads are at the snapshot in the scope.
    pub(super) async fn open(&mut self) -> Result<(Option<StoredRow>, Option<proto::Scope>), Error> {
        let (entry, scope) = self.read_entry().await?;
        let Some(entry) = entry else { return Ok((None, scope)) };
        let Some(descriptor) = entry.descriptor() else { return Ok((None, scope)) };
        let row = StoredRow {
            collection: Collection::open(&entry.value, &descriptor).map_err(damaged)?,
            version: from_proto::version(&entry.version.unwrap_or_default()),
            expires_ms: entry.expires_ms,
            pages: FetchedPages::default(),
        };
        Ok((Some(row), scope))
    }

    pub(super) fn is_ap(&self) -> bool {
        self.call.frontend.router.table().keyspace(self.keyspace).is_ok_and(|keyspace| keyspace.row.mode == Mode::Ap)
    }

    async fn read_entry(&mut self) -> Result<(Option<proto::Entry>, Option<proto::Scope>), Error> {
        let frontend = self.call.frontend;
        if self.at.is_none() && self.is_ap() {
            let header = RequestHeader { stamp: self.stamp, ..RequestHeader::of(self.keyspace) };
            let get = GetRequest { header, key: self.key.clone(), level: None };
            return Ok((Box::pin(frontend.get(self.call.caller, get)).await?.entry, None));
        }
        let get = TxnOperation { keyspace: self.keyspace.to_owned(), step: Step::Get(self.key.clone()) };
        let request = TxnRequest { operations: vec![get], stamp: self.stamp, ..TxnRequest::default() };
        let mut reply = match &self.at {
            None => self.call.transact(request).await?,
            Some(at) => self.call.transact_at(request, at).await?,
        };
        let scope = reply.scope.take();
        if let Some(scope) = &scope {
            self.at = Some(ReadAt::Snapshot(scope.snapshot.parse().map_err(Error::internal)?));
        }
        Ok((reply.results.pop().and_then(|result| result.entry), scope))
    }

    /// Fetches the first few MiB of the wanted pages, and forgets the rest. Returns `false` if the row has changed.
    pub(super) async fn fetch(&mut self, row: &mut StoredRow) -> Result<bool, Error> {
        let mut ids = std::mem::take(&mut row.pages.wanted);
        let mut seen = BTreeSet::new();
        ids.retain(|id| seen.insert(*id));
        let Some(generation) = row.collection.generation().filter(|_| !ids.is_empty()) else {
            return Err(damaged("a page is missing, and has no id"));
        };
        let request = PageRequest { keyspace: self.keyspace, key: self.key, generation, ids: &ids };
        let pages = Box::pin(pages::read(self.call, request, self.at.as_ref())).await?;
        for (id, page) in ids.into_iter().zip(pages) {
            let Some(page) = page else {
                let (current, _) = self.open().await?;
                if current.is_some_and(|current| current.version == row.version) {
                    return Err(damaged(format!("page {id:016x} is missing")));
                }
                return Ok(false);
            };
            row.pages.bytes += page.len();
            row.pages.found.insert(id, page);
        }
        Ok(true)
    }
}

pub(super) fn damaged(cause: impl std::fmt::Display) -> Error {
    Error::internal(format!("the collection is damaged ({cause}): delete its key, or restore it from a backup"))
}
