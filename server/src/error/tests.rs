//! Error mapping: converts domain errors to `frame::Failure`, and those to `tonic::Status`.
//!
//! ```text
//!   error ──▶ Failure ─┬─ stream: a per-call response
//!                      └─ unary: Status
//!   code       what a generic gRPC client understands
//!   message    human-readable text
//!   details    google.rpc.ErrorInfo { domain "kvorum", reason, metadata }, which the Kvorum client acts on:
//!                effect          none | unknown          may the write have happened?
//!                retry           never | elsewhere | later | same_request_id
//!                retry_after_ms  with `later`
//!                limit           the name of the limit that was hit
//!                shard, epoch, leader, leader_address    where they apply
//!                attempts        of a forwarded request: what each node answered, for diagnosis
//!                shard_entry     with stale_epoch: the map's row, a `kv.v1.Shard` in base64
//! ```
//!
//! Every reason is described in `docs/reference/errors.md`.
//!
//! **Invariant.** Every status from a handler carries its effect. A client treats a status without one as effect
//! unknown.

use crate::{access::Denial, frontend::router::RoutingTable};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use kvorum_api::{
    AdminError, Effect, ReadError, Refused, Retry, ShardId, WriteError,
    error::LeaderHint,
    frame::{Failure, FrameDecodeError},
};
use kvorum_consensus::txn::TxnError;
use prost::Message as _;
use std::collections::BTreeMap;
use tonic::{Code, Status};
use tonic_types::{ErrorInfo, StatusExt as _};

/// Domain of every `ErrorInfo`.
pub const DOMAIN: &str = "kvorum";

const RETRY_SOON: Retry = Retry::Later(std::time::Duration::from_millis(100));

/// Error metadata travels in a trailer, which gRPC clients limit to 8 KiB.
const ATTEMPTS_CHARS_MAX: usize = 1_500;

/// Builder of a failure's code, reason and metadata.
struct ErrorDetails {
    code: Code,
    reason: &'static str,
    metadata: BTreeMap<&'static str, String>,
}

impl ErrorDetails {
    fn new(code: Code, reason: &'static str) -> Self {
        ErrorDetails { code, reason, metadata: BTreeMap::new() }
    }

    fn with(mut self, name: &'static str, value: impl ToString) -> Self {
        self.metadata.insert(name, value.to_string());
        self
    }

    fn with_leader(self, leader: Option<&LeaderHint>) -> Self {
        match leader {
            Some(hint) => self.with("leader", hint.node).with("leader_address", &hint.address),
            None => self,
        }
    }

    fn finish(mut self, message: String, effect: Effect, retry: Retry) -> Failure {
        let effect = match effect {
            Effect::None => "none",
            Effect::Unknown => "unknown",
        };
        self.metadata.insert("effect", effect.to_owned());
        let retry_name = match retry {
            Retry::Never => "never",
            Retry::Elsewhere => "elsewhere",
            Retry::Later(delay) => {
                self.metadata.insert("retry_after_ms", delay.as_millis().to_string());
                "later"
            }
            Retry::SameRequestId => "same_request_id",
        };
        self.metadata.insert("retry", retry_name.to_owned());
        Failure {
            code: self.code as i32 as u8,
            reason: self.reason.to_owned(),
            message,
            metadata: self.metadata.into_iter().map(|(name, value)| (name.to_owned(), value)).collect(),
        }
    }
}

/// Converts a failure to the status of a unary call or a whole stream.
#[must_use]
pub fn to_status(failure: Failure) -> Status {
    let metadata = failure.metadata.into_iter().collect();
    let info = ErrorInfo { reason: failure.reason, domain: DOMAIN.to_owned(), metadata };
    let code = Code::from_i32(failure.code.into());
    Status::with_error_details_vec(code, failure.message, vec![info.into()])
}

impl From<Denial> for Failure {
    fn from(denial: Denial) -> Failure {
        let exhausted = |reason, limit, max| {
            ErrorDetails::new(Code::ResourceExhausted, reason).with("limit", limit).with("limit_max", max)
        };
        let (details, retry) = match denial {
            Denial::Unauthenticated(_) => (ErrorDetails::new(Code::Unauthenticated, "UNAUTHENTICATED"), Retry::Never),
            Denial::Forbidden(_) => (ErrorDetails::new(Code::PermissionDenied, "DENIED"), Retry::Never),
            Denial::Quota { limit, max, retry_after, .. } => {
                (exhausted("QUOTA_EXCEEDED", limit, max), Retry::Later(retry_after))
            }
            Denial::Share { limit, max } => (exhausted("OVERLOADED", limit, max), RETRY_SOON),
            Denial::Stale => (ErrorDetails::new(Code::Unavailable, "ACCESS_STALE"), Retry::Elsewhere),
            Denial::Changed => (ErrorDetails::new(Code::Unavailable, "ACCESS_CHANGED"), Retry::Elsewhere),
        };
        details.finish(denial.to_string(), Effect::None, retry)
    }
}

