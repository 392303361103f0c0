//! Creates a CP and an AP keyspace of several shards, for workloads that use both modes.

use super::Caller;
use anyhow::Result;
use kvorum_api::ReadLevel;
use kvorum_client::admin::KeyspaceSpec;
use std::time::Duration;

const CREATE_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns once every shard serves.
pub async fn create_keyspace_pair(caller: &mut Caller, cp_name: &str, ap_name: &str) -> Result<()> {
    let admin = caller.admin().with_timeout(CREATE_TIMEOUT);
    for (name, mode, level) in [(cp_name, "cp", ReadLevel::Linearizable), (ap_name, "ap", ReadLevel::All)] {
        let spec = KeyspaceSpec {
            mode: mode.to_owned(),
            shard_by: "hash".to_owned(),
            shards: 4,
            changes: "keys".to_owned(),
            ..KeyspaceSpec::default()
        };
        admin.create_keyspace_from(name, caller.settings(spec)).await?;
        caller.keyspace(name).aggregate("count()").level(level).timeout(CREATE_TIMEOUT).await?;
    }
    Ok(())
}
