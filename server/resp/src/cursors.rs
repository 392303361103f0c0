//! The cursors of `SCAN`. A cursor must be a number, so it is a hash of the last key that was scanned. The node that
//! made it remembers the key, and other nodes request the key from it.
//!
//! A conversion may change the order of the keys, so the hash covers `Keyspace::converted_id` too.

use super::reply::ELEMENT_BYTES;
use bytes::Bytes;
use futures::{StreamExt as _, stream::FuturesUnordered};
use kvorum_api::KeyspaceId;
use kvorum_consensus::node::Topic;
use kvorum_server_core::frontend::Frontend;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

const GENERATION_BYTES_MAX: usize = 4 << 20;
/// The width of a cursor. Some clients hold a cursor in a double, which represents at most 53 bits exactly.
const CURSOR_BITS: u32 = 53;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The keys of recent cursors, in two generations: a full one replaces the one before it.
#[derive(Debug, Default)]
struct Generations {
    recent: BTreeMap<u64, Bytes>,
    previous: BTreeMap<u64, Bytes>,
    recent_bytes: usize,
}

#[derive(Clone, Debug, Default)]
pub struct Cursors(Arc<Mutex<Generations>>);

pub fn cursor_of(key: &[u8], converted: Option<KeyspaceId>) -> u64 {
    let mut hasher = Sha256::new();
    if let Some(id) = converted {
        hasher.update(id.0.to_be_bytes());
    }
    let hash = u64::from_be_bytes(*hasher.chain_update(key).finalize().first_chunk().expect("a SHA-256 has 32 bytes"));
    (hash >> (u64::BITS - CURSOR_BITS)).max(1)
}

impl Cursors {
    /// Starts to answer the requests of other nodes.
    pub fn serve(frontend: &Frontend) -> Self {
        let cursors = Cursors::default();
        let known = cursors.clone();
        frontend.node.server_calls().serve(Topic::RedisCursor, move |request| {
            let Ok(cursor) = <[u8; 8]>::try_from(&request[..]) else { return Bytes::new() };
            known.get(u64::from_be_bytes(cursor)).unwrap_or_default()
        });
        cursors
    }

    /// Returns the cursor that continues after `key`.
    pub fn insert(&self, key: &[u8], converted: Option<KeyspaceId>) -> u64 {
        let cursor = cursor_of(key, converted);
        let mut generations = self.0.lock();
        generations.recent_bytes += ELEMENT_BYTES + key.len();
        if generations.recent_bytes > GENERATION_BYTES_MAX {
            generations.previous = std::mem::take(&mut generations.recent);
            generations.recent_bytes = 0;
        }
        generations.recent.insert(cursor, Bytes::copy_from_slice(key));
        cursor
    }

    fn get(&self, cursor: u64) -> Option<Bytes> {
        let generations = self.0.lock();
        generations.recent.get(&cursor).or_else(|| generations.previous.get(&cursor)).cloned()
    }

    /// The key of a cursor, if any node remembers it.
    pub async fn find(&self, frontend: &Frontend, cursor: u64) -> Option<Bytes> {
        if let Some(key) = self.get(cursor) {
            return Some(key);
        }
        let request = cursor.to_be_bytes();
        let map = frontend.node.map();
        let mut answers = FuturesUnordered::new();
        for node in map.nodes.keys() {
            if *node != frontend.id {
                answers.push(frontend.node.server_calls().call(*node, Topic::RedisCursor, &request, REQUEST_TIMEOUT));
            }
        }
        while let Some(answer) = answers.next().await {
            if let Ok(key) = answer
                && !key.is_empty()
            {
                return Some(key);
            }
        }
        None
    }
}
