//! Dependency rules: which crate may import which, and where certain libraries may be used.
//!
//! ```text
//!        api, admission         a crate may import those above it, never those below
//!      ┌────────┴────────┐
//!   storage            client     analytics
//!      │                 ├───────────┤
//!   consensus ───── server/core    kvctl     lua and sinks, which only the server imports
//!                        ├─────────────────────────────┐
//!          server/adapters, server/resp         jepsen, benches
//!                        │
//!                      server
//! ```

use crate::Source;
use toml::{Table, Value};

/// The workspace crates that a crate may import, and the external crates that it must not.
pub struct CrateRule {
    pub name: &'static str,
    pub may_import: &'static [&'static str],
    pub forbidden: &'static [&'static str],
}

const NETWORK: [&str; 4] = ["tonic", "prost", "chitchat", "axum"];

pub const CRATE_RULES: &[CrateRule] = &[
    CrateRule { name: "api", may_import: &[], forbidden: &["tokio", "rocksdb", "librocksdb-sys", "openraft"] },
    CrateRule { name: "admission", may_import: &[], forbidden: &NETWORK },
    CrateRule {
        name: "storage",
        may_import: &["api", "collections"],
        forbidden: &["tonic", "prost", "chitchat", "axum", "openraft"],
    },
    CrateRule {
        name: "consensus",
        may_import: &["api", "admission", "storage"],
        forbidden: &["tonic", "prost", "chitchat", "axum", "rocksdb", "librocksdb-sys"],
    },
    CrateRule {
        name: "analytics",
        may_import: &["api"],
        forbidden: &["tonic", "prost", "chitchat", "axum", "openraft", "rocksdb", "librocksdb-sys"],
    },
    CrateRule { name: "storage/collections", may_import: &["api"], forbidden: &["tokio", "axum"] },
    CrateRule { name: "client/doctor", may_import: &["api"], forbidden: &["tokio", "axum"] },
    CrateRule { name: "server/lua", may_import: &[], forbidden: &["tokio", "tonic", "prost", "axum"] },
    CrateRule { name: "server/sinks", may_import: &["api"], forbidden: &["tonic", "prost", "axum", "openraft"] },
    CrateRule {
        name: "server/core",
        may_import: &["api", "storage", "consensus", "analytics", "collections", "sinks", "client", "doctor"],
        forbidden: &["rocksdb", "librocksdb-sys"],
    },
    CrateRule {
        name: "server/adapters",
        may_import: &["api", "storage", "consensus", "analytics", "collections", "sinks", "client", "server-core"],
        forbidden: &["rocksdb", "librocksdb-sys"],
    },
    CrateRule {
        name: "server/resp",
        may_import: &["api", "storage", "consensus", "collections", "lua", "client", "server-core"],
        forbidden: &["rocksdb", "librocksdb-sys", "tonic"],
    },
    CrateRule {
        name: "server",
        may_import: &[
            "api",
            "storage",
            "consensus",
            "analytics",
            "sinks",
            "client",
            "server-core",
            "server-adapters",
            "server-resp",
            "launcher",
        ],
        forbidden: &["rocksdb", "librocksdb-sys"],
    },
    CrateRule {
        name: "client",
        may_import: &["api", "admission"],
        forbidden: &["openraft", "rocksdb", "librocksdb-sys", "chitchat", "clap", "cudarc", "sqlparser"],
    },
    CrateRule {
        name: "kvctl",
        may_import: &["api", "analytics", "collections", "client", "doctor"],
        forbidden: &["openraft", "rocksdb", "librocksdb-sys", "chitchat"],
    },
    CrateRule {
        name: "jepsen",
        may_import: &[
            "api",
            "storage",
            "consensus",
            "analytics",
            "server-core",
            "client",
            "jepsen-shim",
            "launcher",
            "plot",
        ],
        forbidden: &["rocksdb", "librocksdb-sys"],
    },
    CrateRule {
        name: "jepsen/shim",
        may_import: &[],
        forbidden: &["tokio", "rocksdb", "librocksdb-sys", "openraft", "tonic"],
    },
    CrateRule {
        name: "benches",
        may_import: &[
            "api",
            "storage",
            "consensus",
            "analytics",
            "server-core",
            "client",
            "jepsen",
            "launcher",
            "plot",
        ],
        forbidden: &[],
    },
    CrateRule { name: "jepsen/launcher", may_import: &[], forbidden: &[] },
    CrateRule { name: "jepsen/plot", may_import: &[], forbidden: &[] },
    CrateRule {
        name: "python",
        may_import: &["api", "client", "launcher"],
        forbidden: &["openraft", "rocksdb", "librocksdb-sys"],
    },
    CrateRule { name: "tools/tidy", may_import: &[], forbidden: &[] },
];

