//! Conversions between query results and their protobuf messages.

use super::{
    QueryFailure,
    coordinator::{AggregateResult, UnreadableValues},
    mirror::{MirrorState, MirrorStatus},
    shard::{Job, Payload, ShardOutput, ShardRunner, ShardStats, Task},
};
use crate::frontend::convert::to_proto;
use bytes::Bytes;
use kvorum_analytics::{
    Value, ValueType,
    executor::KernelChoice,
    keyspace::{Profile, TypeCounts},
};
use kvorum_api::{
    KeyspaceId, Receipt, Refused, ShardId,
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
pub fn kinds(words: &[String]) -> Result<Vec<Option<ValueType>>, Refused> {
    let kind = |word: &String| match ValueType::ALL.into_iter().find(|kind| kind.word() == word) {
        None if !word.is_empty() => Err(unknown("types", word.chars().take(32).collect::<String>())),
        kind => Ok(kind),
    };
    words.iter().map(kind).collect()
}

pub fn receipt(receipt: Receipt, keyspace: KeyspaceId) -> proto::Receipt {
    to_proto::receipt(&WireReceipt { keyspace, receipt })
}

fn report(receipt: proto::Receipt, stats: ShardStats, rows: u64) -> proto::ShardReport {
    let source = stats.source().to_owned();
    let micros = stats.elapsed.as_micros() as u64;
    let ShardStats { source_reason, executor, fallbacks, rounds, .. } = stats;
    proto::ShardReport { receipt: Some(receipt), source, source_reason, executor, fallbacks, rows, micros, rounds }
}

pub fn summary(skipped: &UnreadableValues) -> proto::QuerySummary {
    let mismatch = |(column, kind, values): &(String, ValueType, u64)| proto::TypeMismatch {
        column: column.clone(),
        r#type: kind.word().to_owned(),
        values: *values,
    };
    let mismatches = skipped.mismatches.iter().map(mismatch).collect();
    proto::QuerySummary { shards: Vec::new(), not_json: skipped.not_json, mismatches, estimates: Vec::new() }
}

fn row(values: &[Value]) -> proto::QueryRow {
    let kind = |value: &Value| {
        Some(match value {
            Value::I64(number) => query_value::Kind::Integer(*number),
            Value::Wide(number) => query_value::Kind::WideInteger(number.to_string()),
            Value::F64(number) => query_value::Kind::Number(*number),
            Value::Bool(flag) => query_value::Kind::Boolean(*flag),
            Value::Timestamp(micros) => query_value::Kind::TimestampMicros(*micros),
            Value::Text(text) => query_value::Kind::Text(text.to_string()),
            Value::List(values) => query_value::Kind::List(row(values)),
            Value::Missing => return None,
        })
    };
    proto::QueryRow { values: values.iter().map(|value| proto::QueryValue { kind: kind(value) }).collect() }
}

/// The messages of a result, made one at a time.
pub fn aggregate_replies(
    result: &AggregateResult,
    keyspace: KeyspaceId,
) -> impl Iterator<Item = proto::AggregateReply> {
    let mut columns = result.answer.names().to_vec();
    let mut rows = result.answer.rows().iter();
    let shards = result.shards.iter().cloned().map(|(it, stats, rows)| report(receipt(it, keyspace), stats, rows));
    let estimates = result.estimates.clone();
    let mut summary = Some(proto::QuerySummary { shards: shards.collect(), estimates, ..summary(&result.skipped) });
    std::iter::from_fn(move || {
        summary.as_ref()?;
        let mut reply = proto::AggregateReply { columns: std::mem::take(&mut columns), ..Default::default() };
        let mut bytes = 0;
        while bytes < MESSAGE_BYTES {
            let Some(next) = rows.next().map(|values| row(values)) else {
                reply.summary = summary.take();
                break;
            };
            bytes += next.encoded_len() + 4;
            reply.rows.push(next);
        }
        Some(reply)
    })
}

/// The messages of a shard's output. The output keeps its memory reservation.
pub fn shard_replies(output: &mut ShardOutput, keyspace: KeyspaceId) -> Vec<proto::ShardQueryAtReply> {
    let profile = &output.profile;
    let mut result = proto::ShardResult {
        report: Some(report(receipt(output.receipt.clone(), keyspace), output.stats.clone(), profile.rows)),
        types: output.kinds.iter().map(|kind| kind.word().to_owned()).collect(),
        type_counts: profile.columns.iter().flat_map(|counts| counts.to_array()).collect(),
        field_names: profile.names.iter().cloned().collect(),
        not_json: profile.not_json,
        ..Default::default()
    };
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
        replies.push(proto::ShardQueryAtReply { query, ..Default::default() });
    }
    let query = Some(proto::ShardQueryReply { partial, result: Some(result) });
    let commit = output.stats.commit_age;
    let commit_age_micros = commit.map(|commit| commit.age.as_micros().try_into().unwrap_or(u64::MAX));
    let commit_seen = commit.is_some_and(|commit| commit.is_seen);
    replies.push(proto::ShardQueryAtReply { query, commit_age_micros, commit_seen });
    replies
}

/// The inverse of [`shard_replies`].
pub fn read_output(
    replies: Vec<proto::ShardQueryAtReply>,
    shard: ShardId,
    task: &Task,
    runner: &ShardRunner,
) -> Result<ShardOutput, QueryFailure> {
    let malformed = || QueryFailure::ShardUnavailable { shard, why: "its reply is malformed".to_owned() };
    let commit_age = replies.iter().find_map(|reply| {
        Some(CommitAge { age: Duration::from_micros(reply.commit_age_micros?), is_seen: reply.commit_seen })
    });
    let mut replies: Vec<proto::ShardQueryReply> = replies.into_iter().filter_map(|reply| reply.query).collect();
    let mut memory = runner.memory().reservation();
    runner.reserve(&mut memory, replies.iter().map(|reply| reply.partial.len()).sum())?;
    let result = replies.last_mut().and_then(|reply| reply.result.take()).ok_or_else(malformed)?;
    let report = result.report.ok_or_else(malformed)?;
    let receipt = kvorum_client::query::read_receipt(report.receipt).filter(|receipt| receipt.shard == shard);
    let mut profile = Profile::default();
    profile.rows = report.rows;
    profile.not_json = result.not_json;
    profile.columns = result.type_counts.as_chunks().0.iter().copied().map(TypeCounts::from_array).collect();
    profile.names = result.field_names.into_iter().collect();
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
        source_reason: report.source_reason,
        executor: report.executor,
        fallbacks: report.fallbacks,
        elapsed: Duration::from_micros(report.micros),
        commit_age,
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
