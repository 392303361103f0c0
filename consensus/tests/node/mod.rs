//! Integration tests of three whole nodes on an in-memory network, in paused time.

mod eligibility;
mod fencing;
mod fixture;
mod heartbeats;
mod time;