/// One dependency in a manifest.
struct Dependency<'a> {
    /// `dependencies`, `dev-dependencies` or `build-dependencies`.
    section: &'a str,
    /// The package name, even if the manifest renames it.
    package: &'a str,
    value: &'a Value,
}

impl Dependency<'_> {
    fn features(&self) -> Vec<&str> {
        let listed = self.value.get("features").and_then(Value::as_array);
        listed.map_or_else(Vec::new, |features| features.iter().filter_map(Value::as_str).collect())
    }
}

/// The rule violations in one crate's `Cargo.toml`.
pub fn check_manifest(rule: &CrateRule, manifest: &Table) -> Vec<String> {
    let mut violations = Vec::new();
    for dependency in dependencies(manifest) {
        let violation = match dependency.package.strip_prefix("kvorum-") {
            Some(other) => check_workspace_dependency(rule, other, &dependency, manifest),
            None if rule.forbidden.contains(&dependency.package) => Some("is forbidden in this crate".to_owned()),
            None => None,
        };
        if let Some(why) = violation {
            violations.push(format!("{}/Cargo.toml: {}.{}: {why}", rule.name, dependency.section, dependency.package));
        }
    }
    violations
}

fn check_workspace_dependency(
    rule: &CrateRule,
    other: &str,
    dependency: &Dependency<'_>,
    manifest: &Table,
) -> Option<String> {
    let is_test = dependency.section == "dev-dependencies";
    if !rule.may_import.contains(&other) {
        return Some(format!("{} must not import {other}", rule.name));
    }
    let features = dependency.features();
    if !is_test && features.contains(&"suite") {
        return Some("a conformance suite belongs to tests: use dev-dependencies".to_owned());
    }
    if features.contains(&"rocks") {
        return Some("RocksDB is switched on by a feature of its own, so that it can be left out".to_owned());
    }
    if turns_on(manifest, "kvorum-storage/rocks") && !["server/core", "benches"].contains(&rule.name) {
        return Some("only server and benches may turn RocksDB on".to_owned());
    }
    None
}

/// Whether any feature of the crate turns `feature` of another crate on.
fn turns_on(manifest: &Table, feature: &str) -> bool {
    let Some(features) = manifest.get("features").and_then(Value::as_table) else { return false };
    features.values().filter_map(Value::as_array).flatten().any(|turned_on| turned_on.as_str() == Some(feature))
}

/// Every dependency of a manifest, including target-specific ones.
fn dependencies(manifest: &Table) -> Vec<Dependency<'_>> {
    let targets = manifest.get("target").and_then(Value::as_table);
    let targets = targets.into_iter().flat_map(Table::values).filter_map(Value::as_table);
    let mut found = Vec::new();
    for table in std::iter::once(manifest).chain(targets) {
        for section in ["dependencies", "dev-dependencies", "build-dependencies"] {
            for (name, value) in table.get(section).and_then(Value::as_table).into_iter().flatten() {
                let package = value.get("package").and_then(Value::as_str).unwrap_or(name);
                found.push(Dependency { section, package, value });
            }
        }
    }
    found
}

/// An identifier that is restricted to certain directories.
struct WordRule {
    word: &'static str,
    /// The path prefixes that the rule applies to; empty means everywhere.
    scope: &'static [&'static str],
    /// The path prefixes that are exempt.
    allowed_in: &'static [&'static str],
    why: &'static str,
}

