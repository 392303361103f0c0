//! Request deduplication: a write that is sent twice is applied once.
//!
//! ```text
//!        dropped, refused │ stored or new
//!   ──────────────────────┼──────●───●─●●───────▶ sequence         too old by `first_sent`: refused, whatever the
//!                     ack watermark  outcomes                          sequence
//! ```
//!
//! A client's ack watermark rises to the lowest sequence that it still waits for, and above outcomes evicted by the
//! per-client limit. A client that is idle for longer than the window is evicted, a few rows per log entry, using an
//! index by age.
//!
//! **Invariant.** A request id is executed at most once. Below the watermark it is refused; at or above it, its
//! outcome is stored. A client is evicted only when all ids that it used here are permanently too old.
//!
//! The rows are authoritative. The in-memory state (watermarks, and which sequences have outcomes) is a cache that can
//! be dropped at any time.

use super::overlay::BatchOverlay;
use crate::{
    codec::{
        Reader, Writer,
        outcome::{outcome, put_outcome, put_written},
    },
    command::{OperationResult, Outcome, Previous, RequestExpiry, RequestId},
    cp_shard::state::ShardState,
    engine::{ColumnFamily, Direction, Engine, KeyRange},
    error::StorageError,
    keys, planted,
    txn::{FinalOutcome, TxnOutcome, without_large_values},
};
use bytes::Bytes;
use kvorum_api::{ShardId, Version, limits::OUTCOME_VALUE_BYTES_MAX};
use std::collections::{BTreeMap, BTreeSet};

/// The format of client and outcome records this build writes.
const FORMAT: u8 = 1;

/// A client is evicted this long after its last id became too old. The margin covers in-flight requests from clients
/// whose stamps are not monotonic.
const MARGIN_MS: u64 = 60_000;

/// The most rows that one log entry deletes to evict idle clients.
const EVICT_ROWS_MAX: u32 = 256;

/// Clients and sequences kept in memory, per generation of the cache.
const CACHED_MAX: usize = 4_096;

/// One client's deduplication state.
#[derive(Debug, Default)]
struct ClientState {
    /// Sequences below this are refused.
    ack_watermark: u64,
    /// The latest of logged time and `first_sent` over its commands.
    seen_ms: u64,
    /// The client's time in the index by age, at most `seen_ms`; `None` if it is not indexed yet.
    indexed_ms: Option<u64>,
    /// Sequences with a stored outcome, all at or above the watermark.
    sequences: BTreeSet<u64>,
}

/// One shard's deduplication table.
#[derive(Debug)]
pub(crate) struct DedupTable {
    shard: ShardId,
    /// A two-generation cache: when `recent` is full it replaces `previous`.
    recent: BTreeMap<u128, ClientState>,
    previous: BTreeMap<u128, ClientState>,
    /// Approximate number of clients and sequences in `recent`.
    recent_weight: usize,
    /// Clients that the current log entry changed.
    changed: BTreeSet<u128>,
    /// A lower bound of the times in the index by age.
    oldest_indexed_ms: u64,
    /// The highest `first_sent` that was admitted since the shard was opened, or that a scan of the rows has found.
    pub(crate) first_sent_ms_max: u64,
    /// The shard's count of snapshot installs when the rows were last scanned for `first_sent_ms_max`.
    pub(crate) scanned_at: Option<u64>,
}

impl DedupTable {
    pub(crate) fn new(shard: ShardId) -> Self {
        DedupTable {
            shard,
            recent: BTreeMap::new(),
            previous: BTreeMap::new(),
            recent_weight: 0,
            changed: BTreeSet::new(),
            oldest_indexed_ms: 0,
            first_sent_ms_max: 0,
            scanned_at: None,
        }
    }

    /// Drops the cache. Required after a failed batch and after a snapshot install.
    pub(crate) fn clear(&mut self) {
        *self = DedupTable { first_sent_ms_max: self.first_sent_ms_max, ..DedupTable::new(self.shard) };
    }

    pub(crate) fn is_cached(&self, id: u128) -> bool {
        self.recent.contains_key(&id) || self.previous.contains_key(&id)
    }

