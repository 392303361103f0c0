//! The client: connecting, keyspace administration, and the start of transactions.

use crate::{
    consumer::{self, Consumer},
    convert::{self, Data, Deferred, NONE, Seconds, invalid},
    error::Error,
    keyspace::Keyspace,
    op::{Op, Stream},
    runtime::Owned,
    snapshot::{self, Snapshot},
    txn::{self, Transaction},
};
use kvorum_api::keyspace_options::OPTIONS;
use kvorum_client::{
    Options, Routing, Security, WriteAck,
    admin::{
        IndexInfo, KeyspaceOptions, KeyspaceSettings, KeyspaceSpec, LeaderMode, PlacementOptions, Region, SplitMode,
    },
    snapshot::{CreateSnapshot, HistoryOptions},
    txn::TransactOptions,
};
use pyo3::prelude::*;
use std::collections::BTreeMap;

/// `kvorum._settings.Settings`.
#[derive(FromPyObject)]
struct Settings {
    endpoints: Vec<String>,
    timeout: Seconds,
    routing: String,
    zone: Option<String>,
    collections: bool,
    streams: bool,
    ca: Option<Data>,
    identity: Option<(Data, Data)>,
    token: Option<String>,
    login: Option<(String, String)>,
}

/// The arguments of `create_keyspace`.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Spec {
    mode: String,
    shard_by: String,
    shards: u32,
    replicas: u32,
    zone_replicas: Option<String>,
    read_level: String,
    write_ack: String,
    merge: String,
    changes: String,
    columnar: bool,
    schema: String,
    /// Values for the rows of [`OPTIONS`], by name.
    options: BTreeMap<String, Option<String>>,
    split: Option<String>,
    split_size: Option<u64>,
    keep_together: Option<Data>,
    regions: Vec<(Data, Vec<String>)>,
    leader_zone: Option<String>,
    leaders: Option<String>,
}

impl Spec {
    fn placement(&self) -> PyResult<PlacementOptions> {
        let mut placement = PlacementOptions::default();
        if let Some(word) = &self.split {
            placement.split = Some(SplitMode::parse(word).ok_or_else(|| invalid("split is auto, manual or off"))?);
        }
        if let Some(word) = &self.leaders {
            let mode = LeaderMode::parse(word).ok_or_else(|| invalid("leaders is together, spread or auto"))?;
            placement = placement.leaders(mode);
        }
        placement.split_bytes = self.split_size;
        placement.leader_zone.clone_from(&self.leader_zone);
        if let Some(delimiter) = &self.keep_together {
            placement = placement.keep_together(&delimiter.0);
        }
        if !self.regions.is_empty() {
            placement = placement.regions(self.regions.iter().map(|(prefix, zones)| Region::new(&prefix.0, zones)));
        }
        Ok(placement)
    }
}

#[pyclass(frozen, module = "kvorum._native")]
pub struct Client(Owned<kvorum_client::Client>);

impl Client {
    fn snapshot_request(&self, keyspaces: Vec<String>, keep: Seconds, at: Option<&str>) -> PyResult<CreateSnapshot> {
        let create = self.0.get()?.create_snapshot(keyspaces).keep(keep.0);
        match at {
            Some(at) => Ok(create.at(snapshot::moment(at)?)),
            None => Ok(create),
        }
    }
}

fn index_info(index: IndexInfo) -> Deferred {
    let IndexInfo { keyspace, field, kind, is_ready, replicas, replicas_ready, rows_indexed, rows_other_type, .. } =
        index;
    let fields = (keyspace, field, kind, is_ready, replicas, replicas_ready, rows_indexed, rows_other_type);
    Deferred::record("IndexInfo", fields)
}

