//! A keyspace handle: reads, writes, scans, watches and queries.

use crate::{
    cache::{Cache, Table},
    convert::{self, Data, Deferred, NONE, Seconds, Test, invalid},
    error::Error,
    lease::{self, Lease},
    op::{Op, Stream},
    runtime::Owned,
    snapshot,
    txn::Lock,
    watch,
};
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _, future::BoxFuture, stream};
use kvorum_client::{
    Ap, ClientError, Cp, Effect, Entry, KeyspaceId, Put, ReadAt, ReadScope, Scan, Session, Touch, Write, WriteAck,
    Written,
    query::{Aggregated, FilteredStream, Parameter, Value},
    txn::{Transaction, Update},
};
use pyo3::prelude::*;
use std::time::Duration;

type Handle = kvorum_client::Keyspace<Cp>;

#[pyclass(frozen, module = "kvorum._native")]
pub struct Keyspace {
    handle: Owned<Handle>,
    ack: Option<WriteAck>,
    session: Option<Owned<Session<Cp>>>,
    /// The moment of its gets, scans and queries.
    at: Option<ReadAt>,
}

/// The prefix, the start and the end of a scan, and the key after which it resumes.
type Bounds = (Option<Data>, Option<Data>, Option<Data>, Option<Data>);

/// The name and the JSON of each parameter; a positional one has an empty name.
type Parameters = Vec<(String, String)>;

/// A statement; or aggregates, filter, groups, having and order, and a limit.
#[derive(FromPyObject)]
enum Query {
    Statement(String),
    Clauses([String; 5], Option<u64>),
}

impl Keyspace {
    pub fn new(handle: Handle, ack: Option<WriteAck>) -> Self {
        Keyspace { handle: Owned::new(handle), ack, session: None, at: None }
    }

    pub fn handle(&self) -> PyResult<&Handle> {
        self.handle.get()
    }

    /// The handle's acknowledgement level. Only AP keyspaces have one, and they have no conditions or request ids.
    fn ack(&self, needs_consensus: bool) -> PyResult<Option<WriteAck>> {
        match self.ack {
            Some(_) if needs_consensus => {
                Err(invalid("conditions and request ids are for cp keyspaces, and ack for ap"))
            }
            ack => Ok(ack),
        }
    }

    fn read(&self, key: Data) -> PyResult<BoxFuture<'static, Result<Option<Entry>, ClientError>>> {
        let get = self.handle()?.get(key.0);
        Ok(match self.at.clone() {
            Some(at) => Box::pin(get.at(at).into_future().map_ok(|reply| reply.entry)),
            None => Box::pin(get.into_future().map_ok(|reply| reply.entry)),
        })
    }

    fn acked<O>(&self, write: Write<O, Ap>) -> Write<O, Ap> {
        match self.ack {
            Some(ack) => write.ack(ack),
            None => write,
        }
    }
}

fn version(write: impl IntoFuture<Output = Result<Written, ClientError>, IntoFuture: Send> + Send + 'static) -> Op {
    Op::new(async move { Ok(write.await?.version().map(|version| version.to_string())) })
}

fn touch_in<M>(handle: &kvorum_client::Keyspace<M>, key: Data, ttl: Option<Duration>) -> Write<Touch, M> {
    match ttl {
        Some(ttl) => handle.touch(key.0, ttl),
        None => handle.persist(key.0),
    }
}

impl Keyspace {
    fn updating(&self, update: Update, ttl: Option<Seconds>, id: Option<&str>) -> PyResult<Transaction> {
        if self.ack.is_some() {
            return Err(invalid("updates, and bounds or a ttl on an increment, are for cp keyspaces, and ack for ap"));
        }
        let transaction = self.handle()?.update(convert::update(update, ttl)?);
        Ok(convert::request_id(id)?.into_iter().fold(transaction, Transaction::request_id))
    }
}

#[pymethods]
impl Keyspace {
    fn session(&self, token: Option<Data>) -> PyResult<Keyspace> {
        let session = match token.filter(|token| !token.0.is_empty()) {
            Some(token) => Session::from_token(self.handle()?, &token.0).map_err(|error| invalid(error.to_string()))?,
            None => self.handle()?.session(),
        };
        let handle = Owned::new(Handle::clone(&session));
        Ok(Keyspace { handle, ack: self.ack, session: Some(Owned::new(session)), at: None })
    }

