//! The `elements` of a collection's line in an export.
//!
//! ```text
//!   list, set │ ["text", {"base64":"/wA="}]
//!   hash      │ [["field","value"]]
//!   zset      │ [["member",1.5], ["last","inf"]]
//! ```

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use kvorum_api::collection::Kind;
use kvorum_client::collections::Element;
use serde::Deserialize;
use serde_json::{
    Value, json,
    value::{RawValue, to_raw_value},
};

/// Bytes: as text if they are UTF-8.
#[derive(Deserialize)]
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

fn item(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.into(),
        Err(_) => json!({ "base64": BASE64_STANDARD.encode(bytes) }),
    }
}

pub fn encode(kind: Kind, elements: &[Element]) -> Box<RawValue> {
    let mut values = Vec::with_capacity(elements.len());
    for Element { name, value, score } in elements {
        values.push(match kind {
            Kind::List | Kind::Set => item(name),
            Kind::Hash => json!([item(name), item(value)]),
            Kind::SortedSet if score.is_finite() => json!([item(name), score]),
            Kind::SortedSet => json!([item(name), score.to_string()]),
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
