//! `kvctl cluster`: status, events, rolling restart and upgrade.

pub(crate) mod events;
mod gossip;
mod health;
pub(crate) mod rolling_restart;
pub(crate) mod status;
pub(crate) mod upgrade;
