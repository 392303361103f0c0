//! Connections between nodes: the `Transport` implementation, its listener and the join handler.

pub mod acceptor;
mod addresses;
pub mod backlog;
pub mod inbound;
pub mod join;
pub mod join_client;
mod multiplex;
mod outbound;
pub mod routes;
pub mod service;
pub mod tcp;
pub mod transport;
mod tunnel;
