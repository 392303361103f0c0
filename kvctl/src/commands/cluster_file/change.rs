//! One step of a plan: how it is shown, and the requests that make it.

use super::{
    consumers,
    dump::grants_value,
    settings::{Settings, size_text},
    yaml::{flow, quoted},
};
use crate::{
    commands::{auth::print::grants_text, consumer::drop_loss, index::Definition, keyspace::drops},
    output::non_zero,
};
use kvorum_client::{
    Client, ClientError,
    admin::{BoundOptions, DropOptions, KeyspaceDescription, KeyspaceSettings},
    auth::Grant,
    consumer::{BacklogPolicy, ConsumerSpec},
    snapshot::HistoryOptions,
};
use serde_json::{Value, json};
use std::collections::BTreeMap;

#[derive(Clone, Debug)]
pub struct Change {
    /// Of the keyspace, consumer, role or user.
    pub name: String,
    pub action: Action,
}

#[derive(Clone, Debug)]
pub enum Action {
    /// With the settings that the file gives.
    CreateKeyspace(Box<Settings>, Vec<(&'static str, Value)>),
    AlterKeyspace(Box<Settings>, Vec<Difference>),
    ConfigureHistory(HistoryOptions, Vec<Difference>),
    ConfigureBound(BoundOptions, Vec<Difference>),
    CreateIndex(Definition),
    DropIndex(Definition),
    CreateConsumer(Box<ConsumerSpec>),
    /// Gives a consumer this dead-letter keyspace.
    SetDeadLetter(String),
    SetBacklogPolicy(BacklogPolicy),
    /// `false` resumes it.
    PauseConsumer(bool),
    DropConsumer,
    Protect(bool),
    DropKeyspace,
    /// In bytes; 0 is none.
    SetKeyspaceQuota {
        from: u64,
        to: u64,
    },
    AddRole,
    RemoveRole,
    Grant(Vec<Grant>),
    Revoke(Vec<Grant>),
    /// With its roles.
    AddUser(Vec<String>),
    RemoveUser,
    AssignRole(String),
    UnassignRole(String),
    /// In requests a second; 0 is none.
    SetUserQuota {
        from: u64,
        to: u64,
    },
}

#[derive(Clone, Debug)]
pub struct Difference {
    pub setting: &'static str,
    pub from: Value,
    pub to: Value,
}

/// What is left to do or to report after changes were made.
#[derive(Default)]
pub struct Aftermath {
    /// The keyspaces that may not be ready yet.
    pub created: BTreeMap<String, KeyspaceDescription>,
    /// The nodes that did not confirm a change of the access rules.
    pub unconfirmed_nodes: Vec<u64>,
    pub notes: Vec<String>,
}

impl Change {
    pub fn new(name: &str, action: Action) -> Self {
        Change { name: name.to_owned(), action }
    }

    /// The line of the plan.
    pub fn text(&self) -> String {
        let name = quoted(&self.name);
        match &self.action {
            Action::CreateKeyspace(_, values) if values.is_empty() => format!("+ create keyspace {name}"),
            Action::CreateKeyspace(_, values) => format!("+ create keyspace {name}: {}", values_text(values)),
            Action::AlterKeyspace(_, differences)
            | Action::ConfigureHistory(_, differences)
            | Action::ConfigureBound(_, differences) => {
                let text = |it: &Difference| format!("{} {} -> {}", it.setting, flow(&it.from), flow(&it.to));
                format!("~ alter keyspace {name}: {}", differences.iter().map(text).collect::<Vec<_>>().join(", "))
            }
            Action::CreateIndex(index) => {
                format!("+ create index {} on keyspace {name}", flow(&json!(index.to_string())))
            }
            Action::DropIndex(index) => format!("- drop index {} of keyspace {name}", flow(&json!(index.to_string()))),
            Action::CreateConsumer(spec) => {
                format!("+ create consumer {name}: {}", values_text(&consumers::values(spec)))
            }
            Action::SetDeadLetter(keyspace) => format!("~ alter consumer {name}: dead-letter {keyspace}"),
            Action::SetBacklogPolicy(policy) => format!("~ alter consumer {name}: on-full {policy}"),
            Action::PauseConsumer(true) => format!("~ pause consumer {name}"),
            Action::PauseConsumer(false) => format!("~ resume consumer {name}"),
            Action::DropConsumer => format!("- drop consumer {name}"),
            Action::Protect(true) => format!("+ protect keyspace {name}"),
            Action::Protect(false) => format!("- unprotect keyspace {name}"),
            Action::DropKeyspace => format!("- drop keyspace {name}"),
            Action::SetKeyspaceQuota { from, to } => quota_text(&format!("keyspace {name}"), *from, *to, size_text),
            Action::AddRole => format!("+ add role {name}"),
            Action::RemoveRole => format!("- remove role {name}"),
            Action::Grant(grants) => format!("+ grant to role {name}: {}", grants_text(grants)),
            Action::Revoke(grants) => format!("- revoke from role {name}: {}", grants_text(grants)),
            Action::AddUser(roles) => format!("+ add user {name}: roles {}", flow(&json!(roles))),
            Action::RemoveUser => format!("- remove user {name}"),
            Action::AssignRole(role) => format!("+ assign role {} to user {name}", quoted(role)),
            Action::UnassignRole(role) => format!("- unassign role {} from user {name}", quoted(role)),
            Action::SetUserQuota { from, to } => {
                quota_text(&format!("user {name}"), *from, *to, |rate| format!("{rate} requests/s"))
            }
        }
    }

    pub fn json(&self) -> Value {
        let quota = |from: &u64, to: &u64| json!({ "from": non_zero(*from), "to": non_zero(*to) });
        let (action, mut document) = match &self.action {
            Action::CreateKeyspace(_, values) => {
                ("create_keyspace", json!({ "settings": Value::from_iter(values.clone()) }))
            }
            Action::AlterKeyspace(_, differences)
            | Action::ConfigureHistory(_, differences)
            | Action::ConfigureBound(_, differences) => {
                let settings = differences.iter().map(|it| (it.setting, json!({ "from": it.from, "to": it.to })));
                ("alter_keyspace", json!({ "settings": Value::from_iter(settings) }))
            }
            Action::CreateIndex(index) => ("create_index", json!({ "field": index.field, "type": index.kind })),
            Action::DropIndex(index) => ("drop_index", json!({ "field": index.field, "type": index.kind })),
            Action::CreateConsumer(spec) => {
                ("create_consumer", json!({ "settings": Value::from_iter(consumers::values(spec)) }))
            }
            Action::SetDeadLetter(keyspace) => ("alter_consumer", json!({ "settings": { "dead-letter": keyspace } })),
            Action::SetBacklogPolicy(it) => ("alter_consumer", json!({ "settings": { "on-full": it.as_str() } })),
            Action::PauseConsumer(true) => ("pause_consumer", json!({})),
            Action::PauseConsumer(false) => ("resume_consumer", json!({})),
            Action::DropConsumer => ("drop_consumer", json!({})),
            Action::Protect(true) => ("protect_keyspace", json!({})),
            Action::Protect(false) => ("unprotect_keyspace", json!({})),
            Action::DropKeyspace => ("drop_keyspace", json!({})),
            Action::SetKeyspaceQuota { from, to } => ("set_keyspace_quota", quota(from, to)),
            Action::AddRole => ("add_role", json!({})),
            Action::RemoveRole => ("remove_role", json!({})),
            Action::Grant(grants) => ("grant", json!({ "grants": grants_value(grants) })),
            Action::Revoke(grants) => ("revoke", json!({ "grants": grants_value(grants) })),
            Action::AddUser(roles) => ("add_user", json!({ "roles": roles })),
            Action::RemoveUser => ("remove_user", json!({})),
            Action::AssignRole(role) => ("assign_role", json!({ "role": role })),
            Action::UnassignRole(role) => ("unassign_role", json!({ "role": role })),
            Action::SetUserQuota { from, to } => ("set_user_quota", quota(from, to)),
        };
        document["action"] = json!(action);
        document["name"] = json!(self.name);
        document
    }

    /// What is lost, if it is more than applying another file can bring back.
    pub fn loss(&self) -> Option<String> {
        match self.action {
            Action::DropKeyspace => Some(format!("dropping {} drops everything in it", self.name)),
            Action::DropConsumer => Some(drop_loss(&self.name)),
            Action::RemoveUser => Some(format!("removing user {} ends its password and tokens", self.name)),
            _ => None,
        }
    }

    /// Whether it needs the admin grant on its keyspace, rather than on the cluster.
    pub fn is_of_keyspace(&self) -> bool {
        matches!(
            self.action,
            Action::CreateKeyspace(..)
                | Action::AlterKeyspace(..)
                | Action::ConfigureHistory(..)
                | Action::ConfigureBound(..)
                | Action::CreateIndex(_)
                | Action::DropIndex(_)
                | Action::Protect(_)
                | Action::DropKeyspace
        )
    }

    pub async fn make(&self, client: &Client, aftermath: &mut Aftermath) -> Result<(), ClientError> {
        let name = &self.name;
        let admin = client.admin();
        let auth = client.auth();
        let reply = match &self.action {
            Action::CreateKeyspace(settings, _) => {
                let Settings { spec, options, placement, .. } = Settings::clone(settings);
                let settings = KeyspaceSettings::from(spec).options(options).placement(placement);
                let created = Box::pin(admin.create_keyspace_from(name, settings)).await?;
                aftermath.created.insert(name.clone(), created);
                return Ok(());
            }
            Action::AlterKeyspace(settings, _) => {
                let Settings { spec, options, placement, .. } = Settings::clone(settings);
                admin.alter_keyspace(name, KeyspaceSettings::from(spec).options(options).placement(placement)).await?;
                return Ok(());
            }
            Action::ConfigureHistory(options, _) => {
                admin.configure_history(name, *options).await?;
                return Ok(());
            }
            Action::ConfigureBound(options, _) => {
                admin.configure_bound(name, *options).await?;
                return Ok(());
            }
            Action::CreateIndex(index) => {
                admin.create_index(name, &index.field, &index.kind).await?;
                let note =
                    format!("the indexes of {name} are being built: `kvctl index list {name}` shows the progress");
                if !aftermath.notes.contains(&note) {
                    aftermath.notes.push(note);
                }
                return Ok(());
            }
            Action::DropIndex(index) => return admin.drop_index(name, &index.field).await,
            Action::CreateConsumer(spec) => return admin.create_consumer(ConsumerSpec::clone(spec)).await.map(drop),
            Action::SetDeadLetter(keyspace) => return admin.set_consumer_dead_letter(name, keyspace).await.map(drop),
            Action::SetBacklogPolicy(policy) => return admin.alter_consumer(name, None, Some(*policy)).await.map(drop),
            Action::PauseConsumer(true) => return admin.pause_consumer(name).await.map(drop),
            Action::PauseConsumer(false) => return admin.resume_consumer(name).await.map(drop),
            Action::DropConsumer => return admin.drop_consumer(name).await,
            Action::Protect(protect) => return admin.protect_keyspace(name, *protect).await,
            Action::DropKeyspace => {
                let outcome = admin.drop_keyspace_with(name, DropOptions::default()).await?;
                aftermath.notes.push(drops::undo_note(name, outcome.undrop_within));
                return Ok(());
            }
            Action::SetKeyspaceQuota { to, .. } => auth.set_keyspace_quota(name, *to).await?,
            Action::AddRole => auth.add_role(name).await?,
            Action::RemoveRole => auth.remove_role(name).await?,
            Action::Grant(grants) => auth.grant(name, grants.clone()).await?,
            Action::Revoke(grants) => auth.revoke(name, grants.clone()).await?,
            Action::AddUser(roles) => {
                let roles: Vec<&str> = roles.iter().map(String::as_str).collect();
                auth.add_user(name, &roles, None).await?
            }
            Action::RemoveUser => auth.remove_user(name).await?,
            Action::AssignRole(role) => auth.assign_role(name, role).await?,
            Action::UnassignRole(role) => auth.unassign_role(name, role).await?,
            Action::SetUserQuota { to, .. } => auth.set_request_quota(name, *to).await?,
        };
        // A node that has confirmed this change has the earlier ones too.
        aftermath.unconfirmed_nodes = reply.unconfirmed_nodes;
        Ok(())
    }
}

fn values_text(values: &[(&str, Value)]) -> String {
    let values: Vec<String> = values.iter().map(|(key, value)| format!("{key} {}", flow(value))).collect();
    values.join(", ")
}

fn quota_text(subject: &str, from: u64, to: u64, text: fn(u64) -> String) -> String {
    match (from, to) {
        (0, to) => format!("+ set the quota of {subject}: {}", text(to)),
        (from, 0) => format!("- remove the quota of {subject}: {}", text(from)),
        (from, to) => format!("~ set the quota of {subject}: {} -> {}", text(from), text(to)),
    }
}
