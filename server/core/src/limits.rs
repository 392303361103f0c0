//! Sizes of messages that several layers must agree on.

use kvorum_api::limits::VALUE_BYTES_CEILING;

/// Maximum size of a decoded client request: a value and a condition value of the largest size, or a whole batch, plus
/// framing. A value slightly over its limit is still decoded, so that the error can name the limit.
pub const REQUEST_BYTES_MAX: usize = 2 * VALUE_BYTES_CEILING + (1 << 20);

/// Maximum size of an envelope between nodes.
pub const ENVELOPE_BYTES_MAX: usize = 64 << 20;
