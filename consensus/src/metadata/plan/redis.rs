//! Plans changes of the Redis database numbers.
//!
//! **Invariant.** No command takes a number from another keyspace that exists, because that would send the clients of
//! one application to the data of another.

use super::{PlanBuilder, keyspace_spec::invalid};
use crate::metadata::{RedisDatabases, Row};
use kvorum_api::{AdminError, Feature, RedisNumbers};
use std::collections::BTreeMap;

impl PlanBuilder<'_> {
    /// Gives `name` these numbers in place of its present ones.
    pub(super) fn set_redis_numbers(&mut self, name: &str, numbers: &RedisNumbers) -> Result<(), AdminError> {
        let map = self.map;
        let mut databases = map.redis_databases.clone();
        for number in map.redis_numbers(name).0 {
            databases.insert(number, None);
        }
        for &number in &numbers.0 {
            // A new cluster has no clients that rely on the default of database 0.
            let is_in_use = map.is_bootstrapped() || map.redis_databases.contains_key(&number);
            if let Some(holder) = map.redis_keyspace(number)
                && holder != name
                && map.keyspace(holder).is_some()
                && is_in_use
            {
                let problem = format!(
                    "database {number} is keyspace {holder}: choose another number, or first run `kvctl keyspace alter \
                     {holder} --redis-db off`"
                );
                return Err(invalid("redis_db", problem));
            }
            databases.insert(number, Some(name.to_owned()));
        }
        self.put_redis_databases(databases)
    }

    /// Adds the numbers that the map has never had.
    pub(super) fn seed_redis_databases(&mut self, listed: &BTreeMap<u32, String>) -> Result<(), AdminError> {
        let mut databases = self.map.redis_databases.clone();
        for (number, name) in listed {
            databases.entry(*number).or_insert_with(|| Some(name.clone()));
        }
        self.put_redis_databases(databases)
    }

    fn put_redis_databases(&mut self, databases: RedisDatabases) -> Result<(), AdminError> {
        Feature::RedisDatabases.require(self.map.feature_version.0).map_err(|refusal| refusal.invalid("redis_db"))?;
        if databases != self.map.redis_databases {
            self.put(Row::RedisDatabases(databases));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::metadata::{
        BootstrapConfig, ClusterMap, ClusterVersion, KeyspaceSpec, MetadataCommand, NodeRow, OptionsSpec, Row,
        plan::{plan, plan_bootstrap},
    };
    use kvorum_api::{AdminError, NodeId, RedisNumbers};
    use kvorum_storage::{
        codec::field::{decode, encode},
        golden::golden,
    };
    use std::collections::BTreeSet;

    fn spec(numbers: Option<&str>) -> KeyspaceSpec {
        let options = OptionsSpec { redis_db: numbers.and_then(RedisNumbers::parse), ..OptionsSpec::default() };
        KeyspaceSpec { options, ..KeyspaceSpec::default() }
    }

    fn cluster(cache_numbers: Option<&str>) -> ClusterMap {
        let node = NodeRow::of_this_build(NodeId(1), "a:1".to_owned(), "a:2".to_owned(), String::new(), 0);
        let keyspaces = vec![("default".to_owned(), spec(None)), ("cache".to_owned(), spec(cache_numbers))];
        let mut map = ClusterMap::default();
        for edit in plan_bootstrap(&BootstrapConfig { nodes: vec![node], keyspaces }, 0).unwrap().edits {
            map.apply(edit);
        }
        map
    }

    fn run(map: &mut ClusterMap, command: &MetadataCommand) -> Result<(), AdminError> {
        for edit in plan(map, command, 0, &BTreeSet::new())?.edits {
            map.apply(edit);
        }
        Ok(())
    }

    fn alter(map: &mut ClusterMap, name: &str, numbers: &str) -> Result<(), AdminError> {
        run(map, &MetadataCommand::AlterKeyspace { name: name.to_owned(), spec: spec(Some(numbers)) })
    }

    fn seed(names: &[&str]) -> MetadataCommand {
        MetadataCommand::SeedRedisDatabases((0..).zip(names.iter().map(ToString::to_string)).collect())
    }

    fn names(map: &ClusterMap) -> [Option<&str>; 3] {
        [0, 1, 2].map(|number| map.redis_keyspace(number))
    }

    #[test]
    fn number_moves_only_from_a_keyspace_that_has_given_it_up_or_is_gone() {
        assert_eq!(names(&cluster(Some("0"))), [Some("cache"), None, None]);
        let mut map = cluster(Some("1"));
        let refusal = alter(&mut map, "cache", "0").unwrap_err().to_string();
        assert!(refusal.contains("alter default --redis-db off"), "{refusal}");
        alter(&mut map, "default", "off").unwrap();
        alter(&mut map, "cache", "0,2").unwrap();
        assert_eq!(names(&map), [Some("cache"), None, Some("cache")]);
        run(&mut map, &MetadataCommand::DropKeyspace { name: "cache".to_owned() }).unwrap();
        alter(&mut map, "default", "2").unwrap();
        assert_eq!(names(&map), [Some("cache"), None, Some("default")]);
        assert_eq!(ClusterMap::decode(map.encode()).unwrap(), map);
    }

    #[test]
    fn list_seeds_each_number_once() {
        let mut map = cluster(None);
        run(&mut map, &seed(&["later", "cache"])).unwrap();
        alter(&mut map, "cache", "off").unwrap();
        run(&mut map, &seed(&["default", "cache", "jobs"])).unwrap();
        assert_eq!(names(&map), [Some("later"), None, Some("jobs")]);
    }

    #[test]
    fn numbers_wait_for_finalizing() {
        let mut map = ClusterMap { feature_version: ClusterVersion(6), ..cluster(None) };
        run(&mut map, &seed(&["cache"])).unwrap_err();
        alter(&mut map, "cache", "1").unwrap_err();
        assert!(map.rows().all(|row| !matches!(row, Row::RedisDatabases(_))));
    }

    #[test]
    fn golden_bytes() {
        let row = Row::RedisDatabases([(0, None), (2, Some("k".to_owned()))].into());
        assert_eq!(row.key().encode(), &b"d"[..]);
        assert_eq!(row.encode(), golden("1 u32:2 u32:0 0 u32:2 1 text:k"));
        let options = spec(Some("2")).options;
        assert_eq!(encode(1, &options), golden("1 2 0 0 0 u32:1 u32:2"));
        assert_eq!(decode("spec", encode(1, &options), 1), Ok(options));
        assert_eq!(encode(1, &seed(&["k"])), golden("1 38 u32:1 u32:0 text:k"));
    }
}
