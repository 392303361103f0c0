//! Transactions and locks.
//!
//! **Invariant.** An attempt commits only after Python has reported that its function returned.

use crate::{
    convert::{self, Data, Deferred, NONE, Seconds, Test},
    error::Error,
    keyspace::Keyspace,
    lease,
    op::{Op, Stream},
    runtime::{self, Owned},
    snapshot,
};
use futures::stream;
use kvorum_client::{
    Client, Cp, Touch,
    txn::{self, Committed, KeyRange, KeyspaceRef, TransactOptions, Txn, TxnError, Update},
};
use parking_lot::Mutex;
use pyo3::{exceptions::PyRuntimeError, prelude::*, types::PyString};
use std::{
    sync::Arc,
    task::{Poll, ready},
};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
};

/// A keyspace's name or handle.
struct Target(KeyspaceRef);

impl FromPyObject<'_, '_> for Target {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        match object.cast::<PyString>() {
            Ok(name) => Ok(Target(name.to_str()?.into())),
            Err(_) => Ok(Target(object.getattr("_native")?.cast::<Keyspace>()?.get().handle()?.into())),
        }
    }
}

/// A prefix, or else a start and an end.
type Range = (Option<Data>, Data, Data);

fn key_range((prefix, start, end): Range) -> KeyRange {
    prefix.map_or_else(|| (start.0..end.0).into(), |prefix| KeyRange::prefix(prefix.0))
}

pub fn committed(committed: Committed) -> Deferred {
    let result = |result: txn::TxnResult| {
        let entries: Vec<Deferred> = result.entries.into_iter().map(convert::entry).collect();
        let entry = result.entry.map(|entry| convert::txn_entry(entry, result.value_forgotten));
        Deferred::record("Result", (entry, result.number, entries))
    };
    let results: Vec<Deferred> = committed.results.into_iter().map(result).collect();
    let version = committed.version.map(|version| version.to_string());
    Deferred::record("committed", (committed.id, version, results, committed.scope.as_ref().map(snapshot::scope)))
}

/// A one-shot transaction that is being built.
#[pyclass(frozen, module = "kvorum._native")]
pub struct Transaction(Owned<Mutex<Option<txn::Transaction>>>);

impl Transaction {
    pub fn new(transaction: txn::Transaction) -> Self {
        Transaction(Owned::new(Mutex::new(Some(transaction))))
    }

    fn add(&self, step: impl FnOnce(txn::Transaction) -> txn::Transaction) -> PyResult<()> {
        let mut transaction = self.0.get()?.lock();
        *transaction = transaction.take().map(step);
        Ok(())
    }
}

#[pymethods]
impl Transaction {
    fn get(&self, keyspace: Target, key: Data) -> PyResult<()> {
        self.add(|it| it.get(keyspace.0, key.0))
    }

    fn scan(&self, keyspace: Target, range: Range, limit: u32) -> PyResult<()> {
        self.add(|it| it.scan_first(keyspace.0, key_range(range), limit))
    }

    fn check(&self, keyspace: Target, key: Data, test: Test) -> PyResult<()> {
        let condition = convert::condition(test)?;
        self.add(|it| it.check(keyspace.0, key.0, condition))
    }

    fn put(
        &self,
        keyspace: Target,
        pair: (Data, Data),
        ttl: Option<Seconds>,
        test: Option<Test>,
        lease: Option<lease::Id>,
    ) -> PyResult<()> {
        let put = convert::put(pair.0, pair.1, ttl, test)?;
        match lease {
            Some(lease) => self.add(|it| it.put_with_lease(keyspace.0, put, lease.0)),
            None => self.add(|it| it.operation(keyspace.0, put)),
        }
    }

    fn delete(&self, keyspace: Target, key: Data, test: Option<Test>) -> PyResult<()> {
        let delete = convert::delete(key, test)?;
        self.add(|it| it.operation(keyspace.0, delete))
    }

    fn increment(&self, keyspace: Target, key: Data, by: i64) -> PyResult<()> {
        self.add(|it| it.increment(keyspace.0, key.0, by))
    }

    fn touch(&self, keyspace: Target, key: Data, ttl: Option<Seconds>) -> PyResult<()> {
        let touch = match ttl {
            Some(ttl) => Touch::new(key.0, convert::ttl(ttl)?),
            None => Touch::persist(key.0),
        };
        self.add(|it| it.operation(keyspace.0, touch))
    }

    fn update(&self, keyspace: Target, key: Data, changes: &str, ttl: Option<Seconds>) -> PyResult<()> {
        let update = convert::update(Update::new(key.0, changes), ttl)?;
        self.add(|it| it.update(keyspace.0, update))
    }

    fn holding(&self, lock: &Lock) -> PyResult<()> {
        let lock = lock.held()?;
        self.add(|it| it.holding(&lock))
    }

    fn commit(&self, timeout: Option<Seconds>, id: Option<&str>, at: Option<&str>) -> PyResult<Op> {
        let mut transaction = self.0.get()?.lock().clone().expect("a step puts it back");
        if let Some(timeout) = timeout {
            transaction = transaction.timeout(timeout.0);
        }
        if let Some(id) = convert::request_id(id)? {
            transaction = transaction.request_id(id);
        }
        if let Some(at) = at {
            transaction = transaction.at(snapshot::moment(at)?);
        }
        Ok(Op::new(async move { Ok(committed(transaction.await?)) }))
    }
}

