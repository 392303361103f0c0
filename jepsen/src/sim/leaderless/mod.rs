//! # Leaderless: a keyspace without leaders, whoever visits it, and what must be true of it
//!
//! ```text
//!   draw ─▶ founding ─▶ guests ──write, delete, read──▶ any node ─▶ visits: what they were told, judged
//!                                                          │
//!                        dots: at every step, what each replica issues, covers and holds
//!                        together: at the end all hold the same
//! ```
//!
//! **Invariant.** Drawn apart from everything else, so that a world without it is what it was.
//!
//! **Deliberately absent.** Expiry, and several shards: each is a replica like any other.

mod acks;
pub mod dots;
pub mod draw;
mod founding;
pub mod guests;
pub mod handoff;
mod nemesis;
mod together;
pub mod visits;

/// Its name.
pub const NAME: &str = "carts";
