//! The metadata with which a client asks for the summaries of large collections and streams.

use tonic::metadata::{MetadataMap, MetadataValue};

/// Metadata that asks for the summaries of large collections. Its value is `1`.
pub const COLLECTIONS: &str = "kv-collections";

/// As [`COLLECTIONS`], and also for streams.
pub const STREAMS: &str = "kv-streams";

/// The summaries that replies may have. Each variant includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AcceptedSummaries {
    None,
    Collections,
    All,
}

impl AcceptedSummaries {
    pub(super) fn add_to(self, metadata: &mut MetadataMap) {
        if self >= AcceptedSummaries::Collections {
            metadata.insert(COLLECTIONS, MetadataValue::from_static("1"));
        }
        if self == AcceptedSummaries::All {
            metadata.insert(STREAMS, MetadataValue::from_static("1"));
        }
    }
}
