//! # tidy: checks of the project's own conventions
//!
//! ```text
//!   dependencies  which crate may import which, and restricted identifiers
//!   layers        imports inside `consensus` and `server` point one way
//!   files         headers, lengths, widths, leftovers, names
//!   statements    one binding per `let`
//!   documents     documented rules name existing tests; links, keys and metrics exist
//!   words         retired words
//! ```
//!
//! Every check is a function from text to violations, and is itself tested on bad input. A violation reads `path:line:
//! what is wrong`. The rules are the lists at the top of each file; changing one needs an architecture review.
//!
//! Nothing is checked here that the compiler, rustfmt or clippy already check.

mod dependencies;
mod documents;
mod files;
mod layers;
mod statements;
mod words;

use std::{
    fs,
    path::{Path, PathBuf},
};

/// A text file of the project, by its path from the root, with forward slashes.
pub struct Source {
    pub path: String,
    pub text: String,
}

/// Cargo runs a test in its crate's directory.
fn root() -> PathBuf {
    Path::new("../..").canonicalize().expect("the crate is inside the workspace")
}

/// Every text file of the project, in path order, except built, generated and hidden ones.
fn sources() -> Vec<Source> {
    let root = root();
    let mut found = Vec::new();
    walk(&root, &root, &mut found);
    found.sort_by(|left, right| left.path.cmp(&right.path));
    assert!(found.len() > 30, "tidy found only {} files below {}", found.len(), root.display());
    found
}

fn walk(root: &Path, directory: &Path, found: &mut Vec<Source>) {
    for item in fs::read_dir(directory).expect("the project can be read") {
        let path = item.expect("the project can be read").path();
        let relative = path.strip_prefix(root).expect("below the root").to_string_lossy().replace('\\', "/");
        if path.is_dir() {
            if is_walked(&relative) {
                walk(root, &path, found);
            }
        } else if is_read(&relative) {
            let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{relative}: {error}"));
            found.push(Source { path: relative, text });
        }
    }
}

fn is_walked(directory: &str) -> bool {
    let name = directory.rsplit('/').next().unwrap_or(directory);
    let is_output = ["target", "bin", "kvorum-data"].contains(&directory) || name == "node_modules";
    !is_output && (!name.starts_with('.') || [".ci", ".cargo", ".config", ".github"].contains(&name))
}

fn is_read(path: &str) -> bool {
    let extension = path.rsplit_once('.').map_or("", |(_, extension)| extension);
    ["rs", "proto", "md", "toml", "yaml", "sh"].contains(&extension) || ["dev", ".ci/run"].contains(&path)
}

fn assert_tidy(violations: &[String]) {
    assert!(violations.is_empty(), "{} violations:\n  {}", violations.len(), violations.join("\n  "));
}

#[test]
fn crates_import_only_downwards() {
    let violations: Vec<String> = dependencies::CRATE_RULES
        .iter()
        .flat_map(|rule| {
            let path = root().join(rule.name).join("Cargo.toml");
            let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
            dependencies::check_manifest(rule, &text.parse().expect("cargo reads it too"))
        })
        .collect();
    assert_tidy(&violations);
}

#[test]
fn every_workspace_member_has_dependency_rules() {
    let text = fs::read_to_string(root().join("Cargo.toml")).expect("the project can be read");
    let manifest: toml::Table = text.parse().expect("cargo reads it too");
    let members = manifest["workspace"]["members"].as_array().expect("members is a list");
    let mut members: Vec<&str> = members.iter().filter_map(toml::Value::as_str).collect();
    let mut listed: Vec<&str> = dependencies::CRATE_RULES.iter().map(|rule| rule.name).collect();
    members.sort_unstable();
    listed.sort_unstable();
    assert_eq!(members, listed, "a crate without a row in tidy's table could import anything");
}

