//! Converts the errors of the libraries, and the answers of other nodes, to [`Error`].

use super::{Cause, Error, RETRY_LATER, RETRY_SOON, Reason};
use kvorum_api::{
    AdminError, Effect, ReadError, Refused, Retry, WriteError, consumer::ConsumerError, error::LeaderHint,
};
use kvorum_client::ClientError;
use kvorum_consensus::{snapshot::SnapshotError, txn::TxnError};

/// Error metadata travels in a trailer, which gRPC clients limit to 8 KiB.
const ATTEMPTS_CHARS_MAX: usize = 1_500;

impl From<Refused> for Error {
    fn from(refused: Refused) -> Self {
        let new = |reason| Error::new(reason, &refused, refused.retry());
        match &refused {
            Refused::Malformed { field, .. } => new(Reason::Malformed).with_detail("field", field),
            Refused::OverLimit { field, limit, max, .. } => {
                new(Reason::OverLimit).with_detail("field", field).with_limit(limit, *max)
            }
            Refused::KeyEmpty => new(Reason::KeyEmpty).with_detail("field", "key"),
            Refused::UnknownKeyspace { .. } => new(Reason::UnknownKeyspace),
            Refused::LevelNotOffered { .. } => new(Reason::LevelNotOffered).with_detail("field", "level"),
            Refused::Overloaded { limit, max } => new(Reason::Overloaded).with_limit(limit, *max),
            Refused::Draining => new(Reason::Draining),
            Refused::StampAhead { max_ms, .. } => {
                new(Reason::StampAhead).with_detail("field", "stamp").with_limit("max_clock_offset", *max_ms)
            }
            Refused::OutOfMemory { .. } => new(Reason::OutOfMemory).with_detail("limit", "max_bytes"),
            Refused::BacklogFull { .. } => new(Reason::BacklogFull).with_detail("limit", "change_bytes_max"),
            Refused::ReadOnly => new(Reason::ReadOnly),
            Refused::WrongType { .. } => new(Reason::WrongType),
            _ => Error::internal(&refused),
        }
    }
}

fn with_leader(error: Error, leader: Option<&LeaderHint>) -> Error {
    match leader {
        Some(hint) => error.with_detail("leader", hint.node).with_detail("leader_address", &hint.address),
        None => error,
    }
}

impl From<WriteError> for Error {
    fn from(error: WriteError) -> Self {
        let new = |reason| Error::new(reason, &error, error.retry()).with_effect(error.effect());
        let of_shard = |reason, shard| new(reason).with_detail("shard", shard);
        match &error {
            WriteError::Refused(refused) => refused.clone().into(),
            WriteError::NotLeader { shard, leader } => with_leader(of_shard(Reason::NotLeader, shard), leader.as_ref()),
            WriteError::NoQuorum { shard, .. } | WriteError::TooFewReplicas { shard, .. } => {
                of_shard(Reason::NoQuorum, shard)
            }
            WriteError::NotAcknowledged { shard, .. } => of_shard(Reason::NotAcknowledged, shard),
            WriteError::DiskFull { .. } => new(Reason::DiskFull).with_detail("limit", "low_water"),
            WriteError::ClockSuspect { .. } => new(Reason::ClockSuspect).with_detail("limit", "max_clock_offset"),
            WriteError::Poisoned { .. } => new(Reason::Poisoned),
            WriteError::RequestIdExpired { .. } => new(Reason::RequestIdExpired),
            WriteError::Installing { shard } => of_shard(Reason::Installing, shard),
            WriteError::DeadlineExceeded { shard, .. } => of_shard(Reason::DeadlineExceeded, shard),
            WriteError::StaleEpoch { shard, epoch, .. } => {
                of_shard(Reason::StaleEpoch, shard).with_detail("epoch", epoch)
            }
            WriteError::LeadershipLost { shard, .. } => of_shard(Reason::LeadershipLost, shard),
            WriteError::Paused { shard } => of_shard(Reason::Stopped, shard).with_cause(Cause::Paused),
            WriteError::Stopped { shard, .. } => of_shard(Reason::Stopped, shard),
            _ => Error::internal(&error),
        }
    }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        let new = |reason| Error::new(reason, &error, error.retry());
        let of_shard = |reason, shard| new(reason).with_detail("shard", shard);
        match &error {
            ReadError::Refused(refused) => refused.clone().into(),
            ReadError::NotLeader { shard, leader } => with_leader(of_shard(Reason::NotLeader, shard), leader.as_ref()),
            ReadError::NoQuorum { shard, .. } => of_shard(Reason::NoQuorum, shard),
            ReadError::Installing { shard } => of_shard(Reason::Installing, shard),
            ReadError::DeadlineExceeded { shard, .. } => of_shard(Reason::DeadlineExceeded, shard),
            ReadError::ClockSuspect { .. } => new(Reason::ClockSuspect).with_detail("limit", "max_clock_offset"),
            ReadError::StaleEpoch { shard, epoch, .. } => {
                of_shard(Reason::StaleEpoch, shard).with_detail("epoch", epoch)
            }
            ReadError::SessionNotMet { shard, leader, .. } => {
                with_leader(of_shard(Reason::SessionNotMet, shard), leader.as_ref())
            }
            ReadError::SessionNotCovered { shard, .. } => of_shard(Reason::SessionNotMet, shard),
            ReadError::TooStale { shard, leader, .. } => {
                with_leader(of_shard(Reason::TooStale, shard), leader.as_ref())
            }
            ReadError::Storage { shard, .. } => of_shard(Reason::Storage, shard),
            ReadError::Paused { shard } => of_shard(Reason::Stopped, shard).with_cause(Cause::Paused),
            ReadError::Stopped { shard, .. } => of_shard(Reason::Stopped, shard),
            _ => Error::internal(&error),
        }
    }
}