    fn at(&self, moment: &str) -> PyResult<Keyspace> {
        Ok(Keyspace { at: Some(snapshot::moment(moment)?), ..Keyspace::new(self.handle()?.clone(), self.ack) })
    }

    fn token(&self) -> PyResult<Option<Data>> {
        self.session.as_ref().map(|session| Ok(Data(session.get()?.token()))).transpose()
    }

    fn node_addresses(&self) -> PyResult<Op> {
        let handle = self.handle()?.clone();
        Ok(Op::new(async move { Ok(handle.node_addresses().await) }))
    }

    fn get(&self, key: Data) -> PyResult<Op> {
        let read = self.read(key)?;
        let handle = self.handle()?.clone();
        Ok(Op::new(async move { Ok(convert::value(&handle, read.await?)?) }))
    }

    fn entry(&self, key: Data) -> PyResult<Op> {
        let read = self.read(key)?;
        Ok(Op::new(async move { Ok(read.await?.map(convert::entry)) }))
    }

    fn get_many(&self, keys: Vec<Data>) -> PyResult<Op> {
        let handle = self.handle()?.clone();
        let keys = keys.into_iter().map(|key| key.0).collect::<Vec<_>>();
        if let Some(at) = self.at.clone() {
            return Ok(Op::new(async move {
                let replies = handle.get_many_at(keys, at).await?.into_iter();
                replies.map(|reply| Ok(convert::value(&handle, reply.entry)?)).collect::<Result<Vec<_>, Error>>()
            }));
        }
        Ok(Op::new(async move {
            let replies = handle.get_many(keys).await.into_iter();
            replies.map(|reply| Ok(convert::value(&handle, reply?.entry)?)).collect::<Result<Vec<_>, Error>>()
        }))
    }

    fn history(&self, key: Data, limit: Option<usize>) -> PyResult<Op> {
        Ok(Op::new(snapshot::versions(self.handle()?.clone(), key.0, limit.unwrap_or(usize::MAX))))
    }

    fn put(&self, key: Data, value: Data, ttl: Option<Seconds>, test: Option<Test>, id: Option<&str>) -> PyResult<Op> {
        let handle = self.handle()?;
        let ttl = ttl.map(convert::ttl).transpose()?;
        if let Some(ack) = self.ack(test.is_some() || id.is_some())? {
            let mut put = handle.leaderless().put(key.0, value.0).ack(ack);
            if let Some(ttl) = ttl {
                put = put.ttl(ttl);
            }
            return Ok(version(put));
        }
        let mut put = handle.put(key.0, value.0);
        if let Some(ttl) = ttl {
            put = put.ttl(ttl);
        }
        if let Some(test) = test {
            put = put.condition(convert::condition(test)?);
        }
        if let Some(id) = convert::request_id(id)? {
            put = put.request_id(id);
        }
        Ok(version(put))
    }

    fn delete(&self, key: Data, test: Option<Test>, id: Option<&str>) -> PyResult<Op> {
        let handle = self.handle()?;
        if let Some(ack) = self.ack(test.is_some() || id.is_some())? {
            return Ok(version(handle.leaderless().delete(key.0).ack(ack)));
        }
        let mut delete = handle.delete(key.0);
        if let Some(test) = test {
            delete = delete.condition(convert::condition(test)?);
        }
        if let Some(id) = convert::request_id(id)? {
            delete = delete.request_id(id);
        }
        Ok(version(delete))
    }

    fn delete_range(&self, bounds: (Option<Data>, Data, Data)) -> PyResult<Op> {
        let handle = self.handle()?.clone();
        let ack = self.ack;
        let (start, end) = match bounds {
            (Some(prefix), ..) => (prefix.0.clone(), kvorum_api::prefix_end(&prefix.0).unwrap_or_default().into()),
            (None, start, end) => (start.0, end.0),
        };
        Ok(Op::new(async move { Ok(handle.delete_range_with(start, end, ack).await?) }))
    }

