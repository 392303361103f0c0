//! Gives restored keyspaces their Redis database numbers.

use crate::commands::backup::{manifest::KeyspaceBackup, options};
use kvorum_client::admin::{Admin, KeyspaceOptions};

/// Adds a line to `shortfalls` for each keyspace that Redis clients do not find under its number.
///
/// A number belongs to a name. So a copy under another name gets none, and a name that has numbers in this cluster
/// keeps them. Before feature version 7 the nodes' lists decide.
pub async fn restore(
    admin: &Admin,
    keyspaces: &[(KeyspaceBackup, &str)],
    shortfalls: &mut Vec<String>,
) -> anyhow::Result<()> {
    let mut numbered = Vec::new();
    for (backup, name) in keyspaces.iter().filter(|(backup, name)| backup.name == *name) {
        numbered.extend(options::parsed(backup)?.redis_db.map(|numbers| (*name, numbers)));
    }
    if numbered.is_empty() {
        return Ok(());
    }
    let present = admin.keyspace_options().await?;
    for (name, numbers) in numbered {
        let has_none = present.get(name).and_then(|it| it.redis_db.as_ref()).is_some_and(|it| it.0.is_empty());
        let options = KeyspaceOptions::default().redis_db(numbers.clone());
        if has_none && let Err(error) = admin.alter_keyspace(name, options.into()).await {
            shortfalls.push(format!("keyspace {name} had --redis-db {numbers}, and has not now: {error}"));
        }
    }
    Ok(())
}
