//! Leases, and the leaders of elections.

use crate::{
    convert::{Data, Deferred, NONE, invalid},
    op::{Op, Stream},
    runtime::Owned,
};
use futures::stream;
use kvorum_client::{
    Cp, Keyspace,
    txn::{self, LeaderWatch, LeaseId, LeaseKeeper, TxnError},
};
use parking_lot::Mutex;
use pyo3::prelude::*;
use std::sync::Arc;

/// A lease's id as text, or an object that has it as `id`.
pub struct Id(pub LeaseId);

impl FromPyObject<'_, '_> for Id {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        let text: String = match object.getattr_opt("id")? {
            Some(id) => id.extract()?,
            None => object.extract()?,
        };
        text.parse::<LeaseId>().map(Id).map_err(|error| invalid(error.to_string()))
    }
}

pub fn info(lease: txn::Lease) -> Deferred {
    Deferred::record("LeaseInfo", (lease.id.to_string(), lease.ttl.as_secs_f64(), lease.owner))
}

pub fn leader(leader: txn::Leader) -> Deferred {
    Deferred::record("Leader", (leader.token, Data(leader.value)))
}

/// Each item is a tuple of one, since `None` is a value here.
pub fn leaders(watch: LeaderWatch) -> Stream {
    Stream::new(stream::try_unfold(watch, |mut watch| async move {
        let current = watch.next().await?.map(leader);
        Ok::<_, TxnError>(Some((Deferred::new((current,)), watch)))
    }))
}

/// A lease that is kept alive until it is revoked or dropped.
#[pyclass(frozen, module = "kvorum._native")]
pub struct Lease {
    #[pyo3(get)]
    id: String,
    keeper: Owned<Mutex<Option<Arc<LeaseKeeper>>>>,
    keyspace: Owned<Keyspace<Cp>>,
}

impl Lease {
    pub fn new(keeper: LeaseKeeper, keyspace: Keyspace<Cp>) -> Self {
        let id = keeper.id().to_string();
        Lease { id, keeper: Owned::new(Mutex::new(Some(Arc::new(keeper)))), keyspace: Owned::new(keyspace) }
    }
}

#[pymethods]
impl Lease {
    fn is_lost(&self) -> PyResult<bool> {
        Ok(self.keeper.get()?.lock().as_ref().is_none_or(|keeper| keeper.is_lost()))
    }

    fn lost(&self) -> PyResult<Op> {
        let keeper = self.keeper.get()?.lock().clone();
        Ok(Op::new(async move {
            if let Some(keeper) = keeper {
                keeper.lost().await;
            }
            Ok(NONE)
        }))
    }

    /// Ends the renewal, and leaves the lease to expire.
    fn stop(&self) -> PyResult<()> {
        let keeper = self.keeper.get()?.lock().take();
        if let Some(keeper) = keeper {
            keeper.stop();
            drop(Owned::new(keeper));
        }
        Ok(())
    }

    fn revoke(&self) -> PyResult<Op> {
        let keeper = self.keeper.get()?.lock().take();
        let keyspace = self.keyspace.get()?.clone();
        Ok(Op::new(async move {
            if let Some(keeper) = keeper {
                let revoked = keyspace.revoke_lease(keeper.id()).await;
                // A thread that waits for the loss holds the keeper too.
                keeper.stop();
                revoked?;
            }
            Ok(NONE)
        }))
    }
}
