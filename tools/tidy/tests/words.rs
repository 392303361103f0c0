//! Retired words: metaphors that stand for a standard term (`CONTRIBUTING.md` has the rule).
//!
//! Comments, prose and identifiers are checked. String literals and text in backticks are not, because released names
//! and the strings that seed simulations must not change.

use crate::{Source, dependencies::code_only};

/// Each retired word, which also covers its plural, and what to write.
const RETIRED: &[(&str, &str)] = &[
    ("anybody", "the actor's name"),
    ("cellar", "storage"),
    ("chance", "rng"),
    ("chore", "task"),
    ("convoy", "cross-shard batch"),
    ("debt", "hint"),
    ("deed", "operation"),
    ("desk", "what the type holds"),
    ("diary", "changelog"),
    ("door", "listener or frontend"),
    ("everybody", "the actor's name"),
    ("fate", "outcome"),
    ("foresee", "plan"),
    ("founder", "initial member"),
    ("founding", "bootstrap"),
    ("greet", "handshake"),
    ("hall", "routing table"),
    ("heir", "successor or transferee"),
    ("house", "server or cluster"),
    ("imprint", "digest"),
    ("likeness", "consistency check"),
    ("mend", "heal"),
    ("nobody", "the actor's name"),
    ("owe", "pending hint"),
    ("owed", "pending hint"),
    ("patience", "timeout"),
    ("porch", "acceptor"),
    ("portion", "page"),
    ("prognosis", "plan"),
    ("seam", "trait"),
    ("somebody", "the actor's name"),
    ("spoil", "corrupt"),
    ("spoiled", "corrupt"),
    ("study", "metadata service"),
    ("thrift", "lazy follower"),
    ("weather", "link faults"),
    ("whoever", "the actor's name"),
    ("wish", "spec"),
];

/// Identifiers that are released (protobuf, Rust API, flags), or whose `Debug` text is part of a simulation's trace.
const FROZEN: &[&str] = &[
    "ForeseeRecovery",
    "ForeseeRecoveryRequest",
    "KeyspaceWish",
    "NodeFate",
    "Weather",
    "fate",
    "foresee_recovery",
    "leader_wish",
    "owed_keys",
    "patience",
    "wish",
];

/// Finds retired words in Rust, protobuf and Markdown files.
pub fn check(source: &Source) -> Vec<String> {
    let is_markdown = source.path.ends_with(".md");
    if !(is_markdown || source.path.ends_with(".rs") || source.path.ends_with(".proto")) {
        return Vec::new();
    }
    let code = if is_markdown { String::new() } else { code_only(&source.text) };
    let mut code = code.lines();
    let mut violations = Vec::new();
    for (index, line) in source.text.lines().enumerate() {
        let prose =
            if is_markdown { line } else { line.split_once("// ").or(line.split_once("//! ")).unwrap_or_default().1 };
        let identifiers = tokens(code.next().unwrap_or_default()).filter(|name| !FROZEN.contains(name));
        for word in prose.split('`').step_by(2).flat_map(tokens).chain(identifiers).flat_map(words) {
            let singular = word.strip_suffix('s').unwrap_or(&word);
            if let Some((_, instead)) = RETIRED.iter().find(|(retired, _)| *retired == word || *retired == singular) {
                violations.push(format!("{}:{}: `{word}` is retired: write {instead}", source.path, index + 1));
            }
        }
    }
    violations
}

fn tokens(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| !letter.is_alphanumeric() && letter != '_')
}

/// Splits a snake case or camel case name into lowercase words.
fn words(name: &str) -> Vec<String> {
    let mut spaced = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && spaced.ends_with(char::is_lowercase) {
            spaced.push('_');
        }
        spaced.push(letter);
    }
    spaced.split('_').map(str::to_lowercase).collect()
}

#[test]
fn retired_words_are_found_in_names_and_prose_only() {
    let count = |path: &str, text: &str| check(&Source { path: path.to_owned(), text: text.to_owned() }).len();
    assert_eq!(count("a.rs", "///\x20Opens the doors.\nstruct JoinDesk { front_door: u8 }\n"), 3);
    assert_eq!(count("a.rs", "///\x20Was `diary`.\nfn shall(spec: KeyspaceWish) { seed(\"diary\") }\n"), 0);
    assert_eq!(count("a.md", "Whoever reads `owed_keys`.\n"), 1);
}
