//! Layers inside `consensus`, `server`, its Redis port and `analytics`: a module imports only from lower layers.

use crate::{Source, assert_tidy, dependencies::code_only, sources};
use std::collections::{BTreeMap, BTreeSet};

/// From the top down. Every other module is in the bottom layer, whose modules may import each other.
const CONSENSUS: [&[&str]; 5] = [
    &["backup", "ordered_watch"],
    &["node"],
    &["conversion", "snapshot"],
    &["consumer", "recovery", "replicas", "txn"],
    &["ap", "cp", "hard_state", "metadata"],
];

/// The folders of `consensus` whose modules are in different layers.
const CONSENSUS_GROUPS: [&str; 2] = ["changes", "copy"];

/// The imports allowed within a layer of `consensus`, as (importer, imported).
const WITHIN_LAYER: [(&str, &str); 6] = [
    ("consumer", "replicas"),
    ("recovery", "replicas"),
    ("txn", "replicas"),
    ("ap", "metadata"),
    ("hard_state", "metadata"),
    ("metadata", "cp"),
];

/// What the root of `consensus` re-exports from `node`.
const NODE_EXPORTS: [&str; 2] = ["Node", "NodeConfig"];

const SERVER_CORE: &str = "server/core/src/";

const ADAPTERS: &[&str] = &["flight", "grpc", "http", "probes"];

/// Every module of the server's core and adapters, from the top down.
/// Within a layer, imports may form no cycle, and adapters have none.
const SERVER: [&[&str]; 6] = [
    ADAPTERS,
    &["rpc"],
    &["services"],
    &["frontend"],
    &["acceptor", "access", "cluster_key", "config", "connection", "datadir", "gossip", "observability", "peer", "tls"],
    &["build", "descriptors", "error", "limits", "memory", "os", "text"],
];

/// The modules of `server` that know no protocol.
const WITHOUT_GRPC: [&str; 2] = ["frontend", "services"];

const ANALYTICS_FOLDER: &str = "analytics/src/";

/// Every module of `analytics`, from the top down. The modules of one layer do not import each other.
const ANALYTICS: [&[&str]; 15] = [
    &["load"],
    &["executor", "reader"],
    &["keyspace"],
    &["query"],
    &["correlate", "result"],
    &["kernel"],
    &["aggregate"],
    &["expr", "store"],
    &["chunk"],
    &["json", "schema"],
    &["logical"],
    &["cell", "format"],
    &["timestamp"],
    &["number"],
    &["intern", "limits", "text", "value"],
];

const RESP_FOLDER: &str = "server/resp/src/";

/// Every module of the Redis port, from the top down. The modules of one layer do not import each other.
const RESP: [&[&str]; 7] = [
    &["connection"],
    &["engine"],
    &["commands", "pages", "pubsub"],
    &["contention", "store"],
    &["view"],
    &["cursors", "databases", "key_counts", "parse", "publication", "statistics"],
    &["glob", "reply"],
];

/// A path in the code that leads through `crate` or `super`.
struct Import {
    /// `file:line`.
    place: String,
    /// The module of the file, from the crate's root.
    from: Vec<String>,
    /// The path, from the crate's root.
    to: Vec<String>,
}

impl Import {
    fn violation(&self, from: &str, to: &str) -> String {
        format!("{}: `{from}` imports `{to}`: move what they share down", self.place)
    }
}

/// The module of a file of a library; `None` for other files and for the crate's root.
fn module_of(source: &Source, folder: &str) -> Option<Vec<String>> {
    let path = source.path.strip_prefix(folder)?.strip_suffix(".rs")?;
    if ["lib", "main"].contains(&path) {
        return None;
    }
    Some(path.trim_end_matches("/mod").split('/').map(str::to_owned).collect())
}