#[test]
fn deployment_files_and_the_changelog_name_the_current_version() {
    let version = env!("CARGO_PKG_VERSION");
    let places = [
        ("CHANGELOG.md", "\n## VERSION ("),
        ("deploy/Containerfile", "kvorum:VERSION "),
        ("deploy/compose.yaml", "kvorum:VERSION}"),
        ("deploy/helm/kvorum/Chart.yaml", "appVersion: VERSION\n"),
        ("docs/operations/install.md", "kvorum_VERSION_amd64.deb"),
        ("docs/operations/install.md", "kvorum-VERSION-linux"),
        ("docs/operations/install.md", "kvorum:VERSION "),
    ];
    let mut violations = Vec::new();
    for (path, pattern) in places {
        let expected = pattern.replace("VERSION", version);
        if !fs::read_to_string(root().join(path)).expect("the project can be read").contains(&expected) {
            violations.push(format!("{path}: lacks {expected:?}"));
        }
    }
    assert_tidy(&violations);
}

#[test]
fn consensus_modules_import_only_downwards() {
    assert_tidy(&sources().iter().flat_map(layers::check_consensus).collect::<Vec<_>>());
}

#[test]
fn server_modules_import_only_from_below() {
    assert_tidy(&layers::check_server(&sources()));
}

#[test]
fn analytics_modules_import_only_downwards() {
    assert_tidy(&sources().iter().flat_map(layers::check_analytics).collect::<Vec<_>>());
}

#[test]
fn restricted_words_stay_in_their_directories() {
    assert_tidy(&sources().iter().flat_map(dependencies::check_words).collect::<Vec<_>>());
}

#[test]
fn files_have_headers_and_respect_size_limits() {
    assert_tidy(&sources().iter().flat_map(files::check_shape).collect::<Vec<_>>());
}

#[test]
fn each_let_has_one_binding() {
    assert_tidy(&sources().iter().flat_map(statements::check).collect::<Vec<_>>());
}

#[test]
fn no_unfinished_work_markers() {
    assert_tidy(&sources().iter().flat_map(files::check_leftovers).collect::<Vec<_>>());
}

#[test]
fn architecture_names_a_test_for_each_invariant() {
    let sources = sources();
    let page = documents::page(&sources, "ARCHITECTURE.md");
    assert_tidy(&documents::check_rules(page, &documents::INVARIANTS, &sources));
}

#[test]
fn protocols_name_a_test_for_each_rule() {
    let sources = sources();
    for name in ["raft", "leaderless", "metadata", "snapshots", "splits", "storage", "transactions"] {
        let page = documents::page(&sources, &format!("docs/internals/{name}.md"));
        assert_tidy(&documents::check_rules(page, &documents::PROTOCOLS, &sources));
    }
}

#[test]
fn retired_words_are_not_used() {
    let sources = sources();
    assert_tidy(&sources.iter().flat_map(words::check).collect::<Vec<_>>());
}

#[test]
fn documents_name_only_existing_keys_and_metrics() {
    let sources = sources();
    let mut metrics = documents::exported_metrics(&sources);
    // The columns of the PostgreSQL sink have the prefix of metrics.
    metrics.extend(["kv_run", "kv_version", "kv_deleted"]);
    let keys = documents::configuration_keys(documents::page(&sources, "docs/reference/configuration.md"));
    // The upgrade steps of the changelog name keys and metrics that are gone.
    let pages = sources.iter().filter(|source| source.path.ends_with(".md") && source.path != "CHANGELOG.md");
    assert_tidy(&pages.flat_map(|page| documents::check_names(page, &keys, &metrics)).collect::<Vec<_>>());
}

#[test]
fn every_metric_is_documented() {
    let sources = sources();
    let page = &documents::page(&sources, "docs/reference/metrics.md").text;
    let missing = documents::exported_metrics(&sources)
        .into_iter()
        .filter(|name| !dependencies::has_word(page, name))
        .map(|name| format!("docs/reference/metrics.md:1: {name} is missing"));
    assert_tidy(&missing.collect::<Vec<_>>());
}

#[test]
fn document_links_and_paths_resolve() {
    let root = root();
    let exists = |path: &str| root.join(path).exists();
    let sources = sources();
    let pages = sources.iter().filter(|source| source.path.ends_with(".md"));
    let check = |page| [documents::check_links(page, exists), documents::check_paths(page, exists)].concat();
    assert_tidy(&pages.flat_map(check).collect::<Vec<_>>());
}