/// The answer to a plaintext call on a port with TLS.
#[must_use]
pub fn tls_required(message: &str) -> Failure {
    ErrorDetails::new(Code::Unauthenticated, "TLS_REQUIRED").finish(message.to_owned(), Effect::None, Retry::Never)
}

impl From<Denial> for Status {
    fn from(denial: Denial) -> Status {
        to_status(denial.into())
    }
}

#[must_use]
#[expect(clippy::needless_pass_by_value, reason = "made for map_err")]
pub fn txn_failure(error: TxnError) -> Failure {
    let (code, reason, retry) = match &error {
        TxnError::Write(error) => return from_write_error(error),
        TxnError::NoLease => (Code::NotFound, "LEASE_NOT_FOUND", Retry::Never),
        TxnError::Conflict => (Code::Aborted, "TXN_CONFLICT", Retry::Never),
        TxnError::Unavailable { effect: Effect::None, .. } => (Code::Unavailable, "TXN_UNAVAILABLE", RETRY_SOON),
        TxnError::Unavailable { .. } => (Code::Unavailable, "TXN_UNAVAILABLE", Retry::SameRequestId),
    };
    ErrorDetails::new(code, reason).finish(error.to_string(), error.effect(), retry)
}

/// Encodes a shard's current routing entry, for a client with a stale epoch.
fn shard_entry(table: &RoutingTable, shard: ShardId) -> Option<String> {
    let route = table.route_to(shard)?;
    Some(BASE64.encode(super::admin::describe::shard(table, route).encode_to_vec()))
}

/// Converts a write error, attaching the shard's routing entry if the client's epoch is stale.
#[must_use]
pub fn write_failure(error: &WriteError, table: Option<&RoutingTable>) -> Failure {
    let mut failure = from_write_error(error);
    if let (WriteError::StaleEpoch { shard, .. }, Some(table)) = (error, table) {
        failure.metadata.extend(shard_entry(table, *shard).map(|entry| ("shard_entry".to_owned(), entry)));
    }
    failure
}

/// Converts a read error, attaching the shard's routing entry if the client's epoch is stale.
#[must_use]
pub fn read_failure(error: &ReadError, table: Option<&RoutingTable>) -> Failure {
    let mut failure = from_read_error(error);
    if let (ReadError::StaleEpoch { shard, .. }, Some(table)) = (error, table) {
        failure.metadata.extend(shard_entry(table, *shard).map(|entry| ("shard_entry".to_owned(), entry)));
    }
    failure
}

/// A forwarded request that failed. The caller cannot use the routing hints of the second hop, so they are left out.
#[must_use]
pub fn forwarded(failure: &kvorum_client::Failure) -> Failure {
    let mut relayed = relay(failure);
    if let Some(attempts) = failure.attempts() {
        relayed.metadata.insert("attempts".to_owned(), attempts.chars().take(ATTEMPTS_CHARS_MAX).collect());
    }
    relayed
}

fn relay(failure: &kvorum_client::Failure) -> Failure {
    let is_redirect = ["NOT_LEADER", "STALE_EPOCH"].contains(&failure.reason.as_str());
    let message = failure.message.clone();
    let effect = failure.effect;
    if let Some((code, metadata)) = failure.details().filter(|_| !is_redirect) {
        let mut relayed = ErrorDetails::new(*code, "").finish(message, effect, failure.retry);
        for (name, value) in metadata.iter().filter(|(name, _)| !name.starts_with("leader")) {
            relayed.metadata.entry(name.clone()).or_insert_with(|| value.clone());
        }
        return Failure { reason: failure.reason.clone(), ..relayed };
    }
    match (effect, &failure.limit) {
        (Effect::Unknown, _) => forward_failed(message),
        (Effect::None, Some(limit)) => ErrorDetails::new(Code::ResourceExhausted, "OVERLOADED")
            .with("limit", limit)
            .finish(message, effect, RETRY_SOON),
        (Effect::None, None) => ErrorDetails::new(Code::Unavailable, "NO_QUORUM").finish(message, effect, RETRY_SOON),
    }
}

