//! Plain statements: a `let` does not bind several values through a tuple.

use crate::{Source, dependencies::code_only};

/// Finds each `let` that takes apart a tuple which the same statement builds. `let … else` may do so.
pub fn check(source: &Source) -> Vec<String> {
    let mut violations = Vec::new();
    if !source.path.ends_with(".rs") {
        return violations;
    }
    let code = code_only(&source.text);
    for (at, _) in code.match_indices("let (") {
        if is_packed(&code[at + "let ".len()..]) {
            let line = code[..at].matches('\n').count() + 1;
            violations.push(format!("{}:{line}: several bindings in one `let`: write one for each", source.path));
        }
    }
    violations
}

/// `text` begins at the statement's pattern.
fn is_packed(text: &str) -> bool {
    let mut rest = after_parentheses(text);
    if let Some(types) = rest.strip_prefix(": ") {
        rest = after_parentheses(types);
    }
    let Some(value) = rest.strip_prefix(" =") else { return false };
    after_parentheses(value.trim_start()).starts_with(';')
}

/// What follows the parentheses that `text` begins with; empty if it begins with none.
fn after_parentheses(text: &str) -> &str {
    if !text.starts_with('(') {
        return "";
    }
    let mut depth = 0;
    for (at, letter) in text.char_indices() {
        match letter {
            '(' => depth += 1,
            ')' if depth == 1 => return &text[at + 1..],
            ')' => depth -= 1,
            _ => {}
        }
    }
    ""
}

#[test]
fn only_a_tuple_that_the_statement_builds_is_found() {
    let count = |text: &str| check(&Source { path: "api/src/ids.rs".to_owned(), text: text.to_owned() }).len();
    for packed in ["let (a, b) = (f(1), 2);", "let (a, (b, c)) =\n    (1, g());", "let (a, b): (u8, u8) = (1, 2);"] {
        assert_eq!(count(packed), 1, "{packed}");
    }
    for plain in
        ["let (a, b) = pair();", "let (a, b) = (self.0)();", "let (Some(a), Some(b)) = (x, y) else { return };"]
    {
        assert_eq!(count(plain), 0, "{plain}");
    }
}