const WORD_RULES: &[WordRule] = &[
    WordRule {
        word: "openraft",
        scope: &[],
        allowed_in: &["consensus/src/cp/", "consensus/tests/"],
        why: "only the cp module may use the Raft library",
    },
    WordRule {
        word: "mlua",
        scope: &[],
        allowed_in: &["server/lua/"],
        why: "only the sandbox may use the interpreter",
    },
    WordRule {
        word: "rocksdb",
        scope: &[],
        allowed_in: &["storage/src/engine/", "benches/"],
        why: "only the engine may use RocksDB",
    },
    WordRule {
        word: "tonic",
        scope: &["storage/", "consensus/", "analytics/"],
        allowed_in: &[],
        why: "gRPC is not used below the server",
    },
    WordRule {
        word: "prost",
        scope: &["storage/", "consensus/", "analytics/"],
        allowed_in: &[],
        why: "protobuf is not used below the server",
    },
    WordRule {
        word: "kvorum_api::proto",
        scope: &["storage/", "consensus/", "analytics/"],
        allowed_in: &[],
        why: "generated types are not used below the server",
    },
    WordRule {
        word: "chitchat",
        scope: &["api/", "admission/", "storage/", "consensus/", "analytics/", "client/"],
        allowed_in: &[],
        why: "only the server uses gossip, and passes its hints down",
    },
    WordRule {
        word: "std::net",
        scope: &["api/", "admission/", "storage/", "consensus/", "analytics/"],
        allowed_in: &[],
        why: "below the server nothing opens a socket",
    },
    WordRule {
        word: "tokio::net",
        scope: &["api/", "admission/", "storage/", "consensus/", "analytics/"],
        allowed_in: &[],
        why: "below the server nothing opens a socket",
    },
    WordRule {
        word: "std::fs",
        scope: &["consensus/src/", "api/src/"],
        allowed_in: &[],
        why: "consensus and api do no file I/O",
    },
    WordRule {
        word: "tokio::fs",
        scope: &["consensus/", "api/", "storage/"],
        allowed_in: &[],
        why: "files belong to the journal and the engine",
    },
];

/// Finds restricted identifiers in Rust code, ignoring comments and literals.
pub fn check_words(source: &Source) -> Vec<String> {
    if !source.path.ends_with(".rs") {
        return Vec::new();
    }
    let starts = |list: &[&str]| list.iter().any(|prefix| source.path.starts_with(prefix));
    let code = code_only(&source.text);
    let mut violations = Vec::new();
    for rule in WORD_RULES {
        if starts(rule.allowed_in) || !(rule.scope.is_empty() || starts(rule.scope)) {
            continue;
        }
        for (index, line) in code.lines().enumerate() {
            if has_word(line, rule.word) {
                violations.push(format!("{}:{}: `{}` here: {}", source.path, index + 1, rule.word, rule.why));
            }
        }
    }
    violations
}

/// Whether `line` contains `word` as a whole identifier.
pub fn has_word(line: &str, word: &str) -> bool {
    let is_part = |letter: Option<char>| letter.is_some_and(|letter| letter.is_alphanumeric() || letter == '_');
    line.match_indices(word).any(|(start, _)| {
        !is_part(line[..start].chars().next_back()) && !is_part(line[start + word.len()..].chars().next())
    })
}

/// The same text with comments and the insides of literals blanked, line for line.
pub fn code_only(text: &str) -> String {
    let chars: Vec<char> = text.chars().collect();
    let mut kept = String::with_capacity(text.len());
    let mut at = 0;
    while at < chars.len() {
        let end = end_of_comment_or_literal(&chars, at);
        if end == at {
            kept.push(chars[at]);
            at += 1;
        } else {
            kept.extend(chars[at..end].iter().map(|letter| if *letter == '\n' { '\n' } else { ' ' }));
            at = end;
        }
    }
    kept
}

/// Where the comment or literal that begins at `at` ends; `at` itself if none begins there.
fn end_of_comment_or_literal(chars: &[char], at: usize) -> usize {
    let is_at = |index: usize, wanted: &str| wanted.chars().enumerate().all(|(i, c)| chars.get(index + i) == Some(&c));
    let until = |from: usize, closing: &str| {
        (from..chars.len()).find(|index| is_at(*index, closing)).map_or(chars.len(), |index| index + closing.len())
    };
    let follows_a_name = at > 0 && (chars[at - 1].is_alphanumeric() || chars[at - 1] == '_');
    if is_at(at, "//") {
        return (at..chars.len()).find(|index| chars[*index] == '\n').unwrap_or(chars.len());
    }
    if is_at(at, "/*") {
        return until(at + 2, "*/");
    }
    if !follows_a_name && chars[at] == 'r' {
        let hashes = chars[at + 1..].iter().take_while(|letter| **letter == '#').count();
        if chars.get(at + 1 + hashes) == Some(&'"') {
            return until(at + 2 + hashes, &format!("\"{}", "#".repeat(hashes)));
        }
    }
    if chars[at] == '"' {
        let mut index = at + 1;
        while index < chars.len() && chars[index] != '"' {
            index += if chars[index] == '\\' { 2 } else { 1 };
        }
        return (index + 1).min(chars.len());
    }
    // A quote begins a character only if one closes it; else it begins a lifetime.
    if chars[at] == '\'' && chars.get(at + 1) == Some(&'\\') {
        return until(at + 3, "'");
    }
    if chars[at] == '\'' && chars.get(at + 2) == Some(&'\'') {
        return at + 3;
    }
    at
}

