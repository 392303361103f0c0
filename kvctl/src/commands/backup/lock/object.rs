//! The lock of an S3 destination: a lease, kept in one object.
//!
//! The holder rewrites the object every two seconds, and one that stays the same for fifteen is taken over, so no
//! clocks are compared. The writes are conditional. Where a store refuses or ignores conditions, a new holder writes,
//! waits until a rival's write must have arrived, and reads back (Fischer's algorithm).
//!
//! **Invariant.** A holder that has not renewed the lock for ten seconds writes nothing else until it has.

use super::{NAME, RENEW_INTERVAL, in_use};
use crate::{
    commands::backup::{
        destination::Destination,
        note,
        store_error::{Action, Problem, StoreError},
    },
    exit::{Conflict, print_stderr},
    output::Output,
};
use bytes::Bytes;
use object_store::{Error, ObjectStore as _, ObjectStoreExt as _, PutMode, UpdateVersion, path::Path};
use rand::{RngExt as _, rand_core::UnwrapErr, rngs::SysRng};
use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

const HELD_FOR: Duration = Duration::from_secs(10);
const ABANDONED_AFTER: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Short enough that one request that hangs does not let the lock run out.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// The time from reading the lock to having written it that rivals allow for, in a store without conditions.
const CLAIM_TIME_MAX: Duration = Duration::from_secs(2);

const RELEASE_ATTEMPTS: usize = 3;

pub struct ObjectLock<'a> {
    destination: &'a Destination,
    /// The start of every text that this process writes.
    holder: String,
    /// False once the store has refused a condition.
    uses_conditions: AtomicBool,
}

struct LockContent {
    text: Bytes,
    version: UpdateVersion,
}

enum Claim {
    Won,
    /// Won if the object is still this process's after this time.
    Unconfirmed(Duration),
    Lost,
}

/// An object store's own time, from the last renewal of the lock. `None` for a directory, or if the lock is not held.
pub async fn store_time_ms(destination: &Destination) -> Option<u64> {
    if destination.directory.is_some() {
        return None;
    }
    let path = Path::from(NAME);
    let lock = destination.retried(Action::Read, NAME, || limited(destination.store.head(&path))).await.ok()?;
    lock.last_modified.timestamp_millis().try_into().ok()
}

async fn limited<T>(request: impl Future<Output = object_store::Result<T>>) -> object_store::Result<T> {
    let timed_out = |_| Error::Generic { store: "S3", source: "a request for the lock timed out".into() };
    timeout(REQUEST_TIMEOUT, request).await.map_err(timed_out)?
}

fn random_text() -> String {
    format!("{:032x}", UnwrapErr(SysRng).random::<u128>())
}

impl<'a> ObjectLock<'a> {
    pub fn new(destination: &'a Destination) -> Self {
        ObjectLock { destination, holder: random_text(), uses_conditions: AtomicBool::new(true) }
    }

    pub async fn acquire(&self, output: &Output) -> anyhow::Result<()> {
        let abandoned = self.wait_until_free(output).await?;
        let is_won = match self.destination.retried(Action::Lock, "", || self.claim(abandoned.as_ref())).await? {
            Claim::Won => true,
            Claim::Unconfirmed(wait) => {
                sleep(wait).await;
                self.read_retried().await?.is_some_and(|found| self.is_own(&found))
            }
            Claim::Lost => false,
        };
        if is_won { Ok(()) } else { Err(in_use(&self.destination.name)) }
    }

    /// Renews the lock. Returns once it is gone or another's, or the store has refused it for too long.
    pub async fn keep(&self) -> anyhow::Error {
        let destination = self.destination;
        loop {
            sleep(RENEW_INTERVAL).await;
            let renewed = match self.read().await {
                Ok(Some(found)) if self.is_own(&found) => self.write(PutMode::Update(found.version)).await,
                Ok(_) => {
                    return Conflict(format!("the lock of {} was removed or taken over", destination.name)).into();
                }
                Err(error) => Err(error),
            };
            if let Err(error) = renewed
                && !destination.may_write()
            {
                let error = StoreError::new(Action::Lock, destination.shown(""), &error);
                if !error.problem.is_transient() {
                    return error.into();
                }
                destination.warn(&error);
            }
        }
    }

