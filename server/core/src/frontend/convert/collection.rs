//! Screens replies for a caller that has not opted in to collections, and would take one for a string.
//!
//! Within and between nodes every reply carries its collections. Only an adapter screens them, last.
//!
//! **Invariant.** A read of a collection fails. A write's outcome is never changed: it only loses the value.

use kvorum_api::{
    Refused,
    frame::{Outcome, Previous},
    proto,
};

/// Checks the entries of a read.
///
/// # Errors
/// One is a collection.
pub fn refuse<'a>(entries: impl IntoIterator<Item = &'a proto::Entry>) -> Result<(), Refused> {
    for entry in entries {
        if let Some(descriptor) = entry.descriptor() {
            return Err(Refused::collection_not_accepted(&entry.key, descriptor.kind));
        }
    }
    Ok(())
}

/// Leaves only the key and the version of a collection. Returns whether it was one.
fn omit(entry: &mut Option<proto::Entry>) -> bool {
    let Some(found) = entry.take_if(|entry| entry.descriptor().is_some()) else { return false };
    *entry = Some(proto::Entry { key: found.key, version: found.version, ..proto::Entry::default() });
    true
}

pub fn screen_write(reply: &mut proto::WriteReply) {
    for result in &mut reply.results {
        result.previous_forgotten |= omit(&mut result.previous);
    }
}

/// Screens the reply to a transaction.
///
/// # Errors
/// It has no writes, and read a collection.
pub fn screen_transaction(reply: &mut proto::TransactReply, has_writes: bool) -> Result<(), Refused> {
    for result in &mut reply.results {
        if has_writes {
            result.value_forgotten |= omit(&mut result.entry);
        }
        // A transaction with writes has no scans.
        refuse(result.entry.iter().chain(&result.entries))?;
    }
    if let Some(failure) = &mut reply.failure {
        failure.value_forgotten |= omit(&mut failure.current);
    }
    Ok(())
}

/// Makes events look as if the changelog had not kept the values of collections.
pub fn screen_events(events: &mut [proto::WatchEvent]) {
    for event in events {
        if omit(&mut event.entry) {
            event.has_value = false;
        }
        if omit(&mut event.previous) {
            event.previous = None;
        }
    }
}

/// Screens the outcome of one call of a frame. `key` is that of a get.
///
/// # Errors
/// It is a get of a collection.
#[inline]
pub fn screen_outcome(outcome: &mut Outcome, key: &[u8]) -> Result<(), Refused> {
    match outcome {
        Outcome::Found { entry: Some(entry), .. } => {
            if let Some(descriptor) = entry.descriptor() {
                return Err(Refused::collection_not_accepted(key, descriptor.kind));
            }
        }
        Outcome::Written { results, .. } => {
            for result in results {
                if let Previous::Found(entry) = &result.previous
                    && entry.descriptor().is_some()
                {
                    result.previous = Previous::Forgotten(entry.version);
                }
            }
        }
        _ => {}
    }
    Ok(())
}
