//! Locks and elections, as transactions over the lease table.
//!
//! A lease takes a lock in two transactions. The first *claims* the name and draws a fencing token from the keyspace's
//! counter. The second writes the holder's key, whose name has the token. A lease that must wait gets a row in the
//! lock's queue, and a key that the next waiter watches. The queue decides only the order, never the exclusion.
//!
//! Each of these transactions rewrites the lease's own row for the lock, on condition that it is unchanged. So copies
//! of one call cannot give a lease two places or two tokens.
//!
//! **Invariant.** A claim passes to another lease only after the holder's key was deleted, or together with that key.
//! A token is drawn under the claim, and the counter has reached it before the holder's key exists.

use super::{
    TxnError,
    leases::{Attachment, Leases, delete, unreadable},
    name_counters::NameCounters,
    plan::put,
};
use bytes::Bytes;
use kvorum_api::{
    Expiry, Feature, Refused, Stamp, Version,
    lock_keys::{self, Place},
};
use kvorum_storage::{
    Condition, Entry, Operation,
    command::Previous,
    txn::{
        Key, Step, StepResult, Table,
        lease::{Claim, LeaseId, Release},
        lock_queue,
    },
};

/// How far the counter may fall behind the clock, in microseconds. It follows the clock so that tokens go on rising
/// where the counter is lost: in a restore, a conversion or an unsafe recovery.
const COUNTER_LAG_MAX: u64 = 1_000_000;

/// A key of a lock, and the version that the lock gave it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockKey {
    pub key: Bytes,
    pub version: Version,
}

/// The result of an attempt at a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Turn {
    /// The lease holds the lock.
    Held { token: u64, key: LockKey },
    /// Another attempt is worthwhile once this key has changed, or without a key after a moment.
    Waiting(Option<LockKey>),
}

/// What a lease has to do with a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockState {
    /// It holds the lock with this token.
    Held(u64),
    /// It does not hold the lock. The version is that of its own row for the lock, if it has one.
    Free(Option<Version>),
}

/// The rows of the lease table that an attempt decides by.
struct Survey {
    /// The contender's own row for the lock.
    own_row: Option<Entry>,
    /// The lease that has the claim, and the claim's version.
    claim: Option<(LeaseId, Version)>,
    /// The last waiter.
    last: Option<(Place, Version)>,
}

/// The keys of one lease in one lock.
#[derive(Default)]
struct LeaseKeys {
    held: Option<(u64, LockKey)>,
    waiting: Option<(Place, Attachment)>,
}

/// One lock of a keyspace. Each operation fails as those of [`Leases`] do.
pub struct Lock<'a> {
    leases: &'a Leases,
    name: &'a [u8],
}

#[expect(clippy::missing_errors_doc, reason = "stated once, on the type")]
impl<'a> Lock<'a> {
    #[must_use]
    pub fn new(leases: &'a Leases, name: &'a [u8]) -> Self {
        Lock { leases, name }
    }

    /// Takes the lock for `lease` if it is its turn, and otherwise gives it a place in the queue, which it keeps until
    /// it has the lock or ends. Safe to repeat. `after_token` is as in [`Lock::state`].
    pub async fn attempt(&self, lease: LeaseId, after_token: u64, value: &Bytes) -> Result<Turn, TxnError> {
        self.leases.check_residency(self.name)?;
        loop {
            if let Some(turn) = self.attempt_once(lease, after_token, value).await? {
                return Ok(turn);
            }
            // A transaction also fails its conditions if the lease has ended.
            self.leases.get(lease).await?;
        }
    }

    /// `None` if the rows have changed meanwhile.
    async fn attempt_once(&self, lease: LeaseId, after_token: u64, value: &Bytes) -> Result<Option<Turn>, TxnError> {
        let survey = self.survey(lease).await?;
        check_release(survey.own_row.as_ref(), after_token)?;
        let own = if survey.own_row.is_some() { self.keys_of(lease).await? } else { LeaseKeys::default() };
        if survey.claim.is_some_and(|(claimant, _)| claimant == lease) {
            if let Some((token, key)) = own.held {
                return Ok(Some(Turn::Held { token, key }));
            }
        } else if let Some(turn) = self.obstacle(&survey, own.waiting.as_ref().map(|(place, _)| *place)).await? {
            let is_placed = own.waiting.is_some() || self.enqueue(lease, &survey).await?;
            return Ok(is_placed.then_some(turn));
        }
        if self.leases.has(Feature::LockQueues) || own.waiting.is_some() {
            self.acquire(lease, &survey, own.waiting, value).await
        } else {
            self.acquire_before_finalizing(lease, &survey, value).await
        }
    }

