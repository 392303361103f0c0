//! Integration tests of three whole nodes on an in-memory network, in paused time.

mod duties;
mod heartbeats;
mod house;
mod identity;
mod time;