fn forward_failed(message: String) -> Failure {
    ErrorDetails::new(Code::Unavailable, "FORWARD_FAILED").finish(message, Effect::Unknown, Retry::SameRequestId)
}

/// A request that could not be forwarded, because the map has no usable address.
#[must_use]
pub fn not_forwarded(error: &kvorum_client::ClientError) -> Failure {
    ErrorDetails::new(Code::Unavailable, "NO_QUORUM").finish(
        format!("not forwarded: {error}"),
        Effect::None,
        RETRY_SOON,
    )
}

/// The failure of a request rejected before it reached a shard.
#[must_use]
pub fn refusal(error: &Refused) -> Failure {
    refused_details(error).finish(error.to_string(), Effect::None, error.retry())
}

#[must_use]
pub fn write_error(error: &WriteError) -> Status {
    to_status(from_write_error(error))
}

/// Reads always have `Effect::None`.
#[must_use]
pub fn read_error(error: &ReadError) -> Status {
    to_status(from_read_error(error))
}

/// The status of a request rejected before it reached a shard.
#[must_use]
pub fn refused(error: &Refused) -> Status {
    to_status(refusal(error))
}

fn refused_details(error: &Refused) -> ErrorDetails {
    match error {
        Refused::Malformed { field, .. } => ErrorDetails::new(Code::InvalidArgument, "MALFORMED").with("field", field),
        Refused::OverLimit { field, limit, max, .. } => {
            let details = ErrorDetails::new(Code::InvalidArgument, "OVER_LIMIT").with("field", field);
            details.with("limit", limit).with("limit_max", max)
        }
        Refused::KeyEmpty => ErrorDetails::new(Code::InvalidArgument, "KEY_EMPTY").with("field", "key"),
        Refused::UnknownKeyspace { .. } => ErrorDetails::new(Code::NotFound, "UNKNOWN_KEYSPACE"),
        Refused::LevelNotOffered { .. } => {
            ErrorDetails::new(Code::InvalidArgument, "LEVEL_NOT_OFFERED").with("field", "level")
        }
        Refused::Overloaded { limit, max } => {
            ErrorDetails::new(Code::ResourceExhausted, "OVERLOADED").with("limit", limit).with("limit_max", max)
        }
        Refused::Draining => ErrorDetails::new(Code::Unavailable, "DRAINING"),
        Refused::StampAhead { max_ms, .. } => {
            let details = ErrorDetails::new(Code::InvalidArgument, "STAMP_AHEAD").with("field", "stamp");
            details.with("limit", "max_clock_offset").with("limit_max", max_ms)
        }
    }
}

fn from_write_error(error: &WriteError) -> Failure {
    let details = match error {
        WriteError::Refused(refused) => refused_details(refused),
        WriteError::NotLeader { shard, leader } => {
            ErrorDetails::new(Code::FailedPrecondition, "NOT_LEADER").with("shard", shard).with_leader(leader.as_ref())
        }
        WriteError::NoQuorum { shard, .. } | WriteError::TooFewReplicas { shard, .. } => {
            ErrorDetails::new(Code::Unavailable, "NO_QUORUM").with("shard", shard)
        }
        WriteError::NotAcknowledged { shard, .. } => {
            ErrorDetails::new(Code::Unavailable, "NOT_ACKNOWLEDGED").with("shard", shard)
        }
        WriteError::DiskFull { .. } => {
            ErrorDetails::new(Code::ResourceExhausted, "DISK_FULL").with("limit", "low_water")
        }
        WriteError::ClockSuspect { .. } => {
            ErrorDetails::new(Code::Unavailable, "CLOCK_SUSPECT").with("limit", "max_clock_offset")
        }
        WriteError::Poisoned { .. } => ErrorDetails::new(Code::Unavailable, "POISONED"),
        WriteError::RequestIdExpired { .. } => ErrorDetails::new(Code::FailedPrecondition, "REQUEST_ID_EXPIRED"),
        WriteError::Installing { shard } => ErrorDetails::new(Code::Unavailable, "INSTALLING").with("shard", shard),
        WriteError::DeadlineExceeded { shard, .. } => {
            ErrorDetails::new(Code::DeadlineExceeded, "DEADLINE_EXCEEDED").with("shard", shard)
        }
        WriteError::StaleEpoch { shard, epoch, .. } => {
            ErrorDetails::new(Code::FailedPrecondition, "STALE_EPOCH").with("shard", shard).with("epoch", epoch)
        }
        WriteError::LeadershipLost { shard, .. } => {
            ErrorDetails::new(Code::Aborted, "LEADERSHIP_LOST").with("shard", shard)
        }
        WriteError::Stopped { shard, .. } => ErrorDetails::new(Code::Unavailable, "STOPPED").with("shard", shard),
    };
    details.finish(error.to_string(), error.effect(), error.retry())
}

