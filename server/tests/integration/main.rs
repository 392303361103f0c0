//! Integration tests of the server, most of them against real `kvd` processes. One program, so it is compiled once.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "test helpers panic and print as tests do")]

mod access;
mod ap_crdt;
mod cache;
mod client_failover;
mod cluster;
mod compatibility;
mod configuration;
mod durability;
mod encryption;
mod forwarding;
mod full_disk;
mod grpc_api;
mod image;
mod joining;
mod kvctl;
mod leaderless;
mod metadata;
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
mod rolling_upgrade;
mod secure_cli;
mod sql;
mod starting;
mod stream;
mod tls;
mod watch;
