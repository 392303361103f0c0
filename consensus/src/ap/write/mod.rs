//! The AP write path: the coordinator and quorum acknowledgements.

mod ack_timeout;
mod ack_tracker;
pub(crate) mod coordinator;
mod crdt;
mod disk_space;
pub(crate) mod lost_updates;
mod lww;
pub(crate) mod queue;
mod quorum_call;
mod removal_read;
pub(crate) mod touch_read;
mod version_round;
mod waiter;
