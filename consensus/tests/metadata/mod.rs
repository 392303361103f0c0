//! Integration tests of the metadata service, with whole nodes on an in-memory network in paused time.

mod changes;
mod dropping;
mod follow;
mod guests;
mod house;
mod moves;
mod nodes;
mod recovery;
