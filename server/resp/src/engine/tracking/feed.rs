//! One keys-only watch of each keyspace with tracking or blocked clients, shared by all connections of the node.
//!
//! A write through this port is announced before its reply, so that its invalidation precedes the next reply
//! on every connection. The watch then skips that change.
//!
//! **Invariant.** While a [`Feed`] exists, every change is announced, or a gap after it.

use crate::{
    engine::blocking::WaitQueues,
    reply::{Code, ELEMENT_BYTES, Error, Result},
    store::Change,
};
use bytes::Bytes;
use futures::StreamExt as _;
use kvorum_api::Version;
use kvorum_client::watch::{ChangeKind, Event, WatchStream};
use kvorum_server_core::{
    frontend::Frontend,
    services::watch::{WatchFailure, WatchRequest, open_as_node},
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{sync::broadcast, task::JoinSet, time::sleep};

/// The capacity of the channel of notices. A connection that falls further behind misses notices, and so invalidates
/// everything.
const NOTICES_MAX: usize = 8_192;
const NOTICE_BYTES: usize = 4 << 10;
/// Changes that are remembered as announced. An older one may be announced twice, which is harmless.
const RECENT_MAX: usize = 16_384;
const REOPEN_DELAY: Duration = Duration::from_millis(500);

/// News of a database.
#[derive(Clone, Debug)]
pub enum Notice {
    Changes(usize, Arc<[Change]>),
    /// Changes may have been missed, or are late.
    Gap(usize),
}

/// Follows one database until it is dropped.
#[derive(Debug)]
pub struct Feed {
    _task: JoinSet<()>,
}

/// Sends notices to all tracking connections of the node, and to its blocked clients.
pub struct Announcer {
    pub notices: broadcast::Sender<Notice>,
    pub wait_queues: Arc<WaitQueues>,
    /// Versions, each with a hash of its database and key.
    recent: Mutex<BTreeSet<(Version, u64)>>,
}

impl Default for Announcer {
    fn default() -> Self {
        Announcer {
            notices: broadcast::Sender::new(NOTICES_MAX),
            wait_queues: Arc::default(),
            recent: Mutex::default(),
        }
    }
}

impl Announcer {
    /// Announces changes. On return, each change has been queued for every connection, by this call or an earlier one.
    pub fn announce(&self, db: usize, changes: impl IntoIterator<Item = Change>) {
        let mut recent = self.recent.lock();
        let mut notice = Vec::new();
        let mut bytes = 0;
        for Change { key, version } in changes {
            if let Some(version) = version {
                let mut hasher = DefaultHasher::new();
                (db, &key).hash(&mut hasher);
                if !recent.insert((version, hasher.finish())) {
                    continue;
                }
                if recent.len() > RECENT_MAX {
                    recent.pop_first();
                }
            }
            bytes += ELEMENT_BYTES + key.len();
            // The key is copied, so that the notice does not keep a larger buffer alive.
            notice.push(Change { key: Bytes::copy_from_slice(&key), version });
            if bytes >= NOTICE_BYTES {
                self.send(Notice::Changes(db, std::mem::take(&mut notice).into()));
                bytes = 0;
            }
        }
        if !notice.is_empty() {
            self.send(Notice::Changes(db, notice.into()));
        }
    }

    /// Any key of the database may have changed.
    pub fn announce_gap(&self, db: usize) {
        self.send(Notice::Gap(db));
    }

    fn send(&self, notice: Notice) {
        match &notice {
            Notice::Changes(db, changes) => {
                self.wait_queues.note_changes(*db, changes.iter().map(|change| &change.key))
            }
            Notice::Gap(db) => self.wait_queues.note_gap(*db),
        }
        // The send fails only if no connection tracks keys, which needs no handling.
        drop(self.notices.send(notice));
    }
}

#[derive(Default)]
pub struct Feeds {
    pub announcer: Arc<Announcer>,
    open: Mutex<BTreeMap<usize, Weak<Feed>>>,
}

impl Feeds {
    /// Whether the feed of a database is open.
    pub fn follows(&self, db: usize) -> bool {
        self.open.lock().get(&db).is_some_and(|feed| feed.strong_count() > 0)
    }

    /// Opens the feed of a database unless it is open, and returns once no later change can be missed.
    pub async fn follow(&self, frontend: &Arc<Frontend>, db: usize, keyspace: &str) -> Result<Arc<Feed>> {
        if let Some(feed) = self.open.lock().get(&db).and_then(Weak::upgrade) {
            return Ok(feed);
        }
        let unavailable = |error| Error {
            code: Code::TryAgain,
            message: format!("cannot follow the changes of {keyspace}: {error}").into(),
        };
        let watch = open(frontend, keyspace).await.map_err(unavailable)?;
        let mut feeds = self.open.lock();
        let feed = feeds.get(&db).and_then(Weak::upgrade).unwrap_or_else(|| {
            let mut task = JoinSet::new();
            task.spawn(run(frontend.clone(), db, keyspace.to_owned(), watch, self.announcer.clone()));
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

async fn run(frontend: Arc<Frontend>, db: usize, keyspace: String, mut watch: WatchStream, announcer: Arc<Announcer>) {
    let mut changes = Vec::new();
    loop {
        match watch.next().await {
            Some(Ok(Event::Change(change))) => {
                // An expiry carries the version of the write before it. The version is dropped, because the expiry
                // would otherwise be skipped as already announced.
                let version = if change.kind == ChangeKind::Expire { None } else { Some(change.version) };
                changes.push(Change { key: change.key, version });
            }
            Some(Ok(Event::Stalled(..))) => announcer.send(Notice::Gap(db)),
            Some(Ok(_)) => {}
            Some(Err(_)) | None => loop {
                announcer.send(Notice::Gap(db));
                sleep(REOPEN_DELAY).await;
                if let Ok(reopened) = open(&frontend, &keyspace).await {
                    watch = reopened;
                    announcer.send(Notice::Gap(db));
                    break;
                }
            },
        }
        if !watch.has_buffered_change() {
            announcer.announce(db, changes.drain(..));
        }
    }
}