fn imports(source: &Source, folder: &str) -> Vec<Import> {
    let Some(from) = module_of(source, folder) else { return Vec::new() };
    let code = code_only(&source.text);
    let mut imports = Vec::new();
    for (at, _) in code.match_indices("crate::").chain(code.match_indices("super::")) {
        if code[..at].ends_with(|letter: char| letter == ':' || is_in_name(letter)) {
            continue;
        }
        let place = format!("{}:{}", source.path, code[..at].matches('\n').count() + 1);
        for path in paths(&mut &code[at..]) {
            let mut to = from.clone();
            for segment in path {
                match segment {
                    "crate" => to.clear(),
                    "super" => drop(to.pop()),
                    name => to.push(name.to_owned()),
                }
            }
            if !to.is_empty() {
                imports.push(Import { place: place.clone(), from: from.clone(), to });
            }
        }
    }
    imports
}

fn is_in_name(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

/// Takes the path that `text` begins with, and returns one path for each leaf of its `{…}` groups.
fn paths<'a>(text: &mut &'a str) -> Vec<Vec<&'a str>> {
    *text = text.trim_start();
    if text.starts_with('{') {
        let mut all = Vec::new();
        while let Some(rest) = text.strip_prefix(['{', ',']) {
            *text = rest;
            all.extend(paths(text));
            *text = text.trim_start_matches(|letter| letter != ',' && letter != '}');
        }
        *text = text.strip_prefix('}').unwrap_or(text);
        return all;
    }
    let (name, rest) = text.split_at(text.find(|letter| !is_in_name(letter)).unwrap_or(text.len()));
    *text = rest;
    if name.is_empty() {
        return Vec::new();
    }
    let Some(rest) = rest.strip_prefix("::") else { return vec![vec![name]] };
    *text = rest;
    let tails = paths(text);
    if tails.is_empty() {
        return vec![vec![name]];
    }
    tails.into_iter().map(|tail| [vec![name], tail].concat()).collect()
}

/// The name under which the lists above know the module of a path in `consensus`.
fn consensus_module(path: &[String]) -> &str {
    match path {
        [group, module, ..] if CONSENSUS_GROUPS.contains(&group.as_str()) => module,
        [item, ..] if NODE_EXPORTS.contains(&item.as_str()) => "node",
        _ => &path[0],
    }
}

/// Finds the paths in one file of `consensus` that lead to a higher layer, or sideways.
pub fn check_consensus(source: &Source) -> Vec<String> {
    let layer = |module: &str| CONSENSUS.iter().position(|layer| layer.contains(&module)).unwrap_or(CONSENSUS.len());
    let mut violations = Vec::new();
    for import in imports(source, "consensus/src/") {
        let from = consensus_module(&import.from);
        let to = consensus_module(&import.to);
        let is_down = layer(to) > layer(from) || layer(to) == CONSENSUS.len();
        if from != to && !is_down && !WITHIN_LAYER.contains(&(from, to)) {
            violations.push(import.violation(from, to));
        }
    }
    violations.dedup();
    violations
}

/// Finds the paths in one file of `analytics` that lead to a higher layer, or sideways. Tests are exempt, because those
/// of every layer write their queries in SQL.
pub fn check_analytics(source: &Source) -> Vec<String> {
    let Some(module) = module_of(source, ANALYTICS_FOLDER) else { return Vec::new() };
    let is_test =
        source.path.ends_with("tests.rs") || module == ["kernel", "suite"] || module == ["keyspace", "fixture"];
    if module[0] == "bin" || is_test {
        return Vec::new();
    }
    check_strict_layers(source, ANALYTICS_FOLDER, &ANALYTICS)
}

/// Finds the paths in one file of the Redis port that lead to a higher layer, or sideways.
fn check_resp(source: &Source) -> Vec<String> {
    check_strict_layers(source, RESP_FOLDER, &RESP)
}

