//! Time: the hybrid logical clock, protection from wall-clock jumps, and skew detection.

pub mod boot;
pub mod hlc;
pub mod jump_guard;
pub mod skew;
