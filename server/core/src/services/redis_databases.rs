//! Decides which keyspace each Redis database is on this node, and seeds the cluster map from `redis.databases`.
//!
//! A number that the map has selects the map's keyspace. Any other follows this node's list, as all do before feature
//! version 7. For those the node first asks the other nodes for their lists, and refuses each number that one of them
//! lists differently. From version 7 on, it seeds the numbers on which most nodes agree with it.
//!
//! **Invariant.** A node serves no number as another keyspace than a node that it reaches does.

use super::{ServerContext, admin::monitor::node_sample, describe::node_descriptions};
use futures::future::join_all;
use kvorum_api::{Feature, NodeId, backoff::Backoff};
use kvorum_consensus::metadata::{ClusterMap, DEFAULT_REDIS_KEYSPACE, MetadataCommand};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{sleep, timeout};

/// How long a starting node tries to confirm its stored map. It then goes on, so that AP keyspaces need no majority.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
const CATCH_UP_PAUSE: Duration = Duration::from_millis(20);
const NODE_TIMEOUT: Duration = Duration::from_millis(1_500);
const SEED_TIMEOUT: Duration = Duration::from_secs(2);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// What a number selects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Database {
    Keyspace(String),
    Unassigned,
    /// The map does not have the number, and another node lists another keyspace.
    Disputed,
}

/// What the other nodes with a Redis port list.
#[derive(Default)]
struct Survey {
    lists: Vec<Vec<String>>,
    /// The nodes that have not answered. One that seems lost may be up, and only out of reach.
    unanswered: usize,
}

impl Survey {
    /// How many nodes list `name` under `number`, and how many list another name.
    fn votes(&self, number: u32, name: &str) -> (usize, usize) {
        let names = || self.lists.iter().filter_map(|list| list.get(number as usize));
        let agreeing = names().filter(|other| *other == name).count();
        (agreeing, names().count() - agreeing)
    }

    fn disputes(&self, number: u32, name: &str) -> bool {
        self.votes(number, name).1 > 0
    }

    /// Whether this node and those that agree with it are more than all that may disagree.
    fn supports(&self, number: u32, name: &str) -> bool {
        let (agreeing, others) = self.votes(number, name);
        1 + agreeing > others + self.unanswered
    }
}

/// The databases of a node with a Redis port.
pub struct Databases {
    context: Arc<ServerContext>,
    disputed: Mutex<BTreeSet<u32>>,
}

impl Databases {
    /// Waits briefly for the newest map and for the other nodes' lists, because both may have changed while this node
    /// was down.
    pub async fn open(context: Arc<ServerContext>) -> Self {
        let node = context.frontend.node.clone();
        let databases = Databases { context, disputed: Mutex::default() };
        if node.map().is_bootstrapped() {
            let catching_up = async {
                while node.catch_up_with_map(CATCH_UP_TIMEOUT).await.is_err() {
                    sleep(CATCH_UP_PAUSE).await;
                }
            };
            drop(timeout(CATCH_UP_TIMEOUT, Box::pin(catching_up)).await);
            Box::pin(databases.reconcile()).await;
        }
        databases
    }

    /// What each number selects, up to the highest one that is known.
    #[must_use]
    pub fn current(&self) -> Vec<Database> {
        let map = self.context.frontend.node.map();
        resolve(&map, &self.context.config.redis_databases, &self.disputed.lock())
    }

    /// Compares and seeds the list until the map has all of its numbers. Calls `on_change` when [`Databases::current`]
    /// may have changed for another reason than a new map.
    pub async fn seed(&self, on_change: impl Fn()) {
        let mut maps = self.context.frontend.node.watch_map();
        let mut backoff = BACKOFF;
        drop(maps.wait_for(|map| map.is_bootstrapped()).await);
        loop {
            let is_final = maps.borrow().has(Feature::RedisDatabases);
            let is_settled = Box::pin(self.reconcile()).await;
            on_change();
            if !is_settled {
                sleep(backoff.next_delay()).await;
            } else if is_final || maps.wait_for(|map| map.has(Feature::RedisDatabases)).await.is_err() {
                return;
            }
        }
    }

    /// The entries of this node's list whose numbers the map does not have.
    fn unseeded(&self, map: &ClusterMap) -> BTreeMap<u32, String> {
        let listed = &self.context.config.redis_databases;
        let mut entries: BTreeMap<u32, String> = (0..).zip(listed.iter().cloned()).collect();
        // Without a list, a node needs the others' lists only while they can serve without the map.
        if entries.is_empty() && (!map.has(Feature::RedisDatabases) || !self.disputed.lock().is_empty()) {
            entries.insert(0, DEFAULT_REDIS_KEYSPACE.to_owned());
        }
        entries.retain(|number, _| !map.redis_databases.contains_key(number));
        entries
    }

