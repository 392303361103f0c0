//! Messages between nodes: transport trait, envelope, handshake, fencing, heartbeats and failure detection.

pub mod envelope;
pub mod fencing;
pub mod handshake;
pub mod heartbeat;
pub mod liveness;
pub mod message;
mod peer_table;
pub mod peers;
pub(crate) mod suspicion;
pub mod transport;