    fn increment(&self, key: Data, by: i64, id: Option<&str>) -> PyResult<Op> {
        let handle = self.handle()?;
        let id = convert::request_id(id)?;
        let increment = match (self.ack(id.is_some())?, id) {
            (Some(ack), _) => handle.counters().increment(key.0, by).ack(ack).into_future(),
            (None, Some(id)) => handle.increment(key.0, by).request_id(id).into_future(),
            (None, None) => handle.increment(key.0, by).into_future(),
        };
        Ok(Op::new(async move { Ok(increment.await?.number) }))
    }

    fn increment_within(
        &self,
        key: Data,
        by: i64,
        bounds: (Option<i64>, Option<i64>),
        ttl: Option<Seconds>,
        id: Option<&str>,
    ) -> PyResult<Op> {
        let transaction = self.updating(Update::increment(key.0, by, bounds.0, bounds.1), ttl, id)?;
        Ok(Op::new(async move { Ok(transaction.await?.results.remove(0).number) }))
    }

    fn update(&self, key: Data, changes: &str, ttl: Option<Seconds>, id: Option<&str>) -> PyResult<Op> {
        let transaction = self.updating(Update::new(key.0, changes), ttl, id)?;
        Ok(Op::new(async move {
            let result = transaction.await?.results.remove(0);
            Ok(result.entry.map(|entry| convert::txn_entry(entry, result.value_forgotten)))
        }))
    }

    fn touch(&self, key: Data, ttl: Option<Seconds>, id: Option<&str>) -> PyResult<Op> {
        let handle = self.handle()?;
        let ttl = ttl.map(convert::ttl).transpose()?;
        let id = convert::request_id(id)?;
        let touch = match (self.ack(id.is_some())?, id) {
            (Some(ack), _) => touch_in(&handle.leaderless(), key, ttl).ack(ack).into_future(),
            (None, Some(id)) => touch_in(handle, key, ttl).request_id(id).into_future(),
            (None, None) => touch_in(handle, key, ttl).into_future(),
        };
        Ok(Op::new(async move { Ok(touch.await?.found) }))
    }

    fn add(&self, key: Data, element: Data) -> PyResult<Op> {
        Ok(version(self.acked(self.handle()?.sets().add(key.0, element.0))))
    }

    fn remove(&self, key: Data, element: Data) -> PyResult<Op> {
        Ok(version(self.acked(self.handle()?.sets().remove(key.0, element.0))))
    }

    fn put_many(&self, pairs: Vec<(Data, Data)>, ttl: Option<Seconds>) -> PyResult<Op> {
        let handle = self.handle()?.clone();
        let ttl = ttl.map(convert::ttl).transpose()?;
        let ack = self.ack;
        let count = pairs.len();
        let mut keys = Vec::with_capacity(count);
        let mut puts = Vec::with_capacity(count);
        for (key, value) in pairs {
            let mut put = Put::new(&key.0, value.0);
            if let Some(ttl) = ttl {
                put = put.ttl(ttl);
            }
            puts.push(put);
            keys.push(key);
        }
        Ok(Op::new(async move {
            let results = handle.put_all(puts, ack).await;
            let mut failures = Vec::new();
            for (key, result) in keys.into_iter().zip(results) {
                if let Err(error) = result {
                    failures.push((key, error.effect(), Error::of(&error)));
                }
            }
            if failures.is_empty() {
                return Ok(NONE);
            }
            if failures.len() == count && failures.iter().all(|(_, effect, _)| *effect == Effect::None) {
                return Err(failures.swap_remove(0).2);
            }
            let failures: Vec<_> = failures.into_iter().map(|(key, _, error)| (key, error.0)).collect();
            Err(Error(Deferred::record("incomplete", (count, failures))))
        }))
    }

