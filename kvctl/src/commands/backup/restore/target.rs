//! Derives the settings of a restored keyspace from its backup, `--mode`, `--shard-by` and `--split-at`. Pure.
//!
//! **Invariant.** Rows that the new mode cannot hold are refused, and so is the loss of a region. Any other setting
//! that does not fit is left out and named, since a backup cannot be altered first.

use super::{choice::Choice, placement};
use crate::{
    args::RestoreBackup,
    commands::{
        backup::{manifest::KeyspaceBackup, options},
        keyspace::spec,
    },
    exit::Usage,
    output::escaped,
};
use kvorum_api::{
    MergeRule,
    partition::HASH_TAG,
    placement::zone_counts,
    proto::{BackupSettings, KeyspaceSpec, Placement},
};
use prost::Message as _;
use std::mem::take;

/// What a keyspace is restored as.
pub struct Target {
    /// The backup's entry, without the settings that are left out.
    pub backup: KeyspaceBackup,
    pub spec: KeyspaceSpec,
    pub placement: Placement,
    /// The settings that the new mode or sharding does not have.
    pub left_out: Vec<&'static str>,
}

/// Whether the arguments ask for another mode or other shards.
pub fn is_converted(args: &RestoreBackup) -> bool {
    args.mode.is_some() || is_resharded(args)
}

fn is_resharded(args: &RestoreBackup) -> bool {
    args.shard_by.is_some() || !args.split_at.is_empty()
}

/// Fails unless the chosen keyspace can be restored as the arguments ask.
pub fn check(choice: &Choice<'_>, args: &RestoreBackup) -> anyhow::Result<()> {
    if is_converted(args) && choice.keyspaces.len() > 1 {
        let problem = "--mode, --shard-by and --split-at are for one keyspace, and the backup has several";
        anyhow::bail!(Usage(format!("{problem}: choose it with -k")));
    }
    if args.mode.as_deref() == Some("ap")
        && let Some(name) = choice.keyspace_with(|file| file.has_collections)
        && Target::of(choice.keyspaces[0].0, args)?.spec.merge != MergeRule::Typed.as_str()
    {
        anyhow::bail!(Usage(format!(
            "the backup of {} has collections, which an lww keyspace cannot hold: leave out --mode, and then run \
             `kvctl keyspace convert --mode ap --merge typed`",
            escaped(name.as_bytes())
        )));
    }
    for (backup, _) in &choice.keyspaces {
        Target::of(backup, args)?;
    }
    Ok(())
}

fn fits_counts(spec: &KeyspaceSpec, counts: &str) -> bool {
    let sum: u32 = zone_counts(counts).unwrap_or_default().iter().map(|(_, count)| count).sum();
    spec.mode == "ap" && sum == spec.replicas
}

impl Target {
    pub fn of(backup: &KeyspaceBackup, args: &RestoreBackup) -> anyhow::Result<Self> {
        // An unknown option is refused here, because `check` runs before the restore has changed anything.
        options::parsed(backup)?;
        let mut target = Target {
            backup: backup.clone(),
            spec: BackupSettings::decode(backup.settings.0.clone())?.spec.unwrap_or_default(),
            placement: Placement::decode(backup.placement.0.clone())?,
            left_out: Vec::new(),
        };
        // A backup reads the counts by name, so just after a conversion it may have noted those of the successor.
        target.backup.zone_replicas = backup.zone_replicas.clone().filter(|counts| fits_counts(&target.spec, counts));
        if target.spec.shard_by == "hash" {
            // The spec has the delimiter by which the rows were placed. The placement may be that of a successor.
            target.placement.keep_together = None;
        }
        match args.mode.as_deref().filter(|mode| *mode != target.spec.mode) {
            Some("ap") => target.change_to_ap(),
            Some(_) => target.change_to_cp()?,
            None => {}
        }
        target.left_out.extend(options::remove_unfit(&mut target.backup, &target.spec));
        if is_resharded(args) {
            target.reshard(args)?;
        } else {
            placement::fit_split_keys(&mut target.spec);
        }
        if target.placement.keep_together.take_if(|delimiter| *delimiter == HASH_TAG).is_some() {
            // Only hash sharding has hash tags.
            target.left_out.push("--keep-together");
        }
        Ok(target)
    }

