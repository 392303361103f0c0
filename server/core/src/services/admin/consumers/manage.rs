//! Creates, changes and describes consumers. The map has their settings, and each shard's leader their lag.
//!
//! **Invariant.** A create or reset succeeds only once every shard keeps the changes of the new run.

use super::Definition;
use crate::{
    access::Need,
    error::{Error, Reason},
    frontend::{Cost, Deadline},
    services::{
        admin::AdminCall,
        sinks::{
            dead_letter::{CountLimits, DeadLetters, LetterId},
            replay::Replay,
            table_switch,
        },
        snapshot::moment::refresh_map,
    },
};
use futures::future::join_all;
use kvorum_api::{
    AdminError, Feature, Retry,
    consumer::{BacklogPolicy, ConsumerError, ConsumerSpec, ConsumerStatus, SinkKind, Start},
    proto,
};
use kvorum_consensus::metadata::{ConsumerChange, ConsumerRequest, ConsumerRow, MetadataCommand, RunCause};
use kvorum_sinks::Source;
use std::time::Duration;

/// How long a status waits for a shard's leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long one call replays dead letters.
const REPLAY_DURATION_MAX: Duration = Duration::from_secs(5);

pub async fn create(call: &AdminCall, request: proto::ConsumerSpec) -> Result<proto::ConsumerStatus, Error> {
    let deadline = call.deadline();
    // A sink acts with the nodes' credentials, outside the cluster.
    let scope = if request.sink.is_empty() { request.keyspace.as_str() } else { "" };
    call.authorize(&request, scope).await?;
    let spec = ConsumerSpec::try_from(request)?;
    spec.validate()?;
    let sink_kind = match &spec.sink {
        Some(name) => Some(configured_sink(call, name)?),
        None => None,
    };
    change(call, ConsumerChange::Create(ConsumerRequest::new(&spec, sink_kind))).await?;
    started(call, &spec.name, deadline).await
}

fn configured_sink(call: &AdminCall, name: &str) -> Result<SinkKind, AdminError> {
    let sinks = &call.context.config.sinks;
    if let Some(sink) = sinks.get(name) {
        return Ok(sink.target.kind());
    }
    let names: Vec<&str> = sinks.keys().map(String::as_str).collect();
    let known = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    let problem = format!(
        "node {} has no sink {name:?} (it has {known}): add [sinks.{name}] to the configuration of every node, and \
         restart them",
        call.frontend().id
    );
    Err(AdminError::Invalid { field: "sink", problem })
}

pub async fn reset(call: &AdminCall, request: proto::ResetConsumerRequest) -> Result<proto::ConsumerStatus, Error> {
    let deadline = call.deadline();
    let consumer = Definition::find_fresh(call, &request.name).await?;
    call.authorize(&request, &consumer.keyspace).await?;
    let start = match request.from.parse::<Start>() {
        Ok(start) => start,
        Err(unknown) => return Err(AdminError::Invalid { field: "from", problem: unknown.to_string() }.into()),
    };
    change(call, ConsumerChange::Reset { id: consumer.row.id, start }).await?;
    started(call, &request.name, deadline).await
}

pub async fn alter(call: &AdminCall, request: proto::AlterConsumerRequest) -> Result<proto::ConsumerStatus, Error> {
    let deadline = call.deadline();
    let consumer = Definition::find_fresh(call, &request.name).await?;
    // As at creation: the nodes write dead letters as themselves, to any keyspace.
    let scope = if consumer.row.sink.is_none() { consumer.keyspace.as_str() } else { "" };
    call.authorize(&request, scope).await?;
    let id = consumer.row.id;
    let mut policy = None;
    if !request.on_full.is_empty() {
        let parsed = request.on_full.parse::<BacklogPolicy>();
        policy = Some(parsed.map_err(|it| AdminError::Invalid { field: "on_full", problem: it.to_string() })?);
        Feature::BacklogPolicies
            .require(call.frontend().node.map().feature_version.0)
            .map_err(|it| it.invalid("on_full"))?;
    } else if request.dead_letter.is_empty() {
        let problem = "it changes nothing: give on_full or dead_letter".to_owned();
        return Err(AdminError::Invalid { field: "request", problem }.into());
    }
    if !request.dead_letter.is_empty() {
        check_no_letters_left(call, &consumer.row, &request.dead_letter).await?;
        change(call, ConsumerChange::SetDeadLetter { id, keyspace: request.dead_letter }).await?;
    }
    if let Some(policy) = policy {
        change(call, ConsumerChange::SetBacklogPolicy { id, policy }).await?;
    }
    changed(call, &request.name, deadline).await
}