    async fn survey(&self, lease: LeaseId) -> Result<Survey, TxnError> {
        let steps = vec![
            Step::Get(lease.claimed_row(self.name)),
            Step::Get(Claim::row(self.name)),
            Step::Scan(lock_queue::before(self.name, None), 1),
        ];
        let mut survey = Survey { own_row: None, claim: None, last: None };
        for result in self.leases.run(steps).await?.1 {
            match (result.at, &result.found) {
                (0, Previous::Found(row)) => survey.own_row = Some(row.clone()),
                (1, Previous::Found(row)) => survey.claim = Some((claimant(row)?, row.version)),
                (2, _) => survey.last = first_waiter(&result),
                _ => {}
            }
        }
        Ok(survey)
    }

    /// What a contender at `place`, or a newcomer, must wait for. `None` if it is its turn.
    async fn obstacle(&self, survey: &Survey, place: Option<Place>) -> Result<Option<Turn>, TxnError> {
        let predecessor = match place {
            Some(_) => {
                let (_, results) = self.leases.run(vec![Step::Scan(lock_queue::before(self.name, place), 1)]).await?;
                results.first().and_then(first_waiter)
            }
            None => survey.last,
        };
        if let Some((place, version)) = predecessor {
            return Ok(Some(Turn::Waiting(Some(LockKey { key: place.key(self.name), version }))));
        }
        let Some((claimant, _)) = survey.claim else { return Ok(None) };
        // The lease is read before its keys, because a lease that has ended gets no new key.
        let is_live = self.leases.read(claimant.live_row()).await?.is_some();
        let key = self.keys_of(claimant).await?.held.map(|(_, key)| key);
        Ok((is_live || key.is_some()).then_some(Turn::Waiting(key)))
    }

    /// Puts the lease at the end of the queue. `false` if its row has changed.
    async fn enqueue(&self, lease: LeaseId, survey: &Survey) -> Result<bool, TxnError> {
        if !self.leases.has(Feature::LockQueues) {
            return Ok(true);
        }
        let ticket = survey.last.map_or(1, |(last, _)| last.ticket + 1);
        let place = Place { ticket, lease: lease.0 };
        let own_value = survey.own_row.as_ref().and_then(|row| row.value.clone());
        let mut steps = vec![
            Step::Check(lease.open_row(), Condition::Present),
            Step::Check(lease.claimed_row(self.name), is_unchanged(survey.own_row.as_ref().map(|row| row.version))),
            put(lease.claimed_row(self.name), own_value.unwrap_or_default()),
            put(lock_queue::row(self.name, place), Bytes::new()),
        ];
        steps.extend(self.attach(lease, &place.key(self.name), Bytes::new(), Condition::Always)?);
        Ok(self.leases.try_commit(steps).await?.is_some())
    }

    /// Claims the lock, draws a token, and writes the holder's key in place of the waiter's.
    async fn acquire(
        &self,
        lease: LeaseId,
        survey: &Survey,
        waiting: Option<(Place, Attachment)>,
        value: &Bytes,
    ) -> Result<Option<Turn>, TxnError> {
        let mut steps = self.first_claim_steps(lease, survey);
        steps.extend(Draw::steps());
        let Some((claimed, results)) = self.leases.try_commit(steps).await? else { return Ok(None) };
        let stored = NameCounters::read(self.leases, self.name).await?;
        if let Some(key) = stored.holder_without_claim().await? {
            return Ok(Some(Turn::Waiting(Some(key))));
        }
        let lowest = microseconds(claimed.stamp).saturating_sub(COUNTER_LAG_MAX).max(stored.last_token() + 1);
        let token = self.token_of_at_least(lowest, Draw::of(&results)).await?;
        let mut steps = self.claim_steps(lease, Some(claimed));
        steps.extend(stored.removals());
        if let Some((place, attachment)) = waiting {
            steps.push(delete(lock_queue::row(self.name, place), Condition::Always));
            steps.extend(attachment.removal(lease));
        }
        self.commit_holder(steps, lease, token, value).await
    }

