//! Copies collections out and in, in parts of bounded size, for export and import.
//!
//! **Invariant.** Callers send and receive elements, never pages. All parts that are read under one version are of one
//! state, and a part is added only to the version that the previous part left.

mod read;
mod stored;
mod write;

pub use read::{ReadRequest, read, read_json};
pub use write::{Part, WriteRequest, check_element_count, write};
