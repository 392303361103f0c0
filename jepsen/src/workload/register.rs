//! The `register` and `large-register` workloads: linearizable reads and writes of unique values.

use super::{
    Call, Caller, Workload,
    caller::{run_get, run_write},
    keys::KeyRing,
};
use crate::real::cluster::ORDERED;
use anyhow::Result;
use futures::future::BoxFuture;
use rand::RngExt as _;

pub struct Register {
    keys: KeyRing,
    /// A value gets up to this many leading zeros, which the history leaves out.
    padding_bytes_max: usize,
}

impl Register {
    /// With values of up to almost 1 MiB, the default limit.
    pub fn large() -> Self {
        Register { keys: KeyRing::new("large-register/", 2, 300), padding_bytes_max: 1_000 << 10 }
    }
}

impl Default for Register {
    fn default() -> Self {
        Register { keys: KeyRing::new("register/", 8, 300), padding_bytes_max: 0 }
    }
}

impl Workload for Register {
    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let key = self.keys.pick(&mut caller.rng);
            let keyspace = caller.keyspace(ORDERED);
            if caller.rng.random_bool(0.5) {
                caller.record(Call::read(key.as_str()), run_get(keyspace.get(key.as_str()))).await;
                return;
            }
            let value = caller.unique();
            let padding = "0".repeat(caller.rng.random_range(0..=self.padding_bytes_max));
            let put = keyspace.put(key.as_str(), format!("{padding}{value}"));
            let result = caller.record(Call::write("write", key.as_str(), value), run_write(put)).await;
            self.keys.record_result(&key, result.as_ref());
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for key in self.keys.names() {
                let read = |caller: &Caller| run_get(caller.keyspace(ORDERED).get(key.as_str()));
                caller.retry_until_ok(Call::read(key.as_str()), read).await?;
            }
            Ok(())
        })
    }
}
