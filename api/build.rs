//! Generates the module `proto` from the `.proto` files. It compiles them in pure Rust, so that building does not need
//! `protoc`.

use prost::Message;
use prost_types::FileDescriptorSet;
use std::{env, fs, path::PathBuf};

/// The services that get a generated server: those of the peer port, and those that tests imitate. A node serves its
/// client port from one table of methods, so more servers would only cost build time.
const SERVERS: [&str; 6] = ["Peer", "Discovery", "Kv", "KvStream", "Admin", "Keyspaces"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let mut files = Vec::new();
    for entry in fs::read_dir("proto")? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "proto") {
            files.push(path);
        }
    }
    files.sort();
    let mut descriptors = protox::compile(files, ["proto"])?;
    rename_split_mode(&mut descriptors);

    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    tonic_prost_build::configure().bytes(".").build_server(false).compile_fds(descriptors.clone())?;

    // Tonic generates a server for every service that it is given, so the servers take a second pass.
    for file in &mut descriptors.file {
        file.service.retain(|service| SERVERS.contains(&service.name()));
        file.source_code_info = None;
    }
    let servers = out.join("servers");
    fs::create_dir_all(&servers)?;
    tonic_prost_build::configure()
        .build_client(false)
        .extern_path(".kv.v1", "crate::proto")
        .out_dir(servers)
        .compile_fds(descriptors)?;
    Ok(())
}

/// Names the field `split_mode` `split` in Rust, HTTP and the audit log. `keyspaces.proto` cannot use that name: Java's
/// getters for a string `split` include `getSplitBytes`, which is also the getter of `split_bytes`.
fn rename_split_mode(descriptors: &mut FileDescriptorSet) {
    let messages = descriptors.file.iter_mut().flat_map(|file| &mut file.message_type);
    for field in messages.flat_map(|message| &mut message.field) {
        if field.name() == "split_mode" && field.json_name() == "split" {
            field.name = Some("split".to_owned());
            field.options = None;
        }
    }
}
