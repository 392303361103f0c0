//! `kvctl cluster`: status, rolling restart and upgrade.

mod gossip;
mod health;
pub(crate) mod rolling_restart;
pub(crate) mod status;
pub(crate) mod upgrade;
