//! Map synchronization: keeps every node's copy of the cluster map current.
//!
//! A node with a metadata replica tails that replica's changelog, and rescans all rows if the changelog was truncated.
//! A node without one, or whose replica has lost its leader, long-polls a metadata replica with its revision and
//! serial, and receives edits or the whole map in pages.
//!
//! A node that was down while the metadata group moved knows only former holders. So after each round of holders it
//! also queries one other node, which returns its map if that is newer.
//!
//! **Invariant.** A map is published only at the end of a change, never in the middle. Edits are sent only to a node
//! with the same history: the change before its revision must have its serial.

use super::{LocalReplica, MetadataError, MetadataService};
use crate::{
    metadata::{
        model::{ClusterMap, Row, RowEdit},
        wire::{MapUpdate, SyncRequest},
    },
    net::message::MessageKind,
};
use bytes::{Bytes, BytesMut};
use futures::future::{Either, select};
use kvorum_api::NodeId;
use kvorum_storage::{
    CpShard, StorageError,
    changelog::{Change, ChangeReader, ChangesError},
};
use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::time::{sleep, timeout};

/// How long a sync request is held when there are no changes.
const LONG_POLL: Duration = Duration::from_secs(5);

/// Extra time allowed for the network round trip.
const NETWORK_ALLOWANCE: Duration = Duration::from_secs(1);

/// How long one step waits for the local changelog.
const CHANGELOG_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// A node more changes behind than this receives the whole map instead of edits.
const EDITS_MAX: u64 = 1_000;

/// Bytes of one page of a whole map.
const PAGE_BYTES: usize = 512 << 10;

/// A metadata replica that is staler than this may have been cut off from its group.
const STALENESS_MAX: Duration = Duration::from_secs(3);

/// Bytes and rows read at a time.
const READ_LIMITS: (usize, usize) = (1 << 20, 4_096);

/// Tails the local metadata replica's changelog into a map.
pub(crate) struct MapReader {
    reader: ChangeReader,
    map: ClusterMap,
    /// Edits of a change that has not been read to its end.
    pending: Vec<RowEdit>,
}

/// A cached encoding of the whole map. It may be slightly old, since the receiver continues with edits.
#[derive(Clone)]
pub(crate) struct EncodedMap {
    revision: u64,
    bytes: Bytes,
}

impl MetadataService {
    /// One step of the sync task: applies new changes, or waits briefly for some.
    pub(crate) async fn sync_step(&self) -> Result<(), MetadataError> {
        let result = match self.local_replica.load_full() {
            Some(local) if local.is_current() && self.peers.health.causes().damaged.is_none() => {
                self.sync_from_local().await
            }
            // The replica may have been removed from the group without learning of it, or its rows may be unreadable.
            Some(_) => self.sync_from_both().await,
            None => self.sync_from_peer().await,
        };
        if result.is_err() {
            sleep(RETRY_DELAY).await;
        }
        result
    }

    /// Syncs from a peer and the local changelog at once: after a loss of quorum, the local replica may resume before
    /// any peer has news. A local step without changes does not cancel the peer request, which runs to its own timeout.
    async fn sync_from_both(&self) -> Result<(), MetadataError> {
        let mut remote = pin!(self.sync_from_peer());
        loop {
            let known = self.map().revision;
            match select(pin!(self.sync_from_local()), remote.as_mut()).await {
                Either::Left(_) if self.map().revision > known => return Ok(()),
                Either::Left((Ok(()), _)) => {}
                // The replica was removed, and the next step syncs from a peer alone.
                Either::Left((Err(MetadataError::NoLocalReplica), _)) => return Ok(()),
                // A local step that fails at once has not polled the request.
                Either::Left((Err(_), remote)) => {
                    if let Ok(synced) = timeout(RETRY_DELAY, remote).await {
                        return synced;
                    }
                }
                Either::Right((remote, own)) => return own.await.and(remote),
            }
        }
    }