#[pymethods]
impl Client {
    #[staticmethod]
    fn connect(settings: Settings) -> PyResult<Op> {
        let routing = match settings.routing.as_str() {
            "auto" => Routing::Auto,
            "direct" => Routing::Direct,
            "endpoints" => Routing::Endpoints,
            other => return Err(invalid(format!("{other:?} is not a routing: write auto, direct or endpoints"))),
        };
        let mut security = Security::default();
        if let Some(ca) = settings.ca {
            security = security.ca_pem(ca.0);
        }
        if let Some((chain, key)) = settings.identity {
            security = security.identity_pem(chain.0, key.0);
        }
        if let Some(token) = settings.token {
            security = security.token(token);
        }
        if let Some((user, password)) = settings.login {
            security = security.password(user, password);
        }
        let endpoints = settings.endpoints;
        let zone = settings.zone.unwrap_or_default();
        let accepts_collections = settings.collections;
        let accepts_streams = settings.streams;
        let options = Options { timeout: settings.timeout.0, ..Options::default() };
        Ok(Op::new(async move {
            let mut client = kvorum_client::Client::connect_secure(endpoints, options, security).await?;
            if accepts_streams {
                client = client.with_streams();
            } else if accepts_collections {
                client = client.with_collections();
            }
            Ok(Client(Owned::new(client.with_routing(routing).with_zone(&zone))))
        }))
    }

    fn set_token(&self, token: String) -> PyResult<Op> {
        let client = self.0.get()?.clone();
        Ok(Op::new(async move { Ok(client.set_token(token).map(|()| NONE)?) }))
    }

    fn keyspace(
        &self,
        name: &str,
        level: Option<&str>,
        ack: Option<&str>,
        timeout: Option<Seconds>,
    ) -> PyResult<Keyspace> {
        let mut handle = self.0.get()?.keyspace(name);
        match level {
            Some(kvorum_api::zone::LOCAL_QUORUM_LEVEL) => handle = handle.with_local_quorum(),
            Some(level) => handle = handle.with_level(convert::level(level)?),
            None => {}
        }
        if let Some(timeout) = timeout {
            handle = handle.with_timeout(timeout.0);
        }
        let unknown = || invalid("ack is one, local_quorum, quorum or all");
        Ok(Keyspace::new(handle, ack.map(|word| WriteAck::parse(word).ok_or_else(unknown)).transpose()?))
    }

    fn create_keyspace(&self, name: String, spec: Spec) -> PyResult<Op> {
        let admin = self.0.get()?.admin();
        let placement = spec.placement()?;
        let Spec {
            mode,
            shard_by,
            shards,
            replicas,
            merge,
            changes,
            columnar,
            schema,
            options: given,
            zone_replicas,
            read_level,
            write_ack,
            ..
        } = spec;
        let spec = KeyspaceSpec {
            mode,
            shard_by,
            shards,
            replicas,
            merge,
            changes,
            read_level,
            write_ack,
            ..KeyspaceSpec::default()
        };
        let mut options = KeyspaceOptions::default();
        if columnar || !schema.is_empty() {
            options = options.columnar(columnar).schema(schema);
        }
        if let Some(counts) = zone_replicas {
            options = options.zone_replicas(counts);
        }
        for option in OPTIONS {
            if let Some(Some(text)) = given.get(option.name) {
                let unknown = |_| invalid(format!("{} is {}", option.name, option.choices()));
                option.set(&mut options, text).map_err(unknown)?;
            }
        }
        Ok(Op::new(async move {
            let settings = KeyspaceSettings::from(spec).options(options).placement(placement);
            Box::pin(admin.create_keyspace_from(&name, settings)).await?;
            Ok(NONE)
        }))
    }

    fn drop_keyspace(&self, name: String) -> PyResult<Op> {
        let admin = self.0.get()?.admin();
        Ok(Op::new(async move { Ok(admin.drop_keyspace(&name).await.map(|_| NONE)?) }))
    }

    fn keyspaces(&self) -> PyResult<Op> {
        let admin = self.0.get()?.admin();
        Ok(Op::new(async move { Ok(admin.keyspaces(&[]).await?.into_iter().map(|it| it.name).collect::<Vec<_>>()) }))
    }

    fn create_index(&self, keyspace: String, field: String, kind: String, waits: bool) -> PyResult<Op> {
        let admin = self.0.get()?.admin();
        Ok(Op::new(async move {
            let mut index = admin.create_index(&keyspace, &field, &kind).await?;
            if waits {
                let built = Box::pin(admin.wait_for_index(&keyspace, &index.field, |_| {})).await;
                // The index exists, so a `NotApplied` would be wrong.
                index = built.map_err(|error| {
                    let message = format!("the index was created, but the wait for its build failed: {error}");
                    Error::new("OutcomeUnknown", "UNKNOWN", message, Vec::new())
                })?;
            }
            Ok(index_info(index))
        }))
    }

