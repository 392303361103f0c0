//! Arguments of the analytics commands: `aggregate`, `query` and `correlate`.

use super::{Moment, Reading, parse};
use crate::exit::Usage;
use anyhow::{Context as _, ensure};
use clap::{Args, ValueEnum};
use std::{
    io::{self, IsTerminal as _, Read as _},
    path::PathBuf,
};

/// Bounds a statement or a command that is read from stdin.
pub const STATEMENT_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Args)]
pub struct Aggregate {
    /// What to compute: 'count(), round(avg(dep_delay), 1), quantile(dep_delay, 0.9) as late'
    pub aggregates: String,
    /// CSV, TSV, JSON or Parquet, also compressed, or columns that --keep wrote; `-` is stdin [default: the keyspace]
    #[arg(long, value_name = "FILE")]
    pub from: Option<PathBuf>,
    /// Filter rows with an SQL expression: "origin = 'JFK' and month <= 6"
    #[arg(long = "where", value_name = "EXPRESSION")]
    pub filter: Option<String>,
    /// Group by these columns or expressions: 'carrier, month(time_hour) as month'
    #[arg(long, value_name = "EXPRESSIONS")]
    pub group_by: Option<String>,
    /// Filter groups: 'count() > 100'
    #[arg(long, value_name = "EXPRESSION")]
    pub having: Option<String>,
    /// Sort by names, positions or expressions: 'late desc, 1' [default: by group]
    #[arg(long, value_name = "EXPRESSIONS")]
    pub order_by: Option<String>,
    /// Show at most this many groups
    #[arg(long, value_name = "ROWS")]
    pub limit: Option<u64>,
    #[command(flatten)]
    pub execution: Execution,
    #[command(flatten)]
    pub reading: Reading,
}

#[derive(Debug, Args)]
pub struct Query {
    /// One SELECT or DESCRIBE; `-` is stdin. FROM names a keyspace, or a file in single quotes:
    /// "SELECT count(*) FROM 'flights.csv'"
    #[arg(default_value = "-")]
    pub statement: String,
    #[command(flatten)]
    pub execution: Execution,
    #[command(flatten)]
    pub reading: Reading,
}

impl Query {
    /// Replaces the statement `-` by the text on stdin.
    pub fn read_stdin(&mut self) -> anyhow::Result<()> {
        if self.statement != "-" {
            return Ok(());
        }
        let missing = || Usage("no statement: pass it as an argument, pipe it in, or use `kvctl shell`".to_owned());
        ensure!(!io::stdin().is_terminal(), missing());
        let text = io::read_to_string(io::stdin().take(STATEMENT_BYTES_MAX as u64 + 1));
        self.statement = text.context("cannot read the statement from stdin")?;
        ensure!(!self.statement.trim().is_empty(), missing());
        ensure!(
            self.statement.len() <= STATEMENT_BYTES_MAX,
            Usage(format!("the statement on stdin has more than {STATEMENT_BYTES_MAX} bytes: shorten it"))
        );
        Ok(())
    }
}

/// How a query is computed and shown.
#[derive(Debug, Args)]
pub struct Execution {
    /// The value of the next `?`, or NAME=VALUE for `$NAME`. It is JSON if it reads as that, and otherwise text
    #[arg(long = "param", value_name = "VALUE", allow_hyphen_values = true)]
    pub parameters: Vec<String>,
    /// The kernel that runs the query
    #[arg(long, value_enum, value_name = "KERNEL", default_value_t = Kernel::Auto)]
    pub executor: Kernel,
    /// How to choose the replica that serves each shard [default: dynamic]
    #[arg(long, value_enum, value_name = "RULE")]
    pub distribution: Option<Distribution>,
    /// CPU threads, for a file [default: all cores]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub threads: Option<u16>,
    /// Memory for a file's groups, exact medians, quantiles and distinct counts [default: 1GiB]
    #[arg(long, value_name = "SIZE", value_parser = parse::size)]
    pub memory_max: Option<u64>,
    /// Print on stderr the node, access path, executor, rows and time of each shard, or the stages of a file
    #[arg(long)]
    pub explain: bool,
    /// Save the file's columns here, in a form that loads faster; overwrites only a file of that form
    #[arg(long, value_name = "FILE")]
    pub keep: Option<PathBuf>,
    /// Print the result as CSV or an Arrow IPC stream instead of a table
    #[arg(long = "as", value_enum, value_name = "FORM")]
    pub form: Option<ResultFormat>,
    /// With --as csv, put no apostrophe before text that a spreadsheet would run as a formula
    #[arg(long)]
    pub keep_formulas: bool,
    /// Take no snapshot, and read each shard at its own moment, so that a transaction may show in part
    #[arg(long, conflicts_with_all = ["at", "snapshot"])]
    pub per_shard: bool,
    #[command(flatten)]
    pub moment: Moment,
}

#[derive(Debug, Args)]
pub struct Correlate {
    /// CSV, TSV, JSON or Parquet, also compressed, or columns that --keep wrote; `-` is stdin [default: the keyspace]
    #[arg(long, value_name = "FILE")]
    pub from: Option<PathBuf>,
    /// The series, as column names separated by commas [default: every column of numbers]
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    pub columns: Vec<String>,
    /// Rows per window [default: all rows]
    #[arg(long, value_name = "ROWS")]
    pub window: Option<usize>,
    /// Print a matrix for every window, this many rows apart, instead of only the last
    #[arg(long, value_name = "ROWS", requires = "window", value_parser = clap::value_parser!(u32).range(1..))]
    pub step: Option<u32>,
    /// Correlate changes from row to row, or the values themselves
    #[arg(long, value_enum, value_name = "MEASURE", default_value_t = Measure::Returns)]
    pub of: Measure,
    /// What orders the rows [default: their first date or timestamp, which must ascend or descend]
    #[arg(long, value_enum, value_name = "ORDER")]
    pub order: Option<SeriesOrder>,
    /// The kernel that computes the matrix
    #[arg(long, value_enum, value_name = "KERNEL", default_value_t = Kernel::Auto)]
    pub executor: Kernel,
    /// CPU threads [default: all cores]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub threads: Option<u16>,
    /// Take no snapshot, and read each shard at its own moment, so that a transaction may show in part
    #[arg(long, conflicts_with_all = ["at", "snapshot"])]
    pub per_shard: bool,
    #[command(flatten)]
    pub moment: Moment,
    #[command(flatten)]
    pub reading: Reading,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kernel {
    /// The cheapest available kernel
    Auto,
    /// An NVIDIA GPU; also written `gpu`
    #[value(alias = "gpu")]
    Cuda,
    /// The CPU, on all cores
    Cpu,
    /// One row at a time: the reference implementation
    Scalar,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Distribution {
    /// Small mirrors on the coordinating node, the rest as load-balanced
    Dynamic,
    /// The replicas in turn
    RoundRobin,
    /// The node with the fewest shards in flight
    LoadBalanced,
    /// The same replica every time, which keeps its caches and GPU memory warm
    Affinity,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ResultFormat {
    Csv,
    Arrow,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Measure {
    Returns,
    Levels,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SeriesOrder {
    /// Sort the rows by their first date or timestamp
    Time,
    /// Keep the order of the file, or of the keys
    Rows,
}
