//! Raft snapshot transfer and snapshot install.

pub(crate) mod install;
pub(crate) mod offline;
pub(crate) mod receive;
pub(crate) mod send;
mod window;
