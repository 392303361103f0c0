//! Dead letters: a rejected event becomes a row of the consumer's dead-letter keyspace.
//!
//! **Invariant.** The rows are the only record of dead letters, so their count survives restarts and failovers. The
//! rows of an earlier consumer of the same name, perhaps of another keyspace, are neither counted nor replayed.

use super::node_caller;
use crate::{
    error::Error,
    frontend::{Frontend, GetRequest, KeyRange, RequestHeader, ScanRequest, Throttling, WriteRequest},
    services::scan::{self, ScanStream},
};
use bytes::Bytes;
use futures::TryStreamExt as _;
use kvorum_api::{
    Mode, PlacementRange, ReadLevel, Sharding,
    consumer::{ConsumerId, Event},
    frame::{Condition, Operation},
};
use kvorum_consensus::metadata::ConsumerRow;
use serde_json::json;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout_at},
};

/// The most dead letters that are counted, or listed at once.
const LETTERS_MAX: usize = 10_000;

/// Concurrent counts, so that a list of many consumers stays far below `limits.scans_max`.
static COUNTS: Semaphore = Semaphore::const_new(8);

const CALL: &str = "Sinks/DeadLetter";

pub struct DeadLetter<'a> {
    pub consumer: &'a str,
    pub consumer_id: ConsumerId,
    pub sink: &'a str,
    pub error: &'a str,
    pub event: &'a Event,
}

impl DeadLetter<'_> {
    /// Idempotent, since the key holds the event's id.
    pub async fn store(&self, frontend: &Frontend, keyspace: &str) -> Result<(), Error> {
        let event = kvorum_sinks::json::event(self.event);
        let document = json!({
            "consumer": self.consumer,
            "consumer_id": self.consumer_id.0,
            "sink": self.sink,
            "error": self.error,
            "event": event,
        });
        let put = Operation::Put {
            key: format!("{}/{}", self.consumer, self.event.id()).into(),
            value: document.to_string().into(),
            ttl_ms: None,
            condition: Condition::None,
            return_previous: false,
        };
        let caller = node_caller(frontend, CALL);
        let request = WriteRequest::new(RequestHeader::of(keyspace), vec![put]);
        Box::pin(frontend.write(&caller, request)).await.map(drop)
    }
}

/// An event's id, ordered so that the changes of a key ascend: the children of a split have higher shard ids.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LetterId {
    run: u64,
    /// The shard and the seq; `None` for a row of the initial scan.
    position: Option<(u64, u64)>,
    pub text: String,
}

impl LetterId {
    pub fn parse(text: &str) -> Option<Self> {
        let (run, rest) = text.split_once('-')?;
        let position = match rest.split_once('-')? {
            ("row", hash) if u128::from_str_radix(hash, 16).is_ok() => None,
            (shard, seq) => Some((shard.parse().ok()?, seq.parse().ok()?)),
        };
        Some(LetterId { run: run.parse().ok()?, position, text: text.to_owned() })
    }
}

/// Where a count ends.
#[derive(Clone, Copy)]
pub struct CountLimits {
    pub letters_max: usize,
    /// In a keyspace that is sharded by hash, these include the keys of all other rows.
    pub keys_max: usize,
    pub timeout: Duration,
}

impl CountLimits {
    pub const STATUS: Self =
        CountLimits { letters_max: LETTERS_MAX, keys_max: 50_000, timeout: Duration::from_secs(2) };
    pub const METRIC: Self = CountLimits { keys_max: 1_000_000, ..Self::STATUS };
    pub const FIRST: Self = CountLimits { letters_max: 1, ..Self::STATUS };
}

/// The dead letters of one consumer.
pub struct DeadLetters {
    frontend: Arc<Frontend>,
    keyspace: String,
    keys: LetterKeys,
    level: ReadLevel,
    sharding: Sharding,
}

impl DeadLetters {
    /// `None` if the consumer has no dead-letter keyspace, or that is dropped.
    pub fn of(frontend: &Arc<Frontend>, consumer: &ConsumerRow) -> Option<Self> {
        let keyspace = consumer.dead_letter.clone()?;
        let map = frontend.node.map();
        let row = map.keyspace(&keyspace)?;
        let level = if row.mode == Mode::Cp { ReadLevel::Linearizable } else { ReadLevel::Quorum };
        let sharding = row.sharding;
        let keys = LetterKeys { prefix: format!("{}/", consumer.name), run_min: consumer.created_ms };
        Some(DeadLetters { frontend: frontend.clone(), keyspace, keys, level, sharding })
    }

    /// Reads any one replica, which needs no leader.
    pub fn with_stale_reads(self) -> Self {
        let level = if self.level == ReadLevel::Linearizable { ReadLevel::Local } else { ReadLevel::One };
        DeadLetters { level, ..self }
    }

    /// Their number, or as many as were found within the limits. `None` if it is unknown whether there are any.
    pub async fn count(&self, limits: CountLimits) -> Option<u64> {
        let until = Instant::now() + limits.timeout;
        let _permit = timeout_at(until, COUNTS.acquire()).await.ok()?;
        let mut request = self.scan_request(limits.timeout);
        request.limit = limits.keys_max as u64;
        if self.sharding.ordered_range(&PlacementRange::of_prefix(self.keys.prefix.as_bytes())).is_none() {
            // The limit would not count the keys that a filter drops.
            request.range = KeyRange::default();
        }
        let pages = timeout_at(until, self.scan(request)).await.ok()?.ok()?;
        count_letters(pages, &self.keys, limits, until).await
    }

