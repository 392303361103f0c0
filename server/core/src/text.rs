//! Words and quoting that messages, events and the admin API share.

use kvorum_storage::command::ChangeImages;

/// The keyspace name shown for the metadata shard; not a valid name for a real keyspace.
pub const METADATA_NAME: &str = "(metadata)";

/// The API name of a changelog image setting.
#[must_use]
pub const fn images_name(images: ChangeImages) -> &'static str {
    match images {
        ChangeImages::Keys => "keys",
        ChangeImages::New => "new",
        ChangeImages::NewAndOld => "new_and_old",
    }
}

/// Quotes and escapes as JSON does.
pub fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
