//! Finds leaked data: anything on a node's disk that belongs to a shard it does not host.
//!
//! It reads the storage directly and does not rely on the node's status.

use kvorum_api::{GroupId, ShardId};
use kvorum_storage::{
    ColumnFamily, Engine, Journal, StorageError,
    engine::{Direction, KeyRange},
    journal::NODE_GROUP,
};
use std::collections::BTreeSet;

/// The data that a node is expected to store.
pub struct HostedShards {
    pub shards: BTreeSet<ShardId>,
    /// The key ranges of these shards.
    pub rows: Vec<KeyRange>,
    /// The same in the `history` column.
    pub history: Vec<KeyRange>,
}

/// Describes the logs, rows and staged files that belong to other shards.
///
/// # Errors
/// The engine cannot be read.
pub fn leaked_data(
    engine: &dyn Engine,
    journal: &dyn Journal,
    hosted: &HostedShards,
) -> Result<Vec<String>, StorageError> {
    let groups = journal.groups().into_iter();
    let foreign = groups.filter(|group| *group != NODE_GROUP && !hosted.shards.contains(&ShardId::from(*group)));
    let mut found: Vec<String> = foreign.map(|group| format!("the log of group {group}")).collect();
    let view = engine.view();
    for column in ColumnFamily::ALL {
        let mut rows = view.cursor(column, KeyRange::all(), Direction::Forward);
        while let Some((key, _)) = rows.next()? {
            let is_known = match column {
                ColumnFamily::Data | ColumnFamily::Locks => hosted.rows.iter().any(|range| range.contains(&key)),
                ColumnFamily::History => hosted.history.iter().any(|range| range.contains(&key)),
                ColumnFamily::Changes => hosted.shards.contains(&shard(&key)),
                ColumnFamily::Meta => hosted.shards.contains(&shard(&key[1..])),
            };
            if !is_known {
                found.push(format!("{key:?} in {}", column.name()));
            }
        }
    }
    let stages = engine.stages()?.into_iter();
    let foreign = stages.filter(|stage| !hosted.shards.contains(&shard_of_stage(*stage)));
    found.extend(foreign.map(|stage| format!("stage {stage}")));
    Ok(found)
}

fn shard(key: &[u8]) -> ShardId {
    ShardId(u64::from_be_bytes(key[..8].try_into().expect("eight bytes")))
}

/// A stage id is the group id above a 24-bit counter.
fn shard_of_stage(stage: u64) -> ShardId {
    GroupId(stage >> 24).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::KeyspaceId;
    use kvorum_storage::{
        engine::{Batch, mem::MemEngine},
        journal::{Completion, JournalOptions, MemDisk, MemJournal, MetaRecord},
        keys,
    };

    #[test]
    fn leaked_data_is_found_in_every_location() {
        let rows = vec![keys::keyspace_range(KeyspaceId(1))];
        let hosted = HostedShards { shards: [ShardId(1)].into(), history: rows.clone(), rows };
        let engine = MemEngine::fresh();
        let journal = MemJournal::open(MemDisk::new(), JournalOptions::small()).unwrap();
        let put = |shard: u64, keyspace: u32| {
            let mut batch = Batch::new();
            batch.put(ColumnFamily::Data, keys::data_key(KeyspaceId(keyspace), b"k"), "");
            batch.put(ColumnFamily::History, keys::data_key(KeyspaceId(keyspace), b"k"), "");
            batch.put(ColumnFamily::Changes, keys::change_key(ShardId(shard), 1), "");
            batch.put(ColumnFamily::Meta, keys::meta_key(keys::MetaKind::State, ShardId(shard)), "");
            engine.write(&batch).unwrap();
            engine.stage(shard << 24 | 3).unwrap().finish().unwrap();
            journal.append_meta(GroupId(shard), MetaRecord::Vote("v".into()), Completion::None).unwrap();
        };
        put(1, 1);
        journal.append_meta(NODE_GROUP, MetaRecord::NodeState("n".into()), Completion::None).unwrap();
        assert_eq!(leaked_data(&*engine, &*journal, &hosted), Ok(Vec::new()));
        put(2, 2);
        assert_eq!(leaked_data(&*engine, &*journal, &hosted).unwrap().len(), 6);
    }
}
