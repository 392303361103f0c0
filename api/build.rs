//! Compiles the `.proto` files in pure Rust, so that building does not need `protoc`.

use prost::Message as _;
use std::{env, fs, path::PathBuf};

const FILES: &[&str] = &[
    "kv.proto",
    "admin.proto",
    "auth.proto",
    "backup.proto",
    "backup_records.proto",
    "bounds.proto",
    "collections.proto",
    "consumers.proto",
    "diagnostics.proto",
    "drops.proto",
    "gossip.proto",
    "hot.proto",
    "indexes.proto",
    "keyspaces.proto",
    "monitor.proto",
    "peer.proto",
    "query.proto",
    "recovery.proto",
    "snapshots.proto",
    "splits.proto",
    "sql.proto",
    "transaction_watch.proto",
    "txn.proto",
    "watch.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(FILES, ["proto"])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    tonic_prost_build::configure().bytes(".").compile_fds(descriptors)?;
    Ok(())
}
