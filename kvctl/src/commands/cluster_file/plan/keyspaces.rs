//! Plans which keyspaces are created, altered and dropped.

use super::{Input, Plan, rules};
use crate::commands::cluster_file::{
    change::{Action, Change, Difference},
    file::{END_MARK, Ending, KeyspaceEntry},
    settings::{Setting, Settings, has_own_request, is_alterable, is_of_bound, is_of_history},
    state::{Keyspace, State},
    yaml::{flow, quoted},
};
use kvorum_api::{Mode, limits::CLUSTER_SHARDS_MAX};
use kvorum_client::auth::Permission;
use kvorum_doctor::restore_target;
use serde_json::Value;
use std::collections::BTreeMap;

/// Every cluster begins with it and commands use it without `-k`, so files seldom list it. It is never pruned.
const DEFAULT_KEYSPACE: &str = "default";

/// Whatever may belong to a restore is never pruned either.
const RESTORING_PREFIX: &str = "restoring-";

/// The settings that give a keyspace's first shards.
const SHARDING: [&str; 3] = ["shard-by", "shards", "split-at"];

/// A keyspace of the file.
struct FileKeyspace<'a> {
    name: &'a str,
    entry: &'a KeyspaceEntry,
    state: &'a State,
}

pub fn create_and_alter(Input { file, state, .. }: Input<'_>, plan: &mut Plan) {
    for (name, entry) in file.keyspaces.iter().flatten() {
        let listed = FileKeyspace { name, entry, state };
        if state.access.is_none() && !state.caller.grants.contains(&Permission::Admin.on(name, "")) {
            let user = quoted(&state.caller.user);
            plan.problems.deny(entry.line, format!("keyspace {}: user {user} lacks admin on it", quoted(name)));
            continue;
        }
        match state.keyspaces.get(name) {
            Some(current) => listed.alter(current, plan),
            None => listed.create(plan),
        }
    }
    let mut shards: usize = state.keyspaces.values().map(|keyspace| keyspace.settings.shards()).sum();
    for change in &plan.changes {
        if let Action::CreateKeyspace(settings, _) = &change.action {
            shards += settings.shards();
        }
    }
    if shards > CLUSTER_SHARDS_MAX {
        let message = format!("the cluster would have {shards} shards, and the limit is {CLUSTER_SHARDS_MAX}");
        plan.problems.add(None, format!("{message}: give the new keyspaces fewer"));
    }
}

