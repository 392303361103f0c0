//! Plans the changes to roles, grants, users and quotas.
//!
//! **Invariant.** While access control is on, the caller keeps the admin grant on the cluster.

use super::{Input, Plan};
use crate::commands::cluster_file::{
    ADMIN_ROLE, CLUSTER_KEY_USER,
    change::{Action, Change},
    file::{RoleEntry, Section, UserEntry},
    is_cluster_admin,
    state::Access,
    yaml::quoted,
};
use kvorum_api::limits::{ACCESS_LIST_MAX, ACCESS_ROWS_MAX};
use kvorum_client::auth::{Grant, Permission, TokenDescription};
use std::{collections::BTreeMap, iter::successors};

struct Planner<'a> {
    input: Input<'a>,
    access: &'a Access,
    plan: &'a mut Plan,
}

pub fn plan(input: Input<'_>, plan: &mut Plan) {
    let Input { file, state, is_pruning } = input;
    let Some(access) = &state.access else {
        let has_quota = file.keyspaces.iter().flatten().any(|(_, entry)| entry.quota.is_some());
        if is_pruning || has_quota || file.roles.is_some() || file.users.is_some() {
            let user = quoted(&state.caller.user);
            let message =
                format!("user {user} lacks admin on the cluster, which roles, users, quotas and --prune need");
            plan.problems.deny(None, message);
        }
        return;
    };
    let mut planner = Planner { input, access, plan };
    for (name, entry) in file.keyspaces.iter().flatten() {
        let from = access.quotas.get(name).copied().unwrap_or(0);
        planner.quota(name, from, entry.quota, |from, to| Action::SetKeyspaceQuota { from, to });
    }
    for (name, entry) in file.roles.iter().flatten() {
        planner.role(name, entry);
    }
    for (name, entry) in file.users.iter().flatten() {
        planner.user(name, entry);
    }
    planner.remove_unlisted();
    planner.check_count("roles", &file.roles, &access.roles);
    planner.check_count("users", &file.users, &access.users);
    if is_pruning && state.caller.enabled {
        planner.check_lockout();
        planner.check_tokens();
    }
}

/// Whether the file has the section and does not list the name.
fn is_unlisted<Entry>(section: &Section<Entry>, name: &str) -> bool {
    section.as_ref().is_some_and(|listed| !listed.contains_key(name))
}

