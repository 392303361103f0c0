//! Aggregates and filtered scans, computed on the nodes.
//!
//! ```no_run
//! # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
//! let flights = client.keyspace("flights");
//! let answer = flights.aggregate("count(), avg(dep_delay)").filter("origin = 'JFK'").group_by("carrier").await?;
//! for row in &answer.rows {
//!     println!("{:?}: {:?} flights", row[0].as_str(), row[1].as_i64());
//! }
//!
//! let mut late = flights.scan().filter("dep_delay > 600").select(["carrier", "dep_delay"]).await?;
//! while let Some(entry) = late.next().await? {
//!     println!("{:?} = {:?}", entry.key, entry.value);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! **Invariant.** An aggregate is returned only if it covers every shard that can have a row of it.

mod aggregate;
mod answer;
mod call;
mod filter;
mod mirrors;
mod parameter;

pub use aggregate::{Aggregate, Distribution, Executor};
pub use answer::{Aggregated, Mismatch, ShardReport, Skipped, Value, Warning};
#[doc(hidden)]
pub use call::read_receipt;
pub use filter::{FilteredScan, FilteredStream};
pub use mirrors::MirrorStatus;
pub use parameter::Parameter;
