//! Makes the plan of a request.
//!
//! Each shard parses the text itself, with the bindings that the coordinator has fixed. All of this needs the stack of
//! the pool.
//!
//! **Invariant.** A request and its bindings give the same plan on every node.

use super::{QueryFailure, rolling_upgrade, wire};
use kvorum_analytics::{
    LogicalType,
    keyspace::{self, Plan, parse_schema},
    query::{Bindings, Clauses, Parameter, Statement, Table, described_select},
    result::ResultSet,
    schema::Schema,
};
use kvorum_api::{Stamp, proto};
use kvorum_storage::index::IndexSpec;

/// What a coordinator makes of a request.
pub(super) struct Parsed {
    pub plan: Plan,
    /// The result of a statement that reads no rows.
    pub constant: Option<ResultSet>,
}

/// What a statement reads.
pub enum Target {
    Keyspace(String),
    /// No rows; this is its result.
    Constant(ResultSet),
}

/// The target of a statement whose request names no keyspace.
pub fn target(text: &str, parameters: &[proto::QueryParameter], now: Stamp) -> Result<Target, QueryFailure> {
    let outline = Statement::outline(text)?;
    if let Some(Table::Keyspace(name)) = outline.table {
        return Ok(Target::Keyspace(name));
    }
    if !outline.reads_no_table {
        let problem = "FROM must name a keyspace, without a schema before it; for a file, use `kvctl query` or DuckDB";
        return Err(QueryFailure::Invalid(problem.to_owned()));
    }
    let bindings = read_bindings(&wire::bindings(parameters.to_vec(), now))?;
    let described = described_select(text);
    let rows = Statement::parse(described.as_deref().unwrap_or(text), &[], &bindings)?.evaluate()?;
    Ok(Target::Constant(if described.is_some() { rows.description() } else { rows }))
}

/// The plan of a request for `keyspace`.
pub fn plan(
    request: &proto::ShardQueryRequest,
    keyspace: &str,
    bindings: &proto::QueryBindings,
) -> Result<Plan, QueryFailure> {
    plan_of(statement(request, keyspace, bindings)?, request, bindings)
}

/// As [`plan`], and computes the result of a statement that reads no rows.
pub(super) fn for_coordinator(
    request: &proto::ShardQueryRequest,
    keyspace: &str,
    bindings: &proto::QueryBindings,
) -> Result<Parsed, QueryFailure> {
    let statement = statement(request, keyspace, bindings)?;
    let constant = if statement.reads_no_table() { Some(statement.evaluate()?) } else { None };
    Ok(Parsed { plan: plan_of(statement, request, bindings)?, constant })
}

/// The field and type of each index whose type this build knows.
pub(super) fn index_types(indexes: &[IndexSpec]) -> Vec<(String, LogicalType)> {
    indexes.iter().filter_map(|index| Some((index.field.clone(), LogicalType::from_word(&index.kind)?))).collect()
}

fn schema(request: &proto::ShardQueryRequest) -> Result<Option<Schema>, QueryFailure> {
    let text = request.rows.as_ref().map_or("", |rows| &rows.schema);
    parse_schema(text).map_err(|error| QueryFailure::Invalid(format!("schema: {error}")))
}

/// The columns of the request's schema.
pub(super) fn declared_names(request: &proto::ShardQueryRequest) -> Result<Vec<String>, QueryFailure> {
    Ok(schema(request)?.iter().flat_map(Schema::fields).map(|field| field.name.clone()).collect())
}

fn plan_of(
    statement: Statement,
    request: &proto::ShardQueryRequest,
    bindings: &proto::QueryBindings,
) -> Result<Plan, QueryFailure> {
    let select = request.rows.as_ref().map_or(&[][..], |rows| &rows.select);
    rolling_upgrade::refuse_estimates(request)?;
    let schema = rolling_upgrade::with_index_types(schema(request)?, bindings);
    Ok(Plan::new(statement, select, schema.as_ref())?)
}

fn statement(
    request: &proto::ShardQueryRequest,
    keyspace: &str,
    bindings: &proto::QueryBindings,
) -> Result<Statement, QueryFailure> {
    let mut clauses = Clauses::default();
    clauses.aggregates = &request.aggregates;
    clauses.filter = request.rows.as_ref().map_or("", |rows| &rows.filter);
    clauses.group_by = &request.group_by;
    clauses.having = &request.having;
    clauses.order_by = &request.order_by;
    clauses.limit = request.limit;
    let bindings = read_bindings(bindings)?;
    let statement = match request.statement.as_str() {
        "" => Statement::of_clauses(clauses, Statement::TERMS_MAX, &bindings)?,
        _ if clauses != Clauses::default() => {
            let problem = "a statement is a whole query: leave the other clauses empty";
            return Err(QueryFailure::Invalid(problem.to_owned()));
        }
        text if request.star_columns.is_empty() => Statement::parse(text, &keyspace::star_columns(), &bindings)?,
        text => Statement::parse(text, &request.star_columns, &bindings)?,
    };
    if statement.table().is_some_and(|table| *table != Table::Keyspace(keyspace.to_owned())) {
        return Err(QueryFailure::Invalid(format!("FROM must name the keyspace of the request, {keyspace}")));
    }
    Ok(statement)
}

fn read_bindings(message: &proto::QueryBindings) -> Result<Bindings, QueryFailure> {
    // The sender would merge this node's partial result with those of a different plan.
    if !message.is_version_6 {
        let problem = "the query was planned below feature version 6: run it again on an upgraded node";
        return Err(QueryFailure::Invalid(problem.to_owned()));
    }
    let mut bindings = Bindings::at(message.now_micros);
    for (index, parameter) in message.parameters.iter().enumerate() {
        let invalid = |problem: String| QueryFailure::Invalid(format!("parameter {}: {problem}", index + 1));
        let json = serde_json::from_str(&parameter.json).map_err(|error| invalid(format!("not JSON: {error}")))?;
        let value = Parameter::from_json(&json)?;
        if parameter.name.is_empty() {
            bindings.positional.push(value);
        } else if bindings.named.insert(parameter.name.clone(), value).is_some() {
            return Err(invalid("an earlier one has the same name: give each name one value".to_owned()));
        }
    }
    Ok(bindings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_that_was_planned_below_version_6_is_refused() {
        let request = proto::ShardQueryRequest { aggregates: "sum(n)".to_owned(), ..Default::default() };
        let refusal = plan(&request, "shop", &proto::QueryBindings::default()).unwrap_err();
        assert!(refusal.to_string().contains("below feature version 6"), "{refusal}");
        assert!(plan(&request, "shop", &wire::bindings(Vec::new(), Stamp::default())).is_ok());
    }

    #[test]
    fn task_of_the_last_release_gets_its_plan_or_is_refused() {
        let request = proto::ShardQueryRequest { aggregates: "sum(n)".to_owned(), ..Default::default() };
        let mut bindings = wire::bindings(Vec::new(), Stamp::default());
        bindings.indexes.push(proto::IndexedField {
            index: 1,
            field: "n".to_owned(),
            r#type: "decimal(9,2)".to_owned(),
        });
        let types = plan(&request, "shop", &bindings).unwrap().types(&keyspace::Profile::default(), &[]);
        assert_eq!(types[0].word(), "decimal(9,2)");
        let estimated = proto::ShardQueryRequest { approximate: true, ..request };
        assert!(plan(&estimated, "shop", &bindings).unwrap_err().to_string().contains("approx_count_distinct"));
    }
}