    fn scan(
        &self,
        bounds: Bounds,
        limit: u64,
        flags: (bool, bool, bool, u32),
        filter: (String, Parameters),
        select: Vec<String>,
    ) -> PyResult<Stream> {
        let (prefix, start, end, after) = bounds;
        let (reverse, keys_only, per_shard, after_keyspace) = flags;
        let (filter, parameters) = filter;
        let mut scan = self.handle()?.scan().full_scan().limit(limit).after_keyspace(KeyspaceId(after_keyspace));
        let setters: [fn(Scan, bytes::Bytes) -> Scan; 4] = [Scan::prefix, Scan::start, Scan::end, Scan::after];
        for (set, bound) in setters.into_iter().zip([prefix, start, end, after]) {
            if let Some(bound) = bound {
                scan = set(scan, bound.0);
            }
        }
        if reverse {
            scan = scan.reverse();
        }
        if keys_only {
            scan = scan.keys_only();
        }
        if per_shard {
            scan = scan.per_shard();
        }
        if let Some(at) = self.at.clone() {
            scan = scan.at(at);
        }
        if filter.is_empty() && select.is_empty() {
            let items = scan.into_future().map_ok(|it| with_scope(it.scope().clone(), it.into_stream()));
            return Ok(Stream::new(items.try_flatten_stream()));
        }
        let mut filtered = scan.filter(filter).select(select);
        for (name, json) in parameters {
            let value = Parameter::from_json(json);
            filtered = if name.is_empty() { filtered.param(value) } else { filtered.named_param(name, value) };
        }
        Ok(Stream::new(filtered.into_future().map_ok(filtered_items).try_flatten_stream()))
    }

    fn watch(&self, key: Data, start: &str, flags: [bool; 5]) -> PyResult<Op> {
        let request = watch::request(self.handle()?, key, start, flags)?;
        Ok(Op::new(async move { Ok(watch::opened(request.await?)) }))
    }

    fn watch_transactions(&self, key: Data, start: &str, flags: [bool; 5], every: Option<Seconds>) -> PyResult<Op> {
        let mut request = watch::request(self.handle()?, key, start, flags)?.transactions();
        if let Some(every) = every {
            request = request.resolved_every(every.0);
        }
        Ok(Op::new(async move { Ok(watch::opened(request.await?)) }))
    }

    fn query(
        &self,
        query: Query,
        parameters: Parameters,
        schema: String,
        timeout: Option<Seconds>,
        per_shard: bool,
    ) -> PyResult<Op> {
        let query = match query {
            Query::Statement(text) => self.handle()?.query(text),
            Query::Clauses([aggregates, filter, groups, having, order], limit) => {
                let query = self.handle()?.aggregate(aggregates).filter(filter).group_by(groups);
                let query = query.having(having).order_by(order);
                match limit {
                    Some(limit) => query.limit(limit),
                    None => query,
                }
            }
        };
        let mut query = query.schema(schema).document_examples();
        if per_shard {
            query = query.per_shard();
        }
        for (name, json) in parameters {
            let value = Parameter::from_json(json);
            query = if name.is_empty() { query.param(value) } else { query.named_param(name, value) };
        }
        if let Some(timeout) = timeout {
            query = query.timeout(timeout.0);
        }
        if let Some(at) = self.at.clone() {
            query = query.at(at);
        }
        Ok(Op::new(async move { Ok(table(query.await?)) }))
    }

    fn put_with_lease(
        &self,
        pair: (Data, Data),
        ttl: Option<Seconds>,
        test: Option<Test>,
        id: Option<&str>,
        lease: lease::Id,
    ) -> PyResult<Op> {
        if self.ack.is_some() {
            return Err(invalid("leases are for cp keyspaces, and ack for ap"));
        }
        let mut put = self.handle()?.put(pair.0.0, pair.1.0);
        if let Some(ttl) = ttl {
            put = put.ttl(convert::ttl(ttl)?);
        }
        if let Some(test) = test {
            put = put.condition(convert::condition(test)?);
        }
        if let Some(id) = convert::request_id(id)? {
            put = put.request_id(id);
        }
        let transaction = put.lease(lease.0);
        Ok(Op::new(async move { Ok(transaction.await?.version.map(|version| version.to_string())) }))
    }

    fn lease(&self, ttl: Seconds) -> PyResult<Op> {
        let handle = self.handle()?.clone();
        Ok(Op::new(async move { Ok(Lease::new(handle.grant_kept_lease(ttl.0).await?, handle)) }))
    }

    fn keep_lease(&self, id: lease::Id) -> PyResult<Op> {
        let handle = self.handle()?.clone();
        Ok(Op::new(async move { Ok(Lease::new(handle.keep_lease(id.0).await?, handle)) }))
    }

    fn grant_lease(&self, ttl: Seconds) -> PyResult<Op> {
        let handle = self.handle()?.clone();
        Ok(Op::new(async move { Ok(lease::info(handle.grant_lease(ttl.0).await?)) }))
    }