impl Planner<'_> {
    fn add(&mut self, name: &str, action: Action) {
        self.plan.changes.push(Change::new(name, action));
    }

    fn remove(&mut self, name: &str, action: Action) {
        self.plan.kept.push(Change::new(name, action));
    }

    fn quota(&mut self, name: &str, from: u64, wanted: Option<u64>, action: fn(u64, u64) -> Action) {
        match wanted {
            Some(to) if to != from => self.add(name, action(from, to)),
            None if from > 0 => self.remove(name, action(from, 0)),
            _ => {}
        }
    }

    fn role(&mut self, name: &str, entry: &RoleEntry) {
        let held = self.access.roles.get(name).cloned();
        if held.is_none() {
            self.add(name, Action::AddRole);
        }
        let held = held.unwrap_or_default();
        let missing: Vec<Grant> = entry.grants.iter().filter(|grant| !held.contains(grant)).cloned().collect();
        let mut extra: Vec<Grant> = held.iter().filter(|grant| !entry.grants.contains(grant)).cloned().collect();
        let subject = format!("role {}", quoted(name));
        if self.input.is_pruning && extra.iter().any(|grant| Permission::of(grant).is_none()) {
            self.plan.problems.add(entry.line, format!("{subject}: it has a grant of a newer release: upgrade kvctl"));
        }
        let mut count = held.len() + missing.len();
        if count > ACCESS_LIST_MAX && self.input.is_pruning {
            // The old and the new grants do not fit together, so the old ones go first, but not the caller's right.
            let early: Vec<Grant> = extra.extract_if(.., |grant| !is_cluster_admin(grant)).collect();
            count -= early.len();
            self.add(name, Action::Revoke(early));
        }
        if count > ACCESS_LIST_MAX {
            let problem =
                format!("with those that it has, it would have {count} grants; the limit is {ACCESS_LIST_MAX}");
            self.plan.problems.add(entry.line, format!("{subject}: {problem}: revoke some first"));
        }
        if !missing.is_empty() {
            self.check_grants(&subject, entry.line, &missing);
            self.add(name, Action::Grant(missing));
        }
        if !extra.is_empty() {
            self.remove(name, Action::Revoke(extra));
        }
    }

    fn check_grants(&mut self, subject: &str, line: usize, grants: &[Grant]) {
        let Input { file, state, .. } = self.input;
        for same in grants.chunk_by(|one, next| one.keyspace == next.keyspace) {
            let keyspace = &same[0].keyspace;
            let is_listed = file.keyspaces.as_ref().is_some_and(|listed| listed.contains_key(keyspace));
            // Grants go by name, so this is allowed. Mostly it is a misspelling.
            if !keyspace.is_empty() && !is_listed && !state.keyspaces.contains_key(keyspace) {
                self.plan.warnings.push(format!("line {line}: {subject}: there is no keyspace {keyspace}"));
            }
        }
    }

    fn user(&mut self, name: &str, entry: &UserEntry) {
        let subject = format!("user {}", quoted(name));
        for (role, line) in &entry.roles {
            if let Some(problem) = self.role_problem(role) {
                self.plan.problems.add(*line, format!("{subject}: {problem}"));
            }
        }
        let current = self.access.users.get(name);
        let held = current.map(|user| user.roles.as_slice()).unwrap_or_default();
        let missing: Vec<String> = entry.roles.keys().filter(|role| !held.contains(role)).cloned().collect();
        let count = held.len() + missing.len();
        if count > ACCESS_LIST_MAX {
            let problem =
                format!("with those that it has, it would have {count} roles; the limit is {ACCESS_LIST_MAX}");
            self.plan.problems.add(entry.line, format!("{subject}: {problem}: remove some first"));
        }
        if current.is_none() {
            self.add(name, Action::AddUser(missing));
        } else {
            for role in missing {
                self.add(name, Action::AssignRole(role));
            }
        }
        for role in held.iter().filter(|role| !entry.roles.contains_key(*role)) {
            self.remove(name, Action::UnassignRole(role.clone()));
        }
        let from = current.map_or(0, |user| user.requests_per_second);
        self.quota(name, from, entry.quota, |from, to| Action::SetUserQuota { from, to });
    }

    /// Why a user cannot have this role.
    fn role_problem(&self, role: &str) -> Option<String> {
        let roles = &self.input.file.roles;
        if role == ADMIN_ROLE || roles.as_ref().is_some_and(|listed| listed.contains_key(role)) {
            None
        } else if !self.access.roles.contains_key(role) {
            Some(format!("unknown role {}: correct the name, or add it under roles", quoted(role)))
        } else if self.input.is_pruning && roles.is_some() {
            Some(format!("--prune would remove its role {}: list that under roles", quoted(role)))
        } else {
            None
        }
    }

    fn remove_unlisted(&mut self) {
        let file = self.input.file;
        let access = self.access;
        for (name, user) in &access.users {
            if is_unlisted(&file.users, name) {
                self.remove(name, Action::RemoveUser);
            } else if file.users.is_none() {
                // Removing the role does this too, but the plan should show who loses it.
                for role in user.roles.iter().filter(|role| *role != ADMIN_ROLE && is_unlisted(&file.roles, role)) {
                    self.remove(name, Action::UnassignRole(role.clone()));
                }
            }
        }
        for name in access.roles.keys().filter(|name| is_unlisted(&file.roles, name)) {
            self.remove(name, Action::RemoveRole);
        }
    }

    fn check_count<Entry, Row>(&mut self, what: &str, section: &Section<Entry>, rows: &BTreeMap<String, Row>) {
        let count = rows.len() + section.iter().flatten().filter(|(name, _)| !rows.contains_key(*name)).count();
        if count > ACCESS_ROWS_MAX {
            self.plan.problems.add(None, format!("there would be {count} {what}, and the limit is {ACCESS_ROWS_MAX}"));
        }
    }

    fn check_lockout(&mut self) {
        let caller = &self.input.state.caller.user;
        if caller == CLUSTER_KEY_USER {
            let listed = self.input.file.users.iter().flat_map(BTreeMap::keys);
            if !listed.chain(self.access.users.keys()).any(|user| self.is_administrator_after_pruning(user)) {
                let fix = format!("give a user the role {ADMIN_ROLE}");
                self.plan.problems.add(None, format!("--prune would leave no administrator: {fix}"));
            }
        } else if !self.is_administrator_after_pruning(caller) {
            let line = self.input.file.users.as_ref().and_then(|users| users.get(caller)).map(|entry| entry.line);
            let fix = "list that user under users with a role that has admin on the cluster, or run as another user";
            self.plan.problems.add(line, format!("--prune would lock out its caller, {}: {fix}", quoted(caller)));
        }
    }

    /// Removing a user revokes the tokens that were created with its credentials, for any user.
    fn check_tokens(&mut self) {
        let Input { file, state, .. } = self.input;
        for token in state.tokens.values().filter(|token| !is_unlisted(&file.users, &token.description.user)) {
            let ancestors = successors(Some(token), |token| state.tokens.get(&token.parent)).take(state.tokens.len());
            let mut creators =
                ancestors.flat_map(|token| [Some(token.description.user.as_str()), token.creator()]).flatten();
            let Some(creator) = creators.find(|user| is_unlisted(&file.users, user)) else { continue };
            let TokenDescription { id, user, expires_ms, .. } = &token.description;
            let loss = format!("removing user {} revokes token {id} of user {}", quoted(creator), quoted(user));
            let caller = &state.caller;
            if caller.method == "token" && caller.user == *user && caller.expires_ms == Some(*expires_ms) {
                let fix = "use a token that was created by a user whom the file lists";
                self.plan.problems.add(None, format!("--prune would lock out its caller, as {loss}: {fix}"));
            } else {
                self.plan.warnings.push(loss);
            }
        }
    }

    fn is_administrator_after_pruning(&self, user: &str) -> bool {
        let file = self.input.file;
        let is_admin_role = |role: &String| {
            let grants = match &file.roles {
                Some(listed) => listed.get(role).map(|entry| &entry.grants),
                None => self.access.roles.get(role),
            };
            role == ADMIN_ROLE || grants.is_some_and(|grants| grants.iter().any(is_cluster_admin))
        };
        match &file.users {
            Some(listed) => listed.get(user).is_some_and(|entry| entry.roles.keys().any(is_admin_role)),
            None => self.access.users.get(user).is_some_and(|user| user.roles.iter().any(is_admin_role)),
        }
    }
}
