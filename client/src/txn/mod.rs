//! Transactions across shards and CP keyspaces, and the leases, locks and elections that are built on them.
//!
//! | call | for |
//! |---|---|
//! | [`Client::transaction`] | a list of operations and conditions that is known in advance |
//! | [`Keyspace::update`](crate::Keyspace::update) | changes to the fields of a JSON value, and bounded increments |
//! | [`Client::transact`] | writes that depend on what was read |
//! | [`Keyspace::grant_lease`](crate::Keyspace::grant_lease) | keys that live only as long as their owner |
//! | [`Keyspace::lock`](crate::Keyspace::lock), [`elect`](crate::Keyspace::elect) | one holder at a time |
//!
//! ```no_run
//! # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::txn::TxnError> {
//! use kvorum_client::{Condition, txn::TxnError};
//!
//! let order = client.transaction().check("orders", "1001", Condition::Absent).put("orders", "1001", "new");
//! order.increment("stock", "kettle", -1).await?;
//!
//! client
//!     .transact(|txn| async move {
//!         if let Some(order) = txn.get("orders", "1001").await? {
//!             txn.put("archive", "1001", order);
//!             txn.delete("orders", "1001");
//!         }
//!         Ok::<_, TxnError>(())
//!     })
//!     .await?;
//! # Ok(())
//! # }
//! ```
//!
//! **Invariant.** A commit with an unknown outcome is only ever resent under its request id.

pub(crate) mod admission;
mod commit;
mod error;
mod footprint;
mod interactive;
mod keys;
mod lease;
mod lock;
mod lock_calls;
mod one_shot;
mod reply;
pub(crate) mod rpc;
mod update;

pub(crate) use commit::ClientIdPool;
pub use commit::UnknownCommit;
pub use error::{NotCommitted, TxnError};
pub use interactive::{TransactOptions, Transacted, Txn};
pub use keys::{KeyRange, KeyspaceRef};
pub use kvorum_api::proto::{ListTransactionsReply, PendingTransaction};
pub use lease::{Lease, LeaseId, LeaseKeeper, ParseLeaseIdError};
pub use lock::{Leader, LeaderWatch, Lock, LockRequest};
pub use one_shot::Transaction;
pub use reply::{Committed, TxnResult};
pub use update::Update;

use crate::{Client, ClientError, Failure, kv::write::with_timeout, retry::RetryPolicy};
use kvorum_api::proto;

impl Client {
    /// Lists the transactions that hold locks now, in one keyspace or in all.
    pub async fn transactions(&self, keyspace: Option<&str>) -> Result<ListTransactionsReply, ClientError> {
        let request = proto::ListTransactionsRequest { keyspace: keyspace.unwrap_or_default().to_owned() };
        let send =
            async |channel, budget| rpc::txn(channel).list_transactions(with_timeout(request.clone(), budget)).await;
        let reply = self.admin().call(RetryPolicy::Always, send).await;
        Ok(reply.map_err(Failure::without_effect)?)
    }
}
