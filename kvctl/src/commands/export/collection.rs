//! Turns an entry of the scan into a row of the export, by reading the elements of a collection.
//!
//! **Invariant.** A collection's elements and expiry are of one version: that at the export's snapshot, if it has one.

use super::{elements::to_record, spool::Spool};
use crate::{args::Globals, commands::snapshot, output::escaped};
use anyhow::Context as _;
use bytes::Bytes;
use kvorum_api::proto::KeyspaceDescription;
use kvorum_client::{
    Client, Entry, ReadAt, SnapshotId,
    collections::{CollectionError, Element},
};
use kvorum_collections::{Collection, Kind, NoPages};

/// What an export has of one key.
pub enum ExportRow {
    Plain(Entry),
    Collection(Box<WholeCollection>),
}

pub struct WholeCollection {
    pub key: Bytes,
    pub expires_ms: Option<u64>,
    pub elements: Spool,
}

pub struct RowReader<'a> {
    pub client: &'a Client,
    pub globals: &'a Globals,
    pub keyspace: &'a KeyspaceDescription,
}

impl RowReader<'_> {
    /// `at` is the snapshot that the entry was read at. `None` if the key was deleted after a scan of the present.
    pub async fn read(&self, entry: Entry, at: Option<&SnapshotId>) -> anyhow::Result<Option<ExportRow>> {
        if entry.collection().is_none() {
            return Ok(Some(ExportRow::Plain(entry)));
        }
        let key = entry.key.clone();
        let failed = || format!("cannot export the collection {}", escaped(&key));
        if let Some(row) = Box::pin(self.read_version(entry, at)).await.with_context(failed)? {
            return Ok(Some(row));
        }
        anyhow::ensure!(at.is_none(), "{}: it has expired or is damaged", failed());
        Box::pin(self.read_at_new_snapshot(&key)).await.with_context(failed)
    }

    async fn read_at_new_snapshot(&self, key: &Bytes) -> anyhow::Result<Option<ExportRow>> {
        let id = snapshot::take_default(self.client, self.globals, self.keyspace).await;
        let id = id.context("it changed while it was read, and a snapshot was refused: stop its writers")?;
        let reply = self.client.keyspace(&self.globals.keyspace).get(key.clone()).at(id.clone()).await?;
        let Some(entry) = reply.entry else { return Ok(None) };
        let row = self.read_version(entry, Some(&id)).await?;
        Ok(Some(row.context("it has expired or is damaged")?))
    }

    /// `None` if the key changed while it was read.
    async fn read_version(&self, entry: Entry, at: Option<&SnapshotId>) -> anyhow::Result<Option<ExportRow>> {
        let Some(descriptor) = entry.descriptor() else { return Ok(Some(ExportRow::Plain(entry))) };
        let mut whole = Box::new(WholeCollection {
            key: entry.key.clone(),
            expires_ms: entry.expires_ms,
            elements: Spool::new(descriptor.kind),
        });
        if descriptor.paging.as_ref().is_none_or(|paging| paging.page_bytes == 0 && !descriptor.is_stream()) {
            let small = Collection::open(&entry.value, &descriptor)?.elements(&mut NoPages, 0..descriptor.count)?;
            let elements = small.into_iter().map(|it| Element { name: it.name, value: it.value, score: it.score });
            whole.elements.extend(elements)?;
            return Ok(Some(ExportRow::Collection(whole)));
        }
        let keyspace = self.client.keyspace(&self.globals.keyspace);
        let opened = keyspace.read_collection_or_stream(entry.key, at.cloned().map(ReadAt::Snapshot)).await?;
        let Some(mut reader) = opened else { return Ok(None) };
        // In the present, this version may be newer than the scan's.
        whole.expires_ms = reader.expires_ms();
        whole.elements = Spool::new(reader.kind());
        loop {
            match reader.next().await {
                Ok(Some(elements)) => {
                    if reader.kind() == Kind::Stream {
                        for element in &elements {
                            to_record(element)?;
                        }
                    }
                    whole.elements.extend(elements)?;
                }
                Ok(None) => return Ok(Some(ExportRow::Collection(whole))),
                Err(CollectionError::Changed) => return Ok(None),
                Err(CollectionError::Client(error)) => return Err(error.into()),
                Err(error) => return Err(error.into()),
            }
        }
    }
}