/// Finds the paths that do not lead to a lower one of `layers`, in the part of a file that precedes its unit tests.
fn check_strict_layers(source: &Source, folder: &str, layers: &[&[&str]]) -> Vec<String> {
    let layer = |module: &str| layers.iter().position(|layer| layer.contains(&module));
    let Some(module) = module_of(source, folder) else { return Vec::new() };
    let from = module[0].as_str();
    let Some(own_layer) = layer(from) else {
        return vec![format!("{}: `{from}` is in no layer: add it to tools/tidy/tests/layers.rs", source.path)];
    };
    let tests_start = source.text.find("mod tests {").unwrap_or(source.text.len());
    let product = Source { path: source.path.clone(), text: source.text[..tests_start].to_owned() };
    let mut violations = Vec::new();
    for import in imports(&product, folder) {
        let to = import.to[0].as_str();
        if from != to && layer(to).is_some_and(|other_layer| other_layer <= own_layer) {
            violations.push(import.violation(from, to));
        }
    }
    violations.dedup();
    violations
}

/// Finds the imports in `server` that lead to a higher layer, between adapters, or into a cycle.
pub fn check_server(sources: &[Source]) -> Vec<String> {
    let layer = |module: &str| SERVER.iter().position(|layer| layer.contains(&module));
    let mut violations = Vec::new();
    let mut sideways = Vec::new();
    for source in sources {
        let folder = if source.path.starts_with(SERVER_CORE) { SERVER_CORE } else { "server/adapters/src/" };
        let Some(module) = module_of(source, folder) else { continue };
        let from = module[0].as_str();
        let Some(own_layer) = layer(from) else {
            violations.push(format!("{}: `{from}` is in no layer: add it to tools/tidy/tests/layers.rs", source.path));
            continue;
        };
        if WITHOUT_GRPC.contains(&from) && code_only(&source.text).contains("tonic") {
            violations
                .push(format!("{}: `{from}` uses tonic: take a typed request, and return an `Error`", source.path));
        }
        for import in imports(source, folder) {
            let to = import.to[0].as_str();
            let Some(other_layer) = layer(to) else { continue };
            if other_layer < own_layer || (from != to && ADAPTERS.contains(&to) && ADAPTERS.contains(&from)) {
                violations.push(import.violation(from, to));
            } else if other_layer == own_layer && unit(&import.from) != unit(&import.to) {
                sideways.push(import);
            }
        }
    }
    violations.extend(cycles(&sideways));
    violations.dedup();
    violations
}

/// What must lie on no cycle: each service, and each other module of the crate's root.
fn unit(path: &[String]) -> &str {
    match path {
        [layer, name, ..] if layer == "services" && name == "ServerContext" => "context",
        [layer, service, ..] if layer == "services" => service,
        _ => &path[0],
    }
}

/// The imports from whose target a chain of imports leads back.
fn cycles(imports: &[Import]) -> Vec<String> {
    let mut graph: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for import in imports {
        graph.entry(unit(&import.from)).or_default().insert(unit(&import.to));
    }
    let mut violations = Vec::new();
    for import in imports {
        let from = unit(&import.from);
        let to = unit(&import.to);
        let mut reached = BTreeSet::new();
        let mut pending = vec![to];
        while let Some(next) = pending.pop() {
            if reached.insert(next) {
                pending.extend(graph.get(next).into_iter().flatten());
            }
        }
        if reached.contains(from) {
            violations.push(format!("{}: `{from}` imports `{to}`, which leads back to it", import.place));
        }
    }
    violations
}

fn violations_in(path: &str, text: &str) -> Vec<String> {
    check_consensus(&Source { path: format!("consensus/src/{path}"), text: text.to_owned() })
}