    /// Takes the lock as the nodes of 0.1.1 expect. It is one transaction, because such a node would not complete the
    /// second half for a call that is repeated there.
    async fn acquire_before_finalizing(
        &self,
        lease: LeaseId,
        survey: &Survey,
        value: &Bytes,
    ) -> Result<Option<Turn>, TxnError> {
        let stored = NameCounters::read(self.leases, self.name).await?;
        if let Some(key) = stored.holder_without_claim().await? {
            return Ok(Some(Turn::Waiting(Some(key))));
        }
        // Another node may know already that the upgrade is finalized, and draw from the counter.
        let (counter, version) = self.counter().await?;
        let token = microseconds(self.leases.now()).max(stored.last_token() + 1).max(counter + 1);
        let mut steps = self.first_claim_steps(lease, survey);
        steps.push(Step::Check(lock_queue::counter_row(), is_unchanged(version)));
        steps.extend(stored.updates(token)?);
        self.commit_holder(steps, lease, token, value).await
    }

    /// Commits `steps` together with the holder's key.
    async fn commit_holder(
        &self,
        mut steps: Vec<Step>,
        lease: LeaseId,
        token: u64,
        value: &Bytes,
    ) -> Result<Option<Turn>, TxnError> {
        let key = lock_keys::holder_key(self.name, token);
        steps.extend(self.attach(lease, &key, value.clone(), Condition::Absent)?);
        let committed = self.leases.try_commit(steps).await?;
        Ok(committed.map(|(version, _)| Turn::Held { token, key: LockKey { key, version } }))
    }

    /// The counter of tokens, and its version.
    async fn counter(&self) -> Result<(u64, Option<Version>), TxnError> {
        let row = self.leases.read(lock_queue::counter_row()).await?;
        Ok((row.as_ref().and_then(number_in).unwrap_or(0), row.map(|row| row.version)))
    }

    /// The token of `draw`, or if that is below `lowest` a later one.
    ///
    /// Contenders that all added the difference would overshoot, so only one raise succeeds at a time. Its condition is
    /// on a row of its own, because the draws of other locks change the counter all the time. It raises the counter to
    /// the present, and so serves every contender that waits: otherwise their retries would keep up an overload.
    async fn token_of_at_least(&self, lowest: u64, mut draw: Draw) -> Result<u64, TxnError> {
        while draw.token < lowest {
            let raise = vec![
                Step::Check(lock_queue::raise_row(), is_unchanged(draw.last_raise)),
                put(lock_queue::raise_row(), Bytes::new()),
                increment_counter(microseconds(self.leases.now()).max(lowest) - draw.token),
            ];
            if let Some((_, results)) = self.leases.try_commit(raise).await? {
                return Ok(Draw::of(&results).token);
            }
            draw = Draw::of(&self.leases.run(Draw::steps().into()).await?.1);
        }
        Ok(draw.token)
    }

    /// Gives the claim to `lease`, if that and the lease's own row are as surveyed.
    fn first_claim_steps(&self, lease: LeaseId, survey: &Survey) -> Vec<Step> {
        let own_version = survey.own_row.as_ref().map(|row| row.version);
        let mut steps = vec![Step::Check(lease.claimed_row(self.name), is_unchanged(own_version))];
        steps.extend(self.claim_steps(lease, survey.claim.map(|(_, version)| version)));
        steps
    }

    /// Gives the claim to `lease`, if it still has the version `seen`.
    fn claim_steps(&self, lease: LeaseId, seen: Option<Version>) -> Vec<Step> {
        vec![
            Step::Check(lease.open_row(), Condition::Present),
            Step::Check(Claim::row(self.name), is_unchanged(seen)),
            put(Claim::row(self.name), Claim(lease).encode()),
            put(lease.claimed_row(self.name), Bytes::new()),
        ]
    }

    /// Writes a key of the lock, and attaches it to the lease.
    fn attach(&self, lease: LeaseId, key: &Bytes, value: Bytes, condition: Condition) -> Result<[Step; 3], TxnError> {
        let placed = self.leases.sharding()?.placement_key(key);
        Ok([
            put(lease.attachment_row(&placed), Bytes::new()),
            put_lock_row(placed.clone(), value, condition),
            Step::Attach(Key(Table::Data, placed), lease.0),
        ])
    }

