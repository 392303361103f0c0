//! The metadata that a node of 0.1.1 needs in order to answer as a current node does. Current nodes ignore it.
//!
//! The libraries are upgraded before the nodes, and an upgraded node forwards requests to the others through this
//! client. The file goes with the release after 0.2.0.

use tonic::metadata::{MetadataMap, MetadataValue};

/// Without the first two, such a node refuses to read collections and streams. Without the third, it gives a new
/// keyspace `spread` leaders instead of the default.
const OPT_INS: [&str; 3] = ["kv-collections", "kv-streams", "kv-auto-leaders"];

pub(super) fn add_opt_ins(metadata: &mut MetadataMap) {
    for name in OPT_INS {
        metadata.insert(name, MetadataValue::from_static("1"));
    }
}
