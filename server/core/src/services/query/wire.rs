//! Conversions between query results and their protobuf messages.

use super::{
    QueryFailure,
    access_path::AccessPath,
    coordinator::{AggregateResult, Notices},
    mirror::{MirrorState, MirrorStatus},
    shard::{Job, Payload, ShardOutput, ShardRunner, ShardStats, Task},
};
use crate::frontend::convert::to_proto;
use bytes::Bytes;
use kvorum_analytics::{
    LogicalType, Value, ValueType,
    executor::KernelChoice,
    keyspace::{ColumnType, Profile},
};
use kvorum_api::{
    KeyspaceId, Receipt, Refused, ShardId, Stamp,
    frame::WireReceipt,
    proto::{self, query_value},
};
use kvorum_consensus::replicator::CommitAge;
use prost::Message as _;
use std::time::Duration;

/// Bytes after which a message ends; well below the 4 MiB that gRPC clients accept by default.
const MESSAGE_BYTES: usize = 512 << 10;

pub fn unknown(field: &'static str, value: impl std::fmt::Debug) -> Refused {
    Refused::Malformed { field, problem: format!("is {value:?}, which this build does not know") }
}

pub fn choice(executor: i32) -> Result<KernelChoice, Refused> {
    Ok(match proto::QueryExecutor::try_from(executor).map_err(|_| unknown("executor", executor))? {
        proto::QueryExecutor::Auto => KernelChoice::Auto,
        proto::QueryExecutor::Cuda => KernelChoice::Cuda,
        proto::QueryExecutor::Cpu => KernelChoice::Cpu,
        proto::QueryExecutor::Scalar => KernelChoice::Scalar,
    })
}

/// An empty word is `None`.
pub fn kinds(words: &[String]) -> Result<Vec<Option<ColumnType>>, Refused> {
    let kind = |word: &String| match ColumnType::from_word(word) {
        None if !word.is_empty() => Err(unknown("types", word.chars().take(32).collect::<String>())),
        kind => Ok(kind),
    };
    words.iter().map(kind).collect()
}

/// What a coordinator fixes for a query that starts at `now`.
pub fn bindings(parameters: Vec<proto::QueryParameter>, now: Stamp) -> proto::QueryBindings {
    proto::QueryBindings { parameters, now_micros: now.ms() as i64 * 1_000, is_version_6: true, ..Default::default() }
}

pub fn receipt(receipt: Receipt, keyspace: KeyspaceId) -> proto::Receipt {
    to_proto::receipt(&WireReceipt { keyspace, receipt })
}

fn report(receipt: proto::Receipt, stats: ShardStats) -> proto::ShardReport {
    let source = stats.source().to_owned();
    let micros = stats.elapsed.as_micros() as u64;
    let ShardStats { source_reason, executor, fallbacks, rows, rounds, .. } = stats;
    proto::ShardReport { receipt: Some(receipt), source, source_reason, executor, fallbacks, rows, micros, rounds }
}

/// The summary of a query and its warnings.
pub fn summary(
    notices: &Notices,
    shards: &[(Receipt, ShardStats)],
    keyspace: KeyspaceId,
) -> (proto::QuerySummary, Vec<proto::QueryWarning>) {
    let mismatch = |(column, kind, values): &(String, ValueType, u64)| proto::TypeMismatch {
        column: column.clone(),
        r#type: kind.word().to_owned(),
        values: *values,
    };
    let mismatches: Vec<_> = notices.mismatches.iter().map(mismatch).collect();
    // Each mismatch is among the warnings of the notices already.
    let mut warnings = Vec::new();
    if notices.not_json > 0 {
        let message = format!("malformed objects, whose fields are null as the query asks: {}", notices.not_json);
        warnings.push(proto::QueryWarning { message, values: notices.not_json, ..Default::default() });
    }
    for warning in &notices.warnings {
        warnings.push(proto::QueryWarning {
            message: warning.message.clone(),
            column: warning.column.clone(),
            values: warning.count,
            example: warning.example.clone(),
        });
    }
    let shards = shards.iter().cloned().map(|(it, stats)| report(receipt(it, keyspace), stats)).collect();
    (proto::QuerySummary { shards, not_json: notices.not_json, mismatches, estimates: Vec::new() }, warnings)
}