#[test]
fn import_that_points_back_is_found() {
    let found = violations_in("cp/group.rs", "//! x\nuse crate::{\n    net::{a, b},\n    node::StartError,\n};\n");
    assert_eq!(found, ["consensus/src/cp/group.rs:2: `cp` imports `node`: move what they share down"]);
    for (path, text) in [
        ("shared/context.rs", "use crate::cp::Group;"),
        ("changes/feed/mod.rs", "use super::consumer::Router;"),
        ("ap/codec/mod.rs", "let out = crate::cp::codec::begin(8);"),
        ("cp/mod.rs", "use super::metadata::ClusterMap;"),
        ("net/peers.rs", "use super::super::{shared::env::Env, replicas::CpReplica};"),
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
        ("ap/replica.rs", "use crate::{metadata::{plan, recovery::Recovery}, shared::context::NodeContext};"),
        ("metadata/plan/mod.rs", "use super::{node::unknown_node, recovery};"),
        ("net/peers.rs", "// See crate::node::Node.\nuse crate::shared::clock::hlc::Hlc;"),
    ] {
        assert!(violations_in(path, text).is_empty(), "{path}: {text}");
    }
}

#[test]
fn analytics_import_that_points_up_or_sideways_is_found_outside_tests() {
    for (path, text, count) in [
        ("kernel/scalar.rs", "use crate::query::Query;", 1),
        ("reader/mod.rs", "use crate::executor::Executor;", 1),
        ("unplaced.rs", "", 1),
        ("kernel/scalar.rs", "use crate::expr::Query;\nmod tests {\n    use crate::query::Text;\n}", 0),
        ("kernel/hostile_tests.rs", "use crate::query::Text;", 0),
    ] {
        let source = Source { path: format!("{ANALYTICS_FOLDER}{path}"), text: text.to_owned() };
        assert_eq!(check_analytics(&source).len(), count, "{path}: {text}");
    }
}

#[test]
fn resp_modules_import_only_downwards() {
    assert_tidy(&sources().iter().flat_map(check_resp).collect::<Vec<_>>());
}

#[test]
fn resp_import_that_points_up_or_sideways_is_found() {
    for (path, text, count) in [
        ("commands/lists.rs", "use crate::engine::client::Client;", 1),
        ("view/mod.rs", "use super::{pubsub::Broker, reply::Reply};", 1),
        ("commands/keys.rs", "use crate::pubsub::publish;", 1),
        ("unplaced.rs", "", 1),
        ("engine/table/scan.rs", "use crate::{Server, commands::keyword, engine::client::Client};", 0),
    ] {
        let source = Source { path: format!("{RESP_FOLDER}{path}"), text: text.to_owned() };
        assert_eq!(check_resp(&source).len(), count, "{path}: {text}");
    }
}

fn violations_in_server(files: &[(&str, &str)]) -> Vec<String> {
    let source =
        |(path, text): &(&str, &str)| Source { path: format!("{SERVER_CORE}{path}"), text: (*text).to_owned() };
    check_server(&files.iter().map(source).collect::<Vec<_>>())
}

#[test]
fn server_import_that_points_up_or_between_adapters_is_found() {
    for file in [
        ("http/watch.rs", "use crate::{error::Error, grpc::watch::{self as it, WatchService}};"),
        ("frontend/kv.rs", "let scan = crate::services::scan::open(request);"),
        ("services/scan.rs", "use super::super::http;"),
        ("services/scan.rs", "use tonic::Status;"),
        ("access/mod.rs", "use super::frontend::*;"),
        ("unplaced.rs", ""),
    ] {
        assert_eq!(violations_in_server(&[file]).len(), 1, "{file:?}");
    }
}

#[test]
fn cycle_within_a_server_layer_is_found() {
    for [one, other] in [
        [("access/mod.rs", "use crate::tls::Identity;"), ("tls/files.rs", "use crate::access::quoted;")],
        [
            ("services/context.rs", "use super::query;"),
            ("services/query/mod.rs", "use crate::services::ServerContext;"),
        ],
    ] {
        assert!(violations_in_server(&[one]).is_empty() && violations_in_server(&[other]).is_empty());
        assert_eq!(violations_in_server(&[one, other]).len(), 2, "{one:?}");
    }
}
