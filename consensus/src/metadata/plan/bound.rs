//! Plans a change of a keyspace's bound, eviction policy and default time to live.

use super::{PlanBuilder, consumer::check_no_table, keyspace_spec::invalid};
use crate::{
    metadata::{Row, check_bound, shares::SharedLimit},
    shared::demand::Limit,
};
use kvorum_api::{AdminError, EvictionPolicy, bound::EVICTION_NEEDS_BOUND};

impl PlanBuilder<'_> {
    pub(super) fn configure_bound(
        &mut self,
        name: &str,
        bytes_max: Option<u64>,
        default_ttl_ms: Option<u64>,
        now_ms: u64,
    ) -> Result<(), AdminError> {
        let row = self.existing(name)?;
        let before = row.options.bound;
        let bound = before.with(bytes_max, default_ttl_ms);
        check_bound(self.map, row, bound)?;
        if bound.is_set() {
            check_no_table(self.map, row, if bound.bytes_max > 0 { "max_bytes" } else { "default_ttl" })?;
        }
        self.keyspace = Some(row.id);
        if bound == before {
            return Ok(());
        }
        let shares = SharedLimit::of(self.map, row, Limit::Bound).resized(bound.bytes_max, now_ms);
        let mut row = row.clone();
        row.options.bound = bound;
        row.options.bound.changed_ms = now_ms.max(before.changed_ms + 1);
        row.options.bound_shares = shares;
        self.put(Row::Keyspace(row));
        Ok(())
    }

    pub(super) fn configure_eviction(
        &mut self,
        name: &str,
        policy: EvictionPolicy,
        now_ms: u64,
    ) -> Result<(), AdminError> {
        let mut row = self.existing(name)?.clone();
        self.keyspace = Some(row.id);
        let bound = &mut row.options.bound;
        if bound.eviction == policy {
            return Ok(());
        }
        if bound.bytes_max == 0 {
            return Err(invalid("eviction", EVICTION_NEEDS_BOUND));
        }
        bound.eviction = policy;
        bound.changed_ms = now_ms.max(bound.changed_ms + 1);
        self.put(Row::Keyspace(row));
        Ok(())
    }
}
