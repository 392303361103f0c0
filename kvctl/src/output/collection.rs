//! Shows the value of an entry that may be a collection.
//!
//! **Invariant.** The summary of a large collection is never printed as a value.

use super::{bytes_json, escaped, field};
use crate::exit::print_stderr;
use kvorum_client::{Collection, Entry};
use serde_json::{Value, json};

/// Such as `hash of 2 elements`.
pub fn description(collection: Collection) -> String {
    if collection.is_stream() {
        return format!("stream of {} {}", collection.count, if collection.count == 1 { "entry" } else { "entries" });
    }
    let plural = if collection.count == 1 { "" } else { "s" };
    let omission = if collection.is_summary { ", too large to show" } else { "" };
    format!("{} of {} element{plural}{omission}", collection.kind, collection.count)
}

/// For a table. A collection has its type in front.
pub fn value_text(entry: &Entry) -> String {
    match entry.collection() {
        None => field(&entry.value),
        Some(collection) if collection.is_summary => format!("({})", description(collection)),
        Some(collection) => format!("({}) {}", collection.kind, field(&entry.value)),
    }
}

/// For output that has only bytes. A summary has none, which is reported on stderr.
pub fn whole_value(entry: &Entry) -> Option<&[u8]> {
    let Some(collection) = entry.collection().filter(|collection| collection.is_summary) else {
        return Some(&entry.value[..]);
    };
    let key = escaped(&entry.key);
    print_stderr(&format!("{key} holds a {}: use Redis commands, or `kvctl export`", description(collection)));
    None
}

/// Sets the second member to the value, or to null for a summary. For a collection, the first describes it.
pub fn add_value(document: &mut Value, [about, content]: [&str; 2], entry: &Entry) {
    document[content] = bytes_json(&entry.value);
    if let Some(collection @ Collection { count, is_summary, .. }) = entry.collection() {
        document[about] = json!({ "type": collection.kind.name(), "count": count, "summary": is_summary });
        if is_summary {
            document[content] = Value::Null;
        }
    }
}

/// Whether `values` holds siblings or the elements of a replicated set.
pub fn has_several_values(entry: &Entry) -> bool {
    !entry.values.is_empty() && entry.collection().is_none()
}