    /// The lowest ids above `after`. It reads all keys, because they are stored in another order.
    pub async fn list(&self, after: Option<&LetterId>, timeout: Duration) -> Result<BTreeSet<LetterId>, Error> {
        let mut pages = self.scan(self.scan_request(timeout)).await?;
        let mut ids = BTreeSet::new();
        while let Some(page) = pages.try_next().await? {
            let found = page.entries.iter().filter_map(|entry| self.keys.id_of(&entry.key));
            ids.extend(found.filter(|id| Some(id) > after));
            while ids.len() > LETTERS_MAX {
                ids.pop_last();
            }
        }
        Ok(ids)
    }

    /// The row's value, unless it was deleted.
    pub async fn read(&self, id: &LetterId) -> Result<Option<Bytes>, Error> {
        let caller = node_caller(&self.frontend, CALL);
        let request = GetRequest { header: self.header(), key: self.key_of(id), level: Some(self.level) };
        let reply = Box::pin(self.frontend.get(&caller, request)).await?;
        Ok(reply.entry.map(|entry| entry.value))
    }

    pub async fn delete(&self, id: &LetterId) -> Result<(), Error> {
        let caller = node_caller(&self.frontend, CALL);
        let delete = Operation::Delete { key: self.key_of(id), condition: Condition::None, return_previous: false };
        let request = WriteRequest::new(self.header(), vec![delete]);
        Box::pin(self.frontend.write_with_retries(&caller, request, Throttling::Wait)).await.map(drop)
    }

    /// Without the timeout, an abandoned scan would keep its slot while a shard is down.
    fn scan_request(&self, timeout: Duration) -> ScanRequest {
        ScanRequest {
            header: RequestHeader { timeout: Some(timeout), ..self.header() },
            range: KeyRange::of_prefix(self.keys.prefix.clone().into()),
            level: Some(self.level),
            keys_only: true,
            full_scan: true,
            per_shard: true,
            ..ScanRequest::default()
        }
    }

    async fn scan(&self, request: ScanRequest) -> Result<ScanStream, Error> {
        let caller = node_caller(&self.frontend, CALL);
        Box::pin(scan::open(&self.frontend, &caller, request)).await
    }

    fn header(&self) -> RequestHeader {
        RequestHeader::of(self.keyspace.as_str())
    }

    fn key_of(&self, id: &LetterId) -> Bytes {
        format!("{}{}", self.keys.prefix, id.text).into()
    }
}

/// Tells one consumer's dead letters by their keys.
struct LetterKeys {
    prefix: String,
    /// A run is at least the time of its start, so the runs of earlier consumers are below the time of the creation.
    run_min: u64,
}

impl LetterKeys {
    /// `None` for another row of the keyspace.
    fn id_of(&self, key: &[u8]) -> Option<LetterId> {
        LetterId::parse(str::from_utf8(key).ok()?.strip_prefix(&self.prefix)?).filter(|id| id.run >= self.run_min)
    }
}

async fn count_letters(mut pages: ScanStream, own: &LetterKeys, limits: CountLimits, until: Instant) -> Option<u64> {
    let mut letters: usize = 0;
    let mut keys = 0;
    while letters < limits.letters_max && keys < limits.keys_max {
        let Ok(Ok(page)) = timeout_at(until, pages.try_next()).await else { break };
        let Some(page) = page else { return Some(letters as u64) };
        keys += page.entries.len();
        letters += page.entries.iter().filter_map(|entry| own.id_of(&entry.key)).count();
    }
    if letters == 0 { None } else { Some(letters.min(limits.letters_max) as u64) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{StreamExt as _, stream};
    use kvorum_api::proto;

    fn endless(key: &'static str) -> ScanStream {
        let entries = vec![proto::Entry { key: Bytes::from(key), ..proto::Entry::default() }; 100];
        stream::repeat(proto::ScanReply { entries, ..Default::default() }).map(Ok).boxed()
    }

    async fn count(pages: ScanStream) -> Option<u64> {
        count_letters(
            pages,
            &LetterKeys { prefix: "mail/".to_owned(), run_min: 1 },
            CountLimits::STATUS,
            Instant::now(),
        )
        .await
    }

    #[tokio::test]
    async fn count_of_a_large_or_silent_keyspace_ends_and_is_never_zero() {
        assert_eq!(count(endless("other/1-2-3").take(2).boxed()).await, Some(0));
        assert_eq!(count(endless("mail/0-2-3").take(2).boxed()).await, Some(0));
        assert_eq!(count(endless("other/1-2-3")).await, None);
        assert_eq!(count(endless("mail/1-2-3")).await, Some(10_000));
        assert_eq!(count(stream::pending().boxed()).await, None);
        assert_eq!(count(endless("mail/1-2-3").take(1).chain(stream::pending()).boxed()).await, Some(100));
    }

    #[test]
    fn ids_are_ordered_by_their_numbers() {
        let ids = ["9-row-ff", "9-2-9", "9-2-10", "9-10-1", "10-1-1"].map(|text| LetterId::parse(text).unwrap());
        assert!(ids.is_sorted());
        for text in ["", "notes", "1-2", "1-row-x", "1-2-3-4"] {
            assert_eq!(LetterId::parse(text), None);
        }
    }
}
