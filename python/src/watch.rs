//! Watches: their options, and their events as records.

use crate::{
    convert::{self, Data, Deferred, invalid},
    op::Stream,
};
use futures::{TryStreamExt as _, future::ready};
use kvorum_client::{
    Cp, Keyspace,
    watch::{Change, Event, Start, Transaction, Watch, WatchEvents},
};
use pyo3::prelude::*;

/// `flags` are `is_prefix`, `initial`, `previous`, `keys_only` and `allow_missing_values`.
pub fn request(keyspace: &Keyspace<Cp>, key: Data, start: &str, flags: [bool; 5]) -> PyResult<Watch> {
    let [is_prefix, initial, previous, keys_only, allow_missing_values] = flags;
    let watch = if is_prefix { keyspace.watch_prefix(key.0) } else { keyspace.watch(key.0) };
    let mut watch = watch.from(start.parse::<Start>().map_err(|error| invalid(error.to_string()))?);
    if initial {
        watch = watch.initial();
    }
    if previous {
        watch = watch.previous();
    }
    if keys_only {
        watch = watch.keys_only();
    }
    if allow_missing_values {
        watch = watch.allow_missing_values();
    }
    Ok(watch)
}

/// The stream, and the cursor of its start.
pub fn opened(events: impl WatchEvents + 'static) -> (Stream, String) {
    let cursor = events.cursor().to_string();
    (Stream::new(events.try_filter_map(|it| ready(Ok(event(it))))), cursor)
}

fn event(event: Event) -> Option<Deferred> {
    match event {
        Event::Change(it) => {
            let cursor = it.cursor.to_string();
            Some(change(it, cursor))
        }
        Event::Transaction(Transaction { version, id, changes, cursor, .. }) => {
            // The changes of a transaction share their cursor.
            let before = changes.first().map(|it| it.cursor.to_string()).unwrap_or_default();
            let changes: Vec<Deferred> = changes.into_iter().map(|it| change(it, before.clone())).collect();
            Some(Deferred::record("Commit", (version.to_string(), id, changes, cursor.to_string())))
        }
        Event::Resolved(it) => Some(Deferred::record("Resolved", (convert::time(it.time_ms), it.cursor.to_string()))),
        Event::SnapshotDone => Some(Deferred::record("SnapshotDone", ())),
        Event::Stalled(shard, failure) => Some(Deferred::record("Stalled", (format!("shard {shard}: {failure}"),))),
        _ => None,
    }
}

fn change(change: Change, cursor: String) -> Deferred {
    let Change { kind, key, version, entry, previous, is_initial, transaction, .. } = change;
    let [entry, previous] = [entry, previous].map(|image| image.entry().cloned().map(convert::entry));
    let kind = kind.to_string();
    let version = version.to_string();
    Deferred::record("Change", (kind, Data(key), version, entry, previous, is_initial, transaction, cursor))
}
