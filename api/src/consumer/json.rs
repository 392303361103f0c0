//! The JSON form of an event, which the sinks, the HTTP API and `kvctl consumer run` share.

use super::{CollectionSummary, Event, Image};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use serde::{Serialize, Serializer, ser::SerializeMap};

/// Its members are named as those of a watch's change.
impl Serialize for Event {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("id", &self.id())?;
        map.serialize_entry("keyspace", &*self.keyspace)?;
        map.serialize_entry("kind", self.kind.as_str())?;
        map.serialize_entry("key", &TextOrBase64(&self.key))?;
        match &self.new {
            Some(image) => add_image(&mut map, "value", "collection", image)?,
            None => map.serialize_entry("value", &None::<&str>)?,
        }
        if let Some(expires_ms) = self.new.as_ref().and_then(|image| image.expires_ms) {
            map.serialize_entry("expires_ms", &expires_ms)?;
        }
        if let Some(image) = &self.old {
            add_image(&mut map, "previous", "previous_collection", image)?;
        }
        map.serialize_entry("version", &self.version.to_string())?;
        map.serialize_entry("time_ms", &self.time_ms)?;
        map.serialize_entry("run", &self.run)?;
        map.serialize_entry("shard", &self.shard.0)?;
        map.serialize_entry("seq", &self.seq)?;
        map.serialize_entry("initial", &self.is_initial())?;
        for (name, text) in [("principal", &self.principal), ("transaction", &self.transaction)] {
            if !text.is_empty() {
                map.serialize_entry(name, text)?;
            }
        }
        map.end()
    }
}

fn add_image<M: SerializeMap>(map: &mut M, value: &str, collection: &str, image: &Image) -> Result<(), M::Error> {
    map.serialize_entry(value, &TextOrBase64(&image.value))?;
    match &image.collection {
        Some(summary) => map.serialize_entry(collection, summary),
        None => Ok(()),
    }
}

impl Serialize for CollectionSummary {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(3))?;
        map.serialize_entry("type", self.kind.name())?;
        map.serialize_entry("count", &self.count)?;
        map.serialize_entry("summary", &self.is_summary)?;
        map.end()
    }
}

struct TextOrBase64<'a>(&'a [u8]);

impl Serialize for TextOrBase64<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match str::from_utf8(self.0) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => serializer.collect_map([("b64", BASE64.encode(self.0))]),
        }
    }
}
