//! The `elements` of a collection's line in an export.
//!
//! ```text
//!   list, set │ ["text", {"base64":"/wA="}]
//!   hash      │ [["field","value"]]
//!   zset      │ [["member",1.5], ["last","inf"]]
//!   stream    │ [{"header":{…}}, {"entry":{…}}, {"group":{…}}, {"consumer":{…}}, {"pending":{…}}]
//! ```

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use kvorum_api::collection::Kind;
use kvorum_client::collections::Element;
use kvorum_collections::{Consumer, Group, PendingEntry, StreamEntry, StreamHeader, StreamId, StreamRecord};
use serde::{Deserialize, Serialize};
use serde_json::{
    json,
    value::{RawValue, to_raw_value},
};

/// Bytes: as text if they are UTF-8.
#[derive(Deserialize, Serialize)]
#[serde(untagged, deny_unknown_fields, expecting = "expected a string or an object with `base64`")]
enum Item {
    Text(String),
    Binary { base64: String },
}

impl Item {
    fn into_bytes(self) -> Result<Bytes, String> {
        match self {
            Item::Text(text) => Ok(text.into()),
            Item::Binary { base64 } => match BASE64_STANDARD.decode(base64) {
                Ok(bytes) => Ok(bytes.into()),
                Err(error) => Err(format!("elements: base64: {error}")),
            },
        }
    }
}

fn item(bytes: &[u8]) -> Item {
    match std::str::from_utf8(bytes) {
        Ok(text) => Item::Text(text.to_owned()),
        Err(_) => Item::Binary { base64: BASE64_STANDARD.encode(bytes) },
    }
}

/// A record of a stream.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum RecordJson {
    Header { last_id: String, max_deleted_id: String, entries_added: u64 },
    Entry { id: String, fields: Vec<Item> },
    Group { name: Item, last_delivered_id: String, entries_read: Option<u64> },
    Consumer { group: Item, name: Item, seen_ms: i64, active_ms: Option<i64> },
    Pending { group: Item, id: String, consumer: Item, delivered_ms: i64, deliveries: u64 },
}

impl RecordJson {
    fn of(record: StreamRecord) -> RecordJson {
        match record {
            StreamRecord::Header(StreamHeader { last_id, max_deleted_id, entries_added }) => RecordJson::Header {
                last_id: last_id.to_string(),
                max_deleted_id: max_deleted_id.to_string(),
                entries_added,
            },
            StreamRecord::Entry(StreamEntry { id, fields }) => {
                RecordJson::Entry { id: id.to_string(), fields: fields.iter().map(|field| item(field)).collect() }
            }
            StreamRecord::Group(Group { name, last_delivered_id, entries_read }) => {
                RecordJson::Group { name: item(&name), last_delivered_id: last_delivered_id.to_string(), entries_read }
            }
            StreamRecord::Consumer { group, consumer: Consumer { name, seen_ms, active_ms } } => {
                RecordJson::Consumer { group: item(&group), name: item(&name), seen_ms, active_ms }
            }
            StreamRecord::Pending { group, entry } => RecordJson::Pending {
                group: item(&group),
                id: entry.id.to_string(),
                consumer: item(&entry.consumer),
                delivered_ms: entry.delivered_ms,
                deliveries: entry.deliveries,
            },
        }
    }

