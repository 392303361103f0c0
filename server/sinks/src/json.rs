//! An event as JSON, in the form that [`Event`] serializes to.

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use kvorum_api::{
    Actor, NodeId, ShardId, Stamp, StartCount, Version,
    collection::{Descriptor, Kind},
    consumer::{CollectionSummary, Event, Image},
};
use serde_json::Value;

/// The event as a JSON value.
#[must_use]
pub fn event(event: &Event) -> Value {
    serde_json::to_value(event).expect("an event has only text keys")
}

/// [`event`] as one line, without a line break.
#[must_use]
pub fn event_line(change: &Event) -> Vec<u8> {
    serde_json::to_vec(change).expect("an event has only text keys")
}

/// An event that serializes to `json`; `None` if a member is missing or malformed.
#[must_use]
pub fn parse_event(json: &Value) -> Option<Event> {
    let mut event = Event::default();
    event.run = json["run"].as_u64()?;
    event.shard = ShardId(json["shard"].as_u64()?);
    event.seq = json["seq"].as_u64();
    event.keyspace = json["keyspace"].as_str()?.into();
    event.key = parse_bytes(&json["key"])?;
    event.kind = json["kind"].as_str()?.parse().ok()?;
    event.version = parse_version(json["version"].as_str()?)?;
    event.time_ms = json["time_ms"].as_u64()?;
    event.principal = json["principal"].as_str().unwrap_or_default().into();
    event.transaction = json["transaction"].as_str().unwrap_or_default().into();
    if !json["value"].is_null() {
        let mut image = parse_image(&json["value"], &json["collection"])?;
        image.version = event.version;
        image.expires_ms = json["expires_ms"].as_u64();
        event.new = Some(image);
    }
    if !json["previous"].is_null() {
        event.old = Some(parse_image(&json["previous"], &json["previous_collection"])?);
    }
    Some(event)
}

fn parse_image(value: &Value, collection: &Value) -> Option<Image> {
    let mut image = Image::new(parse_bytes(value)?, Version::default());
    if !collection.is_null() {
        let kind = Kind::from_name(collection["type"].as_str()?)?;
        let mut summary =
            CollectionSummary::from(&Descriptor { kind, count: collection["count"].as_u64()?, paging: None });
        summary.is_summary = collection["summary"].as_bool()?;
        image.collection = Some(summary);
    }
    Some(image)
}

fn parse_bytes(json: &Value) -> Option<Bytes> {
    match json.as_str() {
        Some(text) => Some(Bytes::copy_from_slice(text.as_bytes())),
        None => BASE64.decode(json["b64"].as_str()?).ok().map(Bytes::from),
    }
}

fn parse_version(text: &str) -> Option<Version> {
    let mut numbers = text.split('-');
    let mut next = || numbers.next()?.parse::<u64>().ok();
    let stamp = Stamp(next()?);
    Some(Version { stamp, actor: Actor { node: NodeId(next()?), start: StartCount(next()?) } })
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::consumer::EventKind;
    use serde_json::json;

    #[test]
    fn text_stays_text_and_other_bytes_are_base64() {
        let mut change = Event::default();
        change.run = 7;
        change.shard = ShardId(2);
        change.seq = Some(5);
        change.key = Bytes::from_static(b"a\"\n'; DROP");
        change.kind = EventKind::Remove;
        change.old = Some(Image::new(Bytes::from_static(b"\xff"), Version::default()));
        let line = event_line(&change);
        assert!(!line.contains(&b'\n'));
        let document: Value = serde_json::from_slice(&line).unwrap();
        assert_eq!(document["id"], "7-2-5");
        assert_eq!(document["key"], "a\"\n'; DROP");
        assert_eq!(document["kind"], "remove");
        assert_eq!(document.get("value"), Some(&Value::Null));
        assert_eq!(document["previous"], json!({ "b64": "/w==" }));
        assert_eq!(parse_event(&document), Some(change));
    }

    #[test]
    fn every_member_survives_parsing() {
        let document = json!({
            "id": "1-2-3", "keyspace": "k", "kind": "modify", "key": { "b64": "/w==" }, "value": "{}", "previous": "[]",
            "collection": { "type": "hash", "count": 900, "summary": true },
            "previous_collection": { "type": "list", "count": 1, "summary": false },
            "expires_ms": 9, "version": "4-5-6", "time_ms": 8, "run": 1, "shard": 2, "seq": 3, "initial": false,
            "principal": "ann", "transaction": "t",
        });
        assert_eq!(event(&parse_event(&document).unwrap()), document);
        assert_eq!(parse_event(&json!([])), None);
    }
}
