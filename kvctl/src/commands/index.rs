//! `kvctl index`: creates, lists and drops the indexes of CP keyspaces.

use crate::{
    TIMEOUT_DEFAULT,
    args::{Globals, OutputFormat},
    client,
    exit::print_stderr,
    output::{Output, escaped, table::table},
};
use anyhow::Context as _;
use clap::Subcommand;
use indicatif::{HumanCount, ProgressBar, ProgressDrawTarget};
use kvorum_analytics::{LogicalType, keyspace::Extractor, query::QueryError};
use kvorum_client::admin::{Admin, IndexInfo};
use serde_json::{Value, json};
use std::{
    fmt,
    io::{self, IsTerminal as _},
    process::ExitCode,
    time::Duration,
};
use tokio::time::Instant;

/// How often a line of progress is printed where there is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

const TYPES: &str = "text, i64, f64, bool, timestamp, date, time, interval or decimal(P,S)";

#[derive(Debug, Subcommand)]
pub enum IndexCommand {
    /// Index a JSON field for `=` and `IN`, and wait until the index is built; writes go on meanwhile
    Create {
        /// A keyspace of mode cp
        #[arg(value_name = "KEYSPACE")]
        name: String,
        /// The field, and the type of the constants that queries compare it with: email:text, address.zip:i64
        #[arg(value_name = "FIELD:TYPE", value_parser = Definition::parse)]
        definition: Definition,
        /// Return at once; `kvctl index list` shows the progress
        #[arg(long)]
        no_wait: bool,
    },
    /// List indexes, how far they are built, and how many values have another type
    List {
        /// A keyspace [default: all]
        #[arg(value_name = "KEYSPACE")]
        name: Option<String>,
    },
    /// Remove an index; the rows stay
    Drop {
        #[arg(value_name = "KEYSPACE")]
        name: String,
        /// The indexed field
        field: String,
    },
}

/// A field and the name of its type, written `email:text`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Definition {
    pub field: String,
    pub kind: String,
}

impl Definition {
    pub fn parse(text: &str) -> Result<Self, String> {
        let Some((field, word)) = text.rsplit_once(':') else {
            return Err(format!("write the field and its type, such as email:text; the types are {TYPES}"));
        };
        let logical = LogicalType::from_word(word).ok_or_else(|| format!("{word:?} is not a type: use {TYPES}"))?;
        match Extractor::new(field, logical) {
            Ok(_) => Ok(Definition { field: field.to_owned(), kind: logical.word() }),
            // Its text would begin with a line and a column.
            Err(QueryError::Mismatch { message, .. }) => Err(message),
            Err(error) => Err(error.to_string()),
        }
    }

    pub fn of(index: &IndexInfo) -> Self {
        Definition { field: index.field.clone(), kind: index.kind.clone() }
    }
}

impl fmt::Display for Definition {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.field, self.kind)
    }
}