    async fn keys_of(&self, lease: LeaseId) -> Result<LeaseKeys, TxnError> {
        let sharding = self.leases.sharding()?;
        let mut keys = LeaseKeys::default();
        for attachment in self.leases.attachments_under(lease, &lock_keys::prefix(self.name)).await? {
            let key = sharding.key(&attachment.placed_key);
            if let Some((name, token)) = lock_keys::holder_of(&key)
                && name == self.name
            {
                keys.held = Some((token, LockKey { key, version: attachment.version }));
            } else if let Some((name, place)) = Place::of_key(&key)
                && name == self.name
            {
                keys.waiting = Some((place, attachment));
            }
        }
        Ok(keys)
    }

    /// Only reserves the name for the lease, as a node of 0.1.1 asks before it writes the lock's keys itself. Returns
    /// the version of the claim, or `None` if another lease has it.
    pub async fn claim(&self, lease: LeaseId) -> Result<Option<Version>, TxnError> {
        self.leases.check_residency(self.name)?;
        loop {
            let survey = self.survey(lease).await?;
            if let Some((_, version)) = survey.claim.filter(|(claimant, _)| *claimant == lease) {
                return Ok(Some(version));
            }
            if self.obstacle(&survey, None).await?.is_some() {
                return Ok(None);
            }
            let steps = self.claim_steps(lease, survey.claim.map(|(_, version)| version));
            if let Some((version, _)) = self.leases.try_commit(steps).await? {
                return Ok(Some(version));
            }
            self.leases.get(lease).await?;
        }
    }

    /// Whether the lease holds the lock. Fails if it has released the lock with a token above `after_token`, because
    /// the caller then is a delayed copy of an earlier call.
    pub async fn state(&self, lease: LeaseId, after_token: u64) -> Result<LockState, TxnError> {
        self.leases.get(lease).await?;
        loop {
            let row = self.leases.read(lease.claimed_row(self.name)).await?;
            check_release(row.as_ref(), after_token)?;
            let Some(Entry { version, .. }) = row else { return Ok(LockState::Free(None)) };
            if let Some((token, _)) = self.keys_of(lease).await?.held {
                return Ok(LockState::Held(token));
            }
            // The lease may have unlocked between the two reads.
            if self.leases.read(lease.claimed_row(self.name)).await?.is_some_and(|row| row.version == version) {
                return Ok(LockState::Free(Some(version)));
            }
        }
    }

    /// The holder's token, and the value that it publishes.
    pub async fn holder(&self) -> Result<Option<(u64, Bytes)>, TxnError> {
        let mut claim = self.leases.read(Claim::row(self.name)).await?;
        while let Some(seen) = claim {
            if let Some((token, LockKey { key, .. })) = self.keys_of(claimant(&seen)?).await?.held {
                let entry = self.leases.read_key(&key).await?;
                return Ok(entry.map(|entry| (token, entry.value.unwrap_or_default())));
            }
            // The lock may have been handed over between the two reads.
            claim = self.leases.read(Claim::row(self.name)).await?.filter(|row| row.version != seen.version);
        }
        Ok(None)
    }

    /// Whether a transaction on the lock may be logged in the lease table's shard, as one that fails is too. Outside
    /// the name's region that needs a row of the lease for the lock, which shows that the name is there already.
    async fn may_be_logged(&self, lease: LeaseId) -> Result<bool, TxnError> {
        if self.leases.check_residency(self.name).is_ok() {
            return Ok(true);
        }
        Ok(self.leases.read(lease.claimed_row(self.name)).await?.is_some())
    }

    /// The checks that the lease holds the lock with `key`. They read only the lease table, which users cannot change.
    fn holder_checks(&self, lease: LeaseId, key: &Bytes) -> Result<Vec<Step>, TxnError> {
        Ok(vec![
            Step::Check(lease.open_row(), Condition::Present),
            Step::Check(Claim::row(self.name), Condition::Value(Claim(lease).encode())),
            Step::Check(lease.attachment_row(&self.leases.sharding()?.placement_key(key)), Condition::Present),
        ])
    }

    /// Gives the claim and the key of `token` from the lease `from` to `to`, which may be the same, and sets the key's
    /// value. Both get a new version, so the end of the former lease deletes neither. `false` if `from` no longer holds
    /// the lock, its key is gone, or `to` has ended. If `to` is another lease, also if its [`LockState::Free`] no
    /// longer has the version `seen`.
    pub async fn hand_over(
        &self,
        token: u64,
        from: LeaseId,
        to: LeaseId,
        seen: Option<Version>,
        value: Bytes,
    ) -> Result<bool, TxnError> {
        if !self.may_be_logged(from).await? {
            return Ok(false);
        }
        let key = lock_keys::holder_key(self.name, token);
        let mut steps = self.holder_checks(from, &key)?;
        if to != from {
            steps.push(Step::Check(to.claimed_row(self.name), is_unchanged(seen)));
        }
        steps.extend([
            Step::Check(to.open_row(), Condition::Present),
            put(Claim::row(self.name), Claim(to).encode()),
            put(to.claimed_row(self.name), Bytes::new()),
        ]);
        steps.extend(self.attach(to, &key, value, Condition::Present)?);
        Ok(self.leases.try_commit(steps).await?.is_some())
    }

