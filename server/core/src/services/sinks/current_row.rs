//! Replaces an old event with the current state of its key, for a receiver that keeps only that.

use super::node_caller;
use crate::{
    error::Error,
    frontend::{Frontend, MultiGetRequest, RequestHeader},
};
use bytes::Bytes;
use kvorum_api::{
    ReadLevel,
    consumer::{CollectionSummary, Event, EventKind, Image},
};

/// Keys that are read at once.
const KEYS_MAX: usize = 16;

/// A key that is gone becomes a deletion with the event's version, which any later write of the key exceeds.
pub async fn refresh(frontend: &Frontend, keyspace: &str, events: &mut [Event]) -> Result<(), Error> {
    let caller = node_caller(frontend, "Sinks/CurrentRow");
    for chunk in events.chunks_mut(KEYS_MAX) {
        let keys: Vec<Bytes> = chunk.iter().map(|event| event.key.clone()).collect();
        let level = Some(ReadLevel::Linearizable);
        let request = MultiGetRequest { header: RequestHeader::of(keyspace), keys: &keys, level };
        let reply = Box::pin(frontend.get_many(&caller, request)).await?;
        for (event, entry) in chunk.iter_mut().zip(reply.entries) {
            event.old = None;
            let Some(entry) = entry else {
                event.kind = EventKind::Remove;
                event.new = None;
                continue;
            };
            let mut image = Image::new(entry.value.clone(), entry.version);
            image.expires_ms = entry.expires_ms;
            image.collection = entry.descriptor().as_ref().map(CollectionSummary::from);
            event.kind = EventKind::Modify;
            event.version = entry.version;
            event.new = Some(image);
        }
    }
    Ok(())
}