fn cell(value: &Value, logical: Option<LogicalType>) -> proto::QueryValue {
    use query_value::Kind;
    let kind = match (value, logical) {
        (Value::Missing, _) => return proto::QueryValue::default(),
        (Value::F64(number), _) => Kind::Number(*number),
        (Value::List(values), _) => Kind::List(row(values, &[])),
        (_, Some(decimal @ LogicalType::Decimal { .. })) => Kind::Text(decimal.text(value)),
        (Value::I64(number), _) => Kind::Integer(*number),
        (Value::Wide(number), _) => Kind::WideInteger(number.to_string()),
        (Value::Bool(flag), _) => Kind::Boolean(*flag),
        (Value::Timestamp(micros), _) => Kind::TimestampMicros(*micros),
        (Value::Text(text), _) => Kind::Text(text.to_string()),
    };
    proto::QueryValue { kind: Some(kind) }
}

fn row(values: &[Value], types: &[Option<LogicalType>]) -> proto::QueryRow {
    let cells = values.iter().enumerate().map(|(index, value)| cell(value, types.get(index).copied().flatten()));
    proto::QueryRow { values: cells.collect() }
}

/// The messages of a result, made one at a time, without its scope.
pub fn aggregate_replies(result: &AggregateResult, keyspace: KeyspaceId) -> impl Iterator<Item = proto::SelectReply> {
    let answer = &result.answer;
    let mut columns = answer.names().to_vec();
    let mut column_types: Vec<String> = (0..columns.len()).map(|index| answer.type_word(index)).collect();
    let mut rows = answer.rows().iter();
    let (summary, mut warnings) = summary(&result.notices, &result.shards, keyspace);
    let mut summary = Some(summary);
    std::iter::from_fn(move || {
        summary.as_ref()?;
        let mut reply = proto::SelectReply { column_types: std::mem::take(&mut column_types), ..Default::default() };
        let part = reply.result.insert(proto::AggregateReply::default());
        part.columns = std::mem::take(&mut columns);
        let mut bytes = 0;
        while bytes < MESSAGE_BYTES {
            let Some(next) = rows.next().map(|values| row(values, answer.types())) else {
                part.summary = summary.take();
                reply.warnings = std::mem::take(&mut warnings);
                break;
            };
            bytes += next.encoded_len() + 4;
            part.rows.push(next);
        }
        Some(reply)
    })
}

/// The messages of a shard's output. The output keeps its memory reservation.
pub fn shard_replies(output: &mut ShardOutput, keyspace: KeyspaceId) -> Vec<proto::ShardTaskReply> {
    let mut result = proto::ShardResult {
        report: Some(report(receipt(output.receipt.clone(), keyspace), output.stats.clone())),
        types: output.kinds.iter().map(|kind| kind.word()).collect(),
        ..Default::default()
    };
    let profile = Bytes::from(output.profile.encode());
    let mut partial = Bytes::new();
    match std::mem::take(&mut output.payload) {
        Payload::None => {}
        Payload::Partial(decoded) => partial = decoded.encode().into(),
        Payload::Encoded(bytes) => partial = bytes.into(),
        Payload::Failed(QueryFailure::Limit { message, limit, max }) => {
            result.error = message;
            result.error_limit = limit;
            result.error_limit_max = max;
        }
        Payload::Failed(failure) => result.error = failure.to_string(),
        Payload::Page(entries, after) => (result.entries, result.resume_after) = (entries, after.unwrap_or_default()),
    }
    let mut replies = Vec::new();
    while partial.len() > MESSAGE_BYTES {
        let query = Some(proto::ShardQueryReply { partial: partial.split_to(MESSAGE_BYTES), result: None });
        let shard = Some(proto::ShardTaskOutput { query, ..Default::default() });
        replies.push(proto::ShardTaskReply { shard, profile: Bytes::new() });
    }
    let query = Some(proto::ShardQueryReply { partial, result: Some(result) });
    if output.stats.write_age.is_some() {
        // The coordinator takes the first age as the commit age and the second as the write age.
        for age in [output.stats.commit_age, output.stats.write_age] {
            replies.push(proto::ShardTaskReply { shard: Some(age_reply(age)), profile: Bytes::new() });
        }
    }
    let shard = Some(proto::ShardTaskOutput { query, ..age_reply(output.stats.commit_age) });
    replies.push(proto::ShardTaskReply { shard, profile });
    replies
}

