//! Makes the plan of a request, by the rules that every node of the cluster knows.
//!
//! Each shard parses the text itself. A request with bindings is planned by the current rules, and one without by the
//! released rules, which are the only ones until the cluster is finalized. All of this needs the stack of the pool.
//!
//! **Invariant.** A request and its bindings give the same plan on every node.

use super::{QueryFailure, wire};
use kvorum_analytics::{
    LogicalType,
    keyspace::{self, Plan, Profile, parse_schema},
    query::{Bindings, Clauses, Parameter, Statement, Table, described_select},
    result::ResultSet,
    schema::Schema,
};
use kvorum_api::{Feature, Stamp, feature::NotFinalized, live, proto};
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
    let bindings = read_bindings(&wire::bindings(parameters.to_vec(), now, &[], true))?;
    let described = described_select(text);
    let rows = Statement::parse_with(described.as_deref().unwrap_or(text), &[], &bindings)?.evaluate()?;
    Ok(Target::Constant(if described.is_some() { rows.description() } else { rows }))
}

/// The plan of a request for `keyspace`.
pub fn plan(
    request: &proto::ShardQueryRequest,
    keyspace: &str,
    bindings: Option<&live::QueryBindings>,
) -> Result<Plan, QueryFailure> {
    plan_of(statement(request, keyspace, bindings)?, request, bindings)
}

/// As [`plan`]. Without the cluster's `support` for the current rules it uses the released ones, and refuses what
/// only the current ones can answer.
pub(super) fn for_coordinator(
    request: &proto::ShardQueryRequest,
    keyspace: &str,
    bindings: &live::QueryBindings,
    support: Result<(), NotFinalized>,
) -> Result<Parsed, QueryFailure> {
    let current = statement(request, keyspace, Some(bindings));
    let constant = match &current {
        Ok(statement) if !request.statement.is_empty() && statement.reads_no_table() => Some(statement.evaluate()?),
        _ => None,
    };
    let not_finalized = match support {
        Err(not_finalized) if constant.is_none() => not_finalized,
        _ => return Ok(Parsed { plan: plan_of(current?, request, Some(bindings))?, constant }),
    };
    if !bindings.parameters.is_empty() {
        return Err(QueryFailure::Invalid(not_finalized.to_string()));
    }
    if schema(request)?.is_some_and(|schema| schema.has_logical_types()) {
        let refusal = NotFinalized { feature: Feature::LogicalTypes, ..not_finalized };
        return Err(QueryFailure::Invalid(refusal.to_string()));
    }
    let refusal = match (plan(request, keyspace, None), current) {
        (Err(QueryFailure::Invalid(refusal)), Ok(_)) => refusal,
        (Ok(plan), Ok(current)) if current.needs_current_rules() => {
            match plan.bind(&plan.kinds(&Profile::default(), &[])) {
                Ok(_) => return Ok(Parsed { plan, constant }),
                Err(refusal) => refusal.to_string(),
            }
        }
        (plan, _) => return Ok(Parsed { plan: plan?, constant }),
    };
    Err(QueryFailure::Invalid(format!("{refusal}. To run the query as written, {not_finalized}")))
}

/// The field and type of each index whose type this build knows.
pub(super) fn index_types(indexes: &[IndexSpec]) -> Vec<(String, LogicalType)> {
    indexes.iter().filter_map(|index| Some((index.field.clone(), LogicalType::from_word(&index.kind)?))).collect()
}

fn schema(request: &proto::ShardQueryRequest) -> Result<Option<Schema>, QueryFailure> {
    let text = request.rows.as_ref().map_or("", |rows| &rows.schema);
    parse_schema(text).map_err(|error| QueryFailure::Invalid(format!("schema: {error}")))
}

fn plan_of(
    statement: Statement,
    request: &proto::ShardQueryRequest,
    bindings: Option<&live::QueryBindings>,
) -> Result<Plan, QueryFailure> {
    let select = request.rows.as_ref().map_or(&[][..], |rows| &rows.select);
    let indexes = index_types(&wire::indexes(bindings));
    let plan = Plan::with_indexes(statement, select, schema(request)?.as_ref(), &indexes)?;
    Ok(plan.approximate(request.approximate))
}

fn statement(
    request: &proto::ShardQueryRequest,
    keyspace: &str,
    bindings: Option<&live::QueryBindings>,
) -> Result<Statement, QueryFailure> {
    let mut clauses = Clauses::default();
    clauses.aggregates = &request.aggregates;
    clauses.filter = request.rows.as_ref().map_or("", |rows| &rows.filter);
    clauses.group_by = &request.group_by;
    clauses.having = &request.having;
    clauses.order_by = &request.order_by;
    clauses.limit = request.limit;
    let bindings = bindings.map(read_bindings).transpose()?;
    let statement = match (request.statement.as_str(), &bindings) {
        ("", None) => Statement::of_clauses(clauses, Statement::TERMS_MAX)?,
        ("", Some(bindings)) => Statement::of_clauses_with(clauses, Statement::TERMS_MAX, bindings)?,
        _ if clauses != Clauses::default() => {
            let problem = "a statement is a whole query: leave the other clauses empty";
            return Err(QueryFailure::Invalid(problem.to_owned()));
        }
        (text, None) => Statement::parse(text, &request.star_columns)?,
        (text, Some(bindings)) if request.star_columns.is_empty() => {
            Statement::parse_with(text, &keyspace::star_columns(), bindings)?
        }
        (text, Some(bindings)) => Statement::parse_with(text, &request.star_columns, bindings)?,
    };
    if statement.table().is_some_and(|table| *table != Table::Keyspace(keyspace.to_owned())) {
        return Err(QueryFailure::Invalid(format!("FROM must name the keyspace of the request, {keyspace}")));
    }
    Ok(statement)
}

fn read_bindings(message: &live::QueryBindings) -> Result<Bindings, QueryFailure> {
    let mut bindings = Bindings::at(message.now_micros);
    bindings.is_version_5 = !message.is_version_6;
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
