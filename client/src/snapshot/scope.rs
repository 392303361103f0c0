//! The scope of a read, and the moment of a read that takes several requests.

use super::keeper::Renewals;
use crate::{
    client::{Client, Inner},
    failure::Failure,
    kv::reply::unexpected_response,
    retry::{RetryPolicy, RetryStep, next_step},
};
use kvorum_api::{ReadAt, SnapshotId, proto};
use std::{sync::Arc, time::Duration};

/// How long a running read keeps its moment beyond each renewal.
pub(crate) const READ_KEEP: Duration = Duration::from_secs(60);

/// A shorter read sends no renewal.
const FIRST_RENEWAL: Duration = Duration::from_secs(5);

/// How often a stream may break in a row without returning an entry.
const BREAKS_MAX: u32 = 3;

/// What the receipts of a read hold for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReadScope {
    /// Whether all rows are of one moment. If not, the level holds for each shard, and a transaction may show in part.
    pub across_shards: bool,
    /// The snapshot that was read, if any. Pass it to `at` to continue or repeat the read.
    pub snapshot: Option<SnapshotId>,
    /// The snapshot's time, in Unix milliseconds.
    pub time_ms: Option<u64>,
}

impl ReadScope {
    pub(crate) fn read(scope: proto::Scope) -> Self {
        ReadScope {
            across_shards: scope.across_shards,
            snapshot: scope.snapshot.parse().ok(),
            time_ms: Some(scope.time_ms).filter(|time_ms| *time_ms > 0),
        }
    }

    /// The scope of a read at a moment. A reply that names no snapshot may be of the present, so it is an error.
    pub(crate) fn of_moment(scope: Option<proto::Scope>, node: &str) -> Result<Self, Failure> {
        match scope.map(ReadScope::read) {
            Some(scope) if scope.snapshot.is_some() => Ok(scope),
            Some(_) | None => Err(unexpected_response(node).without_effect()),
        }
    }
}

/// The moment of a read that takes several requests; by default the present.
#[derive(Debug, Default)]
pub(crate) struct ReadMoment {
    at: Option<ReadAt>,
    scope: ReadScope,
    renewals: Option<Renewals>,
    /// Since the last entry.
    breaks: u32,
}

impl ReadMoment {
    pub(crate) fn new(at: Option<ReadAt>) -> Self {
        ReadMoment { at, ..ReadMoment::default() }
    }

    /// What the next request names; `None` for the present.
    pub(crate) fn request(&self) -> Option<proto::PointInTime> {
        self.at.as_ref().map(proto::PointInTime::from)
    }

    pub(crate) fn is_snapshot(&self) -> bool {
        matches!(self.at, Some(ReadAt::Snapshot(_)))
    }

    pub(crate) fn scope(&self) -> &ReadScope {
        &self.scope
    }

    /// Whether no reply has named the snapshot yet.
    pub(crate) fn is_unresolved(&self) -> bool {
        self.at.is_some() && self.scope.snapshot.is_none()
    }

    /// Takes the snapshot from the first reply, and keeps it readable. A named one is left to its owner.
    pub(crate) fn resolve(&mut self, inner: &Arc<Inner>, scope: ReadScope) {
        if let Some(id) = &scope.snapshot {
            self.at = Some(ReadAt::Snapshot(id.clone()));
            if id.hold.is_none() {
                let client = Client { inner: inner.clone() };
                self.renewals = Some(Renewals::start(client, id.clone(), READ_KEEP, FIRST_RENEWAL));
            }
        }
        self.scope = scope;
    }

    pub(crate) fn record_progress(&mut self) {
        self.breaks = 0;
    }

    /// Counts a broken stream, and returns whether the read can go on with another.
    pub(crate) fn may_resume(&mut self, failure: &Failure) -> bool {
        self.breaks += 1;
        self.scope.snapshot.is_some()
            && self.breaks <= BREAKS_MAX
            && next_step(failure, RetryPolicy::Always) != RetryStep::GiveUp
    }

    /// Stops renewing the snapshot.
    pub(crate) fn end(&mut self) {
        self.renewals = None;
    }
}
