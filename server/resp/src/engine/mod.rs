//! Runs the commands of a connection: looks each one up, and chooses its way to the store.
//!
//! ```text
//!   client ─▶ table ─┬─ pipeline     runs of GETs, or of blind writes ────┬─▶ store
//!                    ├─ transaction  pure commands over a view; MULTI ────┘
//!                    ├─ leaderless   the same in an AP keyspace: read, evaluate, write
//!                    ├─ group_commit one transaction for the commands of many clients
//!                    ├─ forward      sends them to their shard's leader
//!                    ├─ blocking     pops and reads of streams that wait
//!                    ├─ scripts      Lua, as one more command of a transaction
//!                    ├─ publish_run  PUBLISHes that share round trips to the other nodes
//!                    ├─ subscribe    the connection's Pub/Sub subscriptions
//!                    └─ tracking     invalidations from a watch
//! ```
//!
//! These modules form one layer because Redis's commands are recursive: the table holds `EXEC`, which runs a
//! transaction, which may run a script, which looks its commands up in the table.

pub mod blocking;
pub mod client;
pub mod client_list;
mod evaluation;
pub mod forward;
pub mod group_commit;
mod large_reads;
mod leaderless;
mod many_keys;
mod pipeline;
mod publish_run;
pub mod scripts;
pub mod subscribe;
mod table;
pub mod tracking;
mod transaction;