    fn into_record(self) -> Result<StreamRecord, String> {
        let id_of = |text: String| text.parse::<StreamId>().map_err(|error| format!("elements: {text:.50}: {error}"));
        Ok(match self {
            RecordJson::Header { last_id, max_deleted_id, entries_added } => StreamRecord::Header(StreamHeader {
                last_id: id_of(last_id)?,
                max_deleted_id: id_of(max_deleted_id)?,
                entries_added,
            }),
            RecordJson::Entry { id, fields } => {
                if !fields.len().is_multiple_of(2) {
                    return Err(format!("elements: the entry {id:.50} has a field without a value"));
                }
                let fields = fields.into_iter().map(Item::into_bytes).collect::<Result<_, _>>()?;
                StreamRecord::Entry(StreamEntry { id: id_of(id)?, fields })
            }
            RecordJson::Group { name, last_delivered_id, entries_read } => StreamRecord::Group(Group {
                name: name.into_bytes()?,
                last_delivered_id: id_of(last_delivered_id)?,
                entries_read,
            }),
            RecordJson::Consumer { group, name, seen_ms, active_ms } => StreamRecord::Consumer {
                group: group.into_bytes()?,
                consumer: Consumer { name: name.into_bytes()?, seen_ms, active_ms },
            },
            RecordJson::Pending { group, id, consumer, delivered_ms, deliveries } => StreamRecord::Pending {
                group: group.into_bytes()?,
                entry: PendingEntry { id: id_of(id)?, consumer: consumer.into_bytes()?, delivered_ms, deliveries },
            },
        })
    }
}

pub fn from_record(record: &StreamRecord) -> Element {
    let kvorum_collections::Element { name, value, score } = record.encode();
    Element { name, value, score }
}

pub fn to_record(element: &Element) -> kvorum_collections::Result<StreamRecord> {
    let Element { name, value, score } = element.clone();
    StreamRecord::decode(&kvorum_collections::Element { name, value, score })
}

/// The elements of a stream must have passed [`to_record`].
pub fn encode(kind: Kind, elements: &[Element]) -> Box<RawValue> {
    let mut values = Vec::with_capacity(elements.len());
    for element in elements {
        let Element { name, value, score } = element;
        values.push(match kind {
            Kind::List | Kind::Set => json!(item(name)),
            Kind::Hash => json!([item(name), item(value)]),
            Kind::SortedSet if score.is_finite() => json!([item(name), score]),
            Kind::SortedSet => json!([item(name), score.to_string()]),
            Kind::Stream => json!(RecordJson::of(to_record(element).expect("it was checked when it was read"))),
        });
    }
    to_raw_value(&values).expect("serializing JSON values into a buffer cannot fail")
}

pub fn decode(kind: Kind, json: &RawValue) -> Result<Vec<Element>, String> {
    let expected = |form: &str, error: serde_json::Error| format!("elements: a {kind} has a list of {form}: {error}");
    let mut elements = Vec::new();
    match kind {
        Kind::List | Kind::Set => {
            let names: Vec<Item> = serde_json::from_str(json.get()).map_err(|error| expected("strings", error))?;
            for name in names {
                elements.push(Element { name: name.into_bytes()?, ..Element::default() });
            }
        }
        Kind::Stream => {
            let records: Vec<RecordJson> =
                serde_json::from_str(json.get()).map_err(|error| expected("records", error))?;
            for record in records {
                elements.push(from_record(&record.into_record()?));
            }
        }
        Kind::Hash => {
            let pairs: Vec<(Item, Item)> =
                serde_json::from_str(json.get()).map_err(|error| expected("[field, value]", error))?;
            for (name, value) in pairs {
                elements.push(Element { name: name.into_bytes()?, value: value.into_bytes()?, score: 0.0 });
            }
        }
        Kind::SortedSet => {
            let pairs: Vec<(Item, &RawValue)> =
                serde_json::from_str(json.get()).map_err(|error| expected("[member, score]", error))?;
            for (name, score) in pairs {
                elements.push(Element { name: name.into_bytes()?, value: Bytes::new(), score: score_of(score)? });
            }
        }
    }
    if elements.is_empty() {
        return Err("the list of elements is empty: leave the line out".to_owned());
    }
    Ok(elements)
}

/// From the text, because serde_json may read a number one bit off.
fn score_of(json: &RawValue) -> Result<f64, String> {
    match json.get().trim_matches('"').parse::<f64>() {
        Ok(score) if !score.is_nan() => Ok(score),
        _ => Err(format!("elements: the score {:.40} is not a number, \"inf\" or \"-inf\"", json.get())),
    }
}
