//! The gRPC metadata with which a request names its zone, and asks for a read within it.

/// Binary metadata: the caller's zone. A node of another zone refuses its `local_quorum` reads and writes.
pub const ZONE: &str = "kvorum-zone-bin";

/// Metadata with the value `1`, beside the level `quorum`: count only the replicas in the caller's zone.
pub const LOCAL_QUORUM: &str = "kvorum-local-quorum";

/// The name of that read level.
pub const LOCAL_QUORUM_LEVEL: &str = "local_quorum";
