//! Plans the changes that make a cluster match a file, and finds those that cannot be made. Pure.
//!
//! **Invariant.** A plan depends only on the file and the state, so planning again after any prefix of it gives the
//! rest. What is added comes before what is removed, so a right that is held before and after is held throughout.

mod access;
mod consumers;
mod indexes;
mod keyspaces;
mod redis;
mod rules;
#[cfg(test)]
mod tests;

use super::{
    change::{Action, Change},
    file::{ClusterFile, Ending},
    problems::Problems,
    state::State,
};

#[derive(Debug, Default)]
pub struct Plan {
    /// In the order in which they are made.
    pub changes: Vec<Change>,
    /// What `--prune` would add to `changes`.
    pub kept: Vec<Change>,
    pub warnings: Vec<String>,
    /// If there is one, nothing may be done.
    pub problems: Problems,
}

/// What a plan is made from.
#[derive(Clone, Copy)]
pub struct Input<'a> {
    pub file: &'a ClusterFile,
    pub state: &'a State,
    pub is_pruning: bool,
}

impl Plan {
    pub fn of(input: Input<'_>) -> Self {
        let mut plan = Plan::default();
        indexes::drop_changed(input, &mut plan);
        keyspaces::create_and_alter(input, &mut plan);
        redis::release_moved_numbers(input, &mut plan);
        indexes::create_and_prune(input, &mut plan);
        consumers::plan(input, &mut plan);
        access::plan(input, &mut plan);
        // Last, because a drop fails while one of its shards is down, which must not hold up a revocation.
        keyspaces::drop_unlisted(input, &mut plan);
        if input.is_pruning {
            let has_removals = !plan.kept.is_empty();
            plan.changes.append(&mut plan.kept);
            consumers::check_drops(input, &mut plan);
            let is_revocation = |change: &Change| matches!(change.action, Action::Revoke(_));
            if let Ending::WithinLine(line) = input.file.ending
                && (has_removals || plan.changes.iter().any(is_revocation))
            {
                let fix = "end the line, so that --prune can remove what the file does not list";
                plan.problems.add(line, format!("there is no line break, so the file may be cut off: {fix}"));
            }
        }
        plan
    }
}