    /// Deletes the claim and the holder's key, and keeps the lease, which remembers `token` until it ends. `false` if
    /// the lease no longer holds the lock.
    pub async fn unlock(&self, lease: LeaseId, token: u64) -> Result<bool, TxnError> {
        if !self.may_be_logged(lease).await? {
            return Ok(false);
        }
        let key = lock_keys::holder_key(self.name, token);
        let placed = self.leases.sharding()?.placement_key(&key);
        let own_row = lease.claimed_row(self.name);
        let release = if self.leases.has(Feature::LockReleases) {
            put(own_row, Release { token }.encode())
        } else {
            delete(own_row, Condition::Always)
        };
        let mut steps = self.holder_checks(lease, &key)?;
        steps.extend([
            delete(Claim::row(self.name), Condition::Always),
            release,
            delete(lease.attachment_row(&placed), Condition::Always),
            delete(Key(Table::Data, placed), Condition::Always),
        ]);
        Ok(self.leases.try_commit(steps).await?.is_some())
    }
}

fn increment_counter(by: u64) -> Step {
    let key = lock_queue::counter_row().1;
    Step::Write(Table::Leases, Operation::Increment { key, delta: by.cast_signed(), return_previous: false })
}

/// A token from the keyspace's counter.
struct Draw {
    token: u64,
    /// The version of the counter's last raise at that moment.
    last_raise: Option<Version>,
}

impl Draw {
    /// They must be the last steps of their transaction.
    fn steps() -> [Step; 2] {
        [increment_counter(1), Step::Get(lock_queue::raise_row())]
    }

    fn of(results: &[StepResult]) -> Draw {
        let token = results.iter().find_map(|result| result.number).unwrap_or_default().cast_unsigned();
        let last_raise = match results.iter().max_by_key(|result| result.at).map(|result| &result.found) {
            Some(Previous::Found(row)) => Some(row.version),
            _ => None,
        };
        Draw { token, last_raise }
    }
}

fn check_release(own_row: Option<&Entry>, after_token: u64) -> Result<(), TxnError> {
    let Some(value) = own_row.and_then(|row| row.value.clone()).filter(|value| !value.is_empty()) else {
        return Ok(());
    };
    let Release { token } = Release::decode(value).map_err(unreadable)?;
    if token > after_token {
        let problem = format!("must be {token}: the lease has released this lock with that token");
        return Err(Refused::Malformed { field: "after_token", problem }.into());
    }
    Ok(())
}

fn claimant(row: &Entry) -> Result<LeaseId, TxnError> {
    Ok(Claim::decode(row.value.clone().unwrap_or_default()).map_err(unreadable)?.0)
}

/// A waiter's row has the version of its key.
fn first_waiter(scanned: &StepResult) -> Option<(Place, Version)> {
    let row = scanned.rows.first()?;
    Some((lock_queue::place_of(&row.key)?, row.entry.version))
}

pub(super) fn is_unchanged(seen: Option<Version>) -> Condition {
    seen.map_or(Condition::Absent, Condition::Version)
}

pub(super) fn number_in(row: &Entry) -> Option<u64> {
    str::from_utf8(row.value.as_ref()?).ok()?.parse().ok()
}

/// A write that flags its row as a lock's, so that queries leave the row out.
pub(super) fn put_lock_row(key: Bytes, value: Bytes, condition: Condition) -> Step {
    let ttl_ms = Some(Expiry::At(Expiry::LOCK_ROW_MS).ttl_ms());
    Step::Write(Table::Data, Operation::Put { key, value, ttl_ms, condition, return_previous: false })
}

/// The stamp's counter stands in for the microseconds within its millisecond.
fn microseconds(stamp: Stamp) -> u64 {
    let counter = stamp.0 - Stamp::from_ms(stamp.ms()).0;
    stamp.ms() * 1_000 + counter.min(999)
}