fn rule_for(name: &str) -> &'static CrateRule {
    CRATE_RULES.iter().find(|rule| rule.name == name).expect("every crate is in the table")
}

fn manifest_violations(name: &str, manifest: &str) -> Vec<String> {
    check_manifest(rule_for(name), &manifest.parse().expect("a manifest"))
}

fn rust(path: &str, text: &str) -> Source {
    Source { path: path.to_owned(), text: text.to_owned() }
}

#[test]
fn forbidden_workspace_dependency_is_found() {
    let upwards = manifest_violations("storage", "[dependencies]\nkvorum-consensus.workspace = true");
    assert_eq!(upwards, ["storage/Cargo.toml: dependencies.kvorum-consensus: storage must not import consensus"]);
    let sideways = "[target.'cfg(unix)'.dependencies]\nx = { package = \"kvorum-server\", path = \"../server\" }";
    assert_eq!(manifest_violations("client", sideways).len(), 1, "a renamed, target-specific dependency counts too");
    assert_eq!(manifest_violations("client", "[dependencies]\nkvorum-analytics.workspace = true").len(), 1);
    assert!(manifest_violations("server", "[dependencies]\nkvorum-client.workspace = true").is_empty());
    assert_eq!(manifest_violations("jepsen", "[build-dependencies]\nkvorum-benches.workspace = true").len(), 1);
}

#[test]
fn forbidden_external_dependency_is_found() {
    for network in NETWORK {
        assert_eq!(
            manifest_violations("consensus", &format!("[dependencies]\n{network} = \"1\"")).len(),
            1,
            "{network}"
        );
    }
    assert_eq!(manifest_violations("api", "[dev-dependencies]\ntokio = \"1\"").len(), 1);
    assert!(manifest_violations("server", "[dependencies]\ntonic = \"1\"").is_empty());
}

#[test]
fn forbidden_feature_is_found() {
    let suite = "{ workspace = true, features = [\"suite\"] }";
    assert_eq!(manifest_violations("consensus", &format!("[dependencies]\nkvorum-storage = {suite}")).len(), 1);
    assert!(manifest_violations("consensus", &format!("[dev-dependencies]\nkvorum-storage = {suite}")).is_empty());
    let rocks = "[features]\ndefault = [\"kvorum-storage/rocks\"]\n[dependencies]\nkvorum-storage.workspace = true";
    assert_eq!(manifest_violations("jepsen", rocks).len(), 1);
    assert!(manifest_violations("server/core", rocks).is_empty());
}

#[test]
fn restricted_word_is_found() {
    let found = check_words(&rust("consensus/src/node/mod.rs", "//! x\nuse openraft::Raft;\n"));
    assert_eq!(found, ["consensus/src/node/mod.rs:2: `openraft` here: only the cp module may use the Raft library"]);
    assert!(check_words(&rust("consensus/src/cp/group.rs", "use openraft::Raft;\n")).is_empty());
    assert_eq!(check_words(&rust("storage/src/cp_shard/mod.rs", "fn f() -> tonic::Status {}\n")).len(), 1);
    assert_eq!(check_words(&rust("consensus/src/node/mod.rs", "use std::fs::File;\n")).len(), 1);
}

#[test]
fn comments_and_literals_are_ignored() {
    let in_comments =
        "// openraft\n/* rocksdb\n rocksdb */\nlet a = \"tonic \\\" tonic\";\nlet b = r#\"openraft \" openraft\"#;\n";
    assert!(check_words(&rust("storage/src/cp_shard/mod.rs", in_comments)).is_empty());
    let in_code = "fn f<'a>(x: &'a str) { let q = '\"'; openraft::x(); let r = '\\''; tonic::y() }\n";
    assert_eq!(
        check_words(&rust("storage/src/cp_shard/mod.rs", in_code)).len(),
        2,
        "a quote character opens no string"
    );
    assert_eq!(code_only(in_comments).lines().count(), in_comments.lines().count());
    assert!(!has_word("my_openraft_thing", "openraft"));
}
