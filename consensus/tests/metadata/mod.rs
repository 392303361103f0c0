//! Integration tests of the metadata service, with whole nodes on an in-memory network in paused time.

mod ap_departure;
mod ap_membership;
mod ap_recovery;
mod ap_zones;
mod auto_leaders;
mod changes;
mod commands;
mod consumers;
mod conversions;
mod damage;
mod damage_intents;
mod degraded;
mod dropping;
mod eviction;
mod failed_rebuild;
mod locks;
mod moves;
mod nodes;
mod recall;
mod recovery;
mod scale;
mod shares;
mod snapshots;
mod splits;
mod sync;
mod transactions;
