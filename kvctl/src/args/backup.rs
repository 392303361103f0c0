//! Arguments of `kvctl backup`.

use super::{RestoreBackup, parse};
use clap::{Args, Subcommand};
use std::{path::PathBuf, time::Duration};

#[derive(Debug, Subcommand)]
pub enum Backup {
    /// Back up every keyspace with the users and roles, or one keyspace with -k; continues an interrupted backup
    Create(CreateBackup),
    /// List the backups, and the times that can be restored
    List(BackupLocation),
    /// Read every file of the backups and check it
    Verify(VerifyBackup),
    /// Delete old backups that no newer one needs
    Prune(PruneBackups),
    /// Restore every keyspace with the users and roles, or one keyspace with -k; never replaces a keyspace
    Restore(RestoreBackup),
}

#[derive(Debug, Args)]
pub struct BackupLocation {
    /// A directory, or s3://BUCKET/PREFIX with the AWS_* environment variables
    pub destination: String,
    /// The file with the key that encrypts the backups: at least 32 random bytes
    #[arg(long, value_name = "FILE", env = "KVCTL_BACKUP_KEY_FILE")]
    pub backup_key_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("chained").multiple(true))]
#[command(group = clap::ArgGroup::new("repeated").args(["continuous", "every"]).multiple(true))]
pub struct CreateBackup {
    #[command(flatten)]
    pub location: BackupLocation,
    /// Back up without a key, although the cluster encrypts its data at rest
    #[arg(long, conflicts_with = "backup_key_file")]
    pub unencrypted: bool,
    /// Store only what changed since the last backup; the first is a full one
    #[arg(long, group = "chained")]
    pub incremental: bool,
    /// Keep running and store every change, so that any moment can be restored
    #[arg(long, group = "chained", conflicts_with_all = ["incremental", "every"])]
    pub continuous: bool,
    /// Keep running and make a backup at this interval: 15m, 1h, 1d
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    pub every: Option<Duration>,
    /// With --incremental or --continuous: make a full backup once the last is this old
    #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "7d", requires = "chained")]
    pub full_every: Duration,
    /// With --every or --continuous: exit with an error once backups have failed for this long
    #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "15m", requires = "repeated")]
    pub retry_for: Duration,
    /// After each backup, prune as `kvctl backup prune --keep` does
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    pub keep: Option<Duration>,
    /// Bytes of rows to read per second at most
    #[arg(long, value_name = "SIZE", value_parser = parse::size, default_value = "512MiB")]
    pub rate: u64,
}

#[derive(Debug, Args)]
pub struct VerifyBackup {
    #[command(flatten)]
    pub location: BackupLocation,
    /// Check only this backup and those that it builds on
    #[arg(long = "backup", value_name = "ID")]
    pub id: Option<String>,
}

#[derive(Debug, Args)]
pub struct PruneBackups {
    #[command(flatten)]
    pub location: BackupLocation,
    /// Keep what can be restored from this last period, and always the newest backup: 12h, 30d
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    pub keep: Duration,
    /// List what would be deleted
    #[arg(long)]
    pub dry_run: bool,
}
