//! Formats sizes, durations and lists for messages that people read.

use std::fmt::Display;

/// Names in one message; the rest are counted.
const NAMED_MAX: usize = 8;

/// A size in binary units.
#[must_use]
pub fn size(bytes: u64) -> String {
    let units = [(1_u64 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    match units.into_iter().find(|(unit, _)| bytes >= *unit) {
        Some((unit, name)) => format!("{}.{} {name}", bytes / unit, bytes % unit * 10 / unit),
        None => format!("{bytes} B"),
    }
}

/// A duration in its largest unit of which it has two.
#[must_use]
pub fn duration(ms: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1_000, "s")];
    let (unit, name) = units.into_iter().find(|(unit, _)| ms >= 2 * unit).unwrap_or((1, "ms"));
    format!("{} {name}", ms / unit)
}

/// "1 node", or "2 nodes".
#[must_use]
pub fn plural(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// "a, b", or "a, b, … and 3 more".
#[must_use]
pub fn listed<T: Display>(names: &[T]) -> String {
    let list = names.iter().take(NAMED_MAX).map(T::to_string).collect::<Vec<_>>().join(", ");
    if names.len() > NAMED_MAX { format!("{list} and {} more", names.len() - NAMED_MAX) } else { list }
}

/// "node 1", or "nodes 1, 2".
#[must_use]
pub fn named<T: Display>(noun: &str, names: &[T]) -> String {
    format!("{noun}{} {}", if names.len() == 1 { "" } else { "s" }, listed(names))
}
