//! Unsafe recovery: forces a new single-voter Raft group on a surviving replica's log and data.
//!
//! ```text
//!   survivor    … entry, entry, entry │                           vote of its own term
//!   successor   … entry, entry, entry │ members: the successor    vote for itself in a later term
//!                     └ entries not known to be committed are kept: they may have been acknowledged
//! ```
//!
//! **Invariant.** Nothing is copied or lost. The vote is written first, so that no earlier leader can truncate what
//! follows. The log's owner is written last, so that after an interruption the log still belongs to the survivor and
//! the procedure is repeated. A repeat only adds its entries again.

use super::{NodeStorage, ReplicaStore, log_store::LogStore, to_io};
use crate::{
    cp::{
        codec::raft::{decode_entry, decode_log_id, decode_proposal, decode_stored_membership, encode_proposal},
        group::open_shard,
        split::{CHILD_START, begin_child_log},
        types::{Entry, LogId, Member, Membership, Vote, position},
    },
    shared::{
        config::{METADATA_SHARD, ShardConfig},
        context::NodeContext,
        env::Env,
        error::StartError,
        health::Health,
    },
};
use kvorum_api::{GroupId, LogPosition, NodeId, ReplicaId};
use kvorum_storage::{
    Command, CpShard, Journal, StorageError, command::Proposal, history::HistoryCommand, journal::MetaRecord,
};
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

/// The end of a replica's log and its latest membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogEnd {
    /// The replica's last entry, applied or not; `None` = there is none.
    pub(crate) last: Option<LogPosition>,
    /// The last index known to be committed.
    pub(crate) committed: u64,
    /// The voters of the latest membership in the log, committed or not: one set, or two in a joint configuration.
    pub(crate) voters: Vec<Vec<(ReplicaId, NodeId)>>,
}

/// Reads the end of a replica's log from the journal, so it also works while the group is hibernated.
pub(crate) fn log_end(journal: &dyn Journal, shard: &CpShard) -> Result<LogEnd, StorageError> {
    let group = GroupId::from(shard.spec().shard);
    let state = journal.group(group);
    let applied = shard.state().applied;
    let purged = state.purged.map(|(_, bytes)| decode_log_id(bytes)).transpose()?;
    let committed = state.committed.map(decode_log_id).transpose()?;
    let mut end = LogEnd {
        last: applied.position.max(purged.as_ref().map(position)),
        committed: committed.map_or(0, |committed| committed.index),
        voters: voters(decode_stored_membership(applied.membership)?.membership()),
    };
    end.committed = end.committed.max(applied.position.map_or(0, |position| position.index));
    visit_after(journal, shard, applied.position, |entry| {
        end.last = end.last.max(Some(position(&entry.log_id)));
        if let EntryPayload::Membership(membership) = &entry.payload {
            end.voters = voters(membership);
        }
        Ok(())
    })?;
    end.committed = end.committed.min(end.last.map_or(0, |last| last.index));
    Ok(end)
}

/// Shows `visit` the proposals that a replica has logged and not applied. A new group would apply them all.
pub(crate) fn visit_unapplied_proposals(
    journal: &dyn Journal,
    shard: &CpShard,
    applied: Option<LogPosition>,
    mut visit: impl FnMut(Proposal),
) -> Result<(), StorageError> {
    visit_after(journal, shard, applied, |entry| {
        if let EntryPayload::Normal(encoded) = &entry.payload {
            visit(decode_proposal(encoded)?);
        }
        Ok(())
    })
}

fn visit_after(
    journal: &dyn Journal,
    shard: &CpShard,
    after: Option<LogPosition>,
    mut visit: impl FnMut(Entry) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let group = GroupId::from(shard.spec().shard);
    let Some((first, last)) = journal.group(group).entries else { return Ok(()) };
    let mut next = after.map_or(first, |position| (position.index + 1).max(first));
    while next <= last {
        let records = journal.entries(group, next..last + 1, READ_BYTES)?;
        if records.is_empty() {
            break;
        }
        for record in records {
            let entry = decode_entry(record)?;
            next = entry.log_id.index + 1;
            visit(entry)?;
        }
    }
    Ok(())
}