    async fn sync_from_local(&self) -> Result<(), MetadataError> {
        let mut slot = self.map_reader.lock().await;
        // Under the lock, or the reader could stay on a replica that a recovery has just replaced.
        let local = self.local_replica.load_full().ok_or(MetadataError::NoLocalReplica)?;
        if let Some(map_reader) = slot.as_mut() {
            // A timeout is not a failure; the step ends so that the worker shows progress.
            let _ = timeout(CHANGELOG_WAIT_TIMEOUT, map_reader.reader.wait()).await;
        }
        let map_reader = slot.take();
        let shard = Arc::clone(&local.shard);
        let read = self.env.blocking.run(move || match map_reader {
            Some(map_reader) => map_reader.catch_up(),
            None => MapReader::begin(&shard),
        });
        match read.await {
            Ok(map_reader) => {
                if map_reader.map.revision > self.map().revision {
                    self.publish(map_reader.map.clone());
                }
                *slot = Some(map_reader);
                Ok(())
            }
            // A snapshot is being installed; the next step rescans all rows.
            Err(StorageError::Installing) => {
                sleep(RETRY_DELAY).await;
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// The map in the local metadata replica, ignoring what was synced from peers.
    pub(crate) async fn local_replica_map(&self) -> Option<Arc<ClusterMap>> {
        let local = self.local_replica.load_full()?;
        let read = self.env.blocking.run(move || MapReader::begin(&local.shard)).await;
        read.ok().map(|map_reader| Arc::new(map_reader.map))
    }

    /// Adopts the map of `node` if it is newer.
    pub(crate) async fn sync_once_from(&self, node: NodeId) -> Result<(), MetadataError> {
        self.fetch_map(node, &self.map(), LONG_POLL + NETWORK_ALLOWANCE).await
    }

    /// Fetches the map of a node that is said to have a newer one. Returns false, and does nothing, while the local
    /// metadata replica is in contact with its group and so will bring the change itself.
    ///
    /// # Errors
    /// The node did not respond, or has no newer map.
    pub async fn fetch_newer_map(&self, node: NodeId) -> Result<bool, MetadataError> {
        if self.local_replica.load_full().is_some_and(|local| local.is_current()) {
            return Ok(false);
        }
        self.sync_once_from(node).await?;
        Ok(true)
    }

    async fn sync_from_peer(&self) -> Result<(), MetadataError> {
        let map = self.map();
        let turn = self.sync_turn.load(Ordering::Relaxed);
        let Some((node, is_holder)) = sync_source(&map, self.me, turn) else {
            sleep(RETRY_DELAY).await;
            return Ok(());
        };
        // Advance first, so that a different node is queried next even if this future is dropped.
        self.sync_turn.fetch_add(1, Ordering::Relaxed);
        let result =
            self.fetch_map(node, &map, if is_holder { LONG_POLL + NETWORK_ALLOWANCE } else { NETWORK_ALLOWANCE }).await;
        // Stay with a holder that responded. Any other node has nothing more to offer.
        if result.is_ok() && is_holder {
            self.sync_turn.fetch_sub(1, Ordering::Relaxed);
        }
        match result {
            Err(why) if is_holder => Err(MetadataError::Peer(node, Box::new(why))),
            // A node without a metadata replica is not expected to have a newer map.
            Err(_) => {
                sleep(RETRY_DELAY).await;
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    async fn fetch_map(&self, node: NodeId, map: &Arc<ClusterMap>, rpc_timeout: Duration) -> Result<(), MetadataError> {
        let request = SyncRequest { revision: map.revision, serial: map.counters.serial, page: None };
        let update = self.request_update(node, request, rpc_timeout).await?;
        let has_update = !matches!(update, MapUpdate::Nothing);
        match update {
            MapUpdate::Nothing => {}
            MapUpdate::Edits(revision, edits) => {
                let mut newer = ClusterMap::clone(map);
                for edit in edits {
                    newer.apply(edit);
                }
                newer.revision = revision;
                self.publish(newer);
            }
            MapUpdate::Page { revision, total, bytes } => {
                let mut encoded = BytesMut::from(&bytes[..]);
                while (encoded.len() as u64) < total {
                    let request = SyncRequest { page: Some((revision, encoded.len() as u64)), ..request };
                    match self.request_update(node, request, rpc_timeout).await? {
                        MapUpdate::Page { revision: same, bytes, .. } if same == revision && !bytes.is_empty() => {
                            encoded.extend_from_slice(&bytes);
                        }
                        _ => return Err(MetadataError::MapReplaced(revision)),
                    }
                }
                self.publish(ClusterMap::decode(encoded.freeze())?);
            }
        }
        // `Nothing` comes only after a wait. An update that makes no progress is an error, so that the loop pauses.
        let known = self.map().revision;
        if has_update && known <= request.revision {
            return Err(MetadataError::NoProgress { before: request.revision, after: known });
        }
        Ok(())
    }

    async fn request_update(
        &self,
        node: NodeId,
        request: SyncRequest,
        rpc_timeout: Duration,
    ) -> Result<MapUpdate, MetadataError> {
        let response = self.call(node, MessageKind::MetadataSync, request.encode(), rpc_timeout).await?;
        MapUpdate::decode(response).map_err(Into::into)
    }

    pub(crate) async fn handle_sync(&self, request: Bytes) -> Result<Bytes, MetadataError> {
        let request = SyncRequest::decode(request)?;
        if let Some((revision, from)) = request.page {
            let encoded = self.encoded_map.lock().clone().filter(|encoded| encoded.revision == revision);
            return Ok(encoded.map_or(MapUpdate::Nothing, |encoded| encoded.page(from)).encode());
        }
        let Some(local) = self.local_replica.load_full().filter(|local| local.is_current()) else {
            // Do not long-poll: this node may never receive a change.
            let map = self.map();
            if map.is_bootstrapped() && map.revision > request.revision {
                return Ok(self.encoded_map(&map, request.revision).page(0).encode());
            }
            return Err(MetadataError::NoNewerMap(self.me));
        };
        let mut map = self.watch();
        let newer = timeout(LONG_POLL, map.wait_for(|map| map.revision > request.revision)).await;
        let Ok(Ok(newer)) = newer.map(|newer| newer.map(|map| Arc::clone(&map))) else {
            return Ok(MapUpdate::Nothing.encode());
        };
        // A map from before the last recovery may belong to an abandoned history.
        let is_same_history = request.revision > 1 && request.revision >= newer.history_start();
        if is_same_history && newer.revision - request.revision <= EDITS_MAX {
            let shard = Arc::clone(&local.shard);
            let upto = newer.revision;
            let edits = self.env.blocking.run(move || edits_since(&shard, request, upto)).await;
            if let Some(edits) = edits? {
                return Ok(MapUpdate::Edits(newer.revision, edits).encode());
            }
        }
        Ok(self.encoded_map(&newer, request.revision).page(0).encode())
    }

    /// The cached encoding, or a new one if the cached one is too old to continue with edits or not newer than
    /// `known_revision`, from which the changelog may no longer continue.
    fn encoded_map(&self, map: &ClusterMap, known_revision: u64) -> EncodedMap {
        let mut cached = self.encoded_map.lock();
        let recent = cached.as_ref().filter(|encoded| {
            encoded.revision > known_revision && map.revision.saturating_sub(encoded.revision) < EDITS_MAX
        });
        let encoded = recent.cloned().unwrap_or_else(|| EncodedMap { revision: map.revision, bytes: map.encode() });
        *cached = Some(encoded.clone());
        encoded
    }
}

impl LocalReplica {
    /// Whether the replica is in contact with a majority.
    fn is_current(&self) -> bool {
        self.replicator.status().staleness.is_some_and(|staleness| staleness <= STALENESS_MAX)
    }
}

impl EncodedMap {
    fn page(&self, from: u64) -> MapUpdate {
        let from = usize::try_from(from).map_or(self.bytes.len(), |from| from.min(self.bytes.len()));
        let end = self.bytes.len().min(from + PAGE_BYTES);
        MapUpdate::Page { revision: self.revision, total: self.bytes.len() as u64, bytes: self.bytes.slice(from..end) }
    }
}

impl MapReader {
    /// Starts by scanning all rows.
    fn begin(shard: &Arc<CpShard>) -> Result<Self, StorageError> {
        let mut reader = shard.changes(0);
        let map = scan_map(&mut reader)?;
        Ok(MapReader { reader, map, pending: Vec::new() })
    }

    /// Reads to the end of the changelog.
    fn catch_up(mut self) -> Result<Self, StorageError> {
        loop {
            match self.reader.read(READ_LIMITS.0, READ_LIMITS.1) {
                Ok(changes) if changes.is_empty() => return Ok(self),
                Ok(changes) => changes.into_iter().try_for_each(|change| self.take(change))?,
                Err(ChangesError::Truncated { .. }) => {
                    self.map = scan_map(&mut self.reader)?;
                    self.pending.clear();
                }
                Err(ChangesError::Storage(error)) => return Err(error),
            }
        }
    }

    fn take(&mut self, change: Change) -> Result<(), StorageError> {
        let end = change.seq + 1;
        let is_last = change.is_last_of_batch;
        self.pending.extend(edit_of(change)?);
        if is_last {
            for edit in self.pending.drain(..) {
                self.map.apply(edit);
            }
            self.map.revision = end;
        }
        Ok(())
    }
}

/// Builds the map from all rows, and positions the reader at that point.
fn scan_map(reader: &mut ChangeReader) -> Result<ClusterMap, StorageError> {
    let mut resync = reader.resync()?;
    let mut map = ClusterMap { revision: resync.next_seq, ..ClusterMap::default() };
    loop {
        let rows = resync.scan.next(READ_LIMITS.0, READ_LIMITS.1)?;
        if rows.is_empty() {
            return Ok(map);
        }
        for row in rows {
            if let Some(edit) = RowEdit::of_change(&row.key, row.entry.value)? {
                map.apply(edit);
            }
        }
    }
}

/// The node to sync from in this turn, and whether the map lists it as a metadata holder. Cycles through the holders,
/// then one of the other nodes.
fn sync_source(map: &ClusterMap, me: NodeId, turn: usize) -> Option<(NodeId, bool)> {
    let holders: Vec<NodeId> = map.metadata.iter().map(|row| row.node).filter(|node| *node != me).collect();
    let others = map.nodes.keys().copied().filter(|node| *node != me && !holders.contains(node));
    let others: Vec<NodeId> = others.collect();
    let round = holders.len() + usize::from(!others.is_empty());
    // Offset by node id, to spread the load over the holders.
    let position = turn.checked_rem(round)?;
    let spread = me.0 as usize;
    Some(match position < holders.len() {
        true => (holders[(spread + position) % holders.len()], true),
        false => (others[(spread + turn / round) % others.len()], false),
    })
}

fn edit_of(change: Change) -> Result<Option<RowEdit>, StorageError> {
    RowEdit::of_change(&change.key, change.new.and_then(|entry| entry.value))
}

/// The edits from the requester's revision to `upto`. `None` if the changelog does not cover that range or belongs to
/// another history.
fn edits_since(shard: &Arc<CpShard>, request: SyncRequest, upto: u64) -> Result<Option<Vec<RowEdit>>, StorageError> {
    let mut reader = shard.changes(request.revision - 1);
    let mut edits = Vec::new();
    while reader.next_seq() < upto {
        let changes = match reader.read(READ_LIMITS.0, (upto - reader.next_seq()) as usize) {
            Ok(changes) if changes.is_empty() => return Ok(None),
            Ok(changes) => changes,
            Err(ChangesError::Truncated { .. }) => return Ok(None),
            Err(ChangesError::Storage(error)) => return Err(error),
        };
        for change in changes {
            let is_before = change.seq < request.revision;
            let edit = edit_of(change)?;
            if !is_before {
                edits.extend(edit);
            } else if !is_change_of(edit.as_ref(), request.serial) {
                return Ok(None);
            }
        }
    }
    Ok(Some(edits))
}

/// Whether this is the last edit of the change with that serial.
fn is_change_of(edit: Option<&RowEdit>, serial: u64) -> bool {
    matches!(edit, Some(RowEdit::Put(Row::Counters(counters))) if counters.serial == serial)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{METADATA_KEYSPACE, METADATA_SHARD, NodeRow};
    use kvorum_storage::{
        Condition, Operation, WriteCommand,
        command::{ChangeImages, Command},
        cp_shard::{
            ShardSpec,
            suite::{BEGIN_MS, apply_next, settings},
        },
        engine::mem::MemDisk,
    };

    /// A metadata shard without rows.
    fn shard() -> Arc<CpShard> {
        let spec = ShardSpec { shard: METADATA_SHARD, keyspace: METADATA_KEYSPACE };
        let shard = CpShard::open(MemDisk::new().open(), spec).unwrap();
        let settings = kvorum_storage::command::Settings { images: ChangeImages::New, ..settings() };
        apply_next(&shard, BEGIN_MS, vec![Command::Configure(settings)]);
        shard
    }

    fn put(shard: &CpShard, row: Row) {
        let operation = Operation::Put {
            key: row.key().encode(),
            value: row.encode(),
            ttl_ms: None,
            condition: Condition::Always,
            return_previous: false,
        };
        let write = WriteCommand { request: None, principal: None, operations: vec![operation] };
        apply_next(shard, BEGIN_MS, vec![Command::Write(write)]);
    }

    fn node(id: u64) -> Row {
        let client = format!("node-{id}:1");
        let peer = format!("node-{id}:2");
        Row::Node(NodeRow::of_this_build(NodeId(id), client, peer, String::new(), 0))
    }

    /// Metadata holders are queried first and most often.
    #[test]
    fn sync_source_eventually_covers_every_node() {
        let mut map = ClusterMap::default();
        for id in 1..=6 {
            if let Row::Node(row) = node(id) {
                map.nodes.insert(row.node, row);
            }
        }
        assert_eq!(sync_source(&ClusterMap::default(), NodeId(1), 5), None);
        map.metadata =
            crate::metadata::ReplicaRow::members(&[1, 2, 3].map(|id| (kvorum_api::ReplicaId(id), NodeId(id))));
        for me in [3, 6].map(NodeId) {
            let sources: Vec<(NodeId, bool)> = (0..16).filter_map(|turn| sync_source(&map, me, turn)).collect();
            assert_eq!(sources.len(), 16);
            assert!(sources[0].1, "a holder first");
            let all: std::collections::BTreeSet<NodeId> = sources.iter().map(|(node, _)| *node).collect();
            assert_eq!(all.len(), 5, "every other node: {all:?}");
            assert!(sources.iter().filter(|(_, is_holder)| *is_holder).count() > 8, "{sources:?}");
        }
    }

    #[test]
    fn reader_rescans_rows_after_changelog_truncation() {
        let shard = shard();
        put(&shard, node(1));
        let map_reader = MapReader::begin(&shard).unwrap();
        assert_eq!(map_reader.map.nodes.len(), 1);
        put(&shard, node(2));
        put(&shard, node(3));
        assert!(shard.trim_changelog(u64::MAX, 0).unwrap().changes > 0);
        put(&shard, node(4));
        let map_reader = map_reader.catch_up().unwrap();
        assert_eq!(map_reader.map.nodes.keys().map(|node| node.0).collect::<Vec<_>>(), [1, 2, 3, 4]);
        assert_eq!(map_reader.map.revision, shard.state().change_next_seq);
    }

    #[test]
    fn no_edits_from_truncated_changelog_or_other_history() {
        let shard = shard();
        let counters = |serial| Row::Counters(crate::metadata::Counters { serial, ..Default::default() });
        put(&shard, counters(1));
        let request = SyncRequest { revision: shard.state().change_next_seq, serial: 1, page: None };
        put(&shard, counters(2));
        let upto = shard.state().change_next_seq;
        let result = edits_since(&shard, request, upto).unwrap();
        assert_eq!(result.map(|edits| edits.len()), Some(1));
        let of_another_history = SyncRequest { serial: 7, ..request };
        assert_eq!(edits_since(&shard, of_another_history, upto).unwrap(), None);
        shard.trim_changelog(u64::MAX, 0).unwrap();
        assert_eq!(edits_since(&shard, request, upto).unwrap(), None);
    }
}
