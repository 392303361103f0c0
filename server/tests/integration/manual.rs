//! The manual against the product: the commands of the README and the tutorial print what the pages show, and the
//! limits page has the values of the code.

use crate::cluster::{demo::Demo, program};
use kvorum_api::{limits, placement};
use std::{
    fs,
    process::{Command, Stdio},
};

/// Begins a command for the demo's terminal.
const DEMO_PROMPT: &str = "demo> ";

const NO_MAJORITY: &str = "error: no majority";

/// Cargo runs a test in its crate's directory.
fn page(path: &str) -> String {
    fs::read_to_string(format!("../docs/{path}")).unwrap()
}

/// A command of a `console` block, and the output that the page shows for it.
struct Step {
    command: String,
    output: String,
}

/// A command begins with `$ ` or the demo's prompt, and includes its here-document.
fn steps(page: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for block in page.split("```console\n").skip(1) {
        let (block, _prose) = block.split_once("```").unwrap();
        let mut is_in_here_document = false;
        for line in block.lines() {
            if line.starts_with(DEMO_PROMPT) {
                steps.push(Step { command: line.to_owned(), output: String::new() });
                continue;
            }
            if let Some(command) = line.strip_prefix("$ ") {
                is_in_here_document = command.ends_with("<<'END'");
                steps.push(Step { command: format!("{command}\n"), output: String::new() });
                continue;
            }
            let step = steps.last_mut().unwrap();
            let text = if is_in_here_document { &mut step.command } else { &mut step.output };
            text.push_str(line);
            text.push('\n');
            if line == "END" {
                is_in_here_document = false;
            }
        }
    }
    steps
}

/// The words of each line, with `*` for what differs between runs: versions, ids, nodes, times and sizes.
fn masked(output: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for line in output.lines() {
        // The wording depends on which attempts had ended at the timeout.
        let line = if line.starts_with("error: ") && line.contains("majority") { NO_MAJORITY } else { line };
        let mut words: Vec<&str> = line.split_whitespace().collect();
        for index in 0..words.len() {
            let word = words[index];
            let is_version_or_date = word.chars().filter(char::is_ascii_digit).count() >= 12;
            let is_assigned = index > 0 && ["(id", "node", "position"].contains(&words[index - 1]);
            let is_unit = index > 0 && ["ms", "s", "s,", "B", "B,", "rows/s", "replicas"].contains(&word);
            if is_version_or_date || is_assigned || is_unit {
                words[index] = "*";
            }
            if is_unit {
                words[index - 1] = "*";
            }
        }
        lines.push(words.join(" "));
    }
    lines
}

/// Runs a page's commands against a new demo, outside the checkout.
async fn check_page(path: &str, steps_min: usize) {
    let steps = steps(&page(path));
    assert!(steps.len() >= steps_min, "{path} has only {} commands", steps.len());
    let mut demo = Demo::start(Stdio::piped()).await;
    for step in &steps {
        let output = match step.command.strip_prefix(DEMO_PROMPT) {
            Some(command) => demo.command(command).await,
            None => run_in_shell(&demo, step),
        };
        assert_eq!(masked(&output), masked(&step.output), "{}\n{output}", step.command);
    }
}

fn run_in_shell(demo: &Demo, step: &Step) -> String {
    let command = &step.command;
    let mut script = format!("exec 2>&1\n{command}");
    for node in 1..=3 {
        script = script.replace(&format!("127.0.0.1:710{node}"), &format!("127.0.0.1:{}", demo.base_port + node));
    }
    let path = format!("{}:{}", program::program().parent().unwrap().display(), std::env::var("PATH").unwrap());
    // A consumer that misses a change would wait for ever.
    let mut shell = Command::new("timeout");
    shell.args(["60", "bash", "-c", &script]).current_dir(demo.root.path()).env_clear();
    let run = shell.env("PATH", path).env("KVCTL_ENDPOINTS", demo.endpoints().join(",")).output().unwrap();
    let printed = String::from_utf8(run.stdout).unwrap();
    let code = if masked(&step.output) == [NO_MAJORITY] { 6 } else { 0 };
    assert_eq!(run.status.code(), Some(code), "$ {command}{printed}");
    printed
}

#[tokio::test]
async fn tutorial_commands_print_what_the_page_shows() {
    check_page("tutorial.md", 21).await;
}

#[tokio::test]
async fn readme_commands_print_what_the_page_shows() {
    check_page("../README.md", 6).await;
}

/// `12,345`
fn count(number: usize) -> String {
    match number {
        0..1_000 => number.to_string(),
        _ => format!("{},{:03}", count(number / 1_000), number % 1_000),
    }
}

fn size(bytes: usize) -> String {
    if bytes.is_multiple_of(1 << 20) {
        format!("{} MiB", bytes >> 20)
    } else if bytes.is_multiple_of(1 << 10) {
        format!("{} KiB", bytes >> 10)
    } else {
        format!("{} bytes", count(bytes))
    }
}

