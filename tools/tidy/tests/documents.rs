//! Documentation checks: every invariant and protocol rule names an existing test, and all links, file paths,
//! configuration keys and metric names exist.

use crate::Source;
use std::collections::BTreeSet;

/// Describes a list of rules in a document.
pub struct RuleList {
    /// The heading of the list; empty means the whole page.
    heading: &'static str,
    /// Whether a line starts a rule, which extends to the start of the next.
    starts_rule: fn(&str) -> bool,
    /// The minimum number of rules.
    count_min: usize,
}

/// The numbered invariants.
pub const INVARIANTS: RuleList = RuleList {
    heading: "## Invariants",
    starts_rule: |line| line.split_once(". ").is_some_and(|(number, _)| number.parse::<u32>().is_ok()),
    count_min: 13,
};

/// `- **J1** …`
pub const PROTOCOLS: RuleList = RuleList {
    heading: "",
    starts_rule: |line| {
        line.strip_prefix("- **").and_then(|rest| rest.split_once("**")).is_some_and(|(name, _)| {
            name.starts_with(|letter: char| letter.is_ascii_uppercase()) && name.ends_with(|c: char| c.is_ascii_digit())
        })
    },
    count_min: 12,
};

/// A document by its path.
pub fn page<'a>(sources: &'a [Source], path: &str) -> &'a Source {
    sources.iter().find(|source| source.path == path).unwrap_or_else(|| panic!("{path} is missing"))
}

/// Finds rules that name no test, or a test that does not exist.
pub fn check_rules(page: &Source, rules: &RuleList, sources: &[Source]) -> Vec<String> {
    let found = split(page, rules);
    let mut violations = Vec::new();
    if found.len() < rules.count_min {
        violations.push(format!("{}:1: {} rules, expected at least {}", page.path, found.len(), rules.count_min));
    }
    for (line, text) in found {
        let named = named_tests(&text);
        if named.is_empty() {
            violations.push(format!("{}:{line}: names no test (`path.rs::name`)", page.path));
        }
        for (path, name) in named {
            let exists = sources.iter().any(|source| source.path == path && has_function(&source.text, name));
            if !exists {
                violations.push(format!("{}:{line}: no test {name} in {path}", page.path));
            }
        }
    }
    violations
}

/// The line number and text of each rule.
fn split(page: &Source, rules: &RuleList) -> Vec<(usize, String)> {
    let mut found: Vec<(usize, String)> = Vec::new();
    let mut is_inside = rules.heading.is_empty();
    let mut is_open = false;
    for (index, line) in page.text.lines().enumerate() {
        if line.starts_with('#') {
            is_inside = rules.heading.is_empty() || line.starts_with(rules.heading);
            is_open = false;
        } else if is_inside && (rules.starts_rule)(line) {
            found.push((index + 1, line.to_owned()));
            is_open = true;
        } else if is_open && let Some((_, text)) = found.last_mut() {
            text.push('\n');
            text.push_str(line);
        }
    }
    found
}

/// Every `` `path.rs::name` `` in a text.
fn named_tests(text: &str) -> Vec<(&str, &str)> {
    let quoted = text.split('`').skip(1).step_by(2);
    quoted.filter_map(|quote| quote.split_once("::")).filter(|(path, _)| path.ends_with(".rs")).collect()
}

fn has_function(text: &str, name: &str) -> bool {
    let wanted = format!("fn {name}");
    text.match_indices(&wanted)
        .any(|(start, _)| text[start + wanted.len()..].chars().next().is_some_and(|next| next == '(' || next == '<'))
}

/// Finds broken relative links. `exists` receives paths relative to the root.
pub fn check_links(page: &Source, exists: impl Fn(&str) -> bool) -> Vec<String> {
    let directory = page.path.rsplit_once('/').map_or("", |(directory, _)| directory);
    let mut violations = Vec::new();
    for (index, line) in page.text.lines().enumerate() {
        for rest in line.split("](").skip(1) {
            let target = rest.split([')', '#']).next().unwrap_or_default();
            if target.is_empty() || target.contains("://") {
                continue;
            }
            let path = resolve(directory, target);
            if !exists(&path) {
                violations.push(format!("{}:{}: the link to {target} is broken", page.path, index + 1));
            }
        }
    }
    violations
}

/// Finds file paths in backticks that do not exist.
pub fn check_paths(page: &Source, exists: impl Fn(&str) -> bool) -> Vec<String> {
    let mut violations = Vec::new();
    for (index, line) in page.text.lines().enumerate() {
        for quote in line.split('`').skip(1).step_by(2) {
            let path = quote.split_once("::").map_or(quote, |(path, _)| path);
            let is_file = path.contains('/') && [".rs", ".proto"].iter().any(|end| path.ends_with(end));
            if is_file && !path.contains([' ', '*', '{', '<']) && !exists(path) {
                violations.push(format!("{}:{}: there is no {path}", page.path, index + 1));
            }
        }
    }
    violations
}

/// The metric names that the server's code holds as string literals.
pub fn exported_metrics(sources: &[Source]) -> BTreeSet<&str> {
    let folders = ["server/src/", "server/core/", "server/adapters/", "server/resp/", "consensus/src/"];
    let is_code = |source: &&Source| folders.iter().any(|at| source.path.starts_with(at));
    let code = sources.iter().filter(is_code).filter_map(|source| source.text.split("mod tests {").next());
    code.flat_map(|text| text.split('"')).filter(|text| is_metric_name(text)).collect()
}

