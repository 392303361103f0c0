//! `kvctl batch`: an atomic batch within one shard, read from JSON Lines.

use super::operations::{self, Action, Line};
use crate::{
    args::{Batch, Globals, OutputFormat},
    exit::{CONDITION_FAILED, Usage, print_stderr},
    output::{Output, batch_json, collection, status_word},
    session::KeyspaceAccess,
};
use kvorum_client::{ClientError, Operation, OperationResult, Written};
use std::process::ExitCode;

pub async fn run(globals: &Globals, output: &Output, batch: Batch) -> anyhow::Result<ExitCode> {
    let operations = operations::read(&batch.file)?.0.into_iter().map(write_of).collect::<Result<Vec<_>, _>>()?;
    let access = KeyspaceAccess::open(globals)?;
    let mut write = access.batch().operations(operations);
    if let Some(id) = globals.request_id {
        write = write.request_id(id);
    }
    let (applied, written) = match write.await {
        Ok(written) => (true, written),
        Err(ClientError::NotApplied(refused)) => {
            print_stderr(&format!("error: {refused}; no operation of the batch was applied"));
            (false, refused.answer)
        }
        Err(error) => return access.finish(Err(error)),
    };
    access.save_session()?;
    output.receipt(&written.receipt);
    match output.format {
        OutputFormat::Json => output.json(&batch_json(applied, &written))?,
        OutputFormat::Table | OutputFormat::Raw => output.line(&results_text(&written))?,
    }
    Ok(if applied { ExitCode::SUCCESS } else { ExitCode::from(CONDITION_FAILED) })
}

fn results_text(written: &Written) -> String {
    let line = |(index, result): (usize, &OperationResult)| {
        let mut text = format!("{}\t{}", index + 1, status_word(result.status));
        if let Some(number) = result.number {
            text.push_str(&format!("\t{number}"));
        }
        if let Some(previous) = &result.previous {
            text.push_str(&format!("\tprevious: {}", collection::value_text(previous)));
        }
        text
    };
    written.results.iter().enumerate().map(line).collect::<Vec<_>>().join("\n")
}

fn write_of(line: Line) -> Result<Operation, Usage> {
    match line {
        Line { action: Action::Write(operation), keyspace: None, .. } => Ok(operation),
        Line { number, .. } => {
            Err(Usage(format!("line {number}: a batch has no update, get, check or keyspace: use `kvctl txn`")))
        }
    }
}
