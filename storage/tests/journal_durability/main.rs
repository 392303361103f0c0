//! Durability tests of the journal on a simulated disk: power loss, corruption and full disks.
//!
//! `model` defines what a journal must hold after each record; the other modules inject faults and compare.

#![expect(clippy::unwrap_used, reason = "the helpers of a test are a test")]

mod damage;
mod disk;
mod model;
mod power;
