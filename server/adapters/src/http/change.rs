//! The JSON of a watch's changes and transactions. The members are declared in the order of their names.

use super::json::{self, BytesJson, CollectionJson, Contents, Text};
use kvorum_api::Version;
use kvorum_client::watch::{Change, ChangeKind, Image, Transaction};
use kvorum_server_core::frontend::AcceptedSummaries;
use serde::Serialize;

#[derive(Serialize)]
pub struct ChangeJson<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    collection: Option<CollectionJson>,
    expires_ms: Option<u64>,
    initial: bool,
    key: BytesJson<'a>,
    kind: Text<ChangeKind>,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<BytesJson<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous_collection: Option<CollectionJson>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    previous_not_kept: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    previous_values: Vec<BytesJson<'a>>,
    #[serde(skip_serializing_if = "str::is_empty")]
    principal: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    touch: Option<Text<Version>>,
    #[serde(skip_serializing_if = "str::is_empty")]
    transaction: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<BytesJson<'a>>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    value_not_kept: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    values: Vec<BytesJson<'a>>,
    version: Text<Version>,
}

impl<'a> ChangeJson<'a> {
    pub fn new(change: &'a Change, summaries: AcceptedSummaries) -> Self {
        let current = contents(&change.entry, summaries);
        let previous = contents(&change.previous, summaries);
        ChangeJson {
            collection: current.collection,
            expires_ms: change.entry.entry().and_then(|entry| entry.expires_ms),
            initial: change.is_initial,
            key: json::of_bytes(&change.key),
            kind: Text(change.kind),
            previous: previous.value,
            previous_collection: previous.collection,
            previous_not_kept: matches!(change.previous, Image::NotKept),
            previous_values: previous.values,
            principal: &change.principal,
            touch: change.touch.map(Text),
            transaction: &change.transaction,
            value: current.value,
            value_not_kept: matches!(change.entry, Image::NotKept),
            values: current.values,
            version: Text(change.version),
        }
    }
}

fn contents(image: &Image, summaries: AcceptedSummaries) -> Contents<'_> {
    match image {
        Image::Present(entry) => Contents::new(&entry.value, &entry.values, summaries),
        Image::Absent => Contents { value: Some(BytesJson::Null), ..Contents::default() },
        _ => Contents::default(),
    }
}

#[derive(Serialize)]
pub struct TransactionJson<'a> {
    changes: Vec<ChangeJson<'a>>,
    #[serde(skip_serializing_if = "str::is_empty")]
    transaction: &'a str,
    version: Text<Version>,
}

impl<'a> TransactionJson<'a> {
    pub fn new(transaction: &'a Transaction, summaries: AcceptedSummaries) -> Self {
        let changes = transaction.changes.iter().map(|change| ChangeJson::new(change, summaries)).collect();
        TransactionJson { changes, transaction: &transaction.id, version: Text(transaction.version) }
    }
}
