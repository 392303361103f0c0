//! The backups in a destination, and the chains that they form.

use super::{
    destination::{Damage, Destination},
    manifest::{Manifest, finished_path, unfinished_path},
};
use crate::exit::NotFound;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rand::{RngExt as _, rand_core::UnwrapErr, rngs::SysRng};
use std::collections::{BTreeMap, BTreeSet};

const ID_TIME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";
const READS_AT_ONCE: usize = 16;

pub enum State {
    Finished(Manifest),
    /// Being written or deleted, or interrupted.
    Unfinished,
    Damaged(Damage),
}

/// By id, and so oldest first.
pub struct Inventory(pub BTreeMap<String, State>);

pub fn new_id(time_ms: u64) -> String {
    let time = chrono::DateTime::from_timestamp_millis(time_ms as i64).unwrap_or_default();
    format!("{}-{:04x}", time.format(ID_TIME_FORMAT), UnwrapErr(SysRng).random::<u16>())
}

/// An id just above this one.
pub fn successor(id: &str) -> String {
    let (time, suffix) = id.split_once('-').unwrap_or_default();
    match u16::from_str_radix(suffix, 16).ok().and_then(|suffix| suffix.checked_add(1)) {
        Some(suffix) => format!("{time}-{suffix:04x}"),
        None => new_id(time_of_id(id).unwrap_or(0) + 1),
    }
}

/// When a backup began; `None` if this is not the name of one.
pub fn time_of_id(id: &str) -> Option<u64> {
    let (time, _) = id.split_once('-').filter(|(_, random)| random.len() == 4)?;
    chrono::NaiveDateTime::parse_from_str(time, ID_TIME_FORMAT).ok()?.and_utc().timestamp_millis().try_into().ok()
}

impl Inventory {
    pub async fn read(destination: &Destination) -> anyhow::Result<Self> {
        let inventory = Inventory::read_once(destination).await?;
        // A running backup may have completed a manifest and begun the next between the reads of the two.
        let is_torn = |head: &Manifest| head.is_continuous && inventory.chain(destination, head).is_err();
        if inventory.heads().into_iter().any(is_torn) {
            return Inventory::read_once(destination).await;
        }
        Ok(inventory)
    }

    async fn read_once(destination: &Destination) -> anyhow::Result<Self> {
        let ids = destination.directories().await?.into_iter().filter(|name| time_of_id(name).is_some());
        let states =
            stream::iter(ids).map(|id| async { anyhow::Ok(state(destination, &id).await?.map(|it| (id, it))) });
        let states: Vec<_> = states.buffered(READS_AT_ONCE).try_collect().await?;
        Ok(Inventory(states.into_iter().flatten().collect()))
    }

    pub fn finished(&self) -> impl DoubleEndedIterator<Item = &Manifest> {
        self.0.values().filter_map(|state| if let State::Finished(manifest) = state { Some(manifest) } else { None })
    }

    /// The finished backups that no other builds on.
    pub fn heads(&self) -> Vec<&Manifest> {
        let parents: BTreeSet<&String> = self.finished().filter_map(|manifest| manifest.parent.as_ref()).collect();
        self.finished().filter(|manifest| !parents.contains(&manifest.id)).collect()
    }

    pub fn get(&self, destination: &Destination, id: &str) -> anyhow::Result<&Manifest> {
        match self.0.get(id) {
            Some(State::Finished(manifest)) => Ok(manifest),
            Some(State::Damaged(damage)) => Err(damage.clone().into()),
            Some(State::Unfinished) | None => {
                let name = &destination.name;
                Err(NotFound(format!("{name} has no finished backup {id:?}: see `kvctl backup list`")).into())
            }
        }
    }

    /// A backup and those that it builds on, newest first.
    pub fn chain<'a>(&'a self, destination: &Destination, newest: &'a Manifest) -> Result<Vec<&'a Manifest>, Damage> {
        let mut chain = vec![newest];
        while let Some(parent) = chain.last().and_then(|manifest| manifest.parent.as_ref()) {
            let is_cycle = chain.len() > self.0.len();
            let state = if is_cycle { None } else { self.0.get(parent) };
            match state {
                Some(State::Finished(manifest)) => chain.push(manifest),
                Some(State::Damaged(damage)) => return Err(damage.clone()),
                Some(State::Unfinished) | None => return Err(destination.damage(&finished_path(parent), "is missing")),
            }
        }
        // A copy that was taken from a running continuous backup can have an early state of one of its manifests.
        let files: usize = chain.iter().map(|manifest| manifest.files().count()).sum();
        if newest.digest.is_some_and(|digest| digest.files > files as u64) {
            let problem = "builds on more files than the manifests before it list: one of them is an outdated copy";
            return Err(destination.damage(&finished_path(&newest.id), problem));
        }
        Ok(chain)
    }
}

/// `None` for an empty directory.
async fn state(destination: &Destination, id: &str) -> anyhow::Result<Option<State>> {
    // A backup that is finished at this moment gets its manifest before it loses the other file.
    for is_last_try in [false, true] {
        match destination.get_manifest(&finished_path(id)).await {
            Ok(Some(manifest)) => return Ok(Some(State::Finished(manifest))),
            Ok(None) if is_last_try => {}
            Ok(None) if destination.get_stored(&unfinished_path(id)).await?.is_some() => {
                return Ok(Some(State::Unfinished));
            }
            Ok(None) => {}
            Err(error) => return Ok(Some(State::Damaged(error.downcast()?))),
        }
    }
    if destination.files_in(id).await?.is_empty() {
        return Ok(None);
    }
    Ok(Some(State::Damaged(destination.damage(&finished_path(id), "is missing"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successor_sorts_between_an_id_and_later_times() {
        for id in ["20260301T140509.000Z-0009", "20260301T140509.000Z-ffff"] {
            let next = successor(id);
            assert!(id < next.as_str() && next < new_id(time_of_id(id).unwrap() + 2), "{next}");
            assert!(time_of_id(&next).is_some(), "{next}");
        }
    }
}