    /// Finds the disputed numbers, and seeds what it may. Returns whether nothing is left to do at this feature
    /// version.
    async fn reconcile(&self) -> bool {
        let node = &self.context.frontend.node;
        let map = node.map();
        let mut entries = self.unseeded(&map);
        if entries.is_empty() {
            self.set_disputed(BTreeSet::new());
            return true;
        }
        let survey = self.survey().await;
        let disputed = entries.iter().filter(|(number, name)| survey.disputes(**number, name));
        let mut disputed: BTreeSet<u32> = disputed.map(|(number, _)| *number).collect();
        if survey.unanswered > 0 {
            // The node that disagreed may be among them.
            disputed.extend(self.disputed.lock().iter().filter(|number| entries.contains_key(number)));
        }
        if !map.has(Feature::RedisDatabases) {
            let is_settled = disputed.is_empty() && survey.unanswered == 0;
            self.set_disputed(disputed);
            return is_settled;
        }
        entries.retain(|number, name| survey.supports(*number, name));
        if !entries.is_empty() {
            match node.change_metadata(MetadataCommand::SeedRedisDatabases(entries), SEED_TIMEOUT).await {
                Ok(_) => drop(node.catch_up_with_map(CATCH_UP_TIMEOUT).await),
                Err(error) => tracing::debug!(%error, "cannot seed the Redis databases yet"),
            }
        }
        let left = self.unseeded(&node.map());
        self.set_disputed(disputed.into_iter().filter(|number| left.contains_key(number)).collect());
        left.is_empty()
    }

    fn set_disputed(&self, numbers: BTreeSet<u32>) {
        let mut disputed = self.disputed.lock();
        if *disputed != numbers && !numbers.is_empty() {
            tracing::error!(?numbers, "redis.databases differs on another node, so this node refuses these databases");
        }
        *disputed = numbers;
    }

    async fn survey(&self) -> Survey {
        let context = &*self.context;
        let frontend = &context.frontend;
        let table = frontend.refresh_routes();
        let mut survey = Survey::default();
        let mut samples = Vec::new();
        for description in node_descriptions(context, &table) {
            let node = NodeId(description.id);
            if node == frontend.id {
                continue;
            }
            if frontend.node.liveness().is_lost(node) {
                survey.unanswered += 1;
            } else {
                samples.push(timeout(NODE_TIMEOUT, node_sample(context, &table, description, true)));
            }
        }
        for sample in join_all(samples).await {
            match sample {
                Ok(sample) if sample.status.is_some() => survey.lists.extend(kvorum_doctor::redis_list(&sample)),
                Ok(_) | Err(_) => survey.unanswered += 1,
            }
        }
        survey
    }
}

fn resolve(map: &ClusterMap, listed: &[String], disputed: &BTreeSet<u32>) -> Vec<Database> {
    let highest = map.redis_databases.last_key_value().map_or(0, |(number, _)| *number);
    let database = |number: u32| {
        let mut name = map.redis_keyspace(number);
        if !map.redis_databases.contains_key(&number) {
            if disputed.contains(&number) {
                return Database::Disputed;
            }
            name = listed.get(number as usize).map(String::as_str).or(name);
        }
        name.map_or(Database::Unassigned, |name| Database::Keyspace(name.to_owned()))
    };
    (0..(highest + 1).max(listed.len() as u32)).map(database).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(names: &str) -> Vec<String> {
        names.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn map_goes_before_the_list_and_before_a_dispute() {
        let keyspace = |name: &str| Database::Keyspace(name.to_owned());
        assert_eq!(resolve(&ClusterMap::default(), &[], &BTreeSet::new()), [keyspace("default")]);
        let redis_databases = [(1, Some("map".to_owned())), (2, None), (5, Some("last".to_owned()))].into();
        let map = ClusterMap { redis_databases, ..ClusterMap::default() };
        let expected = [
            keyspace("a"),
            keyspace("map"),
            Database::Unassigned,
            Database::Disputed,
            Database::Unassigned,
            keyspace("last"),
        ];
        assert_eq!(resolve(&map, &list("a b c d"), &BTreeSet::from([1, 3])), expected);
    }

    #[test]
    fn entry_is_seeded_only_if_the_nodes_that_may_disagree_are_fewer() {
        for (lists, unanswered, is_supported) in [
            (&[][..], 0, true),
            (&["x"], 0, true),
            (&["x b"], 0, false),
            (&["x b", "x a"], 0, true),
            (&["x b", "x c"], 0, false),
            (&["x a"], 1, true),
            (&[], 1, false),
        ] {
            let survey = Survey { lists: lists.iter().copied().map(list).collect(), unanswered };
            assert_eq!(survey.supports(1, "a"), is_supported, "{lists:?} {unanswered}");
        }
    }
}
