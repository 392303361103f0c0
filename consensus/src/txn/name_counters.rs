//! The rows `NAME/next` and `NAME/holder`, in which releases before 0.2.0 counted the tokens of each lock.
//!
//! A keyspace or a backup may still have them. The next holder's token is above both, and it deletes them. Until an
//! upgrade is finalized it writes them instead, because the nodes of 0.1.1 rely on them.
//!
//! **Invariant.** A row is deleted only if it is flagged as a lock's. Rows of 0.1.0 lack the flag, so they stay.

use super::{
    TxnError,
    leases::Leases,
    locks::{LockKey, is_unchanged, number_in, put_lock_row},
};
use bytes::Bytes;
use kvorum_api::{Expiry, Refused, lock_keys};
use kvorum_storage::{
    Entry,
    txn::{Key, Step, Table},
};

/// A higher number is no token, and would use up the keyspace's counter.
const TOKEN_MAX: u64 = 1 << 62;

struct Counter {
    key: Bytes,
    placed_key: Bytes,
    row: Option<Entry>,
}

impl Counter {
    async fn read(leases: &Leases, name: &[u8], suffix: &str) -> Result<Self, TxnError> {
        let key = Bytes::from([name, suffix.as_bytes()].concat());
        let row = leases.read_key(&key).await?;
        Ok(Counter { placed_key: leases.sharding()?.placement_key(&key), key, row })
    }

    fn number(&self) -> Option<u64> {
        self.row.as_ref().and_then(number_in).filter(|number| *number < TOKEN_MAX)
    }

    fn is_flagged(&self) -> bool {
        self.number().is_some() && self.row.as_ref().is_some_and(|row| row.expires_ms == Some(Expiry::LOCK_ROW_MS))
    }
}

pub(super) struct NameCounters<'a> {
    leases: &'a Leases,
    name: &'a [u8],
    next: Counter,
    holder: Counter,
}

impl<'a> NameCounters<'a> {
    pub(super) async fn read(leases: &'a Leases, name: &'a [u8]) -> Result<Self, TxnError> {
        let next = Counter::read(leases, name, "/next");
        let holder = Counter::read(leases, name, "/holder");
        let (next, holder) = futures::try_join!(next, holder)?;
        Ok(NameCounters { leases, name, next, holder })
    }

    fn flagged(&self) -> impl Iterator<Item = &Counter> {
        [&self.next, &self.holder].into_iter().filter(|counter| counter.is_flagged())
    }

    /// The highest token in the rows. Those of 0.1.0 are small, and so below every token from the clock.
    pub(super) fn last_token(&self) -> u64 {
        self.flagged().filter_map(Counter::number).max().unwrap_or(0)
    }

    /// The key of a holder that took the lock under 0.1.0, which had no claims, and whose lease still lives.
    pub(super) async fn holder_without_claim(&self) -> Result<Option<LockKey>, TxnError> {
        let Some(token) = self.holder.number() else { return Ok(None) };
        let key = lock_keys::holder_key(self.name, token);
        let leased = self.leases.read_key(&key).await?.filter(|row| row.number != 0);
        Ok(leased.map(|row| LockKey { key, version: row.version }))
    }

    pub(super) fn removals(&self) -> impl Iterator<Item = Step> {
        self.flagged().filter_map(|counter| {
            Some(Step::DeleteVersion(Key(Table::Data, counter.placed_key.clone()), counter.row.as_ref()?.version))
        })
    }

    /// Sets both rows to `token`, on condition that they are unchanged. Refuses if one may be the application's.
    pub(super) fn updates(&self, token: u64) -> Result<[Step; 2], TxnError> {
        let counters = [&self.next, &self.holder];
        let agree = self.next.number().is_some() && self.next.number() == self.holder.number();
        if let Some(foreign) = counters.iter().find(|counter| counter.row.is_some() && !counter.is_flagged() && !agree)
        {
            let problem = format!(
                "the key \"{}\" holds other data: choose another name, or run `kvctl cluster upgrade finalize`",
                foreign.key.escape_ascii()
            );
            return Err(Refused::Malformed { field: "name", problem }.into());
        }
        Ok(counters.map(|counter| {
            let condition = is_unchanged(counter.row.as_ref().map(|row| row.version));
            put_lock_row(counter.placed_key.clone(), token.to_string().into(), condition)
        }))
    }
}
