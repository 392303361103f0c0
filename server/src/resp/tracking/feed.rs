//! One keys-only watch of each tracked keyspace, shared by all connections of the node.
//!
//! **Invariant.** While a [`Feed`] exists, every change is announced, or a gap after it.

use crate::{
    frontend::Frontend,
    resp::reply::{Code, ELEMENT_BYTES, Error, Result},
    services::watch::{WatchFailure, WatchRequest, open_as_node},
};
use bytes::Bytes;
use futures::StreamExt as _;
use kvorum_api::Version;
use kvorum_client::watch::{ChangeKind, Event, WatchStream};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{sync::broadcast, task::JoinSet, time::sleep};

/// A connection that is further behind misses notices, and so invalidates everything.
const NOTICES_MAX: usize = 1_024;
const NOTICE_BYTES: usize = 16 << 10;
const REOPEN_DELAY: Duration = Duration::from_millis(500);

/// News of the database with this number.
#[derive(Clone, Debug)]
pub enum Notice {
    Changed(usize, Arc<[(Bytes, Version)]>),
    /// Changes may have been missed, or are late.
    Gap(usize),
}

/// Follows one database until it is dropped.
#[derive(Debug)]
pub struct Feed {
    _task: JoinSet<()>,
}

#[derive(Debug)]
pub struct Feeds {
    pub notices: broadcast::Sender<Notice>,
    open: Mutex<BTreeMap<usize, Weak<Feed>>>,
}

impl Default for Feeds {
    fn default() -> Self {
        Feeds { notices: broadcast::Sender::new(NOTICES_MAX), open: Mutex::default() }
    }
}

impl Feeds {
    /// Returns once no later change of the database is missed.
    pub async fn follow(&self, frontend: &Arc<Frontend>, db: usize, keyspace: &str) -> Result<Arc<Feed>> {
        if let Some(feed) = self.open.lock().get(&db).and_then(Weak::upgrade) {
            return Ok(feed);
        }
        let unavailable =
            |error| Error { code: Code::TryAgain, message: format!("cannot track {keyspace}: {error}").into() };
        let watch = open(frontend, keyspace).await.map_err(unavailable)?;
        let mut feeds = self.open.lock();
        let feed = feeds.get(&db).and_then(Weak::upgrade).unwrap_or_else(|| {
            let mut task = JoinSet::new();
            task.spawn(run(frontend.clone(), db, keyspace.to_owned(), watch, self.notices.clone()));
            Arc::new(Feed { _task: task })
        });
        feeds.insert(db, Arc::downgrade(&feed));
        Ok(feed)
    }
}

async fn open(frontend: &Frontend, keyspace: &str) -> std::result::Result<WatchStream, WatchFailure> {
    let request = WatchRequest { keyspace: keyspace.to_owned(), prefix: true, keys_only: true, ..Default::default() };
    open_as_node(frontend, request).await
}

async fn run(
    frontend: Arc<Frontend>,
    db: usize,
    keyspace: String,
    mut watch: WatchStream,
    notices: broadcast::Sender<Notice>,
) {
    let mut changes = Vec::new();
    let mut bytes = 0;
    loop {
        match watch.next().await {
            Some(Ok(Event::Change(change))) => {
                bytes += ELEMENT_BYTES + change.key.len();
                // An expiry has the version of the write before it, but is not the writer's own change.
                let version = if change.kind == ChangeKind::Expire { Version::default() } else { change.version };
                changes.push((Bytes::copy_from_slice(&change.key), version));
            }
            Some(Ok(Event::Stalled(..))) => drop(notices.send(Notice::Gap(db))),
            Some(Ok(_)) => {}
            Some(Err(_)) | None => loop {
                drop(notices.send(Notice::Gap(db)));
                sleep(REOPEN_DELAY).await;
                if let Ok(reopened) = open(&frontend, &keyspace).await {
                    watch = reopened;
                    drop(notices.send(Notice::Gap(db)));
                    break;
                }
            },
        }
        if bytes >= NOTICE_BYTES || (bytes > 0 && !watch.has_buffered_change()) {
            drop(notices.send(Notice::Changed(db, std::mem::take(&mut changes).into())));
            bytes = 0;
        }
    }
}
