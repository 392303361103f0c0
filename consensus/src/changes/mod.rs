//! Delivery of the changes that replicas have applied.
//!
//! - `feed`: the change feed of a replica, for watches, caches and mirrors.
//! - `ordered_watch`: that feed in version order, for watches of whole transactions.
//! - `consumer`: delivery of the changelog to durable consumers.

pub mod consumer;
pub mod feed;
pub mod ordered_watch;
