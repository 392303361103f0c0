//! Hashes and verifies passwords with argon2id, at a bounded cost.
//!
//! A password is verified once per connection. One hash is computed at a time, and each pair of source host and user
//! has at most one waiting, so that a flood of attempts delays other sign-ins by one hash.
//!
//! **Invariant.** A connection learns whether a password is right only within the budget of failed attempts.

use super::{change::invalid, error::Denial, quota::RateLimiter, rows::digest_id, token::random};
use argon2::{Argon2, PasswordHasher as _, PasswordVerifier as _, password_hash::phc::PasswordHash};
use kvorum_api::AdminError;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};
use tokio::{sync::Semaphore, task::spawn_blocking, time::timeout};

const BYTES: std::ops::RangeInclusive<usize> = 8..=1_024;

/// After five wrong passwords for one user from one host, one more is checked each second.
const FAILURE_INTERVAL: Duration = Duration::from_secs(1);
const FAILURE_BURST: Duration = Duration::from_secs(5);

const WAIT_MAX: Duration = Duration::from_secs(5);

/// Entries of each table, which is emptied when it is full.
const ENTRIES_MAX: usize = 16_384;

type Attempts = Arc<tokio::sync::Mutex<RateLimiter>>;

/// The password checks of one node.
pub struct Passwords {
    hashing: Arc<Semaphore>,
    /// Connections with the digest of the stored hash and password that matched.
    verified: Mutex<BTreeSet<(u64, u128)>>,
    /// By host and stored hash. Users that do not exist share the empty hash.
    attempts: Mutex<BTreeMap<(Option<IpAddr>, String), Attempts>>,
}

impl Default for Passwords {
    fn default() -> Self {
        Passwords { hashing: Arc::new(Semaphore::new(1)), verified: Mutex::default(), attempts: Mutex::default() }
    }
}

fn throttled(retry_after: Duration) -> Denial {
    let why = "too many sign-in attempts for this user from this host: wait a second, and check the password";
    Denial::Quota { why: why.to_owned(), limit: "password_attempts", max: 5, retry_after }
}

impl Passwords {
    /// The PHC string of a new password; empty for an empty one.
    ///
    /// # Errors
    /// The password is too short or too long.
    pub async fn hash(&self, password: String) -> Result<String, AdminError> {
        if password.is_empty() {
            return Ok(password);
        }
        if !BYTES.contains(&password.len()) {
            return Err(invalid("password", format!("write {} to {} bytes", BYTES.start(), BYTES.end())));
        }
        let salt = random::<16>()?;
        let hash =
            move || Some(Argon2::default().hash_password_with_salt(password.as_bytes(), &salt).ok()?.to_string());
        self.run(hash).await.flatten().ok_or_else(|| invalid("password", "could not be hashed: try again"))
    }

    /// Whether `password` matches `hash`, which is empty if there is no such user or password.
    pub(super) async fn verify(
        &self,
        connection: u64,
        host: Option<IpAddr>,
        hash: &str,
        password: &[u8],
    ) -> Result<bool, Denial> {
        let entry = (connection, digest_id(&[hash.as_bytes(), &[0], password]));
        if self.verified.lock().contains(&entry) {
            return Ok(true);
        }
        let attempts = {
            let mut all = self.attempts.lock();
            if all.len() >= ENTRIES_MAX {
                all.clear();
            }
            all.entry((host, hash.to_owned())).or_default().clone()
        };
        let mut attempts = timeout(WAIT_MAX, attempts.lock()).await.map_err(|_| throttled(FAILURE_INTERVAL))?;
        if self.verified.lock().contains(&entry) {
            return Ok(true);
        }
        // Charged first, so that an attempt that is cancelled counts too.
        attempts.take(FAILURE_INTERVAL, FAILURE_BURST).map_err(throttled)?;
        let hash = hash.to_owned();
        let password = password.to_vec();
        let verify = move || match PasswordHash::new(&hash) {
            Ok(hash) => Argon2::default().verify_password(&password, &hash).is_ok(),
            Err(_) => {
                // Takes as long as a wrong password does.
                let _ = Argon2::default().hash_password_into(&password, &[0; 16], &mut [0; 32]);
                false
            }
        };
        let is_right = self.run(verify).await == Some(true);
        if is_right {
            attempts.refund(FAILURE_INTERVAL);
            let mut verified = self.verified.lock();
            if verified.len() >= ENTRIES_MAX {
                verified.clear();
            }
            verified.insert(entry);
        }
        Ok(is_right)
    }

    async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let permit = self.hashing.clone().acquire_owned().await.ok()?;
        spawn_blocking(move || (work(), permit).0).await.ok()
    }
}