    /// Returns `None` if the request must be executed, otherwise the outcome to respond with.
    pub(crate) fn admit(
        &mut self,
        overlay: &mut BatchOverlay<'_>,
        state: &ShardState,
        request: &RequestId,
    ) -> Result<Option<Outcome>, StorageError> {
        if request.first_sent.ms() < state.request_horizon_ms {
            return Ok(Some(Outcome::RequestIdExpired { why: RequestExpiry::TooOld }));
        }
        let shard = self.shard;
        self.changed.insert(request.client);
        self.first_sent_ms_max = self.first_sent_ms_max.max(request.first_sent.ms());
        let client = self.client(overlay, request.client)?;
        client.seen_ms = client.seen_ms.max(state.logged_time_ms).max(request.first_sent.ms());
        if request.lowest_unanswered > client.ack_watermark {
            client.ack_watermark = request.lowest_unanswered;
            while let Some(sequence) =
                client.sequences.first().copied().filter(|sequence| *sequence < client.ack_watermark)
            {
                client.sequences.pop_first();
                overlay.delete(ColumnFamily::Meta, keys::outcome_key(shard, request.client, sequence));
            }
        }
        if request.sequence < client.ack_watermark {
            return Ok(Some(Outcome::RequestIdExpired { why: RequestExpiry::BelowWatermark }));
        }
        if !client.sequences.contains(&request.sequence) {
            return Ok(None);
        }
        let key = keys::outcome_key(shard, request.client, request.sequence);
        let stored = overlay.get(ColumnFamily::Meta, &key)?.expect("a recorded sequence has an outcome row");
        decode_outcome(stored).map(Some)
    }

    /// Stores the outcome of a request that [`DedupTable::admit`] accepted in the same entry, together with its
    /// placement key.
    pub(crate) fn record_outcome(
        &mut self,
        overlay: &mut BatchOverlay<'_>,
        state: &ShardState,
        request: &RequestId,
        key: &[u8],
        outcome: &Outcome,
    ) {
        let outcomes_max = state.settings.as_ref().map_or(0, |settings| settings.request_outcomes_max as usize);
        let row = keys::outcome_key(self.shard, request.client, request.sequence);
        // Most outcomes are deleted while still in the write-back buffer, and so never reach the engine.
        overlay.put_new(ColumnFamily::Meta, row, encode_outcome(key, outcome));
        self.recent_weight += 1;
        let client = self.recent.get_mut(&request.client).expect("admit has loaded the client");
        client.sequences.insert(request.sequence);
        while client.sequences.len() > outcomes_max {
            let Some(lowest) = client.sequences.pop_first() else { break };
            client.ack_watermark = client.ack_watermark.max(lowest.saturating_add(1));
            overlay.delete(ColumnFamily::Meta, keys::outcome_key(self.shard, request.client, lowest));
        }
    }

    /// Writes the records of the clients that the entry changed.
    pub(crate) fn end_entry(&mut self, overlay: &mut BatchOverlay<'_>) {
        for id in std::mem::take(&mut self.changed) {
            let client = self.recent.get_mut(&id).expect("a changed client is a recent one");
            let indexed_ms = *client.indexed_ms.get_or_insert_with(|| {
                overlay.put(
                    ColumnFamily::Meta,
                    keys::client_age_key(self.shard, client.seen_ms, id),
                    Bytes::from_static(keys::MARKER),
                );
                self.oldest_indexed_ms = self.oldest_indexed_ms.min(client.seen_ms);
                client.seen_ms
            });
            overlay.put(ColumnFamily::Meta, keys::client_key(self.shard, id), encode_client(client, indexed_ms));
        }
        if self.recent_weight > CACHED_MAX {
            self.previous = std::mem::take(&mut self.recent);
            self.recent_weight = 0;
        }
    }

    /// Whether [`DedupTable::evict_idle`] would scan the index for an entry with this time.
    pub(crate) fn may_evict(&self, state: &ShardState, time_ms: u64) -> bool {
        self.oldest_indexed_ms < state.request_horizon_at(time_ms).saturating_sub(MARGIN_MS)
    }