impl FileKeyspace<'_> {
    fn create(&self, plan: &mut Plan) {
        let mut given = self.entry.settings.clone();
        let Some(wanted) = self.parse(&mut given, plan) else { return };
        let mut values = wanted.values();
        self.check_rules(&wanted, &given, values.iter().cloned().collect(), plan);
        let own_changes = self.own_changes(&Settings::default(), &wanted, &given);
        values.retain(|(name, _)| *name != "protect" && !has_own_request(name));
        values.retain(|(name, _)| given.iter().any(|setting| setting.name == *name));
        let is_protected = wanted.protect == Some(true);
        plan.changes.push(Change::new(self.name, Action::CreateKeyspace(Box::new(wanted), values)));
        plan.changes.extend(own_changes);
        if is_protected {
            plan.changes.push(Change::new(self.name, Action::Protect(true)));
        }
        let name = self.name;
        if self.state.dropped.contains(name) {
            plan.warnings.push(format!(
                "{name} was dropped, and apply creates it empty: `kvctl keyspace undrop {name}` brings the data back, \
                 but needs --as after that"
            ));
        }
        let target = format!("{name:.40}");
        if let Some(other) = self.state.keyspaces.keys().find(|other| restore_target(other) == Some(target.as_str())) {
            let fix =
                format!("run that `kvctl backup restore` again, or give it up with `kvctl keyspace drop {other}`");
            self.refuse(self.entry.line, &format!("its restore has not finished: {fix}"), plan);
        }
    }

    fn alter(&self, keyspace: &Keyspace, plan: &mut Plan) {
        let current = &keyspace.settings;
        let mut given = self.entry.settings.clone();
        let mode = current.spec.mode.as_bytes();
        match given.iter_mut().find(|setting| setting.name == "mode") {
            None => given.push(Setting { name: "mode", line: self.entry.line, values: vec![mode.to_vec()] }),
            Some(setting) => {
                let wanted = String::from_utf8_lossy(&setting.values[0]).into_owned();
                if wanted != current.spec.mode && Mode::parse(&wanted).is_some() {
                    let from = current.spec.mode.as_str().into();
                    self.refuse_unalterable(
                        setting.line,
                        &Difference { setting: "mode", from, to: wanted.into() },
                        plan,
                    );
                    // These are invalid in one mode or the other, which would only repeat that problem.
                    setting.values = vec![mode.to_vec()];
                    let of_mode =
                        ["merge", "durability", "read-level", "write-ack", "write-order", "changes", "leases"];
                    given.retain(|setting| !of_mode.contains(&setting.name) && !has_own_request(setting.name));
                }
            }
        }
        let Some(wanted) = self.parse(&mut given, plan) else { return };
        // The file gives the shards that the keyspace begins with. A restored one has its splits as first shards, and
        // only its `split` setting, which the file may have turned off since, shows that it can have had any.
        let has_split_setting = current.placement.split.is_some() || given.iter().any(|it| it.name == "split");
        let may_have_grown = keyspace.has_grown || has_split_setting && current.spec.mode == Mode::Cp.as_str();
        if may_have_grown && current.has_grown_from(&wanted) {
            given.retain(|setting| !SHARDING.contains(&setting.name));
        }
        let mut after: BTreeMap<&'static str, Value> = current.values().into_iter().collect();
        let mut changed = Vec::new();
        let mut differences: Vec<Difference> = Vec::new();
        for (name, to) in wanted.values() {
            let Some(setting) = given.iter().find(|setting| setting.name == name) else { continue };
            if after[name] == to {
                continue;
            }
            let difference = Difference { setting: name, from: after[name].clone(), to };
            let is_by_zone = name == "replicas"
                && (current.options.zone_replicas.is_some() || wanted.options.zone_replicas.is_some());
            let is_partition_key = name == "keep-together" && current.spec.shard_by == "hash";
            if is_alterable(name) && !is_by_zone && !is_partition_key {
                after.insert(name, difference.to.clone());
                changed.push(setting.clone());
                differences.push(difference);
            } else {
                self.refuse_unalterable(setting.line, &difference, plan);
            }
        }
        // The read level may follow a new write level, unless the request repeats it.
        if changed.iter().any(|setting| setting.name == "write-ack") {
            let is_kept = |setting: &&Setting| setting.name == "read-level" && !changed.contains(setting);
            let level = given.iter().find(is_kept).cloned();
            changed.extend(level);
        }
        self.check_rules(&wanted, &changed, after, plan);
        // Protection has a request of its own.
        if let Some(protect) = differences.extract_if(.., |difference| difference.setting == "protect").next() {
            plan.changes.push(Change::new(self.name, Action::Protect(protect.to == true)));
        }
        plan.changes.extend(self.own_changes(current, &wanted, &given));
        differences.retain(|difference| !has_own_request(difference.setting));
        if differences.is_empty() {
            return;
        }
        match Settings::of_alter(&changed) {
            Ok(request) => {
                plan.changes.push(Change::new(self.name, Action::AlterKeyspace(Box::new(request), differences)));
            }
            Err(problem) => self.refuse(self.entry.line, &problem, plan),
        }
    }

    /// The changes to the history and to the bound, if the settings that are `given` differ.
    fn own_changes(&self, current: &Settings, wanted: &Settings, given: &[Setting]) -> Vec<Change> {
        let mut of_history = Vec::new();
        let mut of_bound = Vec::new();
        for ((setting, from), (_, to)) in current.values().into_iter().zip(wanted.values()) {
            if from == to || !given.iter().any(|it| it.name == setting) {
                continue;
            }
            if is_of_history(setting) {
                of_history.push(Difference { setting, from, to });
            } else if is_of_bound(setting) {
                of_bound.push(Difference { setting, from, to });
            }
        }
        let mut changes = Vec::new();
        if !of_history.is_empty() {
            changes.push(Change::new(self.name, Action::ConfigureHistory(wanted.history, of_history)));
        }
        if !of_bound.is_empty() {
            changes.push(Change::new(self.name, Action::ConfigureBound(wanted.bound, of_bound)));
        }
        changes
    }

    /// Parses the settings together. One that is refused is taken out of `given`, so that the others are checked too.
    fn parse(&self, given: &mut Vec<Setting>, plan: &mut Plan) -> Option<Settings> {
        loop {
            let problem = match Settings::of_create(given) {
                Ok(settings) => return Some(settings),
                Err(problem) => problem,
            };
            let flag = problem.trim_start_matches("--").split([' ', ':']).next();
            let refused = given.iter().find(|setting| Some(setting.name) == flag).cloned();
            let line = refused.as_ref().map_or(self.entry.line, |setting| setting.line);
            self.refuse(line, &problem.replace("--", ""), plan);
            let related: &[&str] = match refused?.name {
                "mode" => return None,
                name if SHARDING.contains(&name) => &SHARDING,
                name => &[name],
            };
            given.retain(|setting| !related.contains(&setting.name));
        }
    }

    /// Checks the settings that would be `sent`, which `wanted` holds, in a keyspace that would then be `after`.
    fn check_rules(&self, wanted: &Settings, sent: &[Setting], after: BTreeMap<&'static str, Value>, plan: &mut Plan) {
        let current = self.state.keyspaces.get(self.name).map_or(wanted, |keyspace| &keyspace.settings);
        let keyspace =
            rules::Keyspace { wanted, current, after, active_nodes: self.state.active_nodes, zones: &self.state.zones };
        for Setting { name, line, .. } in sent {
            if let Some(problem) = keyspace.problem(name) {
                self.refuse(*line, &format!("{name}: {problem}"), plan);
            }
        }
    }

    fn refuse_unalterable(&self, line: usize, Difference { setting, from, to }: &Difference, plan: &mut Plan) {
        let fix = match *setting {
            "merge" | "durability" => "create another keyspace, export this one and import it there".to_owned(),
            _ => format!("apply copies no data, so run `kvctl keyspace convert {}` first", self.name),
        };
        self.refuse(line, &format!("{setting} is {} and cannot become {}: {fix}", flow(from), flow(to)), plan);
    }

    fn refuse(&self, line: usize, problem: &str, plan: &mut Plan) {
        plan.problems.add(line, format!("keyspace {}: {problem}", quoted(self.name)));
    }
}

