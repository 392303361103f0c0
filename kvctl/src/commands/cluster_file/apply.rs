//! `kvctl apply`: confirms a plan, makes its changes one by one, and waits for new keyspaces.
//!
//! **Invariant.** Only keyspaces, consumers and users that were confirmed are removed. Exit code 2 means that nothing
//! was changed.

use super::{
    Comparison, PlanContext,
    change::{Aftermath, Change},
    changes_json, print_kept, print_warnings, summary,
};
use crate::{
    TIMEOUT_LONG,
    args::{Apply, Globals, OutputFormat},
    commands::{
        auth::print::warn_unconfirmed,
        keyspace::{drops::confirm, ready},
    },
    exit::{self, Conflict, print_stderr},
    output::Output,
};
use kvorum_client::ClientError;
use serde_json::json;
use std::{collections::BTreeSet, process::ExitCode};

/// An apply under way.
struct Progress<'a> {
    comparison: Comparison<'a>,
    output: &'a Output,
    /// Its changes are those that remain.
    planned: PlanContext,
    done: Vec<Change>,
    aftermath: Aftermath,
}

pub async fn run(globals: &Globals, output: &Output, args: Apply) -> anyhow::Result<ExitCode> {
    let comparison = Comparison::open(globals, &args.plan, TIMEOUT_LONG)?;
    let planned = comparison.plan().await?;
    print_warnings(&planned.plan);
    if !args.yes {
        confirm_losses(&planned.plan.changes)?;
    }
    let mut progress = Progress { comparison, output, planned, done: Vec::new(), aftermath: Aftermath::default() };
    let outcome = progress.make_changes().await;
    progress.report(outcome.is_ok())?;
    outcome?;
    progress.wait_until_ready().await?;
    Ok(ExitCode::SUCCESS)
}

fn confirm_losses(changes: &[Change]) -> anyhow::Result<()> {
    if changes.iter().all(|change| change.loss().is_none()) {
        return Ok(());
    }
    print_stderr("nothing is changed until this plan is confirmed:");
    for change in changes {
        print_stderr(&format!("  {}", change.text()));
    }
    for change in changes {
        if let Some(loss) = change.loss() {
            confirm(&change.name, &loss)?;
        }
    }
    Ok(())
}

impl Progress<'_> {
    /// After a failure it plans again, because the change may have been made after all: by this request, by that of an
    /// apply that was killed, or by a concurrent one. It goes on only if the change is no longer needed.
    async fn make_changes(&mut self) -> anyhow::Result<()> {
        let confirmed: BTreeSet<String> = self.planned.plan.changes.iter().map(Change::text).collect();
        let mut retries = confirmed.len();
        while let Some(change) = self.planned.plan.changes.first().cloned() {
            let Err(error) = Box::pin(change.make(&self.planned.client, &mut self.aftermath)).await else {
                self.planned.plan.changes.remove(0);
                self.record(change)?;
                continue;
            };
            let text = change.text();
            let code = exit::code_of_client(&error);
            // Such a consumer exists, so a new plan would hide that it may still miss writes.
            let is_unstarted = error.failure().is_some_and(|failure| failure.reason == "CONSUMER_NOT_STARTED");
            if retries == 0 || code == exit::UNAVAILABLE || is_unstarted {
                return Err(stopped(error, &text));
            }
            retries -= 1;
            let is_needed = |other: &Change| other.text() == text;
            let is_unconfirmed = |other: &Change| other.loss().is_some() && !confirmed.contains(&other.text());
            match Box::pin(self.comparison.plan()).await {
                Ok(planned) if !planned.plan.changes.iter().any(|it| is_needed(it) || is_unconfirmed(it)) => {
                    self.planned = planned;
                }
                _ => return Err(stopped(error, &text)),
            }
            if code == exit::UNKNOWN {
                self.record(change)?;
            }
        }
        Ok(())
    }

    fn record(&mut self, change: Change) -> anyhow::Result<()> {
        if self.output.format != OutputFormat::Json {
            self.output.line(&change.text())?;
        }
        self.done.push(change);
        Ok(())
    }

    fn report(&self, is_complete: bool) -> anyhow::Result<()> {
        let plan = &self.planned.plan;
        if self.output.format == OutputFormat::Json {
            self.output.json(&json!({
                "changes": changes_json(&self.done),
                "pending": changes_json(&plan.changes),
                "kept": changes_json(&plan.kept),
            }))?;
        } else if is_complete {
            self.output.line(&summary(self.done.len(), "applied"))?;
        }
        warn_unconfirmed(&self.aftermath.unconfirmed_nodes);
        if !self.output.quiet {
            for note in &self.aftermath.notes {
                print_stderr(note);
            }
        }
        print_kept(&plan.kept, self.output);
        Ok(())
    }

    /// Also waits for the keyspaces that an earlier apply created and did not see become ready.
    async fn wait_until_ready(self) -> anyhow::Result<()> {
        let PlanContext { state, client, .. } = self.planned;
        let mut waiting = self.aftermath.created;
        for (name, keyspace) in state.keyspaces {
            let is_listed = self.comparison.file.keyspaces.as_ref().is_some_and(|listed| listed.contains_key(&name));
            if is_listed && keyspace.description.shards.iter().any(|shard| shard.state != "ready") {
                waiting.insert(name, keyspace.description);
            }
        }
        let quiet = Output::new(self.output.format, true);
        for keyspace in waiting.into_values() {
            ready::wait(&client.admin(), keyspace, self.comparison.timeout, &quiet).await?;
        }
        Ok(())
    }
}

/// The error of the change with this line of the plan.
fn stopped(error: ClientError, change: &str) -> anyhow::Error {
    let change = change.trim_start_matches(['+', '-', '~', ' ']);
    let context = format!("apply stopped, and continues when it is run again. It could not {change}");
    match exit::code_of_client(&error) {
        // The plan was checked, so the cluster has changed since, or cannot do it now.
        exit::USAGE | exit::NOT_FOUND => Conflict(format!("{context}: {error}")).into(),
        _ => anyhow::Error::new(error).context(context),
    }
}