    /// Evicts clients that were idle for longer than the window, deleting a bounded number of rows.
    pub(crate) fn evict_idle(
        &mut self,
        overlay: &mut BatchOverlay<'_>,
        state: &ShardState,
    ) -> Result<(), StorageError> {
        let before_ms = state.request_horizon_ms.saturating_sub(MARGIN_MS);
        if self.oldest_indexed_ms >= before_ms {
            return Ok(());
        }
        let shard = self.shard;
        // Scan past the cutoff: the first remaining client determines when the next scan is needed.
        let mut cursor = overlay.cursor(ColumnFamily::Meta, keys::client_age_range(shard, u64::MAX));
        let mut rows_left = EVICT_ROWS_MAX;
        while let Some((row, _)) = cursor.next(overlay)? {
            let (indexed_ms, id) = keys::parse_client_age_key(&row);
            if rows_left == 0 || indexed_ms >= before_ms {
                self.oldest_indexed_ms = indexed_ms;
                return Ok(());
            }
            rows_left -= 1;
            let client = self.client(overlay, id)?;
            if client.seen_ms >= before_ms {
                // The client was active since it was indexed. Re-index it here, once per window instead of on every
                // command.
                client.indexed_ms = None;
                overlay.delete(ColumnFamily::Meta, row);
                self.changed.insert(id);
                continue;
            }
            while rows_left > 0 {
                let Some(sequence) = client.sequences.pop_first() else { break };
                overlay.delete(ColumnFamily::Meta, keys::outcome_key(shard, id, sequence));
                rows_left -= 1;
            }
            if !client.sequences.is_empty() {
                self.oldest_indexed_ms = indexed_ms;
                return Ok(());
            }
            self.recent.remove(&id);
            overlay.delete(ColumnFamily::Meta, keys::client_key(shard, id));
            overlay.delete(ColumnFamily::Meta, row);
        }
        // The index is empty; the next indexed client lowers this.
        self.oldest_indexed_ms = u64::MAX;
        Ok(())
    }

    /// A client from the cache or the rows, or a new one.
    fn client(&mut self, overlay: &mut BatchOverlay<'_>, id: u128) -> Result<&mut ClientState, StorageError> {
        if !self.recent.contains_key(&id) {
            let client = match self.previous.remove(&id) {
                Some(client) => client,
                None => load(overlay, self.shard, id)?,
            };
            self.recent_weight += 1 + client.sequences.len();
            self.recent.insert(id, client);
        }
        Ok(self.recent.get_mut(&id).expect("it was just put there"))
    }
}

/// What [`DedupTable::admit`] would return, from the rows alone. `None` is certain only if writers are kept out.
pub(crate) fn recall(
    engine: &dyn Engine,
    shard: ShardId,
    state: &ShardState,
    request: &RequestId,
) -> Result<Option<Outcome>, StorageError> {
    if request.first_sent.ms() < state.request_horizon_ms {
        return Ok(Some(Outcome::RequestIdExpired { why: RequestExpiry::TooOld }));
    }
    let Some(client) = engine.get(ColumnFamily::Meta, &keys::client_key(shard, request.client))? else {
        return Ok(None);
    };
    if request.sequence < decode_client(client)?.ack_watermark {
        return Ok(Some(Outcome::RequestIdExpired { why: RequestExpiry::BelowWatermark }));
    }
    let key = keys::outcome_key(shard, request.client, request.sequence);
    engine.get(ColumnFamily::Meta, &key)?.map(decode_outcome).transpose()
}

/// An upper bound on the `first_sent` of the stored clients' requests.
pub(crate) fn scan_first_sent_ms(engine: &dyn Engine, shard: ShardId) -> Result<u64, StorageError> {
    let view = engine.view();
    let mut clients =
        view.cursor(ColumnFamily::Meta, keys::meta_range(keys::MetaKind::Client, shard), Direction::Forward);
    let mut highest_ms = 0;
    while let Some((_, client)) = clients.next()? {
        highest_ms = decode_client(client)?.seen_ms.max(highest_ms);
    }
    Ok(highest_ms)
}

/// The ids of up to `count_max` stored clients, in order from `from` on.
pub(crate) fn scan_clients(
    engine: &dyn Engine,
    shard: ShardId,
    from: u128,
    count_max: usize,
) -> Result<Vec<u128>, StorageError> {
    let view = engine.view();
    let range = KeyRange::new(keys::client_key(shard, from), keys::meta_range(keys::MetaKind::Client, shard).end);
    let mut rows = view.cursor(ColumnFamily::Meta, range, Direction::Forward);
    let mut clients = Vec::new();
    while clients.len() < count_max
        && let Some((key, _)) = rows.next()?
    {
        clients.push(u128::from_be_bytes(*key.last_chunk().expect("a client's key ends with its id")));
    }
    Ok(clients)
}

