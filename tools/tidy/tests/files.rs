//! Per-file checks: header, length, line width, name, and marks of unfinished work.

use crate::{
    Source,
    dependencies::{code_only, has_word},
};

/// Lines of one source file, not counting tests. A longer file probably has more than one job.
const SOURCE_LINES_MAX: usize = 800;
/// rustfmt enforces this width for code, but not for comments.
const LINE_COLUMNS_MAX: usize = 120;

/// Names that say nothing about what is inside.
const VAGUE_NAMES: [&str; 7] = ["util", "utils", "helper", "helpers", "common", "manager", "misc"];

/// Marks of unfinished work. Split, so that this file does not find itself.
const LEFTOVERS: [&str; 8] = [
    concat!("to", "do!"),
    concat!("unimpl", "emented!"),
    concat!("TO", "DO"),
    concat!("FIX", "ME"),
    concat!("XX", "X"),
    concat!("HA", "CK"),
    concat!("#[ig", "nore]"),
    concat!("not yet impl", "emented"),
];

/// Checks one file's header, length, line width and name.
pub fn check_shape(source: &Source) -> Vec<String> {
    let mut violations = Vec::new();
    let mut report = |line: usize, what: String| violations.push(format!("{}:{line}: {what}", source.path));
    let is_rust = source.path.ends_with(".rs");
    if is_rust && !source.text.starts_with("//!") {
        report(1, "no `//!` header: state the file's one job, and its invariant if it has one".to_owned());
    }
    let lines = source_lines(source);
    if lines > SOURCE_LINES_MAX {
        report(lines, format!("{lines} lines without tests, the limit is {SOURCE_LINES_MAX}"));
    }
    if is_rust {
        for (index, line) in source.text.lines().enumerate() {
            let columns = line.chars().count();
            if columns > LINE_COLUMNS_MAX && !is_unbreakable(line) {
                report(index + 1, format!("{columns} columns, the limit is {LINE_COLUMNS_MAX}"));
            }
        }
        let parts = source.path.trim_end_matches(".rs").split('/');
        if let Some(name) = parts.into_iter().find(|part| VAGUE_NAMES.contains(part)) {
            report(1, format!("`{name}` is too vague: name the file after what it does"));
        }
    }
    violations
}

/// Finds marks of unfinished work, and tests that are ignored without a reason.
pub fn check_leftovers(source: &Source) -> Vec<String> {
    let found = source.text.lines().enumerate().filter_map(|(index, line)| {
        let left = LEFTOVERS.iter().find(|left| has_mark(line, left))?;
        Some(format!("{}:{}: left over: {left}", source.path, index + 1))
    });
    found.collect()
}

/// Matches words as whole words, and marks with punctuation literally.
fn has_mark(line: &str, mark: &str) -> bool {
    match mark.strip_suffix('!') {
        Some(word) => line.contains(mark) && has_word(line, word),
        None if mark.starts_with('#') => line.contains(mark),
        None => has_word(line, mark),
    }
}

/// The lines of a file before its test module; 0 for documents and for files that hold only tests.
fn source_lines(source: &Source) -> usize {
    let path = source.path.as_str();
    let is_code = [".rs", ".proto", ".sh"].iter().any(|it| path.ends_with(it)) || ["dev", ".ci/run"].contains(&path);
    let name = path.rsplit('/').next().unwrap_or(path);
    let is_test_directory = path.contains("/tests/") || path.contains("/suite/") && !path.starts_with("benches/");
    let is_test_name = ["tests.rs", "suite.rs"].contains(&name) || name.ends_with("_tests.rs");
    if !is_code || is_test_directory || is_test_name {
        return 0;
    }
    let lines: Vec<&str> = source.text.lines().collect();
    let opens_tests = |pair: &[&str]| pair[0] == "#[cfg(test)]" && pair[1].ends_with("mod tests {");
    lines.windows(2).position(opens_tests).unwrap_or(lines.len())
}

/// Long literals and links are exempt, because breaking them makes them harder to read and to search for. Only the code
/// around them counts.
fn is_unbreakable(line: &str) -> bool {
    let comment = line.trim_start().trim_start_matches(['/', '!']).trim();
    if line.trim_start().starts_with("//") {
        return comment.trim_start_matches('<').starts_with("http") && !comment.contains(' ');
    }
    let around = code_only(line);
    around.split_whitespace().map(|word| word.chars().count() + 1).sum::<usize>() <= LINE_COLUMNS_MAX / 2
}

fn file(path: &str, text: &str) -> Source {
    Source { path: path.to_owned(), text: text.to_owned() }
}

#[test]
fn a_file_without_a_header_is_found() {
    assert_eq!(check_shape(&file("api/src/ids.rs", "use std::fmt;\n")).len(), 1);
    assert!(check_shape(&file("api/src/ids.rs", "//! Ids.\nuse std::fmt;\n")).is_empty());
}

#[test]
fn long_file_is_found_and_its_tests_do_not_count() {
    let of = |lines: usize| "//! x\n".repeat(lines);
    let with_tests = |lines: usize| format!("{}#[cfg(test)]\nmod tests {{\n{}}}\n", of(lines), of(900));
    assert!(check_shape(&file("api/src/ids.rs", &with_tests(800))).is_empty());
    for long in [of(801), with_tests(801)] {
        let expected = "api/src/ids.rs:801: 801 lines without tests, the limit is 800";
        assert_eq!(check_shape(&file("api/src/ids.rs", &long)), [expected]);
    }
    for exempt in ["storage/src/engine/suite.rs", "storage/src/shard/tests.rs", "server/tests/a.rs", "docs/a.md"] {
        assert!(check_shape(&file(exempt, &of(2_000))).is_empty(), "{exempt}");
    }
}

#[test]
fn a_line_too_wide_is_found() {
    let wide = format!("//! x\nlet a = {};\n", "b + ".repeat(40));
    assert_eq!(check_shape(&file("api/src/ids.rs", &wide)).len(), 1);
    let link = format!("//! x\n//! https://example.org/{}\n", "a".repeat(120));
    assert!(check_shape(&file("api/src/ids.rs", &link)).is_empty());
    let message = format!("//! x\nfield(\"a\", \"{}\"),\n", "long ".repeat(30));
    assert!(check_shape(&file("api/src/ids.rs", &message)).is_empty(), "a long literal cannot be broken");
    let long_comment = format!("//! x\n// {}\n", "long ".repeat(30));
    assert_eq!(check_shape(&file("api/src/ids.rs", &long_comment)).len(), 1, "a long comment can");
}

#[test]
fn vague_file_name_is_found() {
    assert_eq!(check_shape(&file("storage/src/util.rs", "//! x\n")).len(), 1);
    assert_eq!(check_shape(&file("storage/tests/common/mod.rs", "//! x\n")).len(), 1);
}

#[test]
fn leftovers_are_found() {
    let unfinished = [
        concat!("    to", "do!()"),
        concat!("unimpl", "emented!(\"later\")"),
        concat!("// TO", "DO: write this"),
        concat!("/// FIX", "ME"),
        concat!("// XX", "X why"),
        concat!("#[ig", "nore]"),
    ];
    for line in unfinished {
        assert_eq!(check_leftovers(&file("api/src/ids.rs", line)).len(), 1, "{line}");
    }
    let inside_a_word = concat!("0xXX", "XX");
    for finished in ["let todos = 3;", "fn todo_list() {}", "// ignores the rest", "method", inside_a_word] {
        assert!(check_leftovers(&file("api/src/ids.rs", finished)).is_empty(), "{finished}");
    }
}
