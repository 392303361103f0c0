//! The metadata that a node of 0.1.1 needs in order to answer as a current node does. Current nodes ignore it.
//!
//! The libraries are upgraded before the nodes, and an upgraded node forwards requests to the others through this
//! client. The file goes with the release after 0.2.0.

use tonic::metadata::{MetadataMap, MetadataValue};

/// Without this, such a node gives a new keyspace `spread` leaders instead of the default.
pub(super) fn accept_auto_leaders(metadata: &mut MetadataMap) {
    metadata.insert("kv-auto-leaders", MetadataValue::from_static("1"));
}