/// A status and a replay read only the current dead-letter keyspace, so they would miss the letters in a former one.
async fn check_no_letters_left(call: &AdminCall, row: &ConsumerRow, keyspace: &str) -> Result<(), AdminError> {
    let Some(former) = row.dead_letter.as_deref().filter(|former| *former != keyspace) else { return Ok(()) };
    let Some(letters) = DeadLetters::of(&call.context.frontend, row) else { return Ok(()) };
    if Box::pin(letters.count(CountLimits::FIRST)).await.unwrap_or(0) == 0 {
        return Ok(());
    }
    let problem = format!(
        "keyspace {former:?} has dead letters of this consumer, which would no longer be replayed: first run `kvctl \
         consumer replay {0}`, or delete the rows under {0}/",
        row.name
    );
    Err(AdminError::Invalid { field: "dead_letter", problem })
}

pub async fn replay(
    call: &AdminCall,
    request: proto::ReplayConsumerRequest,
) -> Result<proto::ReplayConsumerReply, Error> {
    let deadline = call.deadline();
    let Definition { row, keyspace, is_keyspace_dropped } = Definition::find_fresh(call, &request.name).await?;
    // The node reads and deletes the dead letters as itself.
    let scope = if row.sink.is_none() { keyspace.as_str() } else { "" };
    call.authorize(&request, scope).await?;
    if is_keyspace_dropped {
        return Err(ConsumerError::KeyspaceDropped { name: row.name }.into());
    }
    let invalid = |problem: String| AdminError::Invalid { field: "consumer", problem };
    let outlet = call.context.sinks.outlet_of(&row).map_err(invalid)?;
    let Some(letters) = DeadLetters::of(&call.context.frontend, &row) else {
        return Err(invalid("it has no dead-letter keyspace, so there is nothing to replay".to_owned()).into());
    };
    if row.is_paused {
        return Err(invalid(format!("it is paused: first run `kvctl consumer resume {}`", row.name)).into());
    }
    let after = LetterId::parse(&request.after);
    if after.is_none() && !request.after.is_empty() {
        let problem = "it is no event id: pass that of the last reply, or none".to_owned();
        return Err(AdminError::Invalid { field: "after", problem }.into());
    }
    Box::pin(table_switch::check(call.frontend(), &outlet, row.id)).await.map_err(|it| invalid(it.message))?;
    let source = Source { consumer: row.name, keyspace, prefix: row.prefix, run: row.run, lease: 0 };
    let replay = Replay { frontend: call.frontend(), outlet, consumer_id: row.id, source, letters };
    let duration = REPLAY_DURATION_MAX.min(deadline.time_left() / 2);
    Box::pin(replay.run(after, duration)).await.map_err(Error::with_unknown_effect)
}

pub async fn pause(call: &AdminCall, request: proto::ConsumerName) -> Result<proto::ConsumerStatus, Error> {
    set_paused(call, request, true).await
}

pub async fn resume(call: &AdminCall, request: proto::ConsumerName) -> Result<proto::ConsumerStatus, Error> {
    set_paused(call, request, false).await
}

async fn set_paused(
    call: &AdminCall,
    request: proto::ConsumerName,
    is_paused: bool,
) -> Result<proto::ConsumerStatus, Error> {
    let deadline = call.deadline();
    let consumer = Definition::find_fresh(call, &request.name).await?;
    call.authorize(&request, &consumer.keyspace).await?;
    change(call, ConsumerChange::SetPaused { id: consumer.row.id, is_paused }).await?;
    changed(call, &request.name, deadline).await
}

/// The status after a change that the map has already.
async fn changed(call: &AdminCall, name: &str, deadline: Deadline) -> Result<proto::ConsumerStatus, Error> {
    let consumer = Definition::find_local(call, name).map_err(Error::with_unknown_effect)?;
    Ok(status(call, &consumer, deadline).await.map_err(Error::with_unknown_effect)?.into())
}

pub async fn delete(call: &AdminCall, request: proto::ConsumerName) -> Result<proto::DeleteConsumerReply, Error> {
    let consumer = Definition::find_fresh(call, &request.name).await?;
    call.authorize(&request, &consumer.keyspace).await?;
    change(call, ConsumerChange::Drop { id: consumer.row.id }).await?;
    Ok(proto::DeleteConsumerReply {})
}

async fn change(call: &AdminCall, change: ConsumerChange) -> Result<(), Error> {
    Box::pin(call.change(MetadataCommand::Consumer(change))).await?;
    Ok(())
}

/// Waits until every shard has the consumer's new run, which the map has already.
async fn started(call: &AdminCall, name: &str, deadline: Deadline) -> Result<proto::ConsumerStatus, Error> {
    let consumer = Definition::find_local(call, name).map_err(Error::with_unknown_effect)?;
    let consumers = call.frontend().node.consumers();
    if let Err(cause) = Box::pin(consumers.wait_until_open(consumer.row.id, deadline.time_left())).await {
        let message = format!(
            "consumer {name:?} is in the cluster's map, but not every shard keeps its changes yet ({cause}): they \
             start by themselves, and `kvctl consumer describe {name}` shows when they have"
        );
        return Err(Error::new(Reason::ConsumerNotStarted, message, Retry::Never).with_unknown_effect());
    }
    Ok(status(call, &consumer, deadline).await.map_err(Error::with_unknown_effect)?.into())
}

