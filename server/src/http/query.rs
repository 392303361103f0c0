//! SQL queries. The whole result is collected first, so that a late error still gets its status.

use super::{
    body::{self, Response},
    json::{self, ArrayText},
    problem::Problem,
    receipt,
    request::Request,
};
use crate::services::query::SqlRequest;
use futures::TryStreamExt as _;
use hyper::StatusCode;
use kvorum_analytics::{result::text_of, value::Value as Cell};
use kvorum_api::proto::{self, query_value::Kind};
use serde_json::{Value, json};

const RESULT_BYTES_MAX: usize = 16 << 20;

/// What JSON has no exact number for is a string, as in the output of `kvctl`.
fn row(row: proto::QueryRow) -> Value {
    let cell = |value: proto::QueryValue| match value.kind {
        None => Value::Null,
        Some(Kind::Integer(number)) => number.into(),
        Some(Kind::Number(number)) if number.is_finite() => number.into(),
        Some(Kind::Number(number)) => text_of(&Cell::F64(number)).into(),
        Some(Kind::Boolean(flag)) => flag.into(),
        Some(Kind::TimestampMicros(micros)) => text_of(&Cell::Timestamp(micros)).into(),
        Some(Kind::Text(text) | Kind::WideInteger(text)) => text.into(),
        Some(Kind::List(list)) => self::row(list),
    };
    row.values.into_iter().map(cell).collect()
}

pub async fn run(request: &Request<'_>) -> Result<Response, Problem> {
    let mut document = json::parse(&request.body)?;
    let session = request.session()?;
    let query = SqlRequest {
        header: request.header(&session)?,
        level: request.level(&session)?,
        at: request.at()?,
        statement: document.require("sql", json::string)?,
        schema: document.take("schema", json::string)?.unwrap_or_default(),
        star_columns: vec!["_key".to_owned(), "_value".to_owned()],
    };
    document.finish()?;
    if query.statement.is_empty() {
        return Err(Problem::malformed("sql", "is empty: write a SELECT"));
    }
    let mut replies = request.server.context.queries.sql(&request.caller, query)?;
    let mut columns = Vec::new();
    let mut rows = ArrayText::default();
    let mut summary = proto::QuerySummary::default();
    let mut scope = proto::ReadScope::default();
    while let Some(reply) = replies.try_next().await? {
        scope = reply.scope.unwrap_or(scope);
        let reply = reply.aggregate.unwrap_or_default();
        columns.extend(reply.columns);
        summary = reply.summary.unwrap_or(summary);
        for values in reply.rows {
            rows.push(&row(values));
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
    let (receipts, headers) = receipt::of_shards(request, session, &receipts);
    let mismatched: Value = summary.mismatches.into_iter().map(|it| (it.column, it.values)).collect();
    let rest = json!({
        "columns": columns, "not_json": summary.not_json, "mismatched": mismatched, "estimates": summary.estimates,
        "receipts": receipts, "scope": receipt::scope(&scope),
    });
    Ok(body::response(body::JSON, rows.into_member("rows", &rest), headers))
}