impl From<AdminError> for Error {
    fn from(error: AdminError) -> Self {
        let new = |reason| Error::new(reason, &error, error.retry()).with_effect(error.effect());
        match &error {
            AdminError::Refused(refused) => refused.clone().into(),
            AdminError::Invalid { field, .. } => new(Reason::Invalid).with_detail("field", field),
            AdminError::Exists { .. } => new(Reason::Exists),
            AdminError::NotFound { .. } => new(Reason::NotFound),
            AdminError::WrongKey => new(Reason::WrongKey).with_detail("field", "proof"),
            AdminError::Unavailable { .. } => new(Reason::MetadataUnavailable),
            _ => Error::internal(&error),
        }
    }
}

impl From<TxnError> for Error {
    fn from(error: TxnError) -> Self {
        let (reason, retry) = match error {
            TxnError::Write(error) => return error.into(),
            TxnError::NoLease => (Reason::LeaseNotFound, Retry::Never),
            TxnError::Conflict => (Reason::TxnConflict, Retry::Never),
            TxnError::Unavailable { effect: Effect::None, .. } => (Reason::TxnUnavailable, RETRY_SOON),
            TxnError::Unavailable { .. } => (Reason::TxnUnavailable, Retry::SameRequestId),
        };
        Error::new(reason, &error, retry).with_effect(error.effect())
    }
}

impl From<SnapshotError> for Error {
    fn from(error: SnapshotError) -> Self {
        let new = |reason, retry| Error::new(reason, &error, retry);
        match &error {
            SnapshotError::Read(error) => error.clone().into(),
            SnapshotError::NotFound { .. } => new(Reason::SnapshotNotFound, Retry::Never),
            SnapshotError::HistoryUnavailable { oldest_ms: None, .. } => new(Reason::HistoryUnavailable, Retry::Never),
            SnapshotError::HistoryUnavailable { oldest_ms: Some(ms), .. } => {
                new(Reason::HistoryUnavailable, Retry::Never).with_detail("oldest_ms", ms)
            }
            SnapshotError::DiskFull { .. } => new(Reason::DiskFull, RETRY_LATER).with_detail("limit", "low_water"),
            SnapshotError::Unavailable { .. } => new(Reason::ShardUnavailable, RETRY_SOON),
        }
    }
}

impl From<ConsumerError> for Error {
    fn from(error: ConsumerError) -> Self {
        let new = |reason| Error::new(reason, &error, Retry::Never);
        match &error {
            ConsumerError::Refused(refused) => refused.clone().into(),
            ConsumerError::Admin(error) => error.clone().into(),
            // Any node serves a consumer, so its caller has no routes to correct.
            ConsumerError::Read(ReadError::NotLeader { shard, .. } | ReadError::StaleEpoch { shard, .. })
            | ConsumerError::Write(WriteError::NotLeader { shard, .. } | WriteError::StaleEpoch { shard, .. }) => {
                Error::new(Reason::NoQuorum, &error, RETRY_SOON).with_detail("shard", shard)
            }
            ConsumerError::Read(error) => error.clone().into(),
            ConsumerError::Write(error) => error.clone().into(),
            ConsumerError::NotFound { .. } => new(Reason::NotFound),
            ConsumerError::Lost { shard, .. } => new(Reason::ConsumerLost).with_detail("shard", shard),
            ConsumerError::KeyspaceDropped { .. } => new(Reason::KeyspaceDropped),
            ConsumerError::HasSink { .. } => new(Reason::Malformed).with_detail("field", "name"),
            _ => Error::internal(&error),
        }
    }
}

impl Error {
    /// The failure of a forwarded request. A refusal by the other node keeps its reason, code and details, also those
    /// that this build does not know. Its routing hints are left out, because the caller cannot use them.
    pub fn forwarded(failure: &kvorum_client::Failure) -> Self {
        let reason = Reason::parse(&failure.reason);
        let is_redirect = matches!(reason, Reason::NotLeader | Reason::StaleEpoch);
        let message = &failure.message;
        let error = match (failure.details(), &failure.limit) {
            (Some((code, metadata)), _) if !is_redirect => {
                let details = metadata.clone().into_iter().filter(|(name, _)| !name.starts_with("leader"));
                Error::new(reason, message, failure.retry).with_code(*code).with_metadata(details)
            }
            _ if failure.effect == Effect::Unknown => Error::new(Reason::ForwardFailed, message, Retry::SameRequestId),
            (_, Some(limit)) => Error::new(Reason::Overloaded, message, RETRY_SOON).with_detail("limit", limit),
            (_, None) => Error::new(Reason::NoQuorum, message, RETRY_SOON),
        };
        let error = error.with_effect(failure.effect);
        match failure.attempts() {
            Some(lines) => error.with_detail("attempts", lines.chars().take(ATTEMPTS_CHARS_MAX).collect::<String>()),
            None => error,
        }
    }

    /// A request that could not be forwarded, because the map has no usable address.
    pub fn not_forwarded(error: &ClientError) -> Self {
        Error::new(Reason::NoQuorum, format!("not forwarded: {error}"), RETRY_SOON)
    }
}
