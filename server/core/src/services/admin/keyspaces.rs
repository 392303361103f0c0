//! The admin API for keyspaces: listing, creating and altering them, and their row cache statistics.

use super::{AdminCall, indexes, keyspace_spec};
use crate::{
    error::Error,
    services::{describe, query::shard::check_merge_rule, row_cache},
};
use kvorum_analytics::keyspace::parse_schema;
use kvorum_api::{AdminError, Feature, MergeRule, Mode, Refused, RowCachePolicy, WriteOrder, live as proto};
use kvorum_consensus::metadata::{ClusterMap, KeyspaceRow, KeyspaceSpec, MetadataCommand};

pub async fn list(call: &AdminCall, request: proto::ListKeyspacesRequest) -> Result<proto::ListKeyspacesReply, Error> {
    let frontend = call.frontend();
    let authorizer = call.caller.authorizer()?;
    for name in request.names.iter().filter(|name| !authorizer.lists(name)) {
        authorizer.require_visible(name)?;
    }
    for name in &request.names {
        match frontend.keyspace(name).await {
            Ok(_) => {}
            Err(Refused::UnknownKeyspace { .. }) => {
                return Err(AdminError::NotFound { what: format!("keyspace {name:?}") }.into());
            }
            Err(refused) => return Err(refused.into()),
        }
    }
    let table = frontend.router.table();
    let mut keyspaces = Vec::new();
    for keyspace in describe::selected(&table, &request.names).filter(|it| authorizer.lists(&it.row.name)) {
        let mut description = describe::description(&table, keyspace);
        if !authorizer.sees(&description.name) {
            describe::hide_keys(&mut description);
        }
        keyspaces.push(description);
    }
    Ok(proto::ListKeyspacesReply { keyspaces, map_revision: table.map.revision })
}

pub async fn create(
    call: &AdminCall,
    request: proto::CreateKeyspaceRequest,
) -> Result<proto::KeyspaceDescription, Error> {
    call.authorize(&request, &request.name).await?;
    let spec = keyspace_spec::parsed(request.wish.unwrap_or_default())?;
    Ok(call.change_keyspace(MetadataCommand::CreateKeyspace { name: request.name, spec }).await?)
}

pub async fn alter(
    call: &AdminCall,
    request: proto::AlterKeyspaceRequest,
) -> Result<proto::KeyspaceDescription, Error> {
    call.authorize(&request, &request.name).await?;
    let spec = keyspace_spec::parsed(request.wish.unwrap_or_default())?;
    Ok(call.change_keyspace(MetadataCommand::AlterKeyspace { name: request.name, spec }).await?)
}

pub async fn create_with_options(
    call: &AdminCall,
    request: proto::ChangeKeyspaceRequest,
) -> Result<proto::KeyspaceDescription, Error> {
    change_with_options(call, request, |name, spec| MetadataCommand::CreateKeyspace { name, spec }).await
}

pub async fn alter_with_options(
    call: &AdminCall,
    request: proto::ChangeKeyspaceRequest,
) -> Result<proto::KeyspaceDescription, Error> {
    change_with_options(call, request, |name, spec| MetadataCommand::AlterKeyspace { name, spec }).await
}

async fn change_with_options(
    call: &AdminCall,
    request: proto::ChangeKeyspaceRequest,
    command: fn(String, KeyspaceSpec) -> MetadataCommand,
) -> Result<proto::KeyspaceDescription, Error> {
    call.authorize(&request, &request.name).await?;
    let spec = parsed_for(call, &request.name, request.spec, request.options)?;
    Ok(call.change_keyspace(command(request.name, spec)).await?)
}

/// As [`parsed`], checked against the keyspace `name` if it exists.
pub(super) fn parsed_for(
    call: &AdminCall,
    name: &str,
    spec: Option<proto::KeyspaceSpec>,
    options: Option<proto::KeyspaceOptions>,
) -> Result<KeyspaceSpec, Error> {
    let existing = call.frontend().router.table().keyspace(name).map(|it| it.row.merge).ok();
    let spec = parsed(spec, options, existing)?;
    if let Some(schema) = &spec.options.schema
        && let Some(row) = call.frontend().node.map().keyspace(name)
    {
        indexes::check_schema(schema, &row.options.indexes)?;
    }
    Ok(spec)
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
    if options.columnar == Some(true)
        && let Some(rule) = spec.merge.or(existing)
    {
        check_merge_rule(rule)
            .map_err(|error| AdminError::Invalid { field: "columnar", problem: error.to_string() })?;
    }
    spec.options.columnar = options.columnar;
    spec.options.schema = options.schema;
    spec.options.row_cache = options.row_cache.as_deref().map(row_cache_policy).transpose()?;
    let write_order = options.write_order.unwrap_or_default();
    spec.options.write_order =
        keyspace_spec::parse_name("write_order", &write_order, WriteOrder::parse, "quorum or clock")?;
    Ok(spec)
}

/// Refuses a schema with a type that a node of an older build cannot parse, until the upgrade is finalized.
///
/// # Errors
/// The schema has such a type.
pub fn check_schema_version(map: &ClusterMap, spec: &KeyspaceSpec) -> Result<(), AdminError> {
    let schema = parse_schema(spec.options.schema.as_deref().unwrap_or_default()).ok().flatten();
    if schema.is_some_and(|schema| schema.has_logical_types()) {
        map.require(Feature::LogicalTypes).map_err(|it| it.invalid("schema"))?;
    }
    Ok(())
}

/// The options of a keyspace. All that apply to it are set.
#[must_use]
pub fn options(KeyspaceRow { options, mode, merge, .. }: &KeyspaceRow) -> proto::KeyspaceOptions {
    let has_write_order = *mode == Mode::Ap && *merge == MergeRule::Lww;
    proto::KeyspaceOptions {
        columnar: Some(options.columnar),
        schema: Some(options.schema.clone()),
        row_cache: Some(options.row_cache.to_string()),
        write_order: if has_write_order { Some(options.write_order.to_string()) } else { None },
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

pub async fn list_options(call: &AdminCall, _: proto::ListOptionsRequest) -> Result<proto::ListOptionsReply, Error> {
    let table = call.context.frontend.router.table();
    let authorizer = call.caller.authorizer()?;
    let rows = table.keyspaces().map(|keyspace| &keyspace.row).filter(|row| authorizer.lists(&row.name));
    let keyspaces = rows.map(|row| {
        let mut options = options(row);
        // What is listed can be passed back.
        if !table.map.has(Feature::WriteOrder) {
            options.write_order = None;
        }
        (row.name.clone(), options)
    });
    Ok(proto::ListOptionsReply { keyspaces: keyspaces.collect() })
}

pub async fn row_cache_stats(
    call: &AdminCall,
    _: proto::RowCacheStatsRequest,
) -> Result<proto::RowCacheStatsReply, Error> {
    let engine = call.context.engine.clone();
    let table = call.context.frontend.router.table();
    let stats = call.context.blocking.run(move || row_cache::stats(&*engine, &table)).await;
    Ok(proto::RowCacheStatsReply { node: call.context.frontend.id.0, ..stats })
}