fn voters(membership: &Membership) -> Vec<Vec<(ReplicaId, NodeId)>> {
    let with_node =
        |voter: &u64| (ReplicaId(*voter), membership.get_node(voter).map_or(NodeId(0), |member| member.node));
    membership.get_joint_config().iter().map(|set| set.iter().map(with_node).collect()).collect()
}

/// Gives a local survivor's log and data to its successor, the only voter of a new group. The survivor's Raft instance
/// must have stopped.
///
/// # Errors
/// Journal or engine errors. The log then still belongs to the survivor, and the call must be repeated.
pub(crate) async fn force_new_group(
    context: &NodeContext,
    config: &ShardConfig,
    successor: ReplicaId,
) -> Result<(), StartError> {
    let NodeContext { env, health, .. } = context;
    let node = context.me();
    // Opening the shard finishes an interrupted snapshot install, after which the log continues.
    let shard = open_shard(env, config).await?;
    let adopting = shard.clone();
    env.blocking.maintenance().run(move || adopting.adopt_kept_rows(CHILD_START)).await?;
    begin_child_log(&*env.journal, &shard)?;
    let history_reset = history_reset(context, config, &shard)?;
    let storage = NodeStorage::of(env);
    let health = health.clone();
    let store = env.blocking.run(move || ReplicaStore::open(storage, shard, health, READ_BYTES)).await?;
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
        let mut entries = vec![Entry { log_id, payload: EntryPayload::Membership(membership) }];
        if let Some(proposal) = &history_reset {
            let log_id = LogId::new_term_index(term, log_id.index + 1);
            entries.push(Entry { log_id, payload: EntryPayload::Normal(encode_proposal(proposal)) });
        }
        log.append(entries, IOFlushed::noop()).await?;
        // Syncing this record also syncs everything before it.
        store.mark_durably(MetaRecord::Replica(successor.0), None).await.map_err(to_io)
    };
    let written: Result<(), std::io::Error> = write.await;
    written.map_err(|error| StartError::Group { shard: config.shard, why: error.to_string() })?;
    tracing::info!(shard = %config.shard, replica = %successor, "forced a new group on a surviving replica's log");
    Ok(())
}

/// The entry that ends the shard's holds and history, since the survivor may lack writes that earlier reads of them
/// showed. `None` if the shard cannot have any.
fn history_reset(
    context: &NodeContext,
    config: &ShardConfig,
    shard: &CpShard,
) -> Result<Option<Proposal>, StorageError> {
    if config.shard == METADATA_SHARD {
        return Ok(None);
    }
    let state = shard.state();
    let mut may_record = state.history.is_some();
    visit_unapplied_proposals(&*context.env.journal, shard, state.applied.position, |proposal| {
        may_record |= proposal.commands.iter().any(|command| match command {
            Command::Configure(settings) => settings.history.keep_ms > 0,
            other => matches!(other, Command::History(_)),
        });
    })?;
    if !may_record {
        return Ok(None);
    }
    let commands = vec![Command::History(HistoryCommand::Reset)];
    Ok(Some(Proposal { time_ms: context.hlc.physical_ms(), stamp: context.hlc.now(), actor: context.actor, commands }))
}

/// Writes the entry that openraft's `initialize` would write into the empty log of an initial member. Its Raft instance
/// must have stopped.
///
/// # Errors
/// Journal errors.
pub(crate) async fn write_first_entry(
    env: &Env,
    health: &Arc<Health>,
    shard: Arc<CpShard>,
    me: ReplicaId,
    initial_members: &[(ReplicaId, NodeId)],
) -> std::io::Result<()> {
    let storage = NodeStorage::of(env);
    let health = health.clone();
    let store =
        env.blocking.run(move || ReplicaStore::open(storage, shard, health, READ_BYTES)).await.map_err(to_io)?;
    let members: BTreeMap<_, _> =
        initial_members.iter().map(|(replica, node)| (replica.0, Member { node: *node })).collect();
    let members = Membership::new(vec![members.keys().copied().collect()], members).map_err(std::io::Error::other)?;
    let entry = Entry { log_id: LogId::new_term_index(0, 0), payload: EntryPayload::Membership(members) };
    LogStore::new(store.clone()).append([entry], IOFlushed::noop()).await?;
    store.mark_durably(MetaRecord::Replica(me.0), None).await.map_err(to_io)
}
