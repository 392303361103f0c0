//! The `ap-shared-register` and `ap-default-register` workloads: a few LWW registers that all clients write and read,
//! at quorum or at the keyspace's default levels.
//!
//! They delete nothing, so every value is unique, and the checker explains a violation by a few operations.
//!
//! **Invariant.** Such a register is linearizable, so its reads are recorded without a level.

use super::super::{
    Call, Caller, Workload,
    caller::{run_get, run_write},
    keys::KeyRing,
};
use crate::real::cluster::CARTS;
use anyhow::Result;
use futures::future::BoxFuture;
use kvorum_client::{ReadLevel, WriteAck};
use rand::RngExt as _;

/// Registers with concurrent writers.
pub struct ApSharedRegisters {
    keys: KeyRing,
    names_levels: bool,
}

impl Default for ApSharedRegisters {
    fn default() -> Self {
        ApSharedRegisters { keys: KeyRing::new("shared/", 2, 200), names_levels: true }
    }
}

impl ApSharedRegisters {
    /// Names no level, and sends no token: each request has a new handle.
    pub fn with_default_levels() -> Self {
        ApSharedRegisters { keys: KeyRing::new("default/", 2, 200), names_levels: false }
    }
}

impl Workload for ApSharedRegisters {
    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let key = self.keys.pick(&mut caller.rng);
            // Each client keeps to its node, so that the others go on while a write through a slow node is under way.
            let keyspace = caller.keyspace(CARTS).leaderless();
            if caller.rng.random_bool(0.7) {
                let mut get = keyspace.get(key.as_str());
                if self.names_levels {
                    get = get.level(ReadLevel::Quorum);
                }
                caller.record(Call::read(key.as_str()), run_get(get)).await;
                return;
            }
            let value = caller.unique();
            let mut put = keyspace.put(key.as_str(), value.to_string());
            if self.names_levels {
                put = put.ack(WriteAck::Quorum);
            }
            let result = caller.record(Call::write("write", key.as_str(), value), run_write(put)).await;
            self.keys.record_result(&key, result.as_ref());
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for key in self.keys.names() {
                let read = |caller: &Caller| {
                    run_get(caller.keyspace(CARTS).leaderless().get(key.as_str()).level(ReadLevel::Quorum))
                };
                caller.retry_until_ok(Call::read(key.as_str()), read).await?;
            }
            Ok(())
        })
    }
}
