//! The JSON form of an event, which the sinks and the HTTP API share.

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use kvorum_api::consumer::{Event, Image};
use serde_json::{Value, json};

/// Its members are named as those of a watch's change.
#[must_use]
pub fn event(event: &Event) -> Value {
    let mut document = json!({
        "id": event.id(),
        "run": event.run,
        "shard": event.shard.0,
        "seq": event.seq,
        "initial": event.is_initial(),
        "keyspace": &*event.keyspace,
        "kind": event.kind.as_str(),
        "version": event.version.to_string(),
        "time_ms": event.time_ms,
        "value": null,
    });
    document["key"] = text_or_base64(&event.key);
    if let Some(image) = &event.new {
        add_image(&mut document, ["value", "collection"], image);
        if let Some(expires_ms) = image.expires_ms {
            document["expires_ms"] = expires_ms.into();
        }
    }
    if let Some(image) = &event.old {
        add_image(&mut document, ["previous", "previous_collection"], image);
    }
    for (name, text) in [("principal", &event.principal), ("transaction", &event.transaction)] {
        if !text.is_empty() {
            document[name] = text.as_str().into();
        }
    }
    document
}

/// [`event`] as one line, without a line break.
#[must_use]
pub fn event_line(change: &Event) -> Vec<u8> {
    serde_json::to_vec(&event(change)).expect("a JSON value has a text")
}

fn add_image(document: &mut Value, [value, collection]: [&str; 2], image: &Image) {
    document[value] = text_or_base64(&image.value);
    if let Some(summary) = &image.collection {
        let kind = summary.kind.name();
        document[collection] = json!({ "type": kind, "count": summary.count, "summary": summary.is_summary });
    }
}

fn text_or_base64(bytes: &[u8]) -> Value {
    match str::from_utf8(bytes) {
        Ok(text) => text.into(),
        Err(_) => json!({ "b64": BASE64.encode(bytes) }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use kvorum_api::{ShardId, Version, consumer::EventKind};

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
    }
}
