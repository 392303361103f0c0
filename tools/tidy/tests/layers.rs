//! Layers inside `consensus`: a module imports only from the layers below its own.

use crate::{Source, dependencies::code_only};

/// From the top down. Every other module is in the bottom layer, whose modules may import each other.
const LAYERS: [&[&str]; 4] =
    [&["backup"], &["node"], &["recovery", "replicas", "txn"], &["ap", "cp", "hard_state", "metadata"]];

/// The imports allowed within a layer, as (importer, imported).
const WITHIN_LAYER: [(&str, &str); 5] =
    [("recovery", "replicas"), ("txn", "replicas"), ("ap", "metadata"), ("hard_state", "metadata"), ("metadata", "cp")];

/// What the crate root re-exports from `node`.
const NODE_EXPORTS: [&str; 2] = ["Node", "NodeConfig"];

/// Finds the paths in one file that lead to a higher layer, or sideways.
pub fn check_imports(source: &Source) -> Vec<String> {
    let path = source.path.strip_prefix("consensus/src/").and_then(|path| path.strip_suffix(".rs"));
    let Some(path) = path.filter(|path| *path != "lib") else { return Vec::new() };
    let modules: Vec<&str> = path.trim_end_matches("/mod").split('/').collect();
    let code = code_only(&source.text);
    let from = modules[0];
    let mut violations = Vec::new();
    for root in ["crate::".to_owned(), "super::".repeat(modules.len())] {
        for (at, _) in code.match_indices(&root) {
            for name in first_segments(&code[at + root.len()..]) {
                let to = if NODE_EXPORTS.contains(&name) { "node" } else { name };
                if !may_import(from, to) {
                    let line = code[..at].matches('\n').count() + 1;
                    violations
                        .push(format!("{}:{line}: `{from}` imports `{to}`: move what they share down", source.path));
                }
            }
        }
    }
    violations
}

fn may_import(from: &str, to: &str) -> bool {
    let layer = |module| LAYERS.iter().position(|layer| layer.contains(&module)).unwrap_or(LAYERS.len());
    from == to || layer(to) > layer(from) || layer(to) == LAYERS.len() || WITHIN_LAYER.contains(&(from, to))
}

/// The first segment of the path that `text` begins with, or of each path in a `{…}` group.
fn first_segments(text: &str) -> Vec<&str> {
    let name_at = |at: usize| {
        let mut words = text[at..].trim_start().split(|letter: char| !letter.is_alphanumeric() && letter != '_');
        words.next().unwrap_or_default()
    };
    if !text.starts_with('{') {
        return vec![name_at(0)];
    }
    let mut names = Vec::new();
    let mut depth = 0;
    for (at, letter) in text.char_indices() {
        depth += i32::from(letter == '{') - i32::from(letter == '}');
        match (depth, letter) {
            (0, _) => break,
            (1, '{' | ',') => names.push(name_at(at + 1)),
            _ => {}
        }
    }
    names
}

fn violations_in(path: &str, text: &str) -> Vec<String> {
    check_imports(&Source { path: format!("consensus/src/{path}"), text: text.to_owned() })
}

#[test]
fn import_that_points_back_is_found() {
    let found = violations_in("cp/group.rs", "//! x\nuse crate::{\n    net::{a, b},\n    node::StartError,\n};\n");
    assert_eq!(found, ["consensus/src/cp/group.rs:2: `cp` imports `node`: move what they share down"]);
    for (path, text) in [
        ("context.rs", "use crate::cp::Group;"),
        ("ap/codec/mod.rs", "let out = crate::cp::codec::begin(8);"),
        ("cp/mod.rs", "use super::metadata::ClusterMap;"),
        ("net/peers.rs", "use super::super::{env::Env, replicas::CpReplica};"),
        ("replicas/mod.rs", "use crate::recovery::RecoveryPlan;"),
        ("recovery/plan.rs", "use crate::Node;"),
    ] {
        assert_eq!(violations_in(path, text).len(), 1, "{path}: {text}");
    }
}

#[test]
fn import_that_points_down_is_allowed() {
    for (path, text) in [
        ("lib.rs", "pub use crate::node::Node;"),
        ("node/mod.rs", "use crate::{ap::ApReplica, recovery::RecoveryPlan};"),
        ("ap/replica.rs", "use crate::{metadata::{plan, recovery::Recovery}, context::NodeContext};"),
        ("metadata/plan/mod.rs", "use super::{node::unknown_node, recovery};"),
        ("net/peers.rs", "// See crate::node::Node.\nuse crate::clock::hlc::Hlc;"),
    ] {
        assert!(violations_in(path, text).is_empty(), "{path}: {text}");
    }
}
