//! An event as JSON, in the form that [`Event`] serializes to.

use kvorum_api::consumer::Event;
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

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use kvorum_api::{
        ShardId, Version,
        consumer::{EventKind, Image},
    };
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
    }
}
