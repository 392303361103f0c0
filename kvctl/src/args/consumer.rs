//! Arguments of `kvctl consumer`.

use super::parse;
use clap::{Args, Subcommand, builder::NonEmptyStringValueParser};
use kvorum_api::{
    consumer::name_problem,
    limits::{CONSUMER_BATCH_EVENTS_MAX, CONSUMER_LEASE_MS_MAX},
};
use kvorum_client::consumer::{BacklogPolicy, Start};
use std::{ffi::OsString, time::Duration};

/// A shorter lease could end before a command has started.
const LEASE_MIN: Duration = Duration::from_millis(100);

#[derive(Debug, Subcommand)]
pub enum Consumer {
    /// Keep the changes of the keyspace of -k until they are acknowledged; it needs `--changes new`
    Create(CreateConsumer),
    /// List the consumers with their state and lag, of all keyspaces or of -k
    List,
    /// Show a consumer's settings, and its state and lag in each shard
    Describe { name: String },
    /// Change a consumer's --on-full or --dead-letter; its position is kept
    #[command(group = clap::ArgGroup::new("setting").args(["dead_letter", "on_full"]).required(true).multiple(true))]
    Alter {
        name: String,
        /// Store events that the sink rejects in this keyspace
        #[arg(long, value_name = "KEYSPACE", value_parser = NonEmptyStringValueParser::new())]
        dead_letter: Option<String>,
        /// When the backlog exceeds storage.change_bytes_max: refuse writes, or mark the consumer lost
        #[arg(long, value_name = "lose|refuse")]
        on_full: Option<BacklogPolicy>,
    },
    /// Send a consumer's dead letters to its sink again, and delete those that are delivered
    Replay { name: String },
    /// Stop the delivery; the changes are kept
    Pause { name: String },
    /// Continue the delivery
    Resume { name: String },
    /// Give up a consumer's position, and start it again
    Reset {
        name: String,
        /// Where to start: now, begin (the oldest change that is kept), or initial (the current rows)
        #[arg(long, value_name = "now|begin|initial")]
        from: Start,
        /// Do not ask before skipping what is not acknowledged
        #[arg(long)]
        yes: bool,
    },
    /// Remove a consumer; what it has not acknowledged is never delivered
    Drop {
        name: String,
        /// Do not ask
        #[arg(long)]
        yes: bool,
    },
    /// Compare a consumer's PostgreSQL table with its keyspace; exits with 4 if they differ
    Verify { name: String },
    /// Run a command for each batch of events, and acknowledge those that it has read if it succeeds
    Run(RunConsumer),
}

#[derive(Debug, Args)]
pub struct CreateConsumer {
    /// Unique in the cluster
    #[arg(value_parser = consumer_name)]
    pub name: String,
    /// Only keys that start with this
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
    /// Where to start: now, begin (the oldest change that is kept), or initial (the current rows)
    #[arg(long, value_name = "now|begin|initial", default_value = "now")]
    pub from: Start,
    /// Let the nodes deliver to this sink of their configuration [default: programs fetch the events]
    #[arg(long, value_name = "NAME", value_parser = consumer_name)]
    pub sink: Option<String>,
    /// Store events that the sink rejects in this keyspace [default: such an event stops its shard]
    #[arg(long, value_name = "KEYSPACE", requires = "sink", value_parser = NonEmptyStringValueParser::new())]
    pub dead_letter: Option<String>,
    /// When the backlog exceeds storage.change_bytes_max: refuse writes, or mark the consumer lost [default: refuse]
    #[arg(long, value_name = "lose|refuse")]
    pub on_full: Option<BacklogPolicy>,
    /// Keep the changes, but deliver none until `kvctl consumer resume`
    #[arg(long)]
    pub paused: bool,
}

#[derive(Debug, Args)]
pub struct RunConsumer {
    pub name: String,
    /// The most events in a batch
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1_000,
        value_parser = clap::value_parser!(u64).range(1..=CONSUMER_BATCH_EVENTS_MAX as u64)
    )]
    pub batch: u64,
    /// How long a batch stays with a worker that has died; it is extended while the command runs
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = lease)]
    pub lease: Duration,
    /// Exit after so many events
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,
    /// Exit when no event has come for this long
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    pub until_idle: Option<Duration>,
    /// Exit with the command's code when it has failed so often for one shard in a row [default: no limit]
    #[arg(long, value_name = "N", requires = "command", value_parser = clap::value_parser!(u32).range(1..))]
    pub attempts: Option<u32>,
    /// Gets the events on stdin, as JSON Lines [default: print them]
    #[arg(last = true)]
    pub command: Vec<OsString>,
}

/// The name of a consumer or a sink.
pub fn consumer_name(text: &str) -> Result<String, String> {
    match name_problem(text) {
        Some(problem) => Err(problem),
        None => Ok(text.to_owned()),
    }
}

fn lease(text: &str) -> Result<Duration, String> {
    let lease = parse::duration(text).map_err(|error| error.to_string())?;
    if lease < LEASE_MIN || lease > Duration::from_millis(CONSUMER_LEASE_MS_MAX) {
        return Err(format!("a lease is {LEASE_MIN:?} to {}s", CONSUMER_LEASE_MS_MAX / 1_000));
    }
    Ok(lease)
}