    fn change_to_ap(&mut self) {
        let Target { backup, spec, placement, .. } = self;
        let removed = [
            ("--read-level", spec.read_level != "linearizable"),
            ("--leases", spec.leases == Some(true)),
            ("--split", placement.split.take().is_some_and(|mode| mode != "auto")),
            ("--leader-zone", placement.leader_zone.take().is_some()),
            ("--leaders", placement.leaders.take().is_some_and(|mode| mode != "auto")),
            ("--history", take(&mut backup.history_keep_ms) > 0),
            ("--max-bytes", take(&mut backup.max_bytes) > 0),
            ("indexes", !take(&mut backup.indexes).is_empty()),
            ("consumers", !take(&mut backup.consumers).is_empty()),
        ];
        placement.split_bytes = None;
        backup.history_bytes_max = 0;
        self.set_mode("ap", &removed);
    }

    fn change_to_cp(&mut self) -> Result<(), Usage> {
        if matches!(self.spec.merge.as_str(), "siblings" | "set") {
            return Err(Usage(format!(
                "keyspace {} merges by {}, and a cp keyspace has one value for each key: leave out --mode",
                escaped(self.backup.name.as_bytes()),
                self.spec.merge
            )));
        }
        let removed = [
            ("--read-level", !matches!(self.spec.read_level.as_str(), "session" | "quorum")),
            ("--write-order", take(&mut self.backup.is_ordered_by_clock)),
            ("--replicas by zone", self.backup.zone_replicas.take().is_some()),
        ];
        self.set_mode("cp", &removed);
        Ok(())
    }

    /// Gives the spec the defaults of `mode`. `removed` says of each setting whether the keyspace had it.
    fn set_mode(&mut self, mode: &str, removed: &[(&'static str, bool)]) {
        let KeyspaceSpec { shard_by, shards, split_at, keep_together, replicas, value_bytes_max, changes, .. } =
            take(&mut self.spec);
        let mode = mode.to_owned();
        self.spec = KeyspaceSpec {
            mode,
            shard_by,
            shards,
            split_at,
            keep_together,
            replicas,
            value_bytes_max,
            changes,
            ..Default::default()
        };
        self.left_out.extend(removed.iter().filter(|(_, had)| *had).map(|(setting, _)| *setting));
    }

    fn reshard(&mut self, args: &RestoreBackup) -> Result<(), Usage> {
        let layout = spec::of_sharding(args.shard_by.as_deref(), None, args.split_at.clone()).map_err(Usage)?;
        let delimiter = self.spec.keep_together.take().or(self.placement.keep_together.take());
        if layout.shard_by == "hash" {
            if !self.placement.regions.is_empty() && !args.without_regions {
                return Err(Usage(format!(
                    "keyspace {} has --region rules, which need --shard-by range: use that, or pass --without-regions \
                     to allow its rows on any node",
                    escaped(self.backup.name.as_bytes())
                )));
            }
            self.spec.keep_together = delimiter;
        } else {
            self.placement.keep_together = delimiter;
        }
        self.spec.shard_by = layout.shard_by;
        self.spec.shards = layout.shards;
        self.spec.split_at = layout.split_at;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zone_counts_of_a_successor_do_not_fit() {
        for (mode, replicas, fits) in [("ap", 3, true), ("ap", 5, false), ("cp", 3, false)] {
            let spec = KeyspaceSpec { mode: mode.to_owned(), replicas, ..KeyspaceSpec::default() };
            assert_eq!(fits_counts(&spec, "eu=2,us=1"), fits);
        }
    }
}
