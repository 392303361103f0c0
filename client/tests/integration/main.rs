//! Integration tests of the client library against fake nodes. One program, so it is compiled once.
#![allow(clippy::unwrap_used, reason = "test helpers panic as tests do")]

mod bulk;
mod deadlines;
mod failover;
mod fake;
mod guide;
mod leaderless;
mod library;
mod operator;
mod shards;
mod tour;