pub fn drop_unlisted(Input { file, state, is_pruning }: Input<'_>, plan: &mut Plan) {
    let Some(listed) = &file.keyspaces else { return };
    let mut has_drops = false;
    for (name, keyspace) in &state.keyspaces {
        if listed.contains_key(name) || name == DEFAULT_KEYSPACE || name.starts_with(RESTORING_PREFIX) {
            continue;
        }
        if is_pruning && keyspace.settings.protect == Some(true) {
            let fix = format!("list it, or run `kvctl keyspace alter {name} --protect=false`");
            plan.problems.add(None, format!("--prune would drop keyspace {name}, which is protected: {fix}"));
        }
        plan.kept.push(Change::new(name, Action::DropKeyspace));
        has_drops = true;
    }
    let keeps_one = listed.keys().any(|name| name != DEFAULT_KEYSPACE && state.keyspaces.contains_key(name));
    let is_known_whole = file.ending == Ending::Whole && !listed.is_empty();
    if is_pruning && has_drops && !keeps_one && !is_known_whole {
        let fix = format!(
            "check the cluster and the file. If that is meant, list at least one keyspace and end the file with the \
             line \"{END_MARK}\""
        );
        plan.problems
            .add(None, format!("--prune would drop all keyspaces but default, as the file lists none of them: {fix}"));
    }
}