fn from_read_error(error: &ReadError) -> Failure {
    let details = match error {
        ReadError::Refused(refused) => refused_details(refused),
        ReadError::NotLeader { shard, leader } => {
            ErrorDetails::new(Code::FailedPrecondition, "NOT_LEADER").with("shard", shard).with_leader(leader.as_ref())
        }
        ReadError::NoQuorum { shard, .. } => ErrorDetails::new(Code::Unavailable, "NO_QUORUM").with("shard", shard),
        ReadError::Installing { shard } => ErrorDetails::new(Code::Unavailable, "INSTALLING").with("shard", shard),
        ReadError::DeadlineExceeded { shard, .. } => {
            ErrorDetails::new(Code::DeadlineExceeded, "DEADLINE_EXCEEDED").with("shard", shard)
        }
        ReadError::ClockSuspect { .. } => {
            ErrorDetails::new(Code::Unavailable, "CLOCK_SUSPECT").with("limit", "max_clock_offset")
        }
        ReadError::StaleEpoch { shard, epoch, .. } => {
            ErrorDetails::new(Code::FailedPrecondition, "STALE_EPOCH").with("shard", shard).with("epoch", epoch)
        }
        ReadError::SessionNotMet { shard, leader, .. } => {
            ErrorDetails::new(Code::FailedPrecondition, "SESSION_NOT_MET")
                .with("shard", shard)
                .with_leader(leader.as_ref())
        }
        ReadError::SessionNotCovered { shard, .. } => {
            ErrorDetails::new(Code::FailedPrecondition, "SESSION_NOT_MET").with("shard", shard)
        }
        ReadError::TooStale { shard, leader, .. } => {
            ErrorDetails::new(Code::FailedPrecondition, "TOO_STALE").with("shard", shard).with_leader(leader.as_ref())
        }
        ReadError::Storage { shard, .. } => ErrorDetails::new(Code::Internal, "STORAGE").with("shard", shard),
        ReadError::Stopped { shard, .. } => ErrorDetails::new(Code::Unavailable, "STOPPED").with("shard", shard),
    };
    details.finish(error.to_string(), Effect::None, error.retry())
}

#[must_use]
pub fn admin_error(error: &AdminError) -> Status {
    let details = match error {
        AdminError::Refused(refused) => refused_details(refused),
        AdminError::Invalid { field, .. } => ErrorDetails::new(Code::InvalidArgument, "INVALID").with("field", field),
        AdminError::Exists { .. } => ErrorDetails::new(Code::AlreadyExists, "EXISTS"),
        AdminError::NotFound { .. } => ErrorDetails::new(Code::NotFound, "NOT_FOUND"),
        AdminError::WrongKey => ErrorDetails::new(Code::PermissionDenied, "WRONG_KEY").with("field", "proof"),
        AdminError::Unavailable { .. } => ErrorDetails::new(Code::Unavailable, "METADATA_UNAVAILABLE"),
    };
    to_status(details.finish(error.to_string(), error.effect(), error.retry()))
}

/// The status of a request that tonic could not decode: invalid protobuf, or over the size limit.
#[must_use]
pub fn undecodable(status: &Status) -> Status {
    let details = match status.code() {
        Code::OutOfRange => ErrorDetails::new(Code::InvalidArgument, "OVER_LIMIT")
            .with("field", "request")
            .with("limit", "request_bytes_max")
            .with("limit_max", super::REQUEST_BYTES_MAX),
        _ => ErrorDetails::new(Code::InvalidArgument, "MALFORMED").with("field", "request"),
    };
    let message = match status.code() {
        Code::OutOfRange => format!("request is over the limit request_bytes_max: {}", status.message()),
        _ => format!("request: not a valid message for this method: {}", status.message()),
    };
    to_status(details.finish(message, Effect::None, Retry::Never))
}

