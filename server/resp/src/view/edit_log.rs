//! What commands have asked of each key, in order, for a keyspace that merges by `typed`.
//!
//! The result of the commands would not do. Storing it would undo concurrent writes, and a difference would lose an add
//! of a member that was present, or mistake a removal and an increment for a decrement.

use super::Key;
use bytes::Bytes;
use kvorum_api::{
    collection::Kind,
    frame::edit::{Action, Edit, Step},
};
use kvorum_collections::{Element, ElementChange};
use std::collections::BTreeMap;

/// No longer string is a number that an increment adds to.
const NUMBER_BYTES_MAX: usize = 64;

#[derive(Debug)]
enum Record {
    /// The key's value was removed.
    Replace,
    Step(Option<Kind>, Step),
    SetExpiry,
}

#[derive(Debug, Default)]
pub struct EditLog(Vec<(Key, Record)>);

impl EditLog {
    /// The point that [`EditLog::roll_back`] returns to.
    pub fn position(&self) -> usize {
        self.0.len()
    }

    pub fn roll_back(&mut self, position: usize) {
        self.0.truncate(position);
    }

    pub fn replace(&mut self, key: &Key) {
        self.0.push((key.clone(), Record::Replace));
    }

    pub fn set_expiry(&mut self, key: &Key) {
        self.0.push((key.clone(), Record::SetExpiry));
    }

    /// A long string gets no step, since commands may rewrite it many times. The caller adds the last.
    pub fn put_string(&mut self, key: &Key, bytes: &Bytes) {
        self.replace(key);
        if bytes.len() <= NUMBER_BYTES_MAX {
            self.add(key, None, Bytes::new(), [Action::Put(bytes.clone())]);
        }
    }

    pub fn add_changes(&mut self, key: &Key, kind: Kind, changes: impl IntoIterator<Item = ElementChange>) {
        for change in changes {
            let step = match change {
                ElementChange::Put(Element { name, value, score }) => Step::put(Some(kind), name, value, score),
                ElementChange::Removed(name) => Step { name, action: Action::Remove },
            };
            self.0.push((key.clone(), Record::Step(Some(kind), step)));
        }
    }

    pub fn add(&mut self, key: &Key, kind: Option<Kind>, name: Bytes, actions: impl IntoIterator<Item = Action>) {
        for action in actions {
            self.0.push((key.clone(), Record::Step(kind, Step { name: name.clone(), action })));
        }
    }

    /// Replaces the last step, which has stored the result of these actions.
    pub fn restate_last(&mut self, actions: Vec<Action>) {
        let Some((key, Record::Step(kind, step))) = self.0.pop() else { unreachable!("an element was just stored") };
        self.add(&key, kind, step.name, actions);
    }

    pub fn into_edits(self) -> BTreeMap<Key, Edit> {
        let mut edits: BTreeMap<Key, Edit> = BTreeMap::new();
        for (key, record) in self.0 {
            let edit = edits.entry(key).or_default();
            let changes_type = matches!(record, Record::Step(kind, _) if kind != edit.kind && !edit.steps.is_empty());
            if changes_type || matches!(record, Record::Replace) {
                *edit = Edit { replaces: true, sets_expiry: edit.sets_expiry, ..Edit::default() };
            }
            match record {
                Record::Replace => {}
                Record::SetExpiry => edit.sets_expiry = true,
                Record::Step(kind, step) => {
                    edit.kind = kind;
                    edit.steps.push(step);
                }
            }
        }
        edits
    }
}
