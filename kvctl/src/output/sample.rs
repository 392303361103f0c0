//! Formats the parts of a cluster sample that `top` and `doctor` share.

pub use kvorum_api::text::duration as duration_text;
pub use kvorum_doctor::node_id;