pub async fn describe(call: &AdminCall, request: proto::ConsumerName) -> Result<proto::ConsumerStatus, Error> {
    let deadline = call.deadline();
    let consumer = Definition::find_fresh(call, &request.name).await?;
    Ok(status(call, &consumer, deadline).await?.into())
}

pub async fn list(call: &AdminCall, request: proto::ListConsumersRequest) -> Result<proto::ListConsumersReply, Error> {
    let consumers = statuses(call, &request).await?;
    Ok(proto::ListConsumersReply { consumers: consumers.into_iter().map(Into::into).collect() })
}

/// The consumers of the keyspaces that the caller may list, by name.
pub async fn statuses(call: &AdminCall, request: &proto::ListConsumersRequest) -> Result<Vec<ConsumerStatus>, Error> {
    let frontend = call.frontend();
    let deadline = call.deadline();
    let authorizer = call.caller.authorizer()?;
    let keyspace = &request.keyspace;
    if !keyspace.is_empty() && !authorizer.lists(keyspace) {
        authorizer.require_visible(keyspace)?;
    }
    let _pass = frontend.admit(&authorizer, [], Cost::request(keyspace.len()))?;
    refresh_map(frontend, deadline.time_left()).await;
    if !keyspace.is_empty() {
        frontend.table_with(keyspace, deadline.time_left()).await?;
    }
    let map = frontend.node.map();
    if !keyspace.is_empty() && !map.keyspaces.values().any(|row| row.name == *keyspace) {
        let shown: String = keyspace.chars().take(64).collect();
        return Err(AdminError::NotFound { what: format!("keyspace {shown:?}: see `kvctl keyspace list`") }.into());
    }
    let mut consumers: Vec<Definition> = map.consumers.values().filter_map(|row| Definition::of(&map, row)).collect();
    consumers.retain(|it| authorizer.lists(&it.keyspace) && (keyspace.is_empty() || it.keyspace == *keyspace));
    consumers.sort_by(|left, right| left.row.name.cmp(&right.row.name));
    if request.settings_only {
        return consumers.iter().map(|consumer| settings(call, consumer)).collect();
    }
    let mut found = Vec::new();
    for result in join_all(consumers.iter().map(|consumer| status(call, consumer, deadline))).await {
        match result {
            Ok(status) => found.push(status),
            // It was dropped meanwhile.
            Err(error) if error.is(&Reason::NotFound) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

async fn status(call: &AdminCall, consumer: &Definition, deadline: Deadline) -> Result<ConsumerStatus, Error> {
    let mut status = settings(call, consumer)?;
    if consumer.is_keyspace_dropped {
        return Ok(status);
    }
    let timeout = LEADER_TIMEOUT.min(deadline.time_left() / 2);
    match Box::pin(call.frontend().node.consumers().status(consumer.row.id, timeout)).await {
        Ok(shards) => status.shards = shards,
        Err(ConsumerError::KeyspaceDropped { .. }) => status.is_keyspace_dropped = true,
        Err(error) => return Err(error.into()),
    }
    if let Some(letters) = DeadLetters::of(&call.context.frontend, &consumer.row) {
        let mut limits = CountLimits::STATUS;
        limits.timeout = limits.timeout.min(deadline.time_left() / 2);
        match Box::pin(letters.count(limits)).await {
            Some(count) => status.dead_letters = count,
            None => status.are_dead_letters_unknown = true,
        }
    }
    Ok(status)
}

/// A status without shards. A prefix is part of a key, so only a caller that may read those keys gets it.
fn settings(call: &AdminCall, consumer: &Definition) -> Result<ConsumerStatus, Error> {
    let row = &consumer.row;
    let mut spec = ConsumerSpec::new(&row.name, &consumer.keyspace);
    let authorizer = call.caller.authorizer()?;
    // A backup without the prefix would restore a consumer of the whole keyspace.
    let makes_backups = Need::BACKUP.met_by(authorizer.grants()).is_some();
    if makes_backups || authorizer.allows(Need::read(&consumer.keyspace, &row.prefix)) {
        spec.prefix = row.prefix.clone();
    }
    spec.start = row.start;
    spec.sink = row.sink.as_ref().map(|sink| sink.name.clone());
    spec.dead_letter.clone_from(&row.dead_letter);
    spec.on_full = Some(row.when_full);
    let mut status = ConsumerStatus::new(row.id, spec, row.run);
    status.sink_kind = row.sink.as_ref().map(|sink| sink.kind);
    status.is_recovered = row.run_cause == RunCause::Recovery;
    status.is_paused = row.is_paused;
    status.is_keyspace_dropped = consumer.is_keyspace_dropped;
    Ok(status)
}
