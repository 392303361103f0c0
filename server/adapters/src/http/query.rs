//! SQL queries. The whole result is collected first, so that a late error still gets its status.

use super::{
    body::{self, Response},
    json::{self, ArrayText},
    problem::Problem,
    receipt,
    request::Request,
};
use futures::TryStreamExt as _;
use hyper::{HeaderMap, StatusCode};
use kvorum_analytics::{LogicalType, result::text_of, value::Value as Cell};
use kvorum_api::proto::{self, query_value::Kind};
use kvorum_server_core::services::query::SqlRequest;
use serde_json::{Value, json};

const RESULT_BYTES_MAX: usize = 16 << 20;

/// What JSON has no exact number for is a string, as in the output of `kvctl`.
fn cell(value: proto::QueryValue, logical: Option<LogicalType>) -> Value {
    let Some(kind) = value.kind else { return Value::Null };
    match (kind, logical.filter(|logical| !logical.is_physical())) {
        (Kind::Integer(number), Some(logical)) => logical.json(&Cell::I64(number)),
        (Kind::TimestampMicros(micros), Some(logical)) => logical.json(&Cell::Timestamp(micros)),
        (Kind::Text(text), Some(logical)) => match logical.parse(&text) {
            Some(stored) => logical.json(&stored),
            None => text.into(),
        },
        (Kind::Integer(number), _) => number.into(),
        (Kind::Number(number), _) if number.is_finite() => number.into(),
        (Kind::Number(number), _) => text_of(&Cell::F64(number)).into(),
        (Kind::Boolean(flag), _) => flag.into(),
        (Kind::TimestampMicros(micros), _) => text_of(&Cell::Timestamp(micros)).into(),
        (Kind::Text(text) | Kind::WideInteger(text), _) => text.into(),
        (Kind::List(list), _) => row(list, &[]),
    }
}

fn row(row: proto::QueryRow, types: &[Option<LogicalType>]) -> Value {
    row.values.into_iter().enumerate().map(|(index, value)| cell(value, types.get(index).copied().flatten())).collect()
}

fn parameters(value: Value) -> Result<Vec<proto::QueryParameter>, String> {
    let parameter = |name: String, value: Value| proto::QueryParameter { name, json: value.to_string() };
    match value {
        Value::Array(values) => Ok(values.into_iter().map(|value| parameter(String::new(), value)).collect()),
        Value::Object(members) if !members.contains_key("") => {
            Ok(members.into_iter().map(|(name, value)| parameter(name, value)).collect())
        }
        _ => Err("write an array of values for ? and $1, or an object with a member for each $name".to_owned()),
    }
}

fn warning(warning: proto::QueryWarning) -> Value {
    let proto::QueryWarning { message, column, values, example } = warning;
    json!({ "message": message, "column": column, "values": values, "example": example })
}

pub async fn run(request: &Request<'_>) -> Result<Response, Problem> {
    let mut document = json::parse(&request.body)?;
    let query = SqlRequest {
        header: request.header()?,
        level: request.level()?,
        at: request.at()?,
        statement: document.require("sql", json::string)?,
        schema: document.take("schema", json::string)?.unwrap_or_default(),
        parameters: document.take("parameters", parameters)?.unwrap_or_default(),
        star_columns: if document.flag("star_fields")? { Vec::new() } else { vec!["_key".into(), "_value".into()] },
        per_shard: document.flag("per_shard")?,
    };
    document.finish()?;
    if query.statement.is_empty() {
        return Err(Problem::malformed("sql", "is empty: write a SELECT"));
    }
    let mut replies = request.server.context.queries.sql(&request.caller, query)?;
    let mut columns = Vec::new();
    let mut column_types: Vec<String> = Vec::new();
    let mut warnings = Vec::new();
    let mut rows = ArrayText::default();
    let mut summary = proto::QuerySummary::default();
    let mut scope = proto::Scope::default();
    while let Some(reply) = replies.try_next().await? {
        scope = reply.scope.unwrap_or(scope);
        column_types.extend(reply.column_types);
        warnings.extend(reply.warnings.into_iter().map(warning));
        let types: Vec<_> = column_types.iter().map(|word| LogicalType::from_word(word)).collect();
        let reply = reply.result.unwrap_or_default();
        columns.extend(reply.columns);
        summary = reply.summary.unwrap_or(summary);
        for values in reply.rows {
            rows.push(&row(values, &types));
        }
        if rows.bytes() > RESULT_BYTES_MAX {
            let detail = format!("the result has more than {RESULT_BYTES_MAX} bytes: add a LIMIT, or select less");
            return Err(Problem::over_limit(
                StatusCode::UNPROCESSABLE_ENTITY,
                "result_bytes_max",
                RESULT_BYTES_MAX,
                detail,
            ));
        }
    }
    let receipts: Vec<_> = summary.shards.into_iter().filter_map(|shard| shard.receipt).collect();
    let receipts = receipt::of_shards(request, &receipts);
    let mismatched: Value = summary.mismatches.into_iter().map(|it| (it.column, it.values)).collect();
    let rest = json!({
        "columns": columns, "not_json": summary.not_json, "mismatched": mismatched,
        "receipts": receipts, "scope": receipt::scope(&scope), "column_types": column_types, "warnings": warnings,
    });
    Ok(body::response(body::JSON, rows.into_member("rows", &rest), HeaderMap::new()))
}