pub async fn run(globals: &Globals, output: &Output, command: IndexCommand) -> anyhow::Result<ExitCode> {
    let client = client(globals, TIMEOUT_DEFAULT)?;
    let admin = client.admin();
    match command {
        IndexCommand::Create { name, definition, no_wait } => {
            let mut index = admin.create_index(&name, &definition.field, &definition.kind).await?;
            if !no_wait {
                index = wait(&admin, &index, output).await?;
            }
            print_created(&index, output)?;
        }
        IndexCommand::List { name } => {
            let indexes = admin.indexes(name.as_deref()).await?;
            if output.format == OutputFormat::Json {
                output.json(&json!({ "indexes": list_json(&indexes) }))?;
            } else {
                output.line(&list_text(&indexes))?;
            }
        }
        IndexCommand::Drop { name, field } => {
            // The index may be named as it was created.
            let field = Definition::parse(&field).map_or(field, |definition| definition.field);
            admin.drop_index(&name, &field).await?;
            if output.format == OutputFormat::Json {
                output.json(&json!({ "keyspace": name, "field": field, "dropped": true }))?;
            } else {
                output.line(&format!("dropped the index on {} of {name}", escaped(field.as_bytes())))?;
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Shows a spinner on a terminal, and lines elsewhere.
async fn wait(admin: &Admin, created: &IndexInfo, output: &Output) -> anyhow::Result<IndexInfo> {
    let bar = ProgressBar::new_spinner();
    bar.set_draw_target(if output.quiet { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() });
    let prints_lines = !output.quiet && !io::stderr().is_terminal();
    let mut next_line = Instant::now() + LINE_INTERVAL;
    let show = |index: &IndexInfo| {
        let text = format!("building: {} rows read, {}", HumanCount(index.rows), replicas_text(index));
        if prints_lines && Instant::now() >= next_line {
            next_line = Instant::now() + LINE_INTERVAL;
            print_stderr(&text);
        }
        bar.set_message(text);
    };
    let built = admin.wait_for_index(&created.keyspace, &created.field, show).await;
    bar.finish_and_clear();
    built.with_context(|| format!("the index was created: `kvctl index list {}` shows its progress", created.keyspace))
}

fn print_created(index: &IndexInfo, output: &Output) -> anyhow::Result<()> {
    let keyspace = &index.keyspace;
    let field = escaped(index.field.as_bytes());
    let kind = &index.kind;
    if output.format == OutputFormat::Json {
        output.json(&index_json(index))?;
    } else if index.is_ready {
        let indexed = HumanCount(index.rows_indexed);
        let rows = HumanCount(index.rows);
        output.line(&format!("created index {field}:{kind} on {keyspace}: {indexed} of {rows} rows indexed"))?;
    } else {
        output.line(&format!("created index {field}:{kind} on {keyspace}: `kvctl index list` shows its progress"))?;
    }
    if index.rows_other_type > 0 {
        print_stderr(&format!(
            "warning: {} of the values of {field} are not of type {kind}; every lookup reads them too, which takes time",
            HumanCount(index.rows_other_type)
        ));
    } else if index.rows > 0 && index.rows_indexed == 0 {
        print_stderr(&format!("warning: no row of {keyspace} has a value in {field} yet: check the field's name"));
    }
    if index.replicas_unreachable > 0 {
        print_stderr(&format!("warning: {}; they build the index when they are back", replicas_text(index)));
    }
    Ok(())
}

fn replicas_text(index: &IndexInfo) -> String {
    let ready = format!("{} of {} replicas ready", index.replicas_ready, index.replicas);
    match index.replicas_unreachable {
        0 => ready,
        unreachable => format!("{ready}, {unreachable} did not answer"),
    }
}

pub fn list_text(indexes: &[IndexInfo]) -> String {
    let row = |index: &IndexInfo| {
        let mut replicas = format!("{}/{}", index.replicas_ready, index.replicas);
        if index.replicas_unreachable > 0 {
            replicas += &format!(" ({} unreachable)", index.replicas_unreachable);
        }
        [
            index.keyspace.clone(),
            escaped(Definition::of(index).to_string().as_bytes()),
            if index.is_ready { "ready" } else { "building" }.to_owned(),
            replicas,
            index.rows.to_string(),
            index.rows_indexed.to_string(),
            index.rows_other_type.to_string(),
        ]
    };
    table(["KEYSPACE", "INDEX", "STATE", "REPLICAS", "ROWS", "INDEXED", "OTHER TYPE"], indexes.iter().map(row))
}

pub fn list_json(indexes: &[IndexInfo]) -> Value {
    indexes.iter().map(index_json).collect()
}

fn index_json(index: &IndexInfo) -> Value {
    json!({
        "keyspace": index.keyspace,
        "field": index.field,
        "type": index.kind,
        "ready": index.is_ready,
        "replicas": index.replicas,
        "replicas_ready": index.replicas_ready,
        "replicas_unreachable": index.replicas_unreachable,
        "rows": index.rows,
        "rows_indexed": index.rows_indexed,
        "rows_other_type": index.rows_other_type,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn definition_is_a_field_and_a_type() {
        assert_eq!(Definition::parse("a:b.c:decimal(9, 2)").unwrap().to_string(), "a:b.c:decimal(9,2)");
        assert!(Definition::parse("email").unwrap_err().contains("such as email:text"));
        assert!(Definition::parse("email:string").unwrap_err().contains("use text, i64"));
        assert!([":text", "_key:text", "tags:json"].iter().all(|text| Definition::parse(text).is_err()));
    }
}