fn age_reply(commit: Option<CommitAge>) -> proto::ShardTaskOutput {
    proto::ShardTaskOutput {
        query: None,
        commit_age_micros: commit.map(|commit| commit.age.as_micros().try_into().unwrap_or(u64::MAX)),
        commit_seen: commit.is_some_and(|commit| commit.is_seen),
    }
}

/// The inverse of [`shard_replies`].
pub fn read_output(
    replies: Vec<proto::ShardTaskReply>,
    shard: ShardId,
    task: &Task,
    runner: &ShardRunner,
) -> Result<ShardOutput, QueryFailure> {
    let malformed = || QueryFailure::ShardUnavailable { shard, why: "its reply is malformed".to_owned() };
    let encoded_profile = replies.iter().map(|reply| &reply.profile).find(|bytes| !bytes.is_empty()).cloned();
    let replies: Vec<proto::ShardTaskOutput> = replies.into_iter().filter_map(|reply| reply.shard).collect();
    let mut ages = replies.iter().filter_map(|reply| {
        Some(CommitAge { age: Duration::from_micros(reply.commit_age_micros?), is_seen: reply.commit_seen })
    });
    let commit_age = ages.next();
    let write_age = ages.next();
    let mut replies: Vec<proto::ShardQueryReply> = replies.into_iter().filter_map(|reply| reply.query).collect();
    let mut memory = runner.memory().reservation();
    runner.reserve(&mut memory, replies.iter().map(|reply| reply.partial.len()).sum())?;
    let result = replies.last_mut().and_then(|reply| reply.result.take()).ok_or_else(malformed)?;
    let report = result.report.ok_or_else(malformed)?;
    let receipt = kvorum_client::query::read_receipt(report.receipt).filter(|receipt| receipt.shard == shard);
    let profile = Profile::decode(&encoded_profile.unwrap_or_default()).ok_or_else(malformed)?;
    let partial = replies.iter().map(|reply| &reply.partial[..]).collect::<Vec<_>>().concat();
    let payload = match task.job {
        Job::Filter { .. } => Payload::Page(result.entries, Some(result.resume_after).filter(|key| !key.is_empty())),
        _ if !result.error_limit.is_empty() => {
            let message = result.error;
            let limit = result.error_limit;
            let max = result.error_limit_max;
            Payload::Failed(QueryFailure::Limit { message, limit, max })
        }
        _ if !result.error.is_empty() => Payload::Failed(QueryFailure::Invalid(result.error)),
        _ if partial.is_empty() => Payload::None,
        _ => Payload::Encoded(partial),
    };
    let stats = ShardStats {
        is_mirror: report.source == "mirror",
        path: AccessPath::from_word(&report.source).unwrap_or_default(),
        source_reason: report.source_reason,
        rows: report.rows,
        executor: report.executor,
        fallbacks: report.fallbacks,
        elapsed: Duration::from_micros(report.micros),
        commit_age,
        write_age,
        rounds: 0,
    };
    let kinds = kinds(&result.types).map_err(|_| malformed())?.into_iter().flatten().collect();
    Ok(ShardOutput { receipt: receipt.ok_or_else(malformed)?, profile, kinds, payload, stats, _memory: memory })
}

pub fn mirror_status(shard: ShardId, status: &MirrorStatus) -> proto::MirrorStatus {
    let (state, detail) = match &status.state {
        MirrorState::Building => ("building", String::new()),
        MirrorState::Ready => ("ready", String::new()),
        MirrorState::OverBudget(_) => ("over_budget", status.state.to_string()),
        MirrorState::Unavailable(_) => ("unavailable", status.state.to_string()),
    };
    let lag_micros = status.behind_since.map_or(0, |since| since.elapsed().as_micros() as u64);
    proto::MirrorStatus {
        shard: shard.0,
        state: state.to_owned(),
        detail,
        rows: status.rows,
        bytes: status.bytes,
        lag_micros,
    }
}
