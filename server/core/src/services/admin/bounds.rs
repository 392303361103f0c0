//! The admin API for bounded keyspaces: their settings, and what their shards hold.

use super::{AdminCall, keyspace_spec::parse_name};
use crate::{
    error::{Error, Reason},
    frontend::{Cost, Deadline, Frontend},
    services::bounds,
};
use kvorum_api::{AdminError, EvictionPolicy, Mode, Retry, ShardId, proto, text};
use kvorum_consensus::metadata::{BoundOptions, ClusterMap, KeyspaceRow, MetadataCommand, check_bound};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep};

/// How long one round of questions waits for another node.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The commands that make a change. They are applied together, so that a new bound never evicts by the old policy.
pub(super) fn commands(name: &str, options: &proto::BoundOptions) -> Result<Vec<MetadataCommand>, AdminError> {
    let mut commands = vec![MetadataCommand::ConfigureBound {
        name: name.to_owned(),
        bytes_max: options.max_bytes,
        default_ttl_ms: options.default_ttl_ms,
    }];
    let eviction = options.eviction.as_deref().unwrap_or_default();
    let valid = "safe, allkeys-lru, volatile-lru, volatile-ttl or noeviction";
    if let Some(policy) = parse_name("eviction", eviction, |it| it.parse::<EvictionPolicy>().ok(), valid)? {
        commands.push(MetadataCommand::ConfigureEviction { name: name.to_owned(), policy });
    }
    Ok(commands)
}

/// Refuses new settings that the keyspace cannot have.
pub(super) async fn check(
    frontend: &Frontend,
    row: &KeyspaceRow,
    after: BoundOptions,
    deadline: Deadline,
) -> Result<(), Error> {
    // The metadata leader checks this too, but only after the leases are listed.
    check_bound(&frontend.node.map(), row, after)?;
    if !after.is_set() || row.options.bound.is_set() || row.mode == Mode::Ap {
        return Ok(());
    }
    // The keys of a lease would get the default time to live, and could end before it.
    let leases = frontend.node.transactions().leases(row.id, deadline.time_left()).list().await?;
    if leases.is_empty() {
        return Ok(());
    }
    let problem = format!(
        "a keyspace with leases or native locks cannot have max_bytes or a default time to live, and {0} has {1} now: \
         end those that `kvctl lease list -k {0}` shows, or use another keyspace",
        row.name,
        leases.len()
    );
    Err(AdminError::Invalid { field: "keyspace", problem }.into())
}

/// Settings that one replica has applied are committed, so every later write follows them in the log.
pub(super) async fn wait_for_shards(
    frontend: &Frontend,
    map: &ClusterMap,
    row: &KeyspaceRow,
    deadline: Deadline,
) -> Result<(), Error> {
    let mut waiting: Vec<ShardId> = map.shards_of(row.id).iter().map(|row| row.shard).collect();
    // Only the last leader of a hibernated shard would wake it for new settings, and that node may be down.
    for replica in waiting.iter().filter_map(|shard| frontend.node.replica(*shard)) {
        replica.wake_group();
    }
    let keyspaces = BTreeSet::from([row.id]);
    let changed_ms = wait_for_division(frontend, row, NODE_TIMEOUT.min(deadline.time_left() / 2)).await;
    loop {
        let usages = bounds::cluster_usage(frontend, &keyspaces, NODE_TIMEOUT.min(deadline.time_left())).await;
        // A shard that has split meanwhile passed its settings on, and takes no later shares.
        let map = frontend.node.map();
        let has_split = |shard: &ShardId| map.shards.get(shard).is_some_and(|it| !it.is_serving());
        let needed_ms = |shard: &ShardId| if has_split(shard) { row.options.bound.changed_ms } else { changed_ms };
        waiting.retain(|shard| usages.get(shard).is_none_or(|usage| usage.changed_ms < needed_ms(shard)));
        if waiting.is_empty() {
            return Ok(());
        }
        if deadline.time_left() <= POLL_INTERVAL {
            let message = format!(
                "the settings of {} are saved, but {} did not apply them in time, and will when there is a leader: see \
                 `kvctl cluster status`",
                row.name,
                text::named("shard", &waiting)
            );
            return Err(Error::new(Reason::DeadlineExceeded, message, Retry::SameRequestId).with_unknown_effect());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the time of the latest shares. A large keyspace counts its rows for longer, and is divided afterwards.
async fn wait_for_division(frontend: &Frontend, row: &KeyspaceRow, time_limit: Duration) -> u64 {
    let started = Instant::now();
    loop {
        let map = frontend.node.map();
        let options = &map.keyspaces.get(&row.id).unwrap_or(row).options;
        if options.is_bound_divided() || started.elapsed() >= time_limit {
            return options.bound.changed_ms.max(row.options.bound.changed_ms);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// For a caller that may list the keyspace: it shows no key or value.
pub async fn describe(
    call: &AdminCall,
    request: proto::DescribeBoundRequest,
) -> Result<proto::BoundDescription, Error> {
    let frontend = call.frontend();
    let authorizer = call.caller.authorizer()?;
    let name = &request.keyspace;
    if !authorizer.lists(name) {
        authorizer.require_visible(name)?;
    }
    let _pass = frontend.admit(&authorizer, [], Cost::request(name.len()))?;
    let keyspace = frontend.keyspace(name).await?;
    Ok(bounds::describe(frontend, &keyspace.row, NODE_TIMEOUT.min(call.deadline().time_left() / 2)).await)
}