/// The status that ends a stream on a malformed frame. All earlier calls were answered, and no later one was attempted.
#[must_use]
pub fn unreadable_frame(error: &FrameDecodeError) -> Status {
    let details = ErrorDetails::new(Code::InvalidArgument, "MALFORMED").with("field", "frame");
    to_status(details.finish(error.to_string(), Effect::None, Retry::Never))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{LogPosition, Mode, NodeId, ReadLevel, ShardId, Version, WriteAck};
    use std::time::Duration;

    fn info(status: &Status) -> (String, BTreeMap<String, String>) {
        let info = status.get_details_error_info().expect("every status carries an ErrorInfo");
        assert_eq!(info.domain, DOMAIN);
        (info.reason, info.metadata.into_iter().collect())
    }

    #[test]
    fn not_leader_carries_leader_hint() {
        let leader = Some(LeaderHint { node: NodeId(2), address: "127.0.0.1:7102".into() });
        let status = write_error(&WriteError::NotLeader { shard: ShardId(1), leader });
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
            let status = write_error(&error);
            assert_eq!(status.code(), Code::DeadlineExceeded);
            let (_, metadata) = info(&status);
            assert_eq!((metadata["effect"].as_str(), metadata["retry"].as_str()), (effect_name, retry));
        }
    }

    #[test]
    fn limit_errors_carry_limit_name_and_retry_delay() {
        let over = Refused::OverLimit { field: "value", actual: 9, limit: "value_bytes_max", max: 8, fix: "split it" };
        let (reason, metadata) = info(&refused(&over));
        assert_eq!((reason.as_str(), metadata["limit"].as_str()), ("OVER_LIMIT", "value_bytes_max"));
        let busy = read_error(&ReadError::Refused(Refused::Overloaded { limit: "scans_max", max: 1 }));
        assert_eq!(busy.code(), Code::ResourceExhausted);
        let (_, metadata) = info(&busy);
        assert_eq!((metadata["retry"].as_str(), metadata["retry_after_ms"].as_str()), ("later", "50"));
    }

    /// One value of each variant. The exhaustive matches below fail to compile when a variant is added, as a reminder
    /// to list it.
    fn every_refused() -> Vec<Refused> {
        let all = vec![
            Refused::Malformed { field: "f", problem: "p".into() },
            Refused::OverLimit { field: "f", actual: 2, limit: "l", max: 1, fix: "x" },
            Refused::KeyEmpty,
            Refused::UnknownKeyspace { name: "n".into(), known: "k".into() },
            Refused::LevelNotOffered { level: ReadLevel::One, mode: Mode::Cp, offered: "o" },
            Refused::Overloaded { limit: "l", max: 1 },
            Refused::Draining,
            Refused::StampAhead { ahead_ms: 2, max_ms: 1 },
        ];
        for refused in &all {
            match refused {
                Refused::Malformed { .. }
                | Refused::OverLimit { .. }
                | Refused::KeyEmpty
                | Refused::UnknownKeyspace { .. }
                | Refused::LevelNotOffered { .. }
                | Refused::Overloaded { .. }
                | Refused::Draining
                | Refused::StampAhead { .. } => {}
            }
        }
        all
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
            WriteError::NotAcknowledged {
                shard,
                ack,
                durable: 1,
                replicas: 3,
                version: Version::default(),
                why: why(),
            },
            WriteError::DiskFull { why: why() },
            WriteError::ClockSuspect { why: why() },
            WriteError::RequestIdExpired { why: why() },
            WriteError::Installing { shard },
            WriteError::StaleEpoch { shard, epoch: 1, why: why() },
            WriteError::LeadershipLost { shard, why: why() },
        ];
        for effect in [Effect::None, Effect::Unknown] {
            all.push(WriteError::Poisoned { why: why(), effect });
            all.push(WriteError::DeadlineExceeded { shard, deadline, effect });
            all.push(WriteError::Stopped { shard, why: why(), effect });
        }
        for error in &all {
            match error {
                WriteError::Refused(_)
                | WriteError::NotLeader { .. }
                | WriteError::NoQuorum { .. }
                | WriteError::TooFewReplicas { .. }
                | WriteError::NotAcknowledged { .. }
                | WriteError::DiskFull { .. }
                | WriteError::ClockSuspect { .. }
                | WriteError::Poisoned { .. }
                | WriteError::RequestIdExpired { .. }
                | WriteError::Installing { .. }
                | WriteError::StaleEpoch { .. }
                | WriteError::DeadlineExceeded { .. }
                | WriteError::LeadershipLost { .. }
                | WriteError::Stopped { .. } => {}
            }
        }
        all
    }

    fn every_read_error() -> Vec<ReadError> {
        let shard = ShardId(1);
        let why = || "w".to_owned();
        let bound = Duration::from_secs(1);
        let at = LogPosition::default();
        let wanted = LogPosition::default();
        let all = vec![
            ReadError::NotLeader { shard, leader: None },
            ReadError::NoQuorum { shard, why: why() },
            ReadError::Installing { shard },
            ReadError::DeadlineExceeded { shard, deadline: bound },
            ReadError::ClockSuspect { why: why() },
            ReadError::StaleEpoch { shard, epoch: 1, why: why() },
            ReadError::SessionNotMet { shard, at, wanted, leader: None },
            ReadError::SessionNotCovered { shard, why: why() },
            ReadError::TooStale { shard, bound, why: why(), leader: None },
            ReadError::Storage { shard, why: why() },
            ReadError::Stopped { shard, why: why() },
        ];
        for error in &all {
            match error {
                ReadError::Refused(_)
                | ReadError::NotLeader { .. }
                | ReadError::NoQuorum { .. }
                | ReadError::Installing { .. }
                | ReadError::DeadlineExceeded { .. }
                | ReadError::ClockSuspect { .. }
                | ReadError::StaleEpoch { .. }
                | ReadError::SessionNotMet { .. }
                | ReadError::SessionNotCovered { .. }
                | ReadError::TooStale { .. }
                | ReadError::Storage { .. }
                | ReadError::Stopped { .. } => {}
            }
        }
        all
    }

    fn every_admin_error() -> Vec<AdminError> {
        let all = vec![
            AdminError::Invalid { field: "f", problem: "p".into() },
            AdminError::Exists { what: "w".into() },
            AdminError::NotFound { what: "w".into() },
            AdminError::WrongKey,
            AdminError::Unavailable { why: "w".into(), effect: Effect::None },
            AdminError::Unavailable { why: "w".into(), effect: Effect::Unknown },
        ];
        for error in &all {
            match error {
                AdminError::Refused(_)
                | AdminError::Invalid { .. }
                | AdminError::Exists { .. }
                | AdminError::NotFound { .. }
                | AdminError::WrongKey
                | AdminError::Unavailable { .. } => {}
            }
        }
        all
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
        const DOCUMENT: &str = include_str!("../../../docs/reference/errors.md");
        let rows: BTreeMap<String, Vec<String>> = DOCUMENT
            .lines()
            .take_while(|line| *line != "## HTTP")
            .filter(|line| line.starts_with("| `"))
            .map(|line| {
                let cells: Vec<String> = line.split('|').map(|cell| cell.trim().replace('`', "")).collect();
                (cells[1].clone(), cells[2..].to_vec())
            })
            .collect();
        let statuses = every_refused().iter().map(refused).collect::<Vec<_>>();
        let statuses = statuses.into_iter().chain(every_write_error().iter().map(write_error).collect::<Vec<_>>());
        let statuses = statuses.chain(every_read_error().iter().map(read_error).collect::<Vec<_>>());
        let statuses = statuses.chain(every_admin_error().iter().map(admin_error).collect::<Vec<_>>());
        let mut seen = std::collections::BTreeSet::new();
        let denials = [
            Denial::Unauthenticated(String::new()),
            Denial::Forbidden(String::new()),
            Denial::Quota { why: String::new(), limit: "bytes_max", max: 1, retry_after: std::time::Duration::ZERO },
            Denial::Stale,
            Denial::Changed,
        ];
        let unavailable = |effect| TxnError::Unavailable { why: String::new(), effect };
        let txn = [TxnError::NoLease, TxnError::Conflict, unavailable(Effect::None), unavailable(Effect::Unknown)];
        let others = [forward_failed(String::new()), tls_required("")].into_iter().chain(txn.map(txn_failure));
        for status in statuses.chain(denials.map(Status::from)).chain(others.map(to_status)) {
            let (reason, metadata) = info(&status);
            let row =
                rows.get(&reason).unwrap_or_else(|| panic!("docs/reference/errors.md does not describe {reason}"));
            assert_eq!(row[0], code_name(status.code()), "code of {reason}");
            assert!(row[1].contains(&metadata["effect"]), "effect {} of {reason}", metadata["effect"]);
            assert!(row[2].contains(&metadata["retry"]), "retry {} of {reason}", metadata["retry"]);
            seen.insert(reason);
        }
        let described: std::collections::BTreeSet<String> = rows.into_keys().collect();
        assert_eq!(described, seen, "the document lists exactly the existing reasons");
    }
}
