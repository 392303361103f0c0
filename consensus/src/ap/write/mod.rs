//! The AP write path: the coordinator and quorum acknowledgements.

mod ack_timeout;
mod ack_tracker;
mod clock;
pub(crate) mod coordinator;
mod crdt;
mod crdt_command;
mod disk_space;
pub(crate) mod lost_updates;
mod lww;
pub(crate) mod queue;
mod quorum_call;
mod state_read;
pub(crate) mod touch_read;
mod version_round;
mod waiter;
