//! The admin API for keyspaces: listing, creating and altering them, and their row cache statistics.

use super::{AdminCall, bounds, drops::PROPAGATION_WAIT, keyspace_spec, splits};
use crate::{
    access::Need,
    error::{Error, Reason},
    services::{describe, query::shard::check_merge_rule, row_cache, snapshot::moment::refresh_map},
};
use kvorum_analytics::keyspace::parse_schema;
use kvorum_api::{
    AdminError, Conditions, Feature, KeyspaceOptions, MergeRule, Mode, RedisNumbers, Sharding, placement::zone_counts,
    proto,
};
use kvorum_consensus::metadata::{
    ClusterMap, ConvertCommand, DropCommand, KeyspaceRow, KeyspaceSpec, MetadataCommand, Region,
};

pub async fn list(call: &AdminCall, request: proto::ListKeyspacesRequest) -> Result<proto::ListKeyspacesReply, Error> {
    let frontend = call.frontend();
    let authorizer = call.caller.authorizer()?;
    for name in request.names.iter().filter(|name| !authorizer.lists(name)) {
        authorizer.require_visible(name)?;
    }
    for name in &request.names {
        match frontend.keyspace(name).await {
            Ok(_) => {}
            Err(error) if error.is(&Reason::UnknownKeyspace) => {
                return Err(AdminError::NotFound { what: format!("keyspace {name:?}") }.into());
            }
            Err(error) => return Err(error),
        }
    }
    let table = frontend.router.table();
    let mut keyspaces = Vec::new();
    for keyspace in describe::selected(&table, &request.names).filter(|it| authorizer.lists(&it.row.name)) {
        let mut description = describe::description(&table, keyspace);
        describe::hide_keys(&mut description, &authorizer.readable_prefixes_in(&keyspace.row.name));
        keyspaces.push(description);
    }
    Ok(proto::ListKeyspacesReply { keyspaces, map_revision: table.map.revision })
}

pub async fn create(
    call: &AdminCall,
    request: proto::ChangeKeyspaceRequest,
) -> Result<proto::KeyspaceDescription, Error> {
    let spec = authorized_spec(call, &request, "Keyspaces/Create.placement").await?;
    let spec = call.context.config.with_default_placement(spec);
    let create = MetadataCommand::CreateKeyspace { name: request.name.clone(), spec };
    change(call, Some(create), &request).await
}

pub async fn alter(
    call: &AdminCall,
    request: proto::ChangeKeyspaceRequest,
) -> Result<proto::KeyspaceDescription, Error> {
    let spec = authorized_spec(call, &request, "Keyspaces/Alter.placement").await?;
    if let Some(bound) = &request.bound {
        refresh_map(call.frontend(), call.deadline().time_left()).await;
        let row = &call.frontend().keyspace(&request.name).await?.row;
        let after = row.options.bound.with(bound.max_bytes, bound.default_ttl_ms);
        Box::pin(bounds::check(call.frontend(), row, after, call.deadline())).await?;
    }
    if let Some(regions) = &spec.options.layout.regions {
        Box::pin(check_no_leased_keys(call, &request.name, regions)).await?;
    }
    // An empty command is refused, which is right only if the request has nothing else.
    if spec == KeyspaceSpec::default() && !further_commands(&request)?.is_empty() {
        call.frontend().keyspace(&request.name).await?;
        return change(call, None, &request).await;
    }
    let alter = MetadataCommand::AlterKeyspace { name: request.name.clone(), spec };
    change(call, Some(alter), &request).await
}

/// Refuses a new region while a lease has keys in it, because the lease table would keep them outside the region.
async fn check_no_leased_keys(call: &AdminCall, name: &str, regions: &[Region]) -> Result<(), Error> {
    let frontend = call.frontend();
    refresh_map(frontend, call.deadline().time_left()).await;
    let table = frontend.router.table();
    // The metadata leader refuses an unknown keyspace, and a prefix in one that is sharded by hash.
    let Ok(keyspace) = table.keyspace(name) else { return Ok(()) };
    let row = &keyspace.row;
    let mut prefixes = Vec::new();
    for region in regions {
        let is_new = row.options.layout.regions.iter().all(|old| old.prefix != region.prefix);
        // The empty prefix pins the lease table too.
        if is_new && !region.prefix.is_empty() {
            prefixes.push(region.prefix.clone());
        }
    }
    if prefixes.is_empty() || row.mode != Mode::Cp || row.sharding != Sharding::Range {
        return Ok(());
    }
    let leases = frontend.node.transactions().leases(row.id, call.deadline().time_left());
    let Some(prefix) = leases.prefix_in_use(&prefixes).await? else { return Ok(()) };
    let problem = format!(
        "leases or locks have keys under \"{}\", which the keyspace's first shard would keep outside the region: first \
         end them (`kvctl lease list -k {name}`), and move them to a keyspace that is pinned as a whole",
        prefix.escape_ascii()
    );
    Err(AdminError::Invalid { field: "region", problem }.into())
}