#[test]
fn limits_page_has_the_constants_of_the_code() {
    const HOUR_MS: u64 = 3_600_000;
    let page = page("reference/limits.md");
    let value_sizes =
        format!("{} by default, up to {}", size(limits::VALUE_BYTES_DEFAULT), size(limits::VALUE_BYTES_CEILING));
    let lease_times = format!("{} s to {} hours", limits::LEASE_TTL_MS_MIN / 1_000, limits::LEASE_TTL_MS_MAX / HOUR_MS);
    let rows = [
        ("key", format!("1 byte to {}", size(limits::KEY_BYTES_MAX))),
        ("value", value_sizes),
        ("time to live of a key", format!("{} years", count((limits::TTL_MS_MAX / (365 * 24 * HOUR_MS)) as usize))),
        ("siblings of a key", count(limits::SIBLINGS_MAX)),
        ("operations of a batch", count(limits::BATCH_OPERATIONS_MAX)),
        ("puts of a batch without conditions or previous values", count(limits::BATCH_PLAIN_PUTS_MAX)),
        ("keys and values of a batch", size(limits::BATCH_BYTES_MAX)),
        ("previous values that a batch asks for", size(limits::BATCH_PREVIOUS_BYTES_MAX)),
        ("age of a request id", format!("{} minutes", limits::REQUEST_ID_AGE_MS_MAX / 60_000)),
        ("outcomes that a shard keeps for one client", count(limits::REQUEST_OUTCOMES_MAX as usize)),
        ("previous value in a kept outcome", size(limits::OUTCOME_VALUE_BYTES_MAX)),
        ("operations of a transaction", count(limits::LARGE_TXN_OPERATIONS_MAX)),
        ("scans and range checks of a transaction", count(limits::TXN_RANGES_MAX)),
        ("values that the keys of a large transaction hold in one shard", size(limits::LARGE_TXN_STORED_BYTES_MAX)),
        ("keys and values of a transaction", size(limits::TXN_BYTES_MAX)),
        ("shards of a transaction", count(limits::TXN_SHARDS_MAX)),
        ("rows that a transaction scans in one shard", count(limits::TXN_RANGE_ROWS_MAX)),
        ("time to live of a lease", lease_times),
        ("leases of a keyspace", count(limits::LEASES_MAX)),
        ("consumers", count(limits::CLUSTER_CONSUMERS_MAX)),
        ("name of a consumer or a sink", size(limits::CONSUMER_NAME_BYTES_MAX)),
        ("events of a batch", count(limits::CONSUMER_BATCH_EVENTS_MAX)),
        ("wait of a fetch", format!("{} s", limits::CONSUMER_WAIT_MS_MAX / 1_000)),
        ("shards of a cluster", count(limits::CLUSTER_SHARDS_MAX)),
        ("shards of a keyspace", count(placement::SHARDS_MAX as usize)),
        ("name of a keyspace", size(limits::KEYSPACE_NAME_BYTES_MAX)),
        ("split keys of a keyspace", size(limits::SPLIT_BYTES_MAX)),
        ("declared schema", size(limits::SCHEMA_BYTES_MAX)),
        ("indexes of a keyspace", count(limits::INDEXES_MAX)),
        ("name of an indexed field", size(limits::INDEX_FIELD_BYTES_MAX)),
        ("values that a query looks up in an index", count(limits::INDEX_TERMS_MAX)),
        ("interval of `interval` durability", format!("{} ms", count(limits::INTERVAL_MS_MAX as usize))),
        ("users, roles, tokens, quotas, revoked certificates", count(limits::ACCESS_ROWS_MAX)),
        ("grants of a role or token; roles of a user", count(limits::ACCESS_LIST_MAX)),
        ("name of a user or role", size(limits::ACCESS_NAME_BYTES_MAX)),
    ];
    for (what, limit) in rows {
        let row = format!("| {what} | {limit} |");
        assert!(page.contains(&row), "docs/reference/limits.md lacks the row {row}");
    }
}

/// A unit test compares the configuration reference with the code.
#[test]
fn limits_page_has_the_defaults_of_the_configuration() {
    let reference = page("reference/configuration.md");
    let page = page("reference/limits.md");
    let (_, table) = page.split_once("| setting | default |").unwrap();
    let mut checked = 0;
    for row in table.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = row.split('`').collect();
        let (section, key) = cells[1].split_once('.').unwrap();
        let (_, rest) = reference.split_once(&format!("## `[{section}]`")).unwrap();
        let section_rows = rest.split("\n## ").next().unwrap();
        assert!(section_rows.contains(&format!("| `{key}` | `{}` |", cells[3])), "the default differs: {row}");
        checked += 1;
    }
    assert!(checked > 10, "only {checked} settings were found");
}
