//! Refuses a Rego policy that may allow more than it did before the calls were renamed.
//!
//! A policy that only compares `input.call` with whole, current names treats a renamed call as before: it named neither
//! the old name nor, unless its author means to, the new one. Any other use, such as
//! `startswith(input.call, "Admin/")` or a name that is built from parts, may have matched an old name. What it matches
//! cannot be told from the text, so such a policy must declare that it was checked against the current names.
//!
//! **Invariant.** A policy that denied a call under a retired name still denies it, names the new call, declares the
//! current names, or is refused.

use thiserror::Error;

/// The rule with which a policy declares that it was written for the current names.
const DECLARATION: &str = r#"call_names := "0.2""#;

/// The names of 0.1 that no request has any more, each with the name that its requests have now.
const RETIRED: &[(&str, &str)] = &[
    ("Admin/AlterKeyspace", "Keyspaces/Alter"),
    ("Admin/CreateKeyspace", "Keyspaces/Create"),
    ("Admin/DropKeyspace", "Keyspaces/Drop"),
    ("Admin/ListKeyspaces", "Keyspaces/List"),
    ("Bounds/ConfigureBound", "Keyspaces/Alter.bound"),
    ("Bounds/DescribeBound", "Keyspaces/DescribeBound"),
    ("Bounds/ListBounds", "Keyspaces/List"),
    ("Drops/DropWith", "Keyspaces/Drop, with Keyspaces/Drop.now and Keyspaces/Drop.force for its options"),
    ("Drops/ListDrops", "Keyspaces/ListDrops"),
    ("Drops/Protect", "Keyspaces/Alter.protect"),
    ("Drops/Purge", "Keyspaces/Purge"),
    ("Drops/Undrop", "Keyspaces/Undrop"),
    ("Gossip/View", "Diagnostics/ViewGossip"),
    ("History/ConfigureHistory", "Keyspaces/Alter.history"),
    ("History/DescribeHistory", "Keyspaces/DescribeHistory"),
    ("History/KeyHistory", "Snapshots/KeyHistory"),
    ("Hotspots/ListHot", "Diagnostics/ListHot"),
    ("Indexes/CreateIndex", "Keyspaces/CreateIndex"),
    ("Indexes/DropIndex", "Keyspaces/DropIndex"),
    ("Indexes/ListIndexes", "Keyspaces/ListIndexes"),
    ("Locks/ClaimLock", "Leases/Lock"),
    ("Monitor/Sample", "Diagnostics/Sample"),
    ("Query/Aggregate", "Sql/Select"),
    ("Query/Filter", "Sql/FilterRows"),
    ("Query/Mirrors", "Keyspaces/Mirrors"),
    ("Query/RunShard", "Sql/RunShardTask"),
    ("Recoveries/ListTorn", "Admin/ListTorn"),
    ("SnapshotQueries/AggregateAt", "Sql/Select"),
    ("SnapshotQueries/FilterAt", "Sql/FilterRows"),
    ("SnapshotQueries/RunShardAt", "Sql/RunShardTask"),
    ("SnapshotReads/GetAt", "Kv/Get.at"),
    ("SnapshotReads/ScanAt", "Kv/Scan.at"),
    ("SnapshotReads/TransactAt", "Txn/Transact.at"),
    ("Splits/AlterPlaced", "Keyspaces/Alter.placement"),
    ("Splits/CreatePlaced", "Keyspaces/Create.placement"),
    ("Splits/ListPlacements", "Keyspaces/ListPlacements"),
    ("Splits/SplitShard", "Admin/SplitShard"),
    ("Splits/UnpinLeader", "Admin/UnpinLeader"),
    ("TransactionWatch/WatchTransactions", "Watch/WatchTransactions"),
];

/// Why a policy is refused.
#[derive(Debug, PartialEq, Eq, Error)]
pub(super) enum OutdatedPolicy {
    #[error("it names calls that no longer exist: replace {}", .0.join("; "))]
    Retired(Vec<String>),
    #[error(
        "it may match calls by a part of their names, and calls have moved between services in 0.2.0 (for example, \
         Admin/DropKeyspace is now Keyspaces/Drop): see docs/operations/upgrade.md, then add the rule `{}`",
        DECLARATION
    )]
    Undeclared,
}

#[derive(Debug, PartialEq, Eq)]
enum Token<'a> {
    Word(&'a str),
    /// A string, with its escapes resolved.
    Text(String),
    Symbol(char),
}

use Token::{Symbol, Text, Word};

/// Checks the text of a policy. It need not be valid Rego, which the compiler checks afterwards.
pub(super) fn check(policy: &str) -> Result<(), OutdatedPolicy> {
    let tokens = tokenize(policy);
    let mut replacements = Vec::new();
    for (old, new) in RETIRED {
        if tokens.iter().any(|token| matches!(token, Text(text) if text.contains(old))) {
            replacements.push(format!("{old} by {new}"));
        }
    }
    if !replacements.is_empty() {
        return Err(OutdatedPolicy::Retired(replacements));
    }
    let declaration = tokenize(DECLARATION);
    let is_declared = tokens.windows(declaration.len()).any(|window| window == declaration);
    if is_declared || matches_only_whole_names(&tokens) { Ok(()) } else { Err(OutdatedPolicy::Undeclared) }
}