    fn drop_index(&self, keyspace: String, field: String) -> PyResult<Op> {
        let admin = self.0.get()?.admin();
        Ok(Op::new(async move { Ok(admin.drop_index(&keyspace, &field).await.map(|()| NONE)?) }))
    }

    fn indexes(&self, keyspace: String) -> PyResult<Op> {
        let admin = self.0.get()?.admin();
        Ok(Op::new(async move {
            let indexes = admin.indexes(Some(&keyspace)).await?;
            Ok(indexes.into_iter().map(index_info).collect::<Vec<_>>())
        }))
    }

    fn consumer(&self, name: String) -> PyResult<Consumer> {
        Ok(Consumer::new(self.0.get()?, name))
    }

    fn consumers(&self, keyspace: Option<String>) -> PyResult<Op> {
        let admin = self.0.get()?.admin();
        Ok(Op::new(async move {
            let consumers = admin.consumers(keyspace.as_deref()).await?;
            Ok(consumers.into_iter().map(consumer::info).collect::<Vec<_>>())
        }))
    }

    fn configure_history(&self, name: String, keep: Option<Seconds>, bytes_max: Option<u64>) -> PyResult<Op> {
        let admin = self.0.get()?.admin();
        let mut options = HistoryOptions::default();
        options.keep = keep.map(|keep| keep.0);
        options.bytes_max = bytes_max;
        Ok(Op::new(async move { Ok(admin.configure_history(&name, options).await.map(|_| NONE)?) }))
    }

    fn describe_history(&self, name: String) -> PyResult<Op> {
        let admin = self.0.get()?.admin();
        Ok(Op::new(async move { Ok(snapshot::history_info(admin.describe_history(&name).await?)) }))
    }

    fn snapshot(&self, keyspaces: Vec<String>, keep: Seconds, at: Option<&str>) -> PyResult<Op> {
        let create = self.snapshot_request(keyspaces, keep, at)?;
        let client = self.0.get()?.clone();
        Ok(Op::new(async move { Ok(Snapshot::new(create.keep_alive().await?, client)) }))
    }

    fn create_snapshot(&self, keyspaces: Vec<String>, keep: Seconds, at: Option<&str>) -> PyResult<Op> {
        let create = self.snapshot_request(keyspaces, keep, at)?;
        Ok(Op::new(async move { Ok(snapshot::info(create.await?)) }))
    }

    fn renew_snapshot(&self, id: &str, keep: Seconds) -> PyResult<Op> {
        let client = self.0.get()?.clone();
        let id = snapshot::id(id)?;
        Ok(Op::new(async move { Ok(snapshot::info(client.renew_snapshot(&id, keep.0).await?)) }))
    }

    fn release_snapshot(&self, id: &str) -> PyResult<Op> {
        let client = self.0.get()?.clone();
        let id = snapshot::id(id)?;
        Ok(Op::new(async move { Ok(client.release_snapshot(&id).await?) }))
    }

    fn snapshots(&self, keyspaces: Vec<String>) -> PyResult<Op> {
        let client = self.0.get()?.clone();
        Ok(Op::new(async move {
            let names: Vec<&str> = keyspaces.iter().map(String::as_str).collect();
            let list = client.snapshots(&names).await?;
            let snapshots: Vec<Deferred> = list.snapshots.into_iter().map(snapshot::info).collect();
            Ok(Deferred::record("whole", (snapshots, list.unreachable_shards.len())))
        }))
    }

    fn transaction(&self) -> PyResult<Transaction> {
        Ok(Transaction::new(self.0.get()?.transaction()))
    }

    fn transact(&self, timeout: Seconds, attempts_max: Option<u32>) -> PyResult<Stream> {
        let options = TransactOptions::default().timeout(timeout.0).attempts_max(attempts_max.unwrap_or(u32::MAX));
        Ok(txn::attempts(self.0.get()?.clone(), options))
    }
}
