//! What the tests of this module run a query with: a coordinator and its shards, without a cluster.

use super::*;
use crate::{
    LogicalType,
    aggregate::{Merger, Partial},
    executor::{Executor, KernelChoice},
    kernel::Cpu,
    limits::Limits,
    query::{Bindings, Statement},
    result::ResultSet,
};
use std::{fmt::Display, sync::Arc, time::Duration};

/// A result in plain text.
#[derive(Debug, PartialEq, Eq)]
pub struct Outcome {
    pub names: String,
    pub types: String,
    /// As in `a,b; c,d`.
    pub rows: String,
    pub warnings: Vec<String>,
}

impl Outcome {
    pub fn new(result: &ResultSet, warnings: Vec<String>) -> Outcome {
        let types: Vec<String> = result.types().iter().map(|it| it.map_or("?".to_owned(), LogicalType::word)).collect();
        let line = |row: &Vec<_>| {
            row.iter().enumerate().map(|(index, it)| result.text(index, it)).collect::<Vec<_>>().join(",")
        };
        let rows = result.rows().iter().map(line).collect::<Vec<_>>().join("; ");
        Outcome { names: result.names().join(","), types: types.join(","), rows, warnings }
    }
}

pub fn statement(sql: &str) -> Statement {
    Statement::parse(sql, &star_columns(), &Bindings::default()).unwrap()
}

pub fn key(row: usize) -> Vec<u8> {
    format!("k{row:04}").into_bytes()
}

pub fn sample_of(rows: impl IntoIterator<Item = (RowKind, impl AsRef<str>)>) -> Arc<Sample> {
    let mut sample = Sample::default();
    for (row, (kind, value)) in rows.into_iter().enumerate() {
        sample.push(&key(row), value.as_ref().as_bytes(), kind);
    }
    Arc::new(sample)
}

pub fn plan(sql: &str, schema: &str, sample: &Arc<Sample>) -> Plan {
    let mut plan = Plan::new(statement(sql), &[], parse_schema(schema).unwrap().as_ref()).unwrap();
    if plan.needs_sample() {
        plan.set_sample(sample.clone());
    }
    plan
}

pub fn cpu() -> Executor {
    Executor::new(Cpu::new(1), Err("the test has no GPU".to_owned()))
}

pub fn answer(plan: &Plan, shards: &[View]) -> Result<Outcome, String> {
    answer_with(plan, shards, &cpu(), KernelChoice::Cpu)
}

pub fn answer_with(plan: &Plan, shards: &[View], executor: &Executor, choice: KernelChoice) -> Result<Outcome, String> {
    fn text(error: impl Display) -> String {
        error.to_string()
    }
    let mut profile = Profile::default();
    for view in shards {
        profile.add(&Profile::decode(&view.profile().encode()).unwrap());
    }
    let types = plan.resolve_types(&profile).map_err(text)?;
    assert!(types.iter().all(|it| ColumnType::from_word(&it.word()) == Some(*it)));
    let bound = plan.bind_types(&types).map_err(text)?;
    let warnings = plan.check(&profile, &types).map_err(text)?;
    let limits = Limits::default();
    let mut merger = Merger::default();
    for view in shards.iter().filter(|view| view.profile().rows > 0) {
        let (partial, _) = executor.execute_view(&bound, view, choice, &limits, &|| Duration::ZERO).map_err(text)?;
        merger.push(partial, &limits).unwrap();
    }
    let partial = merger.finish(&limits).unwrap().unwrap_or_else(|| Partial::new(bound.program.query()));
    let (result, of_star) = plan.complete(&bound, bound.program.finish(&partial).map_err(text)?).map_err(text)?;
    Ok(Outcome::new(&result, warnings.iter().chain(&of_star).map(Warning::to_string).collect()))
}
