//! # The kitchen table: act first, then reconcile. Whoever holds a shard takes its writes.
//!
//! ```text
//!   write ─▶ coordinate ─▶ log ─▶ rows            answer ◀── the other replicas, through the node's peers
//!                │  ▲
//!        store ◀─┘  └── tally: have enough of them got it?
//!   read  ─▶ read ─▶ the own rows, or the newest of several
//!
//!   together, a round at a time: replay what was missed, hand dots over, walk what is left
//!   arrive   replicas come and go            floor   what everybody has is settled, and its tombstones go
//!   behind   answers from memory, where a keyspace asks for that
//! ```
//!
//! [`replica`](ApReplica) puts the parts together; `start` is what a new life takes up. Why it is so:
//! `docs/adr/004-leaderless.md` (the protocol, and the model that explores it) and `docs/adr/006-leaderless-replica.md`
//! (how it lies in the log and the rows).
//!
//! **Invariant.** What was acknowledged is durable on as many replicas as the receipt says. A vector claims nothing
//! that its replica has not got. Nothing here needs the metadata (invariant 8), but for a change of the replicas.
//!
//! **Deliberately absent.** Which replicas there are: that is `groups`.

mod abroad;
mod alike;
mod answer;
mod arrive;
mod barrier;
mod behind;
mod caller;
mod changelog;
mod coordinate;
mod floor;
mod issued;
mod joined;
mod log;
mod lost;
mod many;
mod message;
mod newest;
mod queue;
mod read;
mod replica;
mod scan;
mod serve;
mod sets;
mod settled;
mod start;
mod stretch;
mod tally;
mod together;

pub(crate) use issued::DotAllocators;
pub use replica::ApReplica;