    fn keep_lease_alive(&self, id: lease::Id) -> PyResult<Op> {
        let handle = self.handle()?.clone();
        Ok(Op::new(async move { Ok(lease::info(handle.keep_lease_alive(id.0).await?)) }))
    }

    fn revoke_lease(&self, id: lease::Id) -> PyResult<Op> {
        let handle = self.handle()?.clone();
        Ok(Op::new(async move { Ok(handle.revoke_lease(id.0).await.map(|()| NONE)?) }))
    }

    fn leases(&self) -> PyResult<Op> {
        let handle = self.handle()?.clone();
        Ok(Op::new(async move { Ok(handle.leases().await?.into_iter().map(lease::info).collect::<Vec<_>>()) }))
    }

    fn elect(&self, name: Data, value: Data, ttl: Seconds, wait: Option<Seconds>) -> PyResult<Op> {
        let handle = self.handle()?.clone();
        let mut request = handle.elect(name.0, value.0).ttl(ttl.0);
        if let Some(wait) = wait {
            request = request.wait(wait.0);
        }
        Ok(Op::new(async move { Ok(Lock::new(request.await?, handle)) }))
    }

    fn leader(&self, name: Data) -> PyResult<Op> {
        let handle = self.handle()?.clone();
        Ok(Op::new(async move { Ok(handle.leader(name.0).await?.map(lease::leader)) }))
    }

    fn watch_leader(&self, name: Data) -> PyResult<Op> {
        let handle = self.handle()?.clone();
        Ok(Op::new(async move { Ok(lease::leaders(handle.watch_leader(name.0).await?)) }))
    }

    fn near_cache(&self, strategy: &str, staleness: Seconds, prefix: Data, bytes_max: u64) -> PyResult<Op> {
        if self.ack.is_some() {
            return Err(invalid("a near cache writes with the keyspace's own ack: open it from a handle without one"));
        }
        Cache::open(self.handle()?.clone(), strategy, staleness, prefix, bytes_max)
    }

    fn postgres_cache(&self, strategy: &str, staleness: Seconds, table: Table, bytes_max: u64) -> PyResult<Op> {
        Cache::open_postgres(self.handle()?.clone(), strategy, staleness, table, bytes_max)
    }
}

/// The items of a scan: its scope, then its entries.
fn with_scope<E>(
    scope: ReadScope,
    entries: impl futures::Stream<Item = Result<Entry, E>>,
) -> impl futures::Stream<Item = Result<Deferred, E>> {
    stream::iter([Ok(snapshot::scope(&scope))]).chain(entries.map_ok(convert::entry))
}

/// The items of a filtered scan: its scope, its entries, then its warnings.
fn filtered_items(scan: FilteredStream) -> impl futures::Stream<Item = Result<Deferred, ClientError>> {
    let scope = snapshot::scope(scan.scope());
    let rest = stream::try_unfold(Some(scan), |scan| async move {
        let Some(mut scan) = scan else { return Ok::<_, ClientError>(None) };
        if let Some(entry) = scan.next().await? {
            return Ok(Some((convert::entry(entry), Some(scan))));
        }
        let messages: Vec<String> = scan.warnings().iter().map(|warning| warning.message.clone()).collect();
        Ok(Some((Deferred::record("ScanWarnings", (messages,)), None)))
    });
    stream::iter([Ok(scope)]).chain(rest)
}

fn table(answer: Aggregated) -> Deferred {
    let rows: Vec<Deferred> = answer.rows.into_iter().map(|row| cell(Value::List(row))).collect();
    let warnings: Vec<String> = answer.warnings.into_iter().map(|warning| warning.message).collect();
    let scope = snapshot::scope(&answer.scope);
    Deferred::record("table", (answer.columns, answer.column_types, answer.document_examples, rows, warnings, scope))
}

fn cell(value: Value) -> Deferred {
    match value {
        Value::Integer(number) => Deferred::new(number),
        Value::Float(number) => Deferred::new(number),
        Value::Bool(flag) => Deferred::new(flag),
        Value::Timestamp(micros) => Deferred::record("timestamp", (micros,)),
        Value::Text(text) | Value::Decimal(text) => Deferred::new(text),
        Value::List(values) => Deferred::new(values.into_iter().map(cell).collect::<Vec<_>>()),
        _ => Deferred::new(NONE),
    }
}
