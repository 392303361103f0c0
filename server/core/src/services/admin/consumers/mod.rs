//! The API of durable consumers: their administration, the calls of workers, and their metrics.
//!
//! **Invariant.** A call that names a consumer is judged by that consumer's keyspace and prefix, at every call. The
//! names of consumers are not secret, but a denial names no keyspace that its caller may not list.

pub mod manage;
pub mod metrics;
pub mod verify;
pub mod worker;

use super::AdminCall;
use crate::{error::Error, frontend::Cost, services::snapshot::moment::refresh_map, text::quoted};
use kvorum_api::{
    consumer::{ConsumerError, name_problem},
    limits::CONSUMER_NAME_BYTES_MAX,
};
use kvorum_consensus::metadata::{ClusterMap, ConsumerRow};

/// A consumer's row, and what the map says about its keyspace.
struct Definition {
    row: ConsumerRow,
    keyspace: String,
    is_keyspace_dropped: bool,
}

impl Definition {
    fn of(map: &ClusterMap, row: &ConsumerRow) -> Option<Self> {
        let keyspace = map.keyspaces.get(&row.keyspace)?;
        let is_keyspace_dropped = keyspace.is_dropped();
        Some(Definition { row: row.clone(), keyspace: keyspace.name.clone(), is_keyspace_dropped })
    }

    /// From this node's map, which is refreshed only if it lacks the name.
    async fn find(call: &AdminCall, name: &str) -> Result<Self, Error> {
        if call.frontend().node.map().consumer(name).is_none() && name_problem(name).is_none() {
            return Definition::find_fresh(call, name).await;
        }
        Definition::find_local(call, name)
    }

    /// From a map that has every change made so far, unless the metadata group is unavailable.
    async fn find_fresh(call: &AdminCall, name: &str) -> Result<Self, Error> {
        let frontend = call.frontend();
        let _pass = frontend.admit(&call.caller.authorizer()?, [], Cost::request(name.len()))?;
        refresh_map(frontend, call.deadline().time_left()).await;
        Definition::find_local(call, name)
    }

    fn find_local(call: &AdminCall, name: &str) -> Result<Self, Error> {
        let map = call.frontend().node.map();
        let Some(definition) = map.consumer(name).and_then(|row| Definition::of(&map, row)) else {
            return Err(ConsumerError::NotFound { name: name.chars().take(CONSUMER_NAME_BYTES_MAX).collect() }.into());
        };
        let authorizer = call.caller.authorizer()?;
        if !authorizer.lists(&definition.keyspace) {
            let what =
                format!("has no grant on the keyspace of consumer {}: an administrator can add one", quoted(name));
            return Err(authorizer.forbid(&what).into());
        }
        Ok(definition)
    }
}
