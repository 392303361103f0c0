//! Why a query has no answer.

use crate::{
    error::{Error, RETRY_LATER, Reason},
    services::scan::advise_per_shard,
};
use kvorum_analytics::query::QueryError;
use kvorum_api::{ReadError, Refused, Retry, ShardId};
use kvorum_client::Failure;
use kvorum_consensus::snapshot::SnapshotError;
use std::time::Duration;

const MEMORY_LIMIT: &str = "query.memory_max";

/// The details of an error that reports a split.
const LOW_CHILD: &str = "low_child";
const HIGH_CHILD: &str = "high_child";

/// Why a query, or one shard's part of it, has no answer.
#[derive(Clone, Debug, thiserror::Error)]
pub enum QueryFailure {
    /// The request was refused, or this replica cannot serve it.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The snapshot cannot be opened or read.
    #[error(transparent)]
    Snapshot(Error),
    /// This node cannot tell whether the keyspace exists.
    #[error(transparent)]
    StaleMap(Error),
    /// The query is wrong, or does not fit the data.
    #[error("{0}")]
    Invalid(String),
    /// The query needs more than a limit allows.
    #[error("{message}")]
    Limit {
        /// What exceeds the limit, and what to do.
        message: String,
        /// The limit as the configuration spells it.
        limit: String,
        /// Its value, if known.
        max: Option<u64>,
    },
    /// No replica of a shard answered.
    #[error("shard {shard} did not answer, so the query has no result: {why}")]
    ShardUnavailable {
        /// The shard.
        shard: ShardId,
        /// The last failure.
        why: String,
    },
    /// A shard was split, so its part must be read from the shards that serve its range.
    #[error("shard {shard} was split during the query: run it again")]
    Split {
        /// The shard.
        shard: ShardId,
        /// What it was split into.
        children: [ShardId; 2],
    },
    /// The deadline passed.
    #[error("the query did not finish within {0:?}: raise its timeout, or make the keyspace --columnar")]
    Deadline(Duration),
}

impl QueryFailure {
    pub(super) fn memory(max: u64) -> Self {
        let message =
            format!("the query needs more memory than query.memory_max ({max} bytes, shared by the queries on a node)");
        QueryFailure::Limit { message, limit: MEMORY_LIMIT.to_owned(), max: Some(max) }
    }

    /// The split that another node has reported as the reason of `failure`.
    pub(super) fn of_remote_split(shard: ShardId, failure: &Failure) -> Option<Self> {
        let (_, details) = failure.details()?;
        let child = |name: &str| details.get(name)?.parse().ok().map(ShardId);
        Some(QueryFailure::Split { shard, children: [child(LOW_CHILD)?, child(HIGH_CHILD)?] })
    }

    /// Adds what to do to a lack of memory.
    #[must_use]
    pub fn with_memory_advice(self, advice: &str) -> Self {
        match self {
            QueryFailure::Limit { message, limit, max } if limit == MEMORY_LIMIT => {
                QueryFailure::Limit { message: format!("{message}: {advice}; or raise the limit"), limit, max }
            }
            failure => failure,
        }
    }

    /// For a read at a snapshot that the caller did not ask for: adds to its loss how to read without one.
    #[must_use]
    pub fn with_snapshot_advice(self) -> Self {
        match self {
            QueryFailure::Snapshot(error) => QueryFailure::Snapshot(advise_per_shard(error)),
            failure => failure,
        }
    }

    /// Whether another replica might answer.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            QueryFailure::Read(error) => error.retry() != Retry::Never,
            QueryFailure::Snapshot(error) | QueryFailure::StaleMap(error) => error.retry() != Retry::Never,
            _ => false,
        }
    }
}

impl From<Refused> for QueryFailure {
    fn from(refused: Refused) -> Self {
        QueryFailure::Read(refused.into())
    }
}

impl From<SnapshotError> for QueryFailure {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Read(error) => QueryFailure::Read(error),
            error => QueryFailure::Snapshot(error.into()),
        }
    }
}

impl From<QueryError> for QueryFailure {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Limit { limit: "groups_max", limit_value, .. } => QueryFailure::Limit {
                message: format!(
                    "the result has more groups or rows than query.groups_max ({limit_value}): group by fewer columns, \
                     filter, or raise the limit"
                ),
                limit: "query.groups_max".to_owned(),
                max: Some(limit_value as u64),
            },
            QueryError::Limit { limit, limit_value, .. } => QueryFailure::Limit {
                message: error.to_string(),
                limit: limit.to_owned(),
                max: Some(limit_value as u64),
            },
            error => QueryFailure::Invalid(error.to_string()),
        }
    }
}

impl From<QueryFailure> for Error {
    fn from(failure: QueryFailure) -> Self {
        let new = |reason, retry| Error::new(reason, &failure, retry);
        match &failure {
            QueryFailure::Read(error) => error.clone().into(),
            QueryFailure::Snapshot(error) | QueryFailure::StaleMap(error) => error.clone(),
            QueryFailure::Invalid(_) => new(Reason::QueryInvalid, Retry::Never),
            QueryFailure::Limit { limit, max: Some(max), .. } => {
                new(Reason::QueryLimit, Retry::Never).with_limit(limit, *max)
            }
            QueryFailure::Limit { limit, .. } => new(Reason::QueryLimit, Retry::Never).with_detail("limit", limit),
            QueryFailure::ShardUnavailable { shard, .. } => {
                new(Reason::ShardUnavailable, RETRY_LATER).with_detail("shard", shard)
            }
            // No replica can answer for the shard, so the node that asks must not try another.
            QueryFailure::Split { shard, children: [low, high] } => new(Reason::ShardUnavailable, Retry::Never)
                .with_detail("shard", shard)
                .with_detail(LOW_CHILD, low.0)
                .with_detail(HIGH_CHILD, high.0),
            QueryFailure::Deadline(_) => new(Reason::DeadlineExceeded, RETRY_LATER),
        }
    }
}
