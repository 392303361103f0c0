//! `kvctl apply`, `diff` and `dump`: the keyspaces, consumers, roles, users and quotas of a cluster as one file.
//!
//! ```text
//!   bytes ─ yaml ─▶ file ──┐
//!                          ├─▶ plan ─▶ changes: shown by diff, made by apply
//!   cluster ─────▶ state ──┤
//!                          └─▶ dump
//! ```
//!
//! **Invariant.** Nothing is changed if the plan has a problem, and nothing is removed without `--prune`.

mod apply;
mod change;
mod consumers;
mod dump;
mod file;
mod plan;
mod problems;
mod settings;
mod state;
mod yaml;

use crate::{
    TIMEOUT_DEFAULT,
    args::{ClusterFileCommand, Diff, Globals, OutputFormat, PlanFlags},
    client,
    exit::{CONDITION_FAILED, Denied, Usage, print_stderr},
    output::Output,
};
use anyhow::Context as _;
use change::Change;
use dump::Dump;
use file::{ClusterFile, FILE_BYTES_MAX};
use kvorum_client::{
    Client,
    auth::{Grant, Permission},
};
use kvorum_doctor::restore_target;
use plan::{Input, Plan};
use serde_json::{Value, json};
use state::State;
use std::{
    cmp::Ordering,
    collections::BTreeMap,
    fs::File,
    io::{self, Read},
    process::ExitCode,
    time::Duration,
};

/// The built-in role, and the name under which the holder of the cluster key acts.
const ADMIN_ROLE: &str = "admin";
const CLUSTER_KEY_USER: &str = "cluster-key";

/// How many of the removals that need `--prune` a note lists.
const KEPT_SHOWN_MAX: usize = 10;

/// Whether this is the temporary name of a keyspace whose restore runs or was interrupted.
fn is_being_restored(keyspace: &str) -> bool {
    restore_target(keyspace).is_some()
}

fn is_cluster_admin(grant: &Grant) -> bool {
    grant.keyspace.is_empty() && Permission::of(grant) == Some(Permission::Admin)
}

/// Brings the grants of one scope together.
fn grant_order(left: &Grant, right: &Grant) -> Ordering {
    (&left.keyspace, &left.prefix, left.action).cmp(&(&right.keyspace, &right.prefix, right.action))
}

/// A cluster file, and the cluster that it is compared with.
struct Comparison<'a> {
    globals: &'a Globals,
    timeout: Duration,
    file_name: String,
    file: ClusterFile,
    is_pruning: bool,
}

/// A plan without problems, the state that it starts from, and the client that read that.
struct PlanContext {
    plan: Plan,
    state: State,
    client: Client,
}

impl<'a> Comparison<'a> {
    fn open(globals: &'a Globals, flags: &PlanFlags, timeout_default: Duration) -> anyhow::Result<Self> {
        let is_stdin = flags.file.as_os_str() == "-";
        let file_name = if is_stdin { "stdin".to_owned() } else { flags.file.display().to_string() };
        let read = |input: &mut dyn Read| {
            let mut bytes = Vec::new();
            Read::take(input, FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).map(|_| bytes)
        };
        let bytes =
            if is_stdin { read(&mut io::stdin()) } else { File::open(&flags.file).and_then(|mut it| read(&mut it)) };
        let bytes = bytes.with_context(|| format!("cannot read {file_name}"))?;
        if bytes.len() > FILE_BYTES_MAX {
            let limit = settings::size_text(FILE_BYTES_MAX as u64);
            return Err(Usage(format!("{file_name} is larger than {limit}, the limit of a cluster file")).into());
        }
        let file = ClusterFile::parse(&bytes).map_err(|problems| problems.into_error(&file_name))?;
        let timeout = globals.timeout.unwrap_or(timeout_default);
        Ok(Comparison { globals, timeout, file_name, file, is_pruning: flags.prune })
    }

