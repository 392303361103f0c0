//! Tests of errors as gRPC clients see them, and of their reference page.

use kvorum_api::{
    AdminError, Effect, LogPosition, Mode, NodeId, ReadError, ReadLevel, Refused, Retry, ShardId, Version, WriteAck,
    WriteError, error::LeaderHint,
};
use kvorum_consensus::{snapshot::SnapshotError, txn::TxnError};
use kvorum_server_core::{
    access::Denial,
    error::{Error, Reason},
    services::query::QueryFailure,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

fn status_of(error: impl Into<Error>) -> Status {
    error.into().into()
}

fn info(status: &Status) -> (String, BTreeMap<String, String>) {
    let info = status.get_details_error_info().expect("every status carries an ErrorInfo");
    assert_eq!(info.domain, "kvorum");
    (info.reason, info.metadata.into_iter().collect())
}

#[test]
fn not_leader_carries_leader_hint() {
    let leader = Some(LeaderHint { node: NodeId(2), address: "127.0.0.1:7102".into() });
    let status = status_of(WriteError::NotLeader { shard: ShardId(1), leader });
    assert_eq!(status.code(), Code::FailedPrecondition);
    let (reason, metadata) = info(&status);
    assert_eq!(reason, "NOT_LEADER");
    assert_eq!(metadata["effect"], "none");
    assert_eq!(metadata["retry"], "elsewhere");
    assert_eq!(metadata["leader"], "2");
    assert_eq!(metadata["leader_address"], "127.0.0.1:7102");
    assert_eq!(metadata["shard"], "1");
}

#[test]
fn deadline_exceeded_reports_its_effect() {
    for (effect, effect_name, retry) in
        [(Effect::None, "none", "elsewhere"), (Effect::Unknown, "unknown", "same_request_id")]
    {
        let error = WriteError::DeadlineExceeded { shard: ShardId(1), deadline: Duration::from_secs(1), effect };
        let status = status_of(error);
        assert_eq!(status.code(), Code::DeadlineExceeded);
        let (_, metadata) = info(&status);
        assert_eq!((metadata["effect"].as_str(), metadata["retry"].as_str()), (effect_name, retry));
    }
}

#[test]
fn limit_errors_carry_limit_name_and_retry_delay() {
    let over = Refused::OverLimit { field: "value", actual: 9, limit: "value_bytes_max", max: 8, fix: "split it" };
    let (reason, metadata) = info(&status_of(over));
    assert_eq!((reason.as_str(), metadata["limit"].as_str()), ("OVER_LIMIT", "value_bytes_max"));
    let busy = status_of(ReadError::Refused(Refused::Overloaded { limit: "scans_max", max: 1 }));
    assert_eq!(busy.code(), Code::ResourceExhausted);
    let (_, metadata) = info(&busy);
    assert_eq!((metadata["retry"].as_str(), metadata["retry_after_ms"].as_str()), ("later", "50"));
}

/// One value of each variant. The enums are not exhaustive, so only these lists show one that lacks a reason.
fn every_refused() -> Vec<Refused> {
    vec![
        Refused::Malformed { field: "f", problem: "p".into() },
        Refused::OverLimit { field: "f", actual: 2, limit: "l", max: 1, fix: "x" },
        Refused::KeyEmpty,
        Refused::UnknownKeyspace { name: "n".into(), known: "k".into() },
        Refused::LevelNotOffered { level: ReadLevel::One, mode: Mode::Cp, offered: "o" },
        Refused::Overloaded { limit: "l", max: 1 },
        Refused::Draining,
        Refused::StampAhead { ahead_ms: 2, max_ms: 1 },
        Refused::OutOfMemory { shard: ShardId(1) },
        Refused::BacklogFull { shard: ShardId(1) },
        Refused::ReadOnly,
        Refused::WrongType { problem: "p".to_owned() },
    ]
}

fn every_write_error() -> Vec<WriteError> {
    let shard = ShardId(1);
    let why = || "w".to_owned();
    let deadline = Duration::from_secs(1);
    let ack = WriteAck::Quorum;
    let mut all = vec![
        WriteError::NotLeader { shard, leader: None },
        WriteError::NoQuorum { shard, why: why() },
        WriteError::TooFewReplicas { shard, ack, living: 1, replicas: 3 },
        WriteError::NotAcknowledged { shard, ack, durable: 1, replicas: 3, version: Version::default(), why: why() },
        WriteError::DiskFull { why: why() },
        WriteError::ClockSuspect { why: why() },
        WriteError::RequestIdExpired { why: why() },
        WriteError::Installing { shard },
        WriteError::Paused { shard },
        WriteError::StaleEpoch { shard, epoch: 1, why: why() },
        WriteError::LeadershipLost { shard, why: why() },
    ];
    for effect in [Effect::None, Effect::Unknown] {
        all.push(WriteError::Poisoned { why: why(), effect });
        all.push(WriteError::DeadlineExceeded { shard, deadline, effect });
        all.push(WriteError::Stopped { shard, why: why(), effect });
    }
    all
}

fn every_read_error() -> Vec<ReadError> {
    let shard = ShardId(1);
    let why = || "w".to_owned();
    let bound = Duration::from_secs(1);
    let at = LogPosition::default();
    let wanted = LogPosition::default();
    vec![
        ReadError::NotLeader { shard, leader: None },
        ReadError::NoQuorum { shard, why: why() },
        ReadError::Installing { shard },
        ReadError::Paused { shard },
        ReadError::DeadlineExceeded { shard, deadline: bound },
        ReadError::ClockSuspect { why: why() },
        ReadError::StaleEpoch { shard, epoch: 1, why: why() },
        ReadError::SessionNotMet { shard, at, wanted, leader: None },
        ReadError::SessionNotCovered { shard, why: why() },
        ReadError::TooStale { shard, bound, why: why(), leader: None },
        ReadError::Storage { shard, why: why() },
        ReadError::Stopped { shard, why: why() },
    ]
}

fn every_admin_error() -> Vec<AdminError> {
    vec![
        AdminError::Invalid { field: "f", problem: "p".into() },
        AdminError::Exists { what: "w".into() },
        AdminError::NotFound { what: "w".into() },
        AdminError::WrongKey,
        AdminError::Unavailable { why: "w".into(), effect: Effect::None },
        AdminError::Unavailable { why: "w".into(), effect: Effect::Unknown },
    ]
}

/// Spells a code as gRPC does: `InvalidArgument` becomes `INVALID_ARGUMENT`.
fn code_name(code: Code) -> String {
    let mut name = String::new();
    for letter in format!("{code:?}").chars() {
        if letter.is_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.extend(letter.to_uppercase());
    }
    name
}

#[test]
fn every_error_is_documented_with_its_code_effect_and_retry() {
    const DOCUMENT: &str = include_str!("../../../../docs/reference/errors.md");
    let rows: BTreeMap<String, Vec<String>> = DOCUMENT
        .lines()
        .take_while(|line| *line != "## HTTP")
        .filter(|line| line.starts_with("| `"))
        .map(|line| {
            let cells: Vec<String> = line.split('|').map(|cell| cell.trim().replace('`', "")).collect();
            (cells[1].clone(), cells[2..].to_vec())
        })
        .collect();
    let denials = [
        Denial::NoCredentials(""),
        Denial::Unauthenticated(String::new()),
        Denial::Forbidden(String::new()),
        Denial::Quota { why: String::new(), limit: "bytes_max", max: 1, retry_after: Duration::ZERO },
        Denial::Stale,
        Denial::Changed,
    ];
    let unavailable = |effect| TxnError::Unavailable { why: String::new(), effect };
    let txn = [TxnError::NoLease, TxnError::Conflict, unavailable(Effect::None), unavailable(Effect::Unknown)];
    let queries = [
        QueryFailure::Invalid(String::new()),
        QueryFailure::Limit { message: String::new(), limit: String::new(), max: None },
        QueryFailure::ShardUnavailable { shard: ShardId(1), why: String::new() },
        QueryFailure::Deadline(Duration::ZERO),
    ];
    let snapshots = [
        SnapshotError::NotFound { why: String::new() },
        SnapshotError::HistoryUnavailable { why: String::new(), oldest_ms: Some(1) },
        SnapshotError::DiskFull { why: String::new() },
        SnapshotError::Unavailable { why: String::new() },
    ];
    let others = [
        Error::new(Reason::ForwardFailed, "", Retry::SameRequestId).with_unknown_effect(),
        Error::new(Reason::LockBusy, "", Retry::Later(Duration::ZERO)),
        Error::new(Reason::LockNotHeld, "", Retry::Never),
        Error::new(Reason::ValueNotKept, "", Retry::Never),
        Error::new(Reason::TlsRequired, "", Retry::Never),
        Error::new(Reason::ConsumerNotStarted, "", Retry::Never).with_unknown_effect(),
        kvorum_api::consumer::ConsumerError::Lost { name: String::new(), shard: ShardId(1) }.into(),
        kvorum_api::consumer::ConsumerError::KeyspaceDropped { name: String::new() }.into(),
        Error::internal(""),
    ];
    let mut statuses: Vec<Status> = every_refused().into_iter().map(status_of).collect();
    statuses.extend(every_write_error().into_iter().map(status_of));
    statuses.extend(every_read_error().into_iter().map(status_of));
    statuses.extend(every_admin_error().into_iter().map(status_of));
    statuses.extend(denials.map(status_of));
    statuses.extend(txn.map(status_of));
    statuses.extend(queries.map(status_of));
    statuses.extend(snapshots.map(status_of));
    statuses.extend(others.map(status_of));
    let mut seen = BTreeSet::new();
    for status in statuses {
        assert_eq!(info(&Error::from(status.clone()).into()), info(&status), "a status can be read back");
        let (reason, metadata) = info(&status);
        let row = rows.get(&reason).unwrap_or_else(|| panic!("docs/reference/errors.md does not describe {reason}"));
        assert_eq!(row[0], code_name(status.code()), "code of {reason}");
        assert!(row[1].contains(&metadata["effect"]), "effect {} of {reason}", metadata["effect"]);
        assert!(row[2].contains(&metadata["retry"]), "retry {} of {reason}", metadata["retry"]);
        seen.insert(reason);
    }
    let described: BTreeSet<String> = rows.into_keys().collect();
    assert_eq!(described, seen, "the document lists exactly the existing reasons");
    assert_eq!(seen, Reason::KNOWN.iter().map(|reason| reason.as_str().to_owned()).collect());
}
