//! Dead letters: a rejected event becomes a row of the consumer's dead-letter keyspace.
//!
//! **Invariant.** The rows are the only record of dead letters, so their count survives restarts and failovers.

use super::node_caller;
use crate::{
    error::Error,
    frontend::{Frontend, GetRequest, KeyRange, RequestHeader, ScanRequest, Throttling, WriteRequest},
    services::scan::{self, ScanStream},
};
use bytes::Bytes;
use futures::TryStreamExt as _;
use kvorum_api::{
    Mode, ReadLevel,
    consumer::Event,
    frame::{Condition, Operation},
};
use kvorum_consensus::metadata::ConsumerRow;
use serde_json::json;
use std::{collections::BTreeSet, sync::Arc};
use tokio::sync::Semaphore;

/// The most dead letters that are counted, or listed at once.
const LETTERS_MAX: usize = 10_000;

/// Concurrent counts, so that a list of many consumers stays far below `limits.scans_max`.
static COUNTS: Semaphore = Semaphore::const_new(8);

const CALL: &str = "Sinks/DeadLetter";

pub struct DeadLetter<'a> {
    pub consumer: &'a str,
    pub sink: &'a str,
    pub error: &'a str,
    pub event: &'a Event,
}

impl DeadLetter<'_> {
    /// Idempotent, since the key holds the event's id.
    pub async fn store(&self, frontend: &Frontend, keyspace: &str) -> Result<(), Error> {
        let event = kvorum_sinks::json::event(self.event);
        let document = json!({ "consumer": self.consumer, "sink": self.sink, "error": self.error, "event": event });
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

/// The dead letters of one consumer.
pub struct DeadLetters {
    frontend: Arc<Frontend>,
    keyspace: String,
    prefix: String,
    level: ReadLevel,
}

impl DeadLetters {
    /// `None` if the consumer has no dead-letter keyspace, or that is dropped.
    pub fn of(frontend: &Arc<Frontend>, consumer: &ConsumerRow) -> Option<Self> {
        let keyspace = consumer.dead_letter.clone()?;
        let mode = frontend.node.map().keyspace(&keyspace)?.mode;
        let level = if mode == Mode::Cp { ReadLevel::Linearizable } else { ReadLevel::Quorum };
        Some(DeadLetters { frontend: frontend.clone(), keyspace, prefix: format!("{}/", consumer.name), level })
    }

    /// Reads any one replica, which needs no leader.
    pub fn with_stale_reads(self) -> Self {
        let level = if self.level == ReadLevel::Linearizable { ReadLevel::Local } else { ReadLevel::One };
        DeadLetters { level, ..self }
    }

    /// Their number, up to `LETTERS_MAX`.
    pub async fn count(&self) -> Result<u64, Error> {
        let _permit = COUNTS.acquire().await;
        let mut pages = self.scan_keys().await?;
        let mut count = 0;
        while count < LETTERS_MAX {
            let Some(page) = pages.try_next().await? else { break };
            count += page.entries.iter().filter_map(|entry| self.id_of(&entry.key)).count();
        }
        Ok(count.min(LETTERS_MAX) as u64)
    }

    /// The lowest ids above `after`. It reads all keys, because they are stored in another order.
    pub async fn list(&self, after: Option<&LetterId>) -> Result<BTreeSet<LetterId>, Error> {
        let mut pages = self.scan_keys().await?;
        let mut ids = BTreeSet::new();
        while let Some(page) = pages.try_next().await? {
            ids.extend(page.entries.iter().filter_map(|entry| self.id_of(&entry.key)).filter(|id| Some(id) > after));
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

    async fn scan_keys(&self) -> Result<ScanStream, Error> {
        let caller = node_caller(&self.frontend, CALL);
        let request = ScanRequest {
            header: self.header(),
            range: KeyRange::of_prefix(self.prefix.clone().into()),
            level: Some(self.level),
            keys_only: true,
            full_scan: true,
            ..ScanRequest::default()
        };
        Box::pin(scan::open(&self.frontend, &caller, request)).await
    }

    fn header(&self) -> RequestHeader {
        RequestHeader::of(self.keyspace.as_str())
    }

    fn key_of(&self, id: &LetterId) -> Bytes {
        format!("{}{}", self.prefix, id.text).into()
    }

    /// `None` for another row of the keyspace.
    fn id_of(&self, key: &[u8]) -> Option<LetterId> {
        LetterId::parse(str::from_utf8(key).ok()?.strip_prefix(self.prefix.as_str())?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_ordered_by_their_numbers() {
        let ids = ["9-row-ff", "9-2-9", "9-2-10", "9-10-1", "10-1-1"].map(|text| LetterId::parse(text).unwrap());
        assert!(ids.is_sorted());
        for text in ["", "notes", "1-2", "1-row-x", "1-2-3-4"] {
            assert_eq!(LetterId::parse(text), None);
        }
    }
}
