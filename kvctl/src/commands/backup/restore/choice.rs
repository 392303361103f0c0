//! Chooses the backup and the moment of a restore, and finds what that moment leaves out.

use crate::{
    args::RestoreBackup,
    commands::backup::{
        destination::Destination,
        inspect::window_text,
        inventory::{Inventory, State},
        manifest::{DataFile, KeyspaceBackup, LAG_MS_MAX, Manifest},
        run::SAVE_INTERVAL,
        time_text,
    },
    exit::{NotFound, Usage},
    output::escaped,
};
use std::collections::BTreeMap;
use tokio::time::{Instant, sleep};

/// Keyspaces that one warning names.
const NAMES_SHOWN: usize = 10;

/// What the command line asks for.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    pub destination: &'a Destination,
    pub args: &'a RestoreBackup,
    /// The keyspace of `-k`.
    pub only: Option<&'a str>,
}

/// What is restored.
pub struct Choice<'a> {
    /// The backup and those that it builds on, newest first.
    pub chain: Vec<&'a Manifest>,
    pub time_ms: u64,
    /// Each with its new name.
    pub keyspaces: Vec<(&'a KeyspaceBackup, &'a str)>,
}

impl<'a> Request<'a> {
    /// Reads the inventory. A continuous backup that runs is a moment behind `--at`, and is waited for.
    pub async fn inventory(self) -> anyhow::Result<Inventory> {
        let until = Instant::now() + 2 * SAVE_INTERVAL;
        let lag_ms = 2 * SAVE_INTERVAL.as_millis() as u64;
        loop {
            let inventory = Inventory::read(self.destination).await?;
            let continuous = inventory.finished().filter(|manifest| manifest.is_continuous);
            let newest = continuous.filter_map(|manifest| manifest.windows(self.only).pop()).max();
            let is_coming = match (newest, self.args.at) {
                (Some((_, to)), Some(at)) => (to + 1..to + lag_ms).contains(&at),
                _ => false,
            };
            if !is_coming || Instant::now() >= until {
                return Ok(inventory);
            }
            sleep(SAVE_INTERVAL / 4).await;
        }
    }

