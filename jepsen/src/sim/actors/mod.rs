//! Simulated clients and administrators.

pub mod admin;
pub mod ap_client;
pub(crate) mod bootstrap;
pub mod changelog_reader;
pub mod changelog_trimmer;
pub mod cp_client;
pub mod crdt_client;
pub mod indexer;
pub mod keyspace_admin;
mod leader_transfer;
pub(crate) mod membership;
pub(crate) mod probe;
pub(crate) mod repeater;
pub mod request;
mod splitter;
