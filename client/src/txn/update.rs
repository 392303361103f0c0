//! Updates in place: changes to the fields of a JSON value, which the server makes.

use super::{KeyspaceRef, Transaction};
use crate::{Cp, IntoBytes, Keyspace, kv::operation::ttl_ms};
use kvorum_api::proto::{self, txn_operation::Kind};
use std::time::Duration;

/// Changes to one key of a CP keyspace. The key keeps its expiry.
#[derive(Clone, Debug, PartialEq)]
pub struct Update(proto::TxnUpdate);

impl Update {
    /// `changes` is a JSON object with some of `if`, `set`, `remove` and `add`, as text or as a `serde_json::Value`.
    /// The transactions guide has its form.
    pub fn new(key: impl IntoBytes, changes: impl ToString) -> Self {
        Update(proto::TxnUpdate { key: key.into_bytes(), changes: changes.to_string(), ttl_ms: None })
    }

    /// Adds to a number. It fails as a condition does if the sum would be below `min` or above `max`.
    pub fn increment(key: impl IntoBytes, by: i64, min: Option<i64>, max: Option<i64>) -> Self {
        Update(proto::TxnUpdate::increment(key.into_bytes(), by, min, max))
    }

    /// Sets the time to live that the key gets if the update creates it.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.0.ttl_ms = Some(ttl_ms(ttl));
        self
    }
}

impl Transaction {
    /// Adds an update, which must be the first write to its key. Its result has the new entry.
    pub fn update(self, keyspace: impl Into<KeyspaceRef>, update: Update) -> Self {
        self.push(keyspace.into(), Kind::Update(update.0), 0)
    }
}

impl Keyspace<Cp> {
    /// A transaction with one update. Concurrent updates of a key wait for each other, and none fails for a conflict.
    ///
    /// ```no_run
    /// # use kvorum_client::{Cp, Keyspace, txn::{TxnError, Update}};
    /// # async fn example(stock: Keyspace<Cp>) -> Result<(), TxnError> {
    /// let sale = r#"{"if": {"left": {">=": 1}}, "add": {"left": -1, "sold": 1}}"#;
    /// match stock.update(Update::new("kettle", sale)).await {
    ///     Ok(committed) => println!("now {:?}", committed.results[0].entry),
    ///     Err(TxnError::NotCommitted(_)) => println!("sold out"),
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn update(&self, update: Update) -> Transaction {
        let context = self.write_context();
        Transaction { timeout: context.timeout, ..Transaction::new(context.inner.clone()) }
            .update(KeyspaceRef::of(context), update)
    }
}