    async fn plan(&self) -> anyhow::Result<PlanContext> {
        let mut client = client(self.globals, self.timeout)?;
        let caller = client.auth().who_am_i().await?;
        let mut tokens = BTreeMap::new();
        if state::is_administrator(&caller) {
            let current = state::catch_up(self.globals, self.timeout).await;
            let current = current.context("cannot read the current state of the cluster")?;
            client = current.client;
            tokens = current.tokens;
        }
        let mut state = State { tokens, ..state::read(&client, caller).await? };
        let mut listed = self.file.consumers.iter().flatten();
        if listed.any(|(name, entry)| entry.spec.sink.is_some() && !state.consumers.contains_key(name)) {
            state.sinks = Box::pin(state::sinks(&client)).await;
        }
        let mut plan = Plan::of(Input { file: &self.file, state: &state, is_pruning: self.is_pruning });
        // A policy can forbid what the grants allow.
        for change in plan.changes.iter().filter(|change| state.caller.enabled && change.is_of_keyspace()) {
            if !client.auth().can_i(None, Permission::Admin.on(&change.name, "")).await? {
                let user = yaml::quoted(&state.caller.user);
                plan.problems.deny(None, format!("keyspace {}: user {user} is refused admin on it", change.name));
            }
        }
        if !plan.problems.is_empty() {
            return Err(plan.problems.into_error(&self.file_name));
        }
        Ok(PlanContext { plan, state, client })
    }
}

pub async fn run(globals: &Globals, output: &Output, command: ClusterFileCommand) -> anyhow::Result<ExitCode> {
    match command {
        ClusterFileCommand::Apply(args) => apply::run(globals, output, args).await,
        ClusterFileCommand::Diff(args) => diff(globals, output, args).await,
        ClusterFileCommand::Dump { allow_stale } => dump(globals, output, allow_stale).await,
    }
}

async fn diff(globals: &Globals, output: &Output, args: Diff) -> anyhow::Result<ExitCode> {
    let PlanContext { plan, .. } = Comparison::open(globals, &args.plan, TIMEOUT_DEFAULT)?.plan().await?;
    if output.format == OutputFormat::Json {
        output.json(&json!({ "changes": changes_json(&plan.changes), "kept": changes_json(&plan.kept) }))?;
    } else {
        for change in &plan.changes {
            output.line(&change.text())?;
        }
        output.line(&summary(plan.changes.len(), "to apply"))?;
    }
    print_warnings(&plan);
    print_kept(&plan.kept, output);
    Ok(if args.exit_code && !plan.changes.is_empty() { ExitCode::from(CONDITION_FAILED) } else { ExitCode::SUCCESS })
}

async fn dump(globals: &Globals, output: &Output, allows_stale: bool) -> anyhow::Result<ExitCode> {
    let mut client = client(globals, TIMEOUT_DEFAULT)?;
    let caller = client.auth().who_am_i().await?;
    match state::catch_up(globals, TIMEOUT_DEFAULT).await {
        Ok(current) => client = current.client,
        Err(error) if allows_stale => print_stderr(&format!("warning: this dump may lack recent changes: {error}")),
        // `apply --prune` would remove what a stale dump lacks.
        Err(error) => return Err(error).context("the dump might lack recent changes, which --allow-stale accepts"),
    }
    let state = state::read(&client, caller).await?;
    let Some(access) = &state.access else {
        let user = yaml::quoted(&state.caller.user);
        return Err(Denied(format!("user {user} lacks admin on the cluster, which a dump needs")).into());
    };
    let dump = Dump::of(&state, access)?;
    let text = dump.yaml();
    if output.format == OutputFormat::Json {
        output.json(&dump.json())?;
    } else {
        output.line(&text)?;
    }
    if text.len() >= FILE_BYTES_MAX {
        print_stderr("warning: this dump is too large for `kvctl apply`: apply it in parts");
    }
    for name in state.keyspaces.keys().filter(|name| is_being_restored(name) && !output.quiet) {
        print_stderr(&format!("note: {name} is left out, as it belongs to an unfinished restore"));
    }
    Ok(ExitCode::SUCCESS)
}

fn changes_json(changes: &[Change]) -> Value {
    changes.iter().map(Change::json).collect()
}

fn summary(count: usize, state: &str) -> String {
    match count {
        0 => "no changes".to_owned(),
        1 => format!("1 change {state}"),
        _ => format!("{count} changes {state}"),
    }
}

fn print_warnings(plan: &Plan) {
    for warning in &plan.warnings {
        print_stderr(&format!("warning: {warning}"));
    }
}

/// A grant that was taken out of the file stays in force, which must not go unnoticed.
fn print_kept(kept: &[Change], output: &Output) {
    if kept.is_empty() || output.quiet || output.format == OutputFormat::Json {
        return;
    }
    print_stderr("note: the cluster has more than the file lists. With --prune, apply would also:");
    for change in kept.iter().take(KEPT_SHOWN_MAX) {
        print_stderr(&format!("  {}", change.text()));
    }
    if kept.len() > KEPT_SHOWN_MAX {
        print_stderr(&format!("  and {} more: see `kvctl diff --prune`", kept.len() - KEPT_SHOWN_MAX));
    }
}