fn is_metric_name(text: &str) -> bool {
    text.starts_with("kv_") && !text.ends_with('_') && text.chars().all(|c| c.is_ascii_lowercase() || c == '_')
}

/// Every `section.key` of the configuration reference, which a test of the server compares with the code.
pub fn configuration_keys(reference: &Source) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    let mut section = "";
    for line in reference.text.lines() {
        if let Some(heading) = line.strip_prefix("## ") {
            section = heading.trim_matches(['`', '[', ']']);
            keys.insert(section.to_owned());
        } else if !section.is_empty()
            && let Some(row) = line.strip_prefix("| `")
            && let Some((name, _)) = row.split_once('`')
        {
            keys.insert(format!("{section}.{name}"));
        }
    }
    keys
}

/// Finds configuration keys and metric names in backticks that do not exist.
pub fn check_names(page: &Source, keys: &BTreeSet<String>, metrics: &BTreeSet<&str>) -> Vec<String> {
    let is_unknown_key = |quote: &str| {
        let Some((section, name)) = quote.rsplit_once('.') else { return false };
        let is_file = ["rs", "md", "toml", "key", "proto", "pem", "jsonl"].contains(&name);
        keys.contains(section) && !is_file && !keys.contains(quote)
    };
    let mut violations = Vec::new();
    for (index, line) in page.text.lines().enumerate() {
        for quote in line.split('`').skip(1).step_by(2).filter_map(|quote| quote.split([' ', '{']).next()) {
            if is_unknown_key(quote) || is_metric_name(quote) && !metrics.contains(quote) {
                violations.push(format!("{}:{}: there is no {quote}", page.path, index + 1));
            }
        }
    }
    violations
}

fn resolve(directory: &str, target: &str) -> String {
    let mut parts: Vec<&str> = directory.split('/').filter(|part| !part.is_empty()).collect();
    for part in target.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            name => parts.push(name),
        }
    }
    parts.join("/")
}

fn file(path: &str, text: &str) -> Source {
    Source { path: path.to_owned(), text: text.to_owned() }
}

const TWO: RuleList = RuleList { count_min: 2, ..INVARIANTS };

fn check_text(text: &str) -> Vec<String> {
    let tests = [file("api/src/error.rs", "#[test]\nfn effects_are_honest() {}\n")];
    check_rules(&file("A.md", text), &TWO, &tests)
}

#[test]
fn rule_without_test_is_found() {
    let good = "## Invariants\n1. One.\n   `api/src/error.rs::effects_are_honest`\n2. Two. `api/src/error.rs::effects_are_honest`\n";
    assert!(check_text(good).is_empty());
    let untested = "## Invariants\n1. One.\n2. Two. `api/src/error.rs::effects_are_honest`\n";
    assert_eq!(check_text(untested).len(), 1);
    let wrong_name = good.replacen("effects_are_honest", "effects_are", 1);
    assert_eq!(check_text(&wrong_name), ["A.md:2: no test effects_are in api/src/error.rs"]);
    let elsewhere = good.replacen("error.rs", "ids.rs", 1);
    assert_eq!(check_text(&elsewhere).len(), 1);
}

#[test]
fn missing_rule_is_found() {
    let one = "## Invariants\n1. One. `api/src/error.rs::effects_are_honest`\n## More\n2. Not one of them.\n";
    assert_eq!(check_text(one), ["A.md:1: 1 rules, expected at least 2"]);
}

#[test]
fn protocol_rules_are_recognised() {
    let text = "## J\n- **J1** Torn tails.\n  `a.rs::b`\n- **Bold** words.\n- **J2** More.\n";
    let found = split(&file("A.md", text), &PROTOCOLS);
    assert_eq!(found.len(), 2);
    assert_eq!(named_tests(&found[0].1), [("a.rs", "b")]);
}

#[test]
fn broken_link_is_found() {
    let page = file("docs/testing.md", "[a](../README.md#top) [b](gone.md) [c](https://x.org) [d](#here)\n");
    let found = check_links(&page, |path| path == "README.md");
    assert_eq!(found, ["docs/testing.md:1: the link to gone.md is broken"]);
}

#[test]
fn missing_file_is_found() {
    let page = file("A.md", "`api/src/ids.rs` `api/src/gone.rs::name` `gone.rs` `server/src/*.rs` `a b/c.rs`\n");
    assert_eq!(check_paths(&page, |path| path == "api/src/ids.rs"), ["A.md:1: there is no api/src/gone.rs"]);
}

#[test]
fn unknown_keys_and_metrics_are_found() {
    let page = file("A.md", "`raft.heartbeat = 1s` `raft.pulse` `node.toml` `kv_up{shard}` `kv_down`\n");
    let keys = configuration_keys(&file("B.md", "## `[node]`\n## `[raft]`\n| `heartbeat` | 1s |\n"));
    let found = check_names(&page, &keys, &BTreeSet::from(["kv_up"]));
    assert_eq!(found, ["A.md:1: there is no raft.pulse", "A.md:1: there is no kv_down"]);
}
