//! Refounding: a new group takes over the log and the rows of a former replica (rule G9).
//!
//! ```text
//!   former   … entry, entry, entry │                      vote of its own term
//!   heir     … entry, entry, entry │ members: the heir    vote of a later term, for itself
//!                     └ what was not known committed is kept: it may have been acknowledged
//! ```
//!
//! **Invariant.** Nothing is copied and nothing is lost. The vote comes first, so that no former leader can truncate
//! what follows; whose log it is comes last, so that whatever is interrupted is found as the former replica's and
//! repeated. Repeating it adds one more entry that says the same.

use super::{
    codec::raft::{decode_entry, decode_log_id, decode_stored_membership},
    group::open_shard,
    log_store::LogStore,
    store::{ReplicaStore, to_io, unknown_format},
    types::{Entry, LogId, Member, Membership, Vote, position},
};
use crate::{config::ShardConfig, env::Env, health::Health, node::StartError};
use kvorum_api::{GroupId, LogPosition, NodeId, ReplicaId};
use kvorum_storage::{CpShard, Journal, StorageError, journal::MetaRecord};
use openraft::{
    EntryPayload,
    storage::{IOFlushed, RaftLogReader as _, RaftLogStorage as _},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Bytes of log read at a time.
const READ_BYTES: usize = 1 << 20;

/// Where a replica's log ends, and who takes part by its newest word.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogEnd {
    /// Its last entry, applied or not; `None` = it has none.
    pub(crate) last: Option<LogPosition>,
    /// Up to here it knows that entries are decided.
    pub(crate) committed: u64,
    /// The voters by the newest membership in its log, committed or not: one set, or two while they change.
    pub(crate) voters: Vec<Vec<(ReplicaId, NodeId)>>,
}

/// Reads where the log of a replica ends. Asks the journal, not Raft: the group may be closed.
pub(crate) fn log_end(journal: &dyn Journal, shard: &CpShard) -> Result<LogEnd, StorageError> {
    let group = GroupId::from(shard.spec().shard);
    let (state, applied) = (journal.group(group), shard.state().applied);
    let purged = state.purged.map(|(_, bytes)| decode_log_id(bytes)).transpose().map_err(unknown_format)?;
    let committed = state.committed.map(decode_log_id).transpose().map_err(unknown_format)?;
    let mut end = LogEnd {
        last: applied.position.max(purged.as_ref().map(position)),
        committed: committed.map_or(0, |committed| committed.index),
        voters: voters(decode_stored_membership(applied.membership).map_err(unknown_format)?.membership()),
    };
    end.committed = end.committed.max(applied.position.map_or(0, |position| position.index));
    let Some((first, last)) = state.entries else { return Ok(end) };
    let mut next = applied.position.map_or(first, |position| (position.index + 1).max(first));
    while next <= last {
        let records = journal.entries(group, next..last + 1, READ_BYTES)?;
        if records.is_empty() {
            break;
        }
        for record in records {
            let entry = decode_entry(record).map_err(unknown_format)?;
            next = entry.log_id.index + 1;
            end.last = end.last.max(Some(position(&entry.log_id)));
            if let EntryPayload::Membership(membership) = &entry.payload {
                end.voters = voters(membership);
            }
        }
    }
    end.committed = end.committed.min(end.last.map_or(0, |last| last.index));
    Ok(end)
}

fn voters(membership: &Membership) -> Vec<Vec<(ReplicaId, NodeId)>> {
    let with_node =
        |voter: &u64| (ReplicaId(*voter), membership.get_node(voter).map_or(NodeId(0), |member| member.node));
    membership.get_joint_config().iter().map(|set| set.iter().map(with_node).collect()).collect()
}

/// Gives the log and the rows that a former replica of this node has left to its heir, who is alone in a new group. The
/// former replica's Raft instance has ended.
///
/// # Errors
/// The journal's or the engine's: then the former replica's log is still its own, and this is to be repeated.
pub(crate) async fn force_new_group(
    env: &Env,
    health: &Arc<Health>,
    config: &ShardConfig,
    (successor, node): (ReplicaId, NodeId),
) -> Result<(), StartError> {
    // An installation that was interrupted is finished first: the log goes on behind it.
    let shard = open_shard(env, config).await?;
    let parts = (env.journal.clone(), env.engine.clone(), env.blocking.clone());
    let health = health.clone();
    let store = env.blocking.run(move || ReplicaStore::open(parts, shard, health, READ_BYTES)).await?;
    let mut log = LogStore::new(store.clone());
    let write = async {
        let last = log.get_log_state().await?.last_log_id;
        let voted = log.read_vote().await?.map_or(0, |vote: Vote| vote.leader_id.term);
        let term = voted.max(last.map_or(0, |last| last.leader_id.term)) + 1;
        log.save_vote(&Vote::new_committed(term, successor.0)).await?;
        let membership =
            Membership::new(vec![BTreeSet::from([successor.0])], BTreeMap::from([(successor.0, Member { node })]));
        let membership = membership.map_err(std::io::Error::other)?;
        let log_id = LogId::new_term_index(term, last.map_or(0, |last| last.index + 1));
        let entry = Entry { log_id, payload: EntryPayload::Membership(membership) };
        log.append([entry], IOFlushed::noop()).await?;
        // Durable with it is everything before it.
        store.mark_durably(MetaRecord::Replica(successor.0), None).await.map_err(to_io)
    };
    let written: Result<(), std::io::Error> = write.await;
    written.map_err(|error| StartError::Group { shard: config.shard, why: error.to_string() })?;
    tracing::info!(shard = %config.shard, replica = %successor, "founded a new group on the log of a former one");
    Ok(())
}

/// Writes the entry that openraft's `initialize` would, into the empty log of a founder whose Raft instance has ended.
///
/// # Errors
/// The journal's.
pub(crate) async fn write_first_entry(
    env: &Env,
    health: &Arc<Health>,
    shard: Arc<CpShard>,
    (me, initial_members): (ReplicaId, &[(ReplicaId, NodeId)]),
) -> std::io::Result<()> {
    let (parts, health) = ((env.journal.clone(), env.engine.clone(), env.blocking.clone()), health.clone());
    let store = env.blocking.run(move || ReplicaStore::open(parts, shard, health, READ_BYTES)).await.map_err(to_io)?;
    let members: BTreeMap<_, _> =
        initial_members.iter().map(|(replica, node)| (replica.0, Member { node: *node })).collect();
    let members = Membership::new(vec![members.keys().copied().collect()], members).map_err(std::io::Error::other)?;
    let entry = Entry { log_id: LogId::new_term_index(0, 0), payload: EntryPayload::Membership(members) };
    LogStore::new(store.clone()).append([entry], IOFlushed::noop()).await?;
    store.mark_durably(MetaRecord::Replica(me.0), None).await.map_err(to_io)
}
