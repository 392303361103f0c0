//! Decides which consecutive commands of a pipeline form one batch.

use super::{BATCH_WEIGHT_MAX, Group, batch::weight};
use crate::{
    engine::table::{Command, Shortcut},
    store::{GETS_MAX, Store, only_shard},
};
use bytes::Bytes;
use kvorum_api::Mode;

/// A longer `MSET` or `DEL` costs less as a blind write.
const BLIND_ARGUMENTS_MAX: usize = 33;

/// The commands of a connection that have not run yet. Those of a plain run are here too, for as long as a command of
/// another kind could turn them into a batch.
#[derive(Debug, Default)]
pub struct Pipelined {
    commands: Vec<Command>,
    weight: usize,
    may_write: bool,
}

fn weight_in_pipeline(command: &Command) -> usize {
    match command.spec.shortcut {
        Shortcut::Put | Shortcut::Delete if command.args.len() > BLIND_ARGUMENTS_MAX => BATCH_WEIGHT_MAX,
        _ => weight(command),
    }
}

impl Pipelined {
    pub fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    /// Whether `command` can join the commands collected so far.
    pub fn takes(&self, store: &Store, db: usize, command: &Command) -> bool {
        let Some(first) = self.commands.first() else { return false };
        let spec = command.spec;
        let is_alike = (first.spec.is_eval() && spec.is_eval())
            || (first.spec.is_collection() && (spec.is_collection() || spec.shortcut == Shortcut::Expire));
        self.weight + weight_in_pipeline(command) <= BATCH_WEIGHT_MAX && (is_alike || self.mixes(store, db, command))
    }

    /// Whether a command of another kind gains by joining, and gets the reply that it would get alone.
    fn mixes(&self, store: &Store, db: usize, command: &Command) -> bool {
        let table = store.server.frontend.router.table();
        let Ok(keyspace) = table.keyspace(&store.server.databases[db]) else { return false };
        // With a default time to live, commands are not mixed. The shard applies that default only at the commit, so
        // later commands in the batch would not see it.
        if keyspace.row.mode != Mode::Cp || keyspace.row.options.bound.default_ttl_ms > 0 {
            return false;
        }
        let is_worthwhile = match (self.may_write, command.spec.may_contend()) {
            (true, true) => true,
            (false, false) => false,
            // Reads and writes are mixed only within one shard, because a commit across shards costs more than a
            // separate read.
            (true, false) => only_shard(keyspace, keys(&self.commands[0]).chain(keys(command))).is_some(),
            (false, true) => only_shard(keyspace, self.commands.iter().flat_map(keys).chain(keys(command))).is_some(),
        };
        is_worthwhile && !store.fills_batch(db, GETS_MAX) && Group::of(store, db).is_ok_and(Group::is_shared)
    }

    pub fn add(&mut self, command: Command) {
        self.weight += weight_in_pipeline(&command);
        self.may_write |= command.spec.may_contend();
        // Only a plain run grows beyond the weight limit. It can then no longer become a batch, so its further commands
        // are not kept here.
        if self.commands.is_empty() || self.weight <= BATCH_WEIGHT_MAX {
            self.commands.push(command);
        }
    }

    pub fn take(&mut self) -> Vec<Command> {
        std::mem::take(self).commands
    }

    /// Empties the list and keeps its allocation.
    pub fn clear(&mut self) {
        self.commands.clear();
        self.weight = 0;
        self.may_write = false;
    }
}

fn keys(command: &Command) -> impl Iterator<Item = &Bytes> {
    command.spec.keys_in(&command.args)
}