fn load(overlay: &mut BatchOverlay<'_>, shard: ShardId, id: u128) -> Result<ClientState, StorageError> {
    let Some(bytes) = overlay.get(ColumnFamily::Meta, &keys::client_key(shard, id))? else {
        return Ok(ClientState::default());
    };
    let mut client = decode_client(bytes)?;
    let mut cursor = overlay.cursor(ColumnFamily::Meta, keys::outcome_range(shard, id));
    while let Some((key, _)) = cursor.next(overlay)?
        && !planted!("retry-applied-twice")
    {
        client.sequences.insert(keys::outcome_sequence(&key));
    }
    Ok(client)
}

/// A client without its sequences.
fn decode_client(bytes: Bytes) -> Result<ClientState, StorageError> {
    let mut reader = Reader::open("client", bytes, FORMAT)?;
    let ack_watermark = reader.u64()?;
    let seen_ms = reader.u64()?;
    let indexed_ms = reader.u64()?;
    reader.end()?;
    Ok(ClientState { ack_watermark, seen_ms, indexed_ms: Some(indexed_ms), sequences: BTreeSet::new() })
}

fn encode_client(client: &ClientState, indexed_ms: u64) -> Bytes {
    let mut writer = Writer::new(FORMAT, 24);
    writer.u64(client.ack_watermark);
    writer.u64(client.seen_ms);
    writer.u64(indexed_ms);
    writer.finish()
}

/// Encodes an outcome for storage, with its placement key so that a split can copy it, and without previous values that
/// are too large.
fn encode_outcome(key: &[u8], outcome: &Outcome) -> Bytes {
    let mut writer = Writer::new(FORMAT, 64 + key.len());
    writer.bytes(key);
    match outcome {
        Outcome::Written { applied, results, .. } if results.iter().any(|result| too_large(result).is_some()) => {
            let mut results = results.clone();
            for result in &mut results {
                if let Some(version) = too_large(result) {
                    result.previous = Previous::VersionOnly(version);
                }
            }
            put_written(&mut writer, *applied, true, &results);
        }
        Outcome::Written { applied, results, .. } => put_written(&mut writer, *applied, true, results),
        Outcome::Txn(outcome) if let TxnOutcome::Finished(finished) = &**outcome => {
            let stored = FinalOutcome { repeated: true, verdict: without_large_values(&finished.verdict), ..*finished };
            put_outcome(&mut writer, &Outcome::Txn(Box::new(TxnOutcome::Finished(stored))));
        }
        other => put_outcome(&mut writer, other),
    }
    writer.finish()
}

/// The version of a previous value that is too large to keep.
fn too_large(result: &OperationResult) -> Option<Version> {
    let Previous::Found(entry) = &result.previous else { return None };
    (entry.value_bytes() > OUTCOME_VALUE_BYTES_MAX).then_some(entry.version)
}

fn decode_outcome(bytes: Bytes) -> Result<Outcome, StorageError> {
    let mut reader = Reader::open("stored outcome", bytes, FORMAT)?;
    reader.bytes()?;
    let outcome = outcome(&mut reader)?;
    reader.end()?;
    Ok(outcome)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutate::raw_and_mutated;

    #[test]
    fn fuzz_stored_outcome_is_rejected_or_round_trips() {
        let outcome = Outcome::Written { applied: true, repeated: true, results: Vec::new() };
        let valid = encode_outcome(b"key", &outcome);
        bolero::check!().with_iterations(2_000).with_max_len(80).for_each(|input: &[u8]| {
            for bytes in raw_and_mutated(&valid, input) {
                if let Ok(outcome) = decode_outcome(bytes) {
                    let again = encode_outcome(b"key", &outcome);
                    assert_eq!(encode_outcome(b"key", &decode_outcome(again.clone()).unwrap()), again);
                }
            }
        });
    }

    #[test]
    fn format_1_golden_bytes() {
        let client = ClientState { ack_watermark: 1, seen_ms: 2, ..ClientState::default() };
        #[rustfmt::skip]
        let fixture: &[u8] = &[1,  0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3];
        assert_eq!(encode_client(&client, 3), fixture);
        let outcome = Outcome::Written { applied: true, repeated: false, results: Vec::new() };
        let fixture: &[u8] = &[1, 0, 0, 0, 1, b'k', 1, 3, 0, 0, 0, 0];
        assert_eq!(encode_outcome(b"k", &outcome), fixture);
        let repeated = Outcome::Written { applied: true, repeated: true, results: Vec::new() };
        assert_eq!(decode_outcome(Bytes::from_static(fixture)).unwrap(), repeated);
    }
}
