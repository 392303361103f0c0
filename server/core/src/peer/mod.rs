//! Connections between nodes: the `Transport` implementation, its listener and the join handler.

pub mod acceptor;
mod addresses;
pub mod backlog;
mod inbound;
pub mod join;
pub mod join_client;
mod multiplex;
mod outbound;
pub mod routes;
pub mod tcp;
pub mod transport;
mod tunnel;
