//! Snapshots of CP keyspaces, and reads in the past.
//!
//! Gets, scans, aggregates and read-only transactions have a method `at`, which takes a [`Snapshot`], an id or a
//! [`ReadAt`](crate::ReadAt).
//!
//! ```no_run
//! # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
//! use kvorum_client::ReadAt;
//! use std::time::Duration;
//!
//! let accounts = client.keyspace("accounts");
//! let snapshot = client.create_snapshot(["accounts", "loans"]).await?;
//! let held = accounts.aggregate("sum(balance)").at(&snapshot).await?;
//! let lent = client.keyspace("loans").aggregate("sum(amount)").at(&snapshot).await?;
//! println!("{:?} and {:?} at one moment", held.rows, lent.rows);
//! client.release_snapshot(&snapshot.id).await?;
//!
//! // Needs a keyspace that keeps history.
//! let earlier = accounts.get("alice").at(ReadAt::Ago(Duration::from_secs(300))).await?;
//! println!("{:?}", earlier.entry);
//! # Ok(())
//! # }
//! ```
//!
//! **Invariant.** A read is answered at the moment that it names, or fails. The first reply turns a time or an age into
//! a snapshot id, and every later request of that read carries the id.

mod get;
mod history;
mod keeper;
mod lifecycle;
pub(crate) mod scope;

#[cfg(feature = "internal")]
pub(crate) use get::GetAtCall;
pub use get::{GetAt, GetAtReply};
#[cfg(feature = "internal")]
pub(crate) use history::KeyHistoryCall;
pub use history::{HistoryDescription, HistoryOptions, HistorySettings, KeyHistory, KeyVersion, KeyVersions};
pub use keeper::SnapshotKeeper;
pub use lifecycle::{CreateSnapshot, Snapshot, SnapshotList};
pub use scope::ReadScope;

use std::time::Duration;

/// Rounded up, because 0 means the default or off.
fn millis(time: Duration) -> u64 {
    time.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX)
}