/// Whether each use of `input` reads another member than `call`, or compares `call` with literal strings.
fn matches_only_whole_names(tokens: &[Token<'_>]) -> bool {
    for (index, token) in tokens.iter().enumerate() {
        let is_safe = match (token, &tokens[index + 1..]) {
            (Word("input"), [Symbol('.'), Word("call"), after @ ..]) => {
                matches!(tokens[..index], [.., Text(_), Symbol('=' | '!'), Symbol('=')]) || compares_literals(after)
            }
            (Word("input"), after) => matches!(after, [Symbol('.'), Word(_), ..]),
            // A template string can contain expressions.
            (Symbol('$'), _) => false,
            _ => true,
        };
        if !is_safe {
            return false;
        }
    }
    true
}

/// Whether the tokens begin with `== "name"`, `!= "name"` or `in {"name", …}`.
fn compares_literals(tokens: &[Token<'_>]) -> bool {
    match tokens {
        [Symbol('=' | '!'), Symbol('='), Text(_), ..] | [Symbol('='), Text(_), ..] => true,
        [Word("in"), Symbol('{' | '['), rest @ ..] => {
            let elements = rest.iter().take_while(|token| matches!(token, Text(_) | Symbol(','))).count();
            match &rest[elements..] {
                // A union could add names that are built from parts.
                [_, Symbol('|'), ..] => false,
                after => matches!(after, [Symbol('}' | ']'), ..]),
            }
        }
        _ => false,
    }
}

/// Splits Rego into words, strings and single symbols, without comments.
fn tokenize(policy: &str) -> Vec<Token<'_>> {
    let is_in_word = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let mut tokens = Vec::new();
    let mut rest = policy.trim_start();
    while let Some(first) = rest.chars().next() {
        let mut length = first.len_utf8();
        if first == '#' {
            length = rest.find('\n').unwrap_or(rest.len());
        } else if first == '"' || first == '`' {
            length = string_length(rest, first);
            let literal = &rest[..length];
            // Rego's quoted strings are those of JSON. A raw one has no escapes.
            let text = serde_json::from_str(literal).unwrap_or_else(|_| literal.trim_matches(first).to_owned());
            tokens.push(Text(text));
        } else if is_in_word(first) {
            length = rest.find(|letter: char| !is_in_word(letter)).unwrap_or(rest.len());
            tokens.push(Word(&rest[..length]));
        } else {
            tokens.push(Symbol(first));
        }
        rest = rest[length..].trim_start();
    }
    tokens
}

/// The bytes of the string that `text` begins with, including its quotes.
fn string_length(text: &str, quote: char) -> usize {
    let mut letters = text.char_indices().skip(1);
    while let Some((index, letter)) = letters.next() {
        if letter == quote {
            return index + 1;
        }
        if letter == '\\' && quote == '"' {
            letters.next();
        }
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::descriptors;

    #[test]
    fn retired_name_is_refused_with_its_replacement() {
        for name in [r#""Drops/Purge""#, "`Drops/Purge`", r#""Drops\/Purg\u0065""#, r#""^(Drops/Purge|x)$""#] {
            let refusal = check(&format!("{DECLARATION}\ndeny if input.call == {name}")).unwrap_err();
            assert!(refusal.to_string().ends_with("replace Drops/Purge by Keyspaces/Purge"), "{name}: {refusal}");
        }
    }

    #[test]
    fn each_replacement_is_a_call_or_a_field_of_one() {
        for (old, new) in RETIRED {
            assert!(descriptors::method(old).is_none(), "{old} still exists");
            for name in new.split([' ', ',']).filter(|word| word.contains('/')) {
                let mut parts = name.split('.');
                let method = descriptors::method(parts.next().unwrap()).expect(name);
                assert!(parts.all(|field| method.input().get_field_by_name(field).is_some()), "{name}");
                assert_eq!(check(&format!("deny if input.call == {name:?}")), Ok(()));
            }
        }
    }

    #[test]
    fn match_on_a_part_of_a_name_needs_the_declaration() {
        for rule in [
            r#"deny if startswith(input.call, "Admin/")"#,
            r#"deny if not startswith(input.call, "Keyspaces/")"#,
            r#"deny if input.call == concat("/", ["Drops", "Purge"])"#,
            r#"deny if split(input.call, "/")[0] == "Splits""#,
            r#"deny if input.call in {"Kv/Put", built}"#,
            r#"deny if input.call in {"Kv/Put"} | built"#,
            r#"deny if input.call >= "Splits""#,
            r#"deny if "Splits" <= input.call"#,
            r#"deny if endswith(input["call"], "At")"#,
            r#"deny if contains(object.get(input, "call", ""), "Drop")"#,
            r#"deny if startswith($"{input.call}", "Admin/")"#,
            "import input.call",
            "# call_names := \"0.2\"\ndeny if input.call in names",
        ] {
            assert_eq!(check(rule), Err(OutdatedPolicy::Undeclared), "{rule}");
            assert_eq!(check(&format!("{DECLARATION}\n{rule}")), Ok(()), "{rule}");
        }
    }

    #[test]
    fn comparison_with_whole_names_needs_no_declaration() {
        for rule in [
            r#"deny if { input.action == "write"; startswith(input.keyspace, "input") }"#,
            r##"deny if { input.prefix == "\"#"; "Kv/Put" != input.call } # Not Drops/Purge, whose input differs."##,
            r#"deny if not input.call in {"Kv/Get", "Keyspaces/Alter",}"#,
        ] {
            assert_eq!(check(rule), Ok(()), "{rule}");
        }
    }
}