/// The attempts of an interactive transaction. The stream ends once the last one has committed, or has failed with
/// consistent reads. The client's loop runs in a task, so that it renews its reservation while Python computes.
pub fn attempts(client: Client, options: TransactOptions) -> Stream {
    let (sender, mut receiver) = mpsc::channel(1);
    let mut task = JoinSet::new();
    let attempts = sender.clone();
    let body = move |txn| {
        let attempts = attempts.clone();
        async move {
            let (finish, finished) = oneshot::channel();
            let attempt = Attempt(Owned::new(Mutex::new(Some((txn, finish)))));
            drop(attempts.send(Ok(Deferred::new(attempt))).await);
            // `None`: the function raised.
            if finished.await == Ok(true) { Ok(()) } else { Err(None::<TxnError>) }
        }
    };
    let run = async move {
        if let Err(Some(error)) = Box::pin(client.transact_with(options, body)).await {
            drop(sender.send(Err(Error::from(error))).await);
        }
    };
    task.spawn_on(run, &runtime::handle());
    Stream::new(stream::poll_fn(move |context| {
        if let Some(item) = ready!(receiver.poll_recv(context)) {
            return Poll::Ready(Some(item));
        }
        // A task that panicked must not look like a commit.
        let panic = ready!(task.poll_join_next(context)).and_then(Result::err);
        Poll::Ready(panic.map(|panic| Err(Error::new("OutcomeUnknown", "UNKNOWN", panic, Vec::new()))))
    }))
}

/// Reports whether the function returned.
type Finish = oneshot::Sender<bool>;

/// One attempt of an interactive transaction.
#[pyclass(frozen, module = "kvorum._native")]
pub struct Attempt(Owned<Mutex<Option<(Txn, Finish)>>>);

impl Attempt {
    fn txn(&self) -> PyResult<Txn> {
        let ended = || PyRuntimeError::new_err("this attempt has ended: use a transaction only within its function");
        self.0.get()?.lock().as_ref().map(|(txn, _)| txn.clone()).ok_or_else(ended)
    }
}

#[pymethods]
impl Attempt {
    fn get(&self, keyspace: Target, key: Data) -> PyResult<Op> {
        let txn = self.txn()?;
        Ok(Op::new(async move { Ok(txn.get(keyspace.0, key.0).await?.map(Data)) }))
    }

    fn scan(&self, keyspace: Target, range: Range, limit: u32) -> PyResult<Op> {
        let txn = self.txn()?;
        Ok(Op::new(async move {
            let rows = txn.scan_first(keyspace.0, key_range(range), limit).await?;
            Ok(rows.into_iter().map(|(key, value)| (Data(key), Data(value))).collect::<Vec<_>>())
        }))
    }

    fn put(
        &self,
        keyspace: Target,
        key: Data,
        value: Data,
        ttl: Option<Seconds>,
        lease: Option<lease::Id>,
    ) -> PyResult<()> {
        self.txn()?.put_with(keyspace.0, convert::put(key, value, ttl, None)?, lease.map(|lease| lease.0));
        Ok(())
    }

    fn delete(&self, keyspace: Target, key: Data) -> PyResult<()> {
        self.txn()?.delete(keyspace.0, key.0);
        Ok(())
    }

    fn holding(&self, lock: &Lock) -> PyResult<Op> {
        let txn = self.txn()?;
        let lock = lock.held()?;
        Ok(Op::new(async move { Ok(txn.holding(&lock).await.map(|()| NONE)?) }))
    }

    fn finish(&self, has_returned: bool) -> PyResult<()> {
        if let Some((_, finish)) = self.0.get()?.lock().take() {
            let _ = finish.send(has_returned);
        }
        Ok(())
    }
}

/// A lock, until it is released or dropped.
#[pyclass(frozen, module = "kvorum._native")]
pub struct Lock {
    #[pyo3(get)]
    token: u64,
    #[pyo3(get)]
    lease: String,
    lock: Owned<Mutex<Option<Arc<txn::Lock>>>>,
    keyspace: Owned<kvorum_client::Keyspace<Cp>>,
}

impl Lock {
    pub fn new(lock: txn::Lock, keyspace: kvorum_client::Keyspace<Cp>) -> Self {
        Lock {
            token: lock.token(),
            lease: lock.lease().to_string(),
            lock: Owned::new(Mutex::new(Some(Arc::new(lock)))),
            keyspace: Owned::new(keyspace),
        }
    }

    fn held(&self) -> PyResult<Arc<txn::Lock>> {
        self.lock
            .get()?
            .lock()
            .clone()
            .ok_or_else(|| PyRuntimeError::new_err("this lock was released: acquire it again"))
    }
}

#[pymethods]
impl Lock {
    fn is_lost(&self) -> PyResult<bool> {
        Ok(self.lock.get()?.lock().as_ref().is_none_or(|lock| lock.is_lost()))
    }

    fn lost(&self) -> PyResult<Op> {
        let lock = self.lock.get()?.lock().clone();
        Ok(Op::new(async move {
            if let Some(lock) = lock {
                lock.lost().await;
            }
            Ok(NONE)
        }))
    }

    fn release(&self) -> PyResult<Op> {
        let lock = self.lock.get()?.lock().take();
        let keyspace = self.keyspace.get()?.clone();
        Ok(Op::new(async move {
            match lock.map(Arc::try_unwrap) {
                None => {}
                Some(Ok(lock)) => lock.release().await?,
                // Another operation is waiting for its loss.
                Some(Err(lock)) => {
                    let was_lost = lock.is_lost();
                    let revoked = keyspace.revoke_lease(lock.lease()).await;
                    lock.keeper().stop();
                    revoked.map_err(|error| {
                        let has_ended = error.failure().is_some_and(|failure| failure.reason == "LEASE_NOT_FOUND");
                        if has_ended { Error::lock_lost() } else { error.into() }
                    })?;
                    if was_lost {
                        return Err(Error::lock_lost());
                    }
                }
            }
            Ok(NONE)
        }))
    }
}
