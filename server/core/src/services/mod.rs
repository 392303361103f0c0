//! Everything that a node serves besides single gets and writes. A service knows no protocol: it takes a typed request
//! and its caller, passes the frontend's gate, and fails with an [`Error`](crate::error::Error).

pub mod admin;
pub mod auth;
pub mod backup;
pub mod bounds;
pub mod collections;
mod context;
mod describe;
pub mod events;
pub mod handshake;
pub mod hints;
pub mod increment;
pub mod index;
pub mod outcome;
pub mod pages;
pub mod query;
pub mod readiness;
pub mod redis_databases;
pub mod row_cache;
pub mod scan;
pub mod scrape;
pub mod session;
pub mod sinks;
pub mod snapshot;
pub mod txn;
pub mod watch;

pub use context::ServerContext;
