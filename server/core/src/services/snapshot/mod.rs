//! Reads in the past: the moment of a read, and the reads of single keys.
//!
//! Scans, transactions and queries at a moment are in their own services, which resolve a [`Moment`].
//!
//! **Invariant.** A snapshot id is no permission. A read at a moment needs the grant that the same read of the present
//! needs now, and passes the gate before its moment is resolved.

pub(super) mod moment;
pub mod point_read;

pub use kvorum_consensus::snapshot::{KeepAlive, TRANSIENT_KEEP};
pub use moment::{Moment, check_level, read_at};
