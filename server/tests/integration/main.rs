//! Integration tests of the server, most of them against real `kvd` processes. One program, so it is compiled once.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "test helpers panic and print as tests do")]

mod cache;
mod cluster;
mod compatibility;
mod configuration;
mod doors;
mod durability;
mod forwarding;
mod full_disk;
mod image;
mod joining;
mod kvctl;
mod leaderless;
mod merged;
mod metadata;
mod one_client;
mod operations;
mod operators;
mod peers;
mod query;
mod query_in_process;
mod recovery;
mod replicas;
mod rocks_engine;
mod rocks_raft;
mod rocks_shard;
mod sql;
mod starting;
mod stream;
mod upkeep;
mod watch;