/// `placing_call` is the further name under which a Rego policy judges a request with a placement.
async fn authorized_spec(
    call: &AdminCall,
    request: &proto::ChangeKeyspaceRequest,
    placing_call: &'static str,
) -> Result<KeyspaceSpec, Error> {
    if request.placement.is_some() || request.spec.as_ref().is_some_and(|spec| spec.keep_together.is_some()) {
        call.caller.include_call(placing_call);
    }
    for (name, _) in further_commands(request)? {
        call.caller.include_call(name);
    }
    call.authorize(request, &request.name).await?;
    let mut spec = parsed_for(call, &request.name, request.spec.clone(), request.options.clone())?;
    let placement = request.placement.clone().unwrap_or_default();
    spec.options.layout = splits::layout_spec(placement, spec.options.layout.keep_together.take())?;
    if let Some(numbers) = &spec.options.redis_db {
        check_redis_numbers(call, &request.name, numbers)?;
    }
    if spec.options.conditions.is_some() {
        let version = call.frontend().node.map().feature_version;
        Feature::RelaxedConditions.require(version.0).map_err(|refusal| refusal.invalid("conditions"))?;
    }
    Ok(spec)
}

/// All keyspaces share the numbers, so changing one needs the right to administer the cluster.
fn check_redis_numbers(call: &AdminCall, name: &str, numbers: &RedisNumbers) -> Result<(), Error> {
    let map = call.frontend().node.map();
    Feature::RedisDatabases.require(map.feature_version.0).map_err(|refusal| refusal.invalid("redis_db"))?;
    if map.redis_numbers(name) != *numbers {
        call.caller.authorizer()?.require(Need::cluster(kvorum_api::Permission::Admin))?;
    }
    Ok(())
}

/// The settings that have metadata commands of their own, each with the name under which a Rego policy judges it.
fn further_commands(
    request: &proto::ChangeKeyspaceRequest,
) -> Result<Vec<(&'static str, MetadataCommand)>, AdminError> {
    let name = || request.name.clone();
    let mut commands = Vec::new();
    if let Some(proto::HistoryOptions { keep_ms, bytes_max }) = request.history {
        let command = MetadataCommand::ConfigureHistory { name: name(), keep_ms, bytes_max };
        commands.push(("Keyspaces/Alter.history", command));
    }
    if let Some(bound) = &request.bound {
        for command in bounds::commands(&request.name, bound)? {
            commands.push(("Keyspaces/Alter.bound", command));
        }
    }
    if let Some(is_read_only) = read_only(request) {
        let command = MetadataCommand::Convert(ConvertCommand::SetReadOnly { name: name(), is_read_only });
        commands.push(("Keyspaces/Alter", command));
    }
    if let Some(is_protected) = request.protect {
        let command = MetadataCommand::Drop(DropCommand::Protect { name: name(), is_protected });
        commands.push(("Keyspaces/Alter.protect", command));
    }
    Ok(commands)
}

fn read_only(request: &proto::ChangeKeyspaceRequest) -> Option<bool> {
    request.options.as_ref()?.read_only
}

