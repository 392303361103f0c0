//! # Joined: a keyspace without leaders that loses no write, whoever writes to it, and what must be true of it
//!
//! One world has siblings, another a counter or a set. Clerks add what nobody else adds, through any node, and take
//! away what they have seen; in the end everything that was acknowledged is there, or somebody who had seen it took it
//! away.
//!
//! ```text
//!   draw ─▶ clerks ──add, take away, read──▶ any node ─▶ tallies: what they were told, judged
//! ```
//!
//! **Invariant.** There is one wherever there is a keyspace without leaders, on as many replicas.
//!
//! **Deliberately absent.** How replicas come together: that is as where the last writer wins (`leaderless`).

pub mod clerks;
pub mod tallies;

use super::chance::SimRng;
use kvorum_api::MergeRule;

/// Its name.
pub const NAME: &str = "tallies";

/// By which rule it merges under a seed.
#[must_use]
pub fn rule_of(seed: u64) -> MergeRule {
    *SimRng::new(seed, "joined").pick(&[MergeRule::Siblings, MergeRule::Counter, MergeRule::Set])
}
