//! `HELP` lines of the metrics page. Their one source is the tables of `docs/reference/metrics.md`.

use std::{collections::BTreeMap, sync::LazyLock};

static MEANINGS: LazyLock<BTreeMap<&str, String>> = LazyLock::new(|| {
    let rows = include_str!("../../../../docs/reference/metrics.md").lines().filter(|line| line.starts_with("| `"));
    let mut meanings = BTreeMap::new();
    for cells in rows.map(|row| row.split('|').collect::<Vec<_>>()) {
        if let [_, names, _, meaning, _] = cells[..] {
            meanings.extend(names.split('`').skip(1).step_by(2).map(|name| (name, plain(meaning.trim()))));
        }
    }
    meanings
});

/// Markdown without link targets and backticks.
fn plain(markdown: &str) -> String {
    let mut parts = markdown.split("](");
    let first = parts.next();
    let rest = parts.map(|part| part.split_once(')').map_or(part, |(_, after)| after));
    first.into_iter().chain(rest).collect::<String>().replace(['`', '[', '\\'], "")
}

/// Puts a `HELP` line before each `TYPE` line of a page in the Prometheus text format.
#[must_use]
pub fn with_help(page: &str) -> String {
    let mut helped = String::with_capacity(page.len() + (8 << 10));
    for line in page.split_inclusive('\n') {
        let name = line.strip_prefix("# TYPE ").and_then(|rest| rest.split(' ').next());
        if let Some((name, meaning)) = name.and_then(|name| MEANINGS.get_key_value(name)) {
            helped.extend(["# HELP ", name, " ", meaning, "\n"]);
        }
        helped += line;
    }
    helped
}
