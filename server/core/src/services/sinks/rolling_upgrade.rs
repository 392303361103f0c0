//! Below feature version 7, where the map names no table: resets a consumer when this node has restarted with another
//! table for it. Nodes of release 0.1.1 do the same.
//!
//! During a rolling restart the nodes write to two tables, and neither gets every shard. So each node stores the
//! identity of its table before it delivers, and compares it once after each start, even if it leads no shard. The
//! last node's reset begins a run that goes to the new table alone.
//!
//! **Invariant.** A stored identity is replaced only after the reset, so a crash can repeat a reset but not skip it.

use super::{outlet::Outlet, table::reset};
use crate::{datadir::atomic_file, frontend::Frontend};
use kvorum_api::consumer::ConsumerId;
use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};
use tokio::{sync::Mutex, task::spawn_blocking};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Compare,
    Store,
    Done,
}

/// The stored identities of a sink's table, one file for each consumer.
pub struct KnownTables {
    directory: PathBuf,
    steps: Mutex<BTreeMap<ConsumerId, Step>>,
}

impl KnownTables {
    pub fn new(directory: &Path) -> Self {
        KnownTables { directory: directory.to_owned(), steps: Mutex::default() }
    }

    async fn with_file<T: Send + 'static>(
        &self,
        id: ConsumerId,
        work: impl FnOnce(&Path, &str) -> io::Result<T> + Send + 'static,
    ) -> Result<T, String> {
        let directory = self.directory.clone();
        let name = format!("sink-table-{}", id.0);
        let path = directory.join(&name);
        let result = match spawn_blocking(move || work(&directory, &name)).await {
            Ok(result) => result,
            Err(error) => Err(io::Error::other(error)),
        };
        result.map_err(|error| format!("{} cannot be used: {error}: check the node's disk", path.display()))
    }
}

fn read(directory: &Path, name: &str) -> io::Result<Option<Vec<u8>>> {
    match fs::read(directory.join(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Must succeed before a worker delivers. Later calls do nothing.
pub(super) async fn check(frontend: &Frontend, outlet: &Outlet, id: ConsumerId) -> Result<(), String> {
    let Some(table) = outlet.table() else { return Ok(()) };
    let known = &outlet.known_tables;
    let mut steps = known.steps.lock().await;
    let step = steps.entry(id).or_insert(Step::Compare);
    if *step == Step::Done {
        return Ok(());
    }
    let identity = outlet.turn().await.call(table.identity()).await.map_err(|error| error.to_string())?;
    let stored = known.with_file(id, read).await?;
    if stored.as_deref() != Some(identity.as_bytes()) {
        if stored.is_some() && *step == Step::Compare {
            if let Err(error) = reset(frontend, id).await {
                return Err(format!("the sink has another table, and the reset that fills it failed: {error}"));
            }
            tracing::info!(sink = outlet.name, "a sink has another table: its consumer was reset to fill it");
        }
        *step = Step::Store;
        known.with_file(id, move |directory, name| atomic_file::replace(directory, name, identity.as_bytes())).await?;
    }
    *step = Step::Done;
    Ok(())
}