    /// The backup that has `--at`, or else the newest moment.
    pub fn choose(self, inventory: &'a Inventory) -> anyhow::Result<Choice<'a>> {
        let candidates = self.candidates(inventory)?;
        let found = match self.args.at {
            Some(at) => candidates.iter().find(|it| it.keyspaces_at(at, self.only).is_some()).map(|it| (*it, at)),
            None => {
                let moments = candidates.iter().filter_map(|it| Some((*it, it.newest_moment(self.only)?)));
                moments.max_by_key(|(_, time_ms)| *time_ms)
            }
        };
        for (id, state) in &inventory.0 {
            // The backup that the user means may be the one whose manifest is lost.
            let is_meant = found.is_none_or(|(manifest, _)| self.args.at.is_none() && *id > manifest.id);
            if let State::Damaged(damage) = state
                && is_meant
                && self.args.id.is_none()
            {
                anyhow::bail!("{damage}: put a good copy of it back, or choose another backup than {id} with --backup");
            }
        }
        match found {
            Some((manifest, time_ms)) => self.choice(inventory, &manifest.id, time_ms),
            None => Err(NotFound(self.nothing_found(&candidates)).into()),
        }
    }

    /// The backup `id` as of `time_ms`.
    pub fn choice(self, inventory: &'a Inventory, id: &str, time_ms: u64) -> anyhow::Result<Choice<'a>> {
        let manifest = inventory.get(self.destination, id)?;
        let Some(keyspaces) = manifest.keyspaces_at(time_ms, self.only) else {
            return Err(NotFound(format!("backup {id} has nothing as of {}", time_text(time_ms))).into());
        };
        if self.args.name.is_some() && keyspaces.len() > 1 {
            let problem = "--as names one keyspace, and the backup has several: choose it with -k";
            return Err(Usage(problem.to_owned()).into());
        }
        let keyspaces = keyspaces.into_iter().map(|it| (it, self.args.name.as_deref().unwrap_or(&it.name))).collect();
        Ok(Choice { chain: inventory.chain(self.destination, manifest)?, time_ms, keyspaces })
    }

    fn candidates(self, inventory: &'a Inventory) -> anyhow::Result<Vec<&'a Manifest>> {
        let place = &self.destination.name;
        let mut candidates: Vec<&Manifest> = inventory.finished().collect();
        if let Some(id) = &self.args.id {
            candidates = vec![inventory.get(self.destination, id)?];
        } else if let Some(newest) = inventory.finished().next_back()
            && self.only.is_none()
        {
            if newest.only.is_some() && candidates.iter().any(|manifest| manifest.only != newest.only) {
                let fix = "choose with -k NAME or --backup ID";
                return Err(Usage(format!("{place} has backups of different keyspaces: {fix}")).into());
            }
            candidates.retain(|manifest| manifest.only == newest.only);
        }
        candidates.retain(|manifest| manifest.keyspaces.iter().any(|it| self.only.is_none_or(|only| it.name == only)));
        if self.args.at.is_none() && candidates.iter().any(|manifest| manifest.lineage != candidates[0].lineage) {
            let fix = "choose with --backup ID or --at TIME, as `kvctl backup list` shows them";
            return Err(Usage(format!("{place} has backups of more than one cluster: {fix}")).into());
        }
        Ok(candidates)
    }

    fn nothing_found(self, candidates: &[&Manifest]) -> String {
        let place = &self.destination.name;
        let what = self.only.map_or_else(String::new, |only| format!(" of keyspace {only:?}"));
        let windows = || candidates.iter().flat_map(|manifest| manifest.windows(self.only));
        let at = match self.args.at {
            Some(at) if windows().next().is_some() => at,
            _ => return format!("{place} has no finished backup{what}: see `kvctl backup list`"),
        };
        let before = windows().filter(|(_, to)| *to < at).max_by_key(|(_, to)| *to);
        let after = windows().filter(|(from, _)| *from > at).min();
        let nearest: Vec<String> = before.into_iter().chain(after).map(window_text).collect();
        let nearest = nearest.join(", and ");
        format!("{place} has no backup{what} as of {}: the nearest times that it has are {nearest}", time_text(at))
    }

    /// The keyspaces of which the destination has newer data than `choice` restores, with their newest times. A time
    /// that the user named leaves nothing out.
    pub fn newer(self, inventory: &'a Inventory, choice: &Choice<'_>) -> BTreeMap<&'a str, u64> {
        if self.args.at.is_some() {
            return BTreeMap::new();
        }
        let only = self.only.or(choice.chain[0].only.as_deref());
        let mut newer = self.moments(inventory, choice.chain[0]);
        newer.retain(|name, time_ms| only.is_none_or(|only| *name == only) && *time_ms > choice.time_ms + LAG_MS_MAX);
        newer
    }

    /// The moment that `-k` gives of each keyspace that is not dropped, from `chosen` or a later backup of its cluster.
    fn moments(self, inventory: &'a Inventory, chosen: &Manifest) -> BTreeMap<&'a str, u64> {
        let mut moments = BTreeMap::new();
        for manifest in inventory.finished() {
            let is_named = self.args.id.as_ref().is_none_or(|id| *id == manifest.id);
            let is_dropped = |name: &str| !chosen.keyspaces.iter().any(|it| it.name == name && it.dropped_ms.is_none());
            if !is_named || manifest.lineage != chosen.lineage {
                continue;
            }
            for (keyspace, time_ms) in manifest.moments() {
                if keyspace.dropped_ms.is_none() && (manifest.id >= chosen.id || !is_dropped(&keyspace.name)) {
                    let newest_ms = moments.entry(keyspace.name.as_str()).or_insert(time_ms);
                    *newest_ms = time_ms.max(*newest_ms);
                }
            }
        }
        moments
    }

    /// Describes the newer data that `choice` leaves out.
    pub fn left_out(self, inventory: &'a Inventory, choice: &Choice<'_>) -> Option<String> {
        let newer = self.newer(inventory, choice);
        if newer.is_empty() {
            return None;
        }
        let mut behind = self.moments(inventory, choice.chain[0]);
        behind.retain(|name, _| !newer.contains_key(name));
        let mut cause = String::new();
        if self.only.is_none() && !behind.is_empty() {
            cause = format!(", where the backup of {} ends,", listed(&behind));
        }
        let time = time_text(choice.time_ms);
        Some(format!(
            "the moment {time}{cause} leaves out newer data of {}, which `-k KEYSPACE` restores",
            listed(&newer)
        ))
    }

    /// A warning if `-k` gives the other keyspaces of the backup another moment.
    pub fn other_moments(self, inventory: &'a Inventory, choice: &Choice<'_>) -> Option<String> {
        let manifest = choice.chain[0];
        let mut others = self.moments(inventory, manifest);
        others.retain(|name, time_ms| {
            let is_other = self.only != Some(*name) && manifest.keyspaces.iter().any(|it| it.name == *name);
            is_other && *time_ms != choice.time_ms
        });
        if self.only.is_none() || self.args.at.is_some() || others.is_empty() {
            return None;
        }
        let mut fix = String::new();
        if let Some((_, to)) = manifest.windows(None).into_iter().rfind(|(from, _)| *from <= choice.time_ms) {
            fix = format!(": to have them fit, restore each with --at {}", time_text(to.min(choice.time_ms)));
        }
        Some(format!(
            "this restores the moment {}, but the backup of {} ends at another, so a transaction between them may be \
             restored in part{fix}",
            time_text(choice.time_ms),
            listed(&others)
        ))
    }
}

/// Keyspaces with their times.
fn listed(times: &BTreeMap<&str, u64>) -> String {
    let mut shown = Vec::new();
    for (name, time_ms) in times.iter().take(NAMES_SHOWN) {
        shown.push(format!("{} (up to {})", escaped(name.as_bytes()), time_text(*time_ms)));
    }
    if times.len() > NAMES_SHOWN {
        shown.push(format!("{} more", times.len() - NAMES_SHOWN));
    }
    shown.join(", ")
}

impl Choice<'_> {
    /// The first keyspace that is restored from such a file.
    pub fn keyspace_with(&self, is_wanted: fn(&DataFile) -> bool) -> Option<&str> {
        for (keyspace, _) in &self.keyspaces {
            let mut files = keyspace.files_in(&self.chain).into_iter().flat_map(|shard| shard.files);
            if files.any(|file| is_wanted(file) && file.after_ms < self.time_ms) {
                return Some(&keyspace.name);
            }
        }
        None
    }
}
