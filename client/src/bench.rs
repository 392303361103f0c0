//! What benchmarks run of the library's inside, without a connection. No part of its interface.

use crate::{
    frames::{Ask, Frames},
    unanswered::Unanswered,
};
use bytes::Bytes;
use kvorum_api::{
    ShardId, Stamp,
    frame::{Body, Condition, Operation, Request, RequestIdSuffix},
};
use std::{sync::Arc, time::Duration};
use tokio::{sync::oneshot, time::Instant};

/// Queues a put of each key and value, for four shards in turn, and gives the bytes of the frames that they leave in.
pub fn batch(puts: &[(Bytes, Bytes)]) -> Vec<Bytes> {
    let (mut frames, unanswered, now) = (Frames::default(), Unanswered::new(), Instant::now());
    let (keyspace, deadline): (Arc<str>, _) = ("orders".into(), now + Duration::from_secs(5));
    let mut waiting = Vec::with_capacity(puts.len());
    for (sequence, (key, value)) in (1..).zip(puts.iter().cloned()) {
        let operation = Operation::Put { key, value, ttl_ms: None, condition: Condition::None, return_previous: false };
        let body =
            Body::Single { request: Some(RequestIdSuffix { sequence, first_sent: Stamp::default() }), operation };
        let (keyspace, shard, (reply, answer)) = (keyspace.clone(), Some(ShardId(sequence % 4)), oneshot::channel());
        frames.push(Ask { keyspace, shard, epoch: 1, session_token: Bytes::new(), ack: None, body, deadline, reply });
        waiting.push(answer);
    }
    let cuts = std::iter::from_fn(|| frames.cut(now, 1, |shards| unanswered.floors(shards)));
    cuts.map(|cut| Request { keyspace: cut.keyspace.to_string(), calls: cut.calls, ..Request::default() }.encode())
        .collect()
}
