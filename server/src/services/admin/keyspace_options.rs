//! The `kv.v1.Keyspaces` service: keyspace options and row cache statistics.

use super::{AdminService, keyspace_spec, node_status::AdminContext, to_response};
use crate::{rpc::access_layer::caller, services::{query::shard::check_merge_rule, row_cache}};
use kvorum_analytics::keyspace::parse_schema;
use kvorum_api::{AdminError, MergeRule, RowCachePolicy, proto};
use kvorum_consensus::metadata::{KeyspaceRow, KeyspaceSpec, MetadataCommand};
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// Serves `kv.v1.Keyspaces`.
pub struct KeyspacesService {
    facts: Arc<AdminContext>,
}

impl KeyspacesService {
    /// The service of this node.
    #[must_use]
    pub fn new(facts: Arc<AdminContext>) -> Self {
        KeyspacesService { facts }
    }

    async fn change(
        &self,
        request: Request<proto::ChangeKeyspaceRequest>,
        command: fn(String, KeyspaceSpec) -> MetadataCommand,
    ) -> Result<proto::KeyspaceDescription, AdminError> {
        let (metadata, _, request) = request.into_parts();
        let existing = self.facts.frontend.router.table().keyspace(&request.name).map(|it| it.row.merge).ok();
        let spec = parsed(request.spec, request.options, existing)?;
        AdminService::new(self.facts.clone()).change_keyspace(&metadata, command(request.name, spec)).await
    }
}

/// Parses a spec with its options. `existing` is the merge rule of a keyspace that is altered.
///
/// # Errors
/// An unknown name, an invalid schema, or a mirror for a merge rule that has none.
pub fn parsed(
    spec: Option<proto::KeyspaceSpec>,
    options: Option<proto::KeyspaceOptions>,
    existing: Option<MergeRule>,
) -> Result<KeyspaceSpec, AdminError> {
    let mut spec = keyspace_spec::parsed(spec.unwrap_or_default())?;
    let options = options.unwrap_or_default();
    if let Some(schema) = &options.schema {
        parse_schema(schema).map_err(|error| AdminError::Invalid { field: "schema", problem: error.to_string() })?;
    }
    if options.columnar == Some(true) {
        let checked = spec.merge.or(existing).map_or(Ok(()), check_merge_rule);
        checked.map_err(|error| AdminError::Invalid { field: "columnar", problem: error.to_string() })?;
    }
    spec.options.columnar = options.columnar;
    spec.options.schema = options.schema;
    spec.options.row_cache = options.row_cache.as_deref().map(row_cache_policy).transpose()?;
    Ok(spec)
}

/// The options of a keyspace, all set.
#[must_use]
pub fn options(KeyspaceRow { options, .. }: &KeyspaceRow) -> proto::KeyspaceOptions {
    proto::KeyspaceOptions {
        columnar: Some(options.columnar),
        schema: Some(options.schema.clone()),
        row_cache: Some(options.row_cache.to_string()),
    }
}

fn row_cache_policy(name: &str) -> Result<RowCachePolicy, AdminError> {
    RowCachePolicy::parse(name).ok_or_else(|| AdminError::Invalid {
        field: "row_cache",
        problem: format!(
            "{:?} is not a policy: use write-through, write-around or off",
            name.chars().take(64).collect::<String>()
        ),
    })
}

#[tonic::async_trait]
impl proto::keyspaces_server::Keyspaces for KeyspacesService {
    async fn create(
        &self,
        request: Request<proto::ChangeKeyspaceRequest>,
    ) -> Result<Response<proto::KeyspaceDescription>, Status> {
        AdminService::new(self.facts.clone()).authorize(&request, &request.get_ref().name).await?;
        to_response(self.change(request, |name, spec| MetadataCommand::CreateKeyspace { name, spec }).await)
    }

    async fn alter(
        &self,
        request: Request<proto::ChangeKeyspaceRequest>,
    ) -> Result<Response<proto::KeyspaceDescription>, Status> {
        AdminService::new(self.facts.clone()).authorize(&request, &request.get_ref().name).await?;
        to_response(self.change(request, |name, spec| MetadataCommand::AlterKeyspace { name, spec }).await)
    }

    async fn list_options(
        &self,
        request: Request<proto::ListOptionsRequest>,
    ) -> Result<Response<proto::ListOptionsReply>, Status> {
        let table = self.facts.frontend.router.table();
        let caller = caller(&self.facts.frontend.access, request.extensions());
        let session = caller.session()?;
        let rows = table.keyspaces().map(|keyspace| &keyspace.row).filter(|row| session.lists(&row.name));
        let keyspaces = rows.map(|row| (row.name.clone(), options(row)));
        Ok(Response::new(proto::ListOptionsReply { keyspaces: keyspaces.collect() }))
    }

    async fn row_cache_stats(
        &self,
        _: Request<proto::RowCacheStatsRequest>,
    ) -> Result<Response<proto::RowCacheStatsReply>, Status> {
        let engine = self.facts.engine.clone();
        let table = self.facts.frontend.router.table();
        let stats = self.facts.blocking.run(move || row_cache::stats(&*engine, &table)).await;
        Ok(Response::new(proto::RowCacheStatsReply { node: self.facts.frontend.id.0, ..stats }))
    }
}
