//! Integration tests of the metadata service, with whole nodes on an in-memory network in paused time.

mod ap_membership;
mod changes;
mod dropping;
mod fixture;
mod moves;
mod nodes;
mod recovery;
mod sync;
