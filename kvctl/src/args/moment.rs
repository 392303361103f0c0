//! The flags that choose the moment of a read, and the commands that cannot honour them.

use super::{Cli, Command, connects};
use clap::Args;
use kvorum_client::{ReadAt, ReadLevel};

#[derive(Debug, Default, Args)]
pub struct Moment {
    /// Read at a snapshot's id, a time (2026-03-01T14:05:09Z) or an age (-5m); the past needs `keyspace alter
    /// --history` (cp)
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true)]
    at: Option<ReadAt>,
    /// Read all shards at one moment, in a snapshot taken for this command, or fail (cp)
    #[arg(long, conflicts_with = "at")]
    snapshot: bool,
}

impl Moment {
    /// `None` if the command names no moment.
    pub fn at(&self) -> Option<ReadAt> {
        if self.snapshot { Some(ReadAt::NewSnapshot) } else { self.at.clone() }
    }
}

/// Refuses a moment that the rest of the command line contradicts.
pub(super) fn check(cli: &Cli) -> Result<(), String> {
    let moment = match &cli.command {
        Command::Get(get) => &get.moment,
        Command::Scan(scan) => &scan.moment,
        Command::Txn(txn) => &txn.moment,
        Command::Export(export) => &export.moment,
        Command::Aggregate(aggregate) => &aggregate.execution.moment,
        Command::Query(query) => &query.execution.moment,
        Command::Correlate(correlate) => &correlate.moment,
        _ => return Ok(()),
    };
    let Some(at) = moment.at() else { return Ok(()) };
    let flag = if moment.snapshot { "--snapshot" } else { "--at" };
    if !connects(&cli.command) {
        return Err(format!("{flag} is for a keyspace, not for a file: leave it out"));
    }
    if let Some(level) = cli.globals.level.filter(|level| *level != ReadLevel::Linearizable) {
        return Err(format!("{flag} reads one exact moment, whichever replica answers: leave out --level {level}"));
    }
    if cli.globals.session.is_some() && at != ReadAt::NewSnapshot {
        return Err("--at reads the past, which may lack the writes of --session: leave one out".to_owned());
    }
    if cli.globals.transport.is_some() {
        return Err(format!("a read with {flag} has no use for --transport: leave it out"));
    }
    match &cli.command {
        Command::Txn(txn) if txn.is_list() => Err(format!("`kvctl txn list` has no use for {flag}: leave it out")),
        Command::Export(export) if moment.snapshot && names_snapshot(&export.file.to_string_lossy()) => {
            Err("--snapshot takes a new snapshot: pass the id with --at".to_owned())
        }
        _ => Ok(()),
    }
}

fn names_snapshot(text: &str) -> bool {
    matches!(text.parse(), Ok(ReadAt::Snapshot(_)))
}
