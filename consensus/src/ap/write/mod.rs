//! The AP write path: the coordinator, dot allocation and quorum acknowledgements.

mod ack_tracker;
mod coordinator;
pub(crate) mod crdt;
pub(crate) mod lost_updates;
pub(crate) mod queue;
mod waiter;