/// Applies `first` and the request's further settings, and waits until the shards have those.
async fn change(
    call: &AdminCall,
    first: Option<MetadataCommand>,
    request: &proto::ChangeKeyspaceRequest,
) -> Result<proto::KeyspaceDescription, Error> {
    let further = further_commands(request)?;
    let is_for_redis = request.options.as_ref().is_some_and(|it| it.redis_db.is_some() || it.conditions.is_some());
    if further.is_empty()
        && !is_for_redis
        && let Some(command) = first
    {
        return call.change_keyspace(command).await;
    }
    let frontend = call.frontend();
    let deadline = call.deadline();
    let commands = first.into_iter().chain(further.into_iter().map(|(_, command)| command)).collect();
    Box::pin(call.change(MetadataCommand::Batch(commands))).await?;
    let table = frontend.refresh_routes();
    let keyspace = table.keyspace(&request.name).map_err(|gone| Error::from(gone).with_unknown_effect())?;
    if request.history.is_some() {
        Box::pin(frontend.node.snapshots().wait_for_history_settings(keyspace.row.id, deadline.time_left())).await;
    }
    if request.bound.is_some() && keyspace.row.mode == Mode::Cp {
        Box::pin(bounds::wait_for_shards(frontend, &table.map, &keyspace.row, deadline)).await?;
    }
    if read_only(request).is_some() {
        let fenced = Box::pin(frontend.node.conversions().wait_for_fence(keyspace.row.id, deadline.time_left())).await;
        fenced.map_err(|error| Error::from(error).with_unknown_effect())?;
    }
    // In AP each node refuses writes and applies the default time to live by its own map. Its Redis port uses that too.
    let has_ap_default = request.bound.is_some() && keyspace.row.mode == Mode::Ap;
    if read_only(request).is_some() || is_for_redis || has_ap_default {
        frontend.node.metadata().nodes_behind(table.map.revision, PROPAGATION_WAIT.min(deadline.time_left())).await;
    }
    Ok(describe::description(&table, keyspace))
}

/// As [`parsed`], checked against the keyspace `name` if it exists.
pub(super) fn parsed_for(
    call: &AdminCall,
    name: &str,
    spec: Option<proto::KeyspaceSpec>,
    options: Option<proto::KeyspaceOptions>,
) -> Result<KeyspaceSpec, Error> {
    let existing = call.frontend().router.table().keyspace(name).map(|it| it.row.merge).ok();
    Ok(parsed(spec, options, existing)?)
}

/// Parses a spec with its options. `existing` is the merge rule of a keyspace that is altered. `read_only` is no
/// part of a spec.
///
/// # Errors
/// An unknown name, an invalid schema, or a mirror for a merge rule that has none.
pub fn parsed(
    spec: Option<proto::KeyspaceSpec>,
    options: Option<proto::KeyspaceOptions>,
    existing: Option<MergeRule>,
) -> Result<KeyspaceSpec, AdminError> {
    let mut spec = keyspace_spec::parsed(spec.unwrap_or_default())?;
    let options = KeyspaceOptions::of_request(&options.unwrap_or_default())?;
    if options.default_replicas == Some(true) {
        spec.replicas = None;
    }
    if let Some(text) = options.zone_replicas.as_deref().filter(|text| !text.is_empty()) {
        let invalid = |problem: &str| AdminError::Invalid { field: "zone_replicas", problem: problem.to_owned() };
        spec.options.zone_replicas = Some(zone_counts(text).map_err(invalid)?);
    }
    if let Some(schema) = &options.schema {
        parse_schema(schema).map_err(|error| AdminError::Invalid { field: "schema", problem: error.to_string() })?;
    }
    if options.columnar == Some(true)
        && let Some(rule) = spec.merge.or(existing)
    {
        check_merge_rule(rule)
            .map_err(|error| AdminError::Invalid { field: "columnar", problem: error.to_string() })?;
    }
    spec.options.set_named(options);
    Ok(spec)
}

/// The options of a keyspace. They can be passed back.
#[must_use]
pub fn options(map: &ClusterMap, row: &KeyspaceRow) -> proto::KeyspaceOptions {
    let KeyspaceRow { options, mode, merge, .. } = row;
    let mut named = map.named_options(row);
    named.retain_valid(*mode, *merge);
    named.read_only.take_if(|is_on| !*is_on);
    named.conditions.take_if(|conditions| *conditions == Conditions::Exact);
    named.zone_replicas = Some(options.zones.replicas_text()).filter(|text| !text.is_empty());
    named.default_replicas = map.has(Feature::DefaultReplicas).then_some(options.has_default_replicas);
    named.into()
}

pub async fn list_options(call: &AdminCall, _: proto::ListOptionsRequest) -> Result<proto::ListOptionsReply, Error> {
    let table = call.context.frontend.router.table();
    let authorizer = call.caller.authorizer()?;
    let rows = table.keyspaces().map(|keyspace| &keyspace.row).filter(|row| authorizer.lists(&row.name));
    let keyspaces = rows.map(|row| (row.name.clone(), options(&table.map, row)));
    Ok(proto::ListOptionsReply { keyspaces: keyspaces.collect() })
}

pub async fn zone_lag(call: &AdminCall, _: proto::ZoneLagRequest) -> Result<proto::ZoneLagReply, Error> {
    let lags = describe::zone_lag(&call.frontend().node).into_iter();
    Ok(proto::ZoneLagReply { lag_ms: lags.map(|(zone, lag)| (zone, lag.as_millis() as u64)).collect() })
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
