//! The AP write path: the coordinator and quorum acknowledgements.

mod ack_tracker;
pub(crate) mod coordinator;
mod crdt;
mod disk_space;
pub(crate) mod lost_updates;
pub(crate) mod queue;
mod removal_read;
mod waiter;