    pub async fn release(&self) {
        let destination = self.destination;
        let path = Path::from(NAME);
        for _ in 0..RELEASE_ATTEMPTS {
            // It may be another's by now.
            if !destination.may_write() {
                return;
            }
            match limited(destination.store.delete(&path)).await {
                Ok(()) | Err(Error::NotFound { .. }) => return,
                Err(_) => sleep(POLL_INTERVAL / 4).await,
            }
            if self.read().await.is_ok_and(|found| found.is_none_or(|found| !self.is_own(&found))) {
                return;
            }
        }
        let lock = destination.shown(NAME);
        print_stderr(&format!("warning: cannot delete {lock}: the next command waits {ABANDONED_AFTER:?} for it"));
    }

    /// Returns the text of an abandoned lock, or `None` if there is no lock.
    async fn wait_until_free(&self, output: &Output) -> anyhow::Result<Option<Bytes>> {
        let name = &self.destination.name;
        let Some(first) = self.read_retried().await? else { return Ok(None) };
        note(output, &format!("{name} is locked: waiting to see whether its holder still runs"));
        // Polls are counted, not time, because the holder cannot renew while the store is down.
        for _ in 0..ABANDONED_AFTER.as_secs() / POLL_INTERVAL.as_secs() {
            sleep(POLL_INTERVAL).await;
            match self.read_retried().await? {
                None => return Ok(None),
                Some(found) if found.text != first.text => return Err(in_use(name)),
                Some(_) => {}
            }
        }
        Ok(Some(first.text))
    }

    /// One attempt to take the lock. An earlier one may have been stored although it failed.
    async fn claim(&self, abandoned: Option<&Bytes>) -> object_store::Result<Claim> {
        let began = Instant::now();
        let mode = match self.read().await? {
            None => PutMode::Create,
            Some(found) if self.is_own(&found) || Some(&found.text) == abandoned => PutMode::Update(found.version),
            Some(_) => return Ok(Claim::Lost),
        };
        let is_new = matches!(mode, PutMode::Create);
        if !self.write(mode).await? {
            return Ok(Claim::Lost);
        }
        // Only a store that enforces conditions refuses to create the object again.
        if is_new && self.uses_conditions.load(Ordering::Relaxed) && !self.write(PutMode::Create).await? {
            return Ok(Claim::Won);
        }
        // A late write may have replaced a confirmed holder's, which stops at its next renewal.
        let is_late = began.elapsed() > CLAIM_TIME_MAX;
        Ok(Claim::Unconfirmed(if is_late { HELD_FOR } else { CLAIM_TIME_MAX }))
    }

    fn is_own(&self, found: &LockContent) -> bool {
        found.text.starts_with(self.holder.as_bytes())
    }

    async fn read_retried(&self) -> anyhow::Result<Option<LockContent>> {
        self.destination.retried(Action::Lock, "", || self.read()).await
    }

    async fn read(&self) -> object_store::Result<Option<LockContent>> {
        let read = async {
            let found = self.destination.store.get(&Path::from(NAME)).await?;
            let version = UpdateVersion { e_tag: found.meta.e_tag.clone(), version: found.meta.version.clone() };
            let text = found.bytes().await?;
            Ok::<_, Error>(LockContent { text, version })
        };
        match limited(read).await {
            Err(Error::NotFound { .. }) => Ok(None),
            read => read.map(Some),
        }
    }

    /// Returns false if the condition does not hold.
    async fn write(&self, condition: PutMode) -> object_store::Result<bool> {
        if self.uses_conditions.load(Ordering::Relaxed) {
            match self.put(condition).await {
                Ok(()) => return Ok(true),
                Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => return Ok(false),
                Err(error) if Problem::of(&error) == Problem::Unsupported => {
                    self.uses_conditions.store(false, Ordering::Relaxed);
                }
                Err(error) => return Err(error),
            }
        }
        self.put(PutMode::Overwrite).await.map(|()| true)
    }

    async fn put(&self, mode: PutMode) -> object_store::Result<()> {
        let began = Instant::now();
        let path = Path::from(NAME);
        let text = format!("{} {}", self.holder, random_text());
        limited(self.destination.store.put_opts(&path, text.into(), mode.into())).await?;
        *self.destination.locked_until.lock() = Some(began + HELD_FOR);
        Ok(())
    }
}
