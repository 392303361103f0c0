//! Reads of a hibernated replica, served by the shard without waking the group.
//!
//! **Invariant.** Their staleness is unknown, and the receipt claims no bound.

use crate::{
    cp::fence::check_readable,
    replicas::cp_replica::CpReplica,
    replicator::{
        ReadResult, RequestContext, Rows,
        scan::{ShardRows, row_pages, to_read_error},
    },
};
use bytes::Bytes;
use kvorum_api::{LogPosition, Mode, ReadError, ReadLevel, Receipt, SessionToken, Version, VersionVector};
use kvorum_storage::cp_shard::{GetResult, Lookup, ScanRange};

/// One read that uses the shard alone, without its Raft group.
pub(crate) struct ShardRead<'a> {
    pub(crate) replica: &'a CpReplica,
    pub(crate) level: ReadLevel,
    pub(crate) context: &'a RequestContext,
}

impl ShardRead<'_> {
    /// Whether the shard alone can serve the read: always for `local`, and for `session` if it has reached the
    /// session's position. Never before the initial settings are applied, since existing keys would appear missing.
    /// Nor while it is closed: only the group can tell it of a reopening that it has missed.
    pub(crate) fn can_serve(&self) -> bool {
        let ShardRead { replica, level, context } = *self;
        let shard = &replica.shard;
        let incarnation = replica.assignment().config.incarnation;
        let is_initialized = shard.state().settings.is_some();
        is_initialized
            && check_readable(shard).is_ok()
            && match level {
                ReadLevel::Local => true,
                ReadLevel::Session => {
                    let seen =
                        context.session.as_ref().and_then(|token| token.shards.get(&shard.spec().shard).copied());
                    let applied = *shard.watch_applied().borrow();
                    let has_reached =
                        seen.is_none_or(|it| it.incarnation == incarnation && applied >= Some(it.position));
                    let floor = context.session.as_ref().map(SessionToken::floor).unwrap_or_default();
                    has_reached && floor <= shard.state().last_version.stamp && !shard.has_locks()
                }
                ReadLevel::Linearizable
                | ReadLevel::Bounded(_)
                | ReadLevel::One
                | ReadLevel::Quorum
                | ReadLevel::All => false,
            }
    }

    pub(crate) async fn get(&self, key: Bytes) -> Result<ReadResult, ReadError> {
        self.refuse_stale_epoch()?;
        let _ = self.replica.context.hlc.observe(self.context.stamp);
        let shard_id = self.replica.shard_id();
        let GetResult { entry, position } =
            match self.replica.shard.get_cached(&key).map_err(|error| to_read_error(shard_id, error))? {
                Lookup::Known(result) => result,
                Lookup::WouldBlock => {
                    let shard = self.replica.shard.clone();
                    let key = key.clone();
                    let found = self.replica.context.env.blocking.run(move || shard.get(&key)).await;
                    found.map_err(|error| to_read_error(shard_id, error))?
                }
            };
        self.replica.context.record_read(&self.replica.shard, &key, entry.is_some() && !self.context.is_inspection);
        let version = entry.as_ref().map(|entry| entry.version);
        Ok(ReadResult { entry, receipt: self.receipt(position.unwrap_or_default(), version) })
    }

    pub(crate) async fn scan(&self, range: ScanRange) -> Result<Box<dyn Rows>, ReadError> {
        self.refuse_stale_epoch()?;
        let _ = self.replica.context.hlc.observe(self.context.stamp);
        let shard = self.replica.shard.clone();
        let blocking = self.replica.context.env.blocking.clone();
        let scan = blocking.run(move || shard.scan(range)).await;
        let scan = scan.map_err(|error| to_read_error(self.replica.shard_id(), error))?;
        let receipt = self.receipt(scan.position().unwrap_or_default(), None);
        Ok(Box::new(ShardRows::new(row_pages(scan), self.replica.shard_id(), blocking, receipt)))
    }

    pub(crate) fn refuse_stale_epoch(&self) -> Result<(), ReadError> {
        let epoch = self.epoch();
        match self.context.epoch {
            Some(request_epoch) if request_epoch < epoch => {
                let why = format!("the request was routed with epoch {request_epoch}");
                Err(ReadError::StaleEpoch { shard: self.replica.shard_id(), epoch, why })
            }
            Some(_) | None => Ok(()),
        }
    }

    fn epoch(&self) -> u64 {
        let assignment = self.replica.assignment();
        self.replica.shard.state().settings.map_or(assignment.config.settings.epoch, |settings| settings.epoch)
    }

    pub(crate) fn receipt(&self, position: LogPosition, version: Option<Version>) -> Receipt {
        Receipt {
            mode: Mode::Cp,
            level: Some(self.level),
            shard: self.replica.shard_id(),
            epoch: self.epoch(),
            incarnation: self.replica.assignment().config.incarnation,
            node: self.replica.context.me(),
            version,
            position,
            staleness: None,
            durable_replicas: 0,
            at_risk: None,
            stamp: self.replica.context.hlc.now_advertised(),
            ack: None,
            seen: VersionVector::new(),
        }
    }
}
