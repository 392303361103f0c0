//! Formats the parts of a cluster sample that `top` and `doctor` share.

use kvorum_api::proto::NodeSample;

pub fn node_id(node: &NodeSample) -> u64 {
    node.description.as_ref().map_or(0, |description| description.id)
}

/// A duration in its largest unit of which it has two.
pub fn duration_text(ms: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1_000, "s")];
    let (unit, name) = units.into_iter().find(|(unit, _)| ms >= 2 * unit).unwrap_or((1, "ms"));
    format!("{} {name}", ms / unit)
}
