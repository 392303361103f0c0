//! Compiles the `.proto` files in pure Rust, so that building does not need `protoc`.
//!
//! The public module `proto` comes from `released.descriptors`, the protocol of commit 79f1e03a, because a new field
//! would break the struct literals of its users. The `.proto` files may grow: what differs goes to the module `live`.

use prost::Message;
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

/// The messages with new fields, and those that carry them to the services below.
const LIVE_MESSAGES: &[&str] =
    &["KeyspaceOptions", "ChangeKeyspaceRequest", "ListOptionsReply", "PlaceKeyspaceRequest"];
const LIVE_SERVICES: &[&str] = &["Keyspaces", "Splits"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    println!("cargo:rerun-if-changed=released.descriptors");
    let released = Message::decode(&fs::read("released.descriptors")?[..])?;
    tonic_prost_build::configure().bytes(".").compile_fds(released)?;

    let mut descriptors = protox::compile(FILES, ["proto"])?;
    let out = PathBuf::from(env::var("OUT_DIR")?).join("live");
    fs::create_dir_all(&out)?;
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    let mut live = tonic_prost_build::configure().bytes(".").out_dir(out);
    for file in &mut descriptors.file {
        file.service.retain(|service| LIVE_SERVICES.contains(&service.name()));
        file.source_code_info = None;
        let names = file.message_type.iter().map(|it| it.name()).chain(file.enum_type.iter().map(|it| it.name()));
        for name in names.filter(|name| !LIVE_MESSAGES.contains(name)) {
            live = live.extern_path(format!(".kv.v1.{name}"), format!("crate::proto::{name}"));
        }
    }
    live.compile_fds(descriptors)?;
    Ok(())
}
