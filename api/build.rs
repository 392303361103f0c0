//! Compiles the `.proto` files in pure Rust, so that building does not need `protoc`.
//!
//! The public module `proto` comes from `released.descriptors`, the protocol of commit 79f1e03a, because a new field
//! would break the struct literals of its users. The `.proto` files may grow: what differs goes to the module `live`.

use prost::Message;
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet, ServiceDescriptorProto};
use std::{collections::BTreeSet, env, fs, path::PathBuf};

/// Copies of released messages, whose own files cannot be imported without a cycle. Each shares the Rust type of its
/// original. To let a copy grow, take it off this list.
const COPIES: [(&str, &str); 15] = [
    ("PointInTime", "ReadAt"),
    ("Scope", "ReadScope"),
    ("TransactionsRequest", "WatchTransactionsRequest"),
    ("TransactionsReply", "WatchTransactionsReply"),
    ("TransactionBoundary", "TransactionEnd"),
    ("SplitRequest", "SplitShardRequest"),
    ("SplitReply", "SplitShardReply"),
    ("UnpinRequest", "UnpinLeaderRequest"),
    ("UnpinReply", "UnpinLeaderReply"),
    ("Placement", "PlacementOptions"),
    ("PrefixRegion", "Region"),
    ("PlacementsRequest", "ListPlacementsRequest"),
    ("PlacementsReply", "ListPlacementsReply"),
    ("PlacementDescription", "KeyspacePlacement"),
    ("ReplicaOutsideRegion", "MisplacedReplica"),
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    println!("cargo:rerun-if-changed=released.descriptors");
    let released = FileDescriptorSet::decode(&fs::read("released.descriptors")?[..])?;
    tonic_prost_build::configure().bytes(".").compile_fds(released.clone())?;

    let mut files = Vec::new();
    for entry in fs::read_dir("proto")? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "proto") {
            files.push(path);
        }
    }
    files.sort();
    let mut descriptors = protox::compile(files, ["proto"])?;
    restore_split_name(&mut descriptors);
    let out = PathBuf::from(env::var("OUT_DIR")?).join("live");
    fs::create_dir_all(&out)?;
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;

    replace_copies(&mut descriptors)?;
    let changed = changed_types(&released, &descriptors);
    let mut live = tonic_prost_build::configure().bytes(".").build_server(false).out_dir(out);
    for file in &mut descriptors.file {
        file.service.retain(|service| is_changed(service, &released, &changed));
        for service in &mut file.service {
            // Our own client must call deprecated methods, because older nodes have no others.
            service.options = None;
            service.method.iter_mut().for_each(|method| method.options = None);
        }
        file.source_code_info = None;
        let names = file.message_type.iter().map(|it| it.name()).chain(file.enum_type.iter().map(|it| it.name()));
        for name in names.filter(|name| !changed.contains(*name)) {
            live = live.extern_path(format!(".kv.v1.{name}"), format!("crate::proto::{name}"));
        }
    }
    live.compile_fds(descriptors)?;
    Ok(())
}

/// Gives `split_mode` the name that HTTP, the audit log and Rust have released. `keyspaces.proto` cannot use it: Java's
/// getters for a string `split` include `getSplitBytes`, which is also the getter of `split_bytes`.
fn restore_split_name(descriptors: &mut FileDescriptorSet) {
    let messages = descriptors.file.iter_mut().flat_map(|file| &mut file.message_type);
    for field in messages.flat_map(|message| &mut message.field) {
        if field.name() == "split_mode" && field.json_name() == "split" {
            field.name = Some("split".to_owned());
            field.options = None;
        }
    }
}

/// Replaces each of the `COPIES` with its original. Fails if their fields differ.
fn replace_copies(descriptors: &mut FileDescriptorSet) -> Result<(), String> {
    for file in &mut descriptors.file {
        for field in file.message_type.iter_mut().flat_map(|message| &mut message.field) {
            name_original(&mut field.type_name);
        }
        for method in file.service.iter_mut().flat_map(|service| &mut service.method) {
            name_original(&mut method.input_type);
            name_original(&mut method.output_type);
        }
    }
    for (copy, original) in COPIES {
        if fields_of(descriptors, copy) != fields_of(descriptors, original) {
            return Err(format!("message {copy} differs from {original}: take it off COPIES in api/build.rs"));
        }
        for file in &mut descriptors.file {
            file.message_type.retain(|message| message.name() != copy);
        }
    }
    Ok(())
}

fn name_original(type_name: &mut Option<String>) {
    let name = type_name.as_deref().and_then(|name| name.strip_prefix(".kv.v1."));
    if let Some((_, original)) = COPIES.iter().find(|(copy, _)| name == Some(copy)) {
        *type_name = Some(format!(".kv.v1.{original}"));
    }
}

fn fields_of<'a>(descriptors: &'a FileDescriptorSet, name: &str) -> Option<&'a [FieldDescriptorProto]> {
    let message = descriptors.file.iter().flat_map(|file| &file.message_type).find(|message| message.name() == name)?;
    Some(&message.field)
}

/// The messages and enums that are new or have grown, and the messages that contain any of those.
fn changed_types(released: &FileDescriptorSet, live: &FileDescriptorSet) -> BTreeSet<String> {
    let mut changed = BTreeSet::new();
    for declared in live.file.iter().flat_map(|file| &file.enum_type) {
        if !released.file.iter().any(|file| file.enum_type.contains(declared)) {
            changed.insert(declared.name().to_owned());
        }
    }
    loop {
        let before = changed.len();
        for message in live.file.iter().flat_map(|file| &file.message_type) {
            let is_released = released.file.iter().any(|file| file.message_type.contains(message));
            if !is_released || contains_any(message, &changed) {
                changed.insert(message.name().to_owned());
            }
        }
        if changed.len() == before {
            return changed;
        }
    }
}

fn contains_any(message: &DescriptorProto, types: &BTreeSet<String>) -> bool {
    message.field.iter().any(|field| types.contains(outermost(field.type_name())))
        || message.nested_type.iter().any(|nested| contains_any(nested, types))
}

fn is_changed(service: &ServiceDescriptorProto, released: &FileDescriptorSet, changed: &BTreeSet<String>) -> bool {
    let mut released = released.file.iter().flat_map(|file| &file.service);
    let mut types = service.method.iter().flat_map(|method| [method.input_type(), method.output_type()]);
    !released.any(|old| old.name == service.name && old.method.len() == service.method.len())
        || types.any(|name| changed.contains(outermost(name)))
}

/// `Outer` of `.kv.v1.Outer.Inner`.
fn outermost(full_name: &str) -> &str {
    full_name.split('.').nth(3).unwrap_or_default()
}
