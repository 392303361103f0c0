//! Arguments of `kvctl backup restore`.

use super::{BackupLocation, parse};
use clap::Args;
use std::ffi::OsString;

#[derive(Debug, Args)]
pub struct RestoreBackup {
    #[command(flatten)]
    pub location: BackupLocation,
    /// Restore the keyspace under this name
    #[arg(long = "as", value_name = "NAME")]
    pub name: Option<String>,
    /// Restore the data as of this time, such as 2026-03-01T14:05:09Z [default: the newest]
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub at: Option<u64>,
    /// Restore this backup [default: the newest]
    #[arg(long = "backup", value_name = "ID")]
    pub id: Option<String>,
    /// Restore the keyspace in this mode, without the settings that the mode lacks [default: as in the backup]
    #[arg(long, value_name = "cp|ap", value_parser = ["cp", "ap"], hide_possible_values = true)]
    pub mode: Option<String>,
    /// Restore the keyspace into other shards: `range`, or `hash:N` for N shards [default: as in the backup]
    #[arg(long, value_name = "range|hash:N")]
    pub shard_by: Option<String>,
    /// A key at which a shard begins; may be given more than once, in ascending order (`range`)
    #[arg(long, value_name = "KEY")]
    pub split_at: Vec<OsString>,
    /// Replicas of each shard [default: as in the backup, or as many as the cluster allows]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub replicas: Option<u32>,
    /// Restore the keyspaces without their --region rules, so that their rows may be on any node
    #[arg(long)]
    pub without_regions: bool,
    #[command(flatten)]
    pub access: RestoreAccess,
    /// Succeed although rows or settings of the backup are left out, with a warning for each
    #[arg(long)]
    pub allow_partial: bool,
    /// Drop what an interrupted restore has loaded and begin again, instead of continuing it
    #[arg(long)]
    pub restart: bool,
    /// Bytes of rows to write per second at most [default: no limit]
    #[arg(long, value_name = "SIZE", value_parser = parse::size)]
    pub rate: Option<u64>,
}

// What a restore may do to access control.
#[derive(Debug, Args)]
pub struct RestoreAccess {
    /// Restore although access control was on in the backup and is off here, so that every client can read the data
    #[arg(long)]
    pub without_access_control: bool,
    /// Add the missing users, roles and their tokens also to the cluster that made the backup, which had removed them
    #[arg(long, conflicts_with = "name")]
    pub with_users: bool,
}

/// Unix milliseconds.
fn time(text: &str) -> Result<u64, String> {
    let time = chrono::DateTime::parse_from_rfc3339(text).ok();
    time.and_then(|time| time.timestamp_millis().try_into().ok())
        .ok_or_else(|| "write a time with its zone, such as 2026-03-01T14:05:09Z or 2026-03-01T15:05:09.5+01:00".into())
}
