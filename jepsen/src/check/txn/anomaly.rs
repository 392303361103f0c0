//! The anomalies of transactions, under Elle's names, and the consistency models that forbid them.
//!
//! **Invariant.** Forbidding an anomaly forbids its special cases: `G2` includes `G-single`, and a real-time variant
//! includes the process variant and the plain one.

use crate::real::names::unknown;
use std::fmt;

/// Adya's classes of cycles, by the dependencies in them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shape {
    /// Only write-write dependencies.
    G0,
    /// Write-read dependencies too.
    G1c,
    /// Exactly one read-write dependency.
    Single,
    /// Several read-write dependencies, no two in a row.
    Nonadjacent,
    /// Two read-write dependencies in a row.
    G2,
}

impl Shape {
    pub const ALL: [Shape; 5] = [Shape::G0, Shape::G1c, Shape::Single, Shape::Nonadjacent, Shape::G2];

    /// Whether `other` is this class or a special case of it.
    pub fn includes(self, other: Shape) -> bool {
        other <= self && (other >= Shape::Single) == (self >= Shape::Single)
    }
}

/// The order that a cycle needs besides dependencies on data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Order {
    None,
    Process,
    RealTime,
}

impl Order {
    const ALL: [Order; 3] = [Order::None, Order::Process, Order::RealTime];

    const fn suffix(self) -> &'static str {
        match self {
            Order::None => "",
            Order::Process => "-process",
            Order::RealTime => "-realtime",
        }
    }
}

/// A kind of violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Anomaly {
    GarbageRead,
    DuplicateElements,
    G1a,
    DirtyUpdate,
    G1b,
    Internal,
    FutureRead,
    IncompatibleOrder,
    CyclicVersions,
    LostUpdate,
    Cycle(Shape, Order),
}

/// The anomalies that are not cycles of transactions.
const DIRECT: [(Anomaly, &str); 10] = [
    (Anomaly::GarbageRead, "garbage-read"),
    (Anomaly::DuplicateElements, "duplicate-elements"),
    (Anomaly::G1a, "G1a"),
    (Anomaly::DirtyUpdate, "dirty-update"),
    (Anomaly::G1b, "G1b"),
    (Anomaly::Internal, "internal"),
    (Anomaly::FutureRead, "future-read"),
    (Anomaly::IncompatibleOrder, "incompatible-order"),
    (Anomaly::CyclicVersions, "cyclic-versions"),
    (Anomaly::LostUpdate, "lost-update"),
];

/// The names of the cycles, in the order of [`Shape`]. Histories have no predicates, so `-item` may be left out.
const CYCLES: [&str; 5] = ["G0", "G1c", "G-single-item", "G-nonadjacent-item", "G2-item"];

/// What each model forbids beyond `G0`, `duplicate-elements` and `cyclic-versions`.
const MODELS: [(&str, &[&str]); 16] = [
    ("strict-serializable", &["G1-realtime", "G2-realtime", "internal"]),
    ("strong-serializable", &["G1-realtime", "G2-realtime", "internal"]),
    ("strong-session-serializable", &["G1-process", "G2-process", "internal"]),
    ("serializable", &["G1", "G2", "internal"]),
    ("strong-snapshot-isolation", &["G1-realtime", "G-nonadjacent-realtime", "internal", "lost-update"]),
    ("strong-session-snapshot-isolation", &["G1-process", "G-nonadjacent-process", "internal", "lost-update"]),
    ("snapshot-isolation", &["G1", "G-nonadjacent", "internal", "lost-update"]),
    ("repeatable-read", &["G1", "G2"]),
    ("consistent-view", &["G1", "G-single", "lost-update"]),
    ("cursor-stability", &["G1", "lost-update"]),
    ("strong-read-committed", &["G1-realtime"]),
    ("strong-session-read-committed", &["G1-process"]),
    ("read-committed", &["G1"]),
    ("strong-read-uncommitted", &["G0-realtime"]),
    ("strong-session-read-uncommitted", &["G0-process"]),
    ("read-uncommitted", &[]),
];

impl Anomaly {
    fn all() -> impl Iterator<Item = Anomaly> {
        let cycles = Shape::ALL.into_iter().flat_map(|shape| Order::ALL.map(|order| Anomaly::Cycle(shape, order)));
        DIRECT.into_iter().map(|(anomaly, _)| anomaly).chain(cycles)
    }

    /// Whether `other` is this anomaly or a special case of it.
    fn includes(self, other: Anomaly) -> bool {
        match (self, other) {
            (Anomaly::Cycle(shape, order), Anomaly::Cycle(other, weaker)) => shape.includes(other) && weaker <= order,
            (Anomaly::Cycle(Shape::G1c, _), Anomaly::FutureRead)
            | (Anomaly::Cycle(Shape::G2, _), Anomaly::LostUpdate)
            | (Anomaly::G1a, Anomaly::DirtyUpdate | Anomaly::IncompatibleOrder) => true,
            _ => self == other,
        }
    }

    fn bit(self) -> u32 {
        Anomaly::all().position(|other| other == self).map_or(0, |at| 1 << at)
    }
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Anomaly::Cycle(shape, order) => write!(f, "{}{}", CYCLES[*shape as usize], order.suffix()),
            _ => f.write_str(DIRECT.iter().find(|(anomaly, _)| anomaly == self).map_or("", |(_, name)| name)),
        }
    }
}

/// No consistency model or anomaly has the requested name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UnknownName(String);

/// The anomalies that count as violations. The default is what strict serializability forbids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forbidden(u32);

impl Default for Forbidden {
    fn default() -> Self {
        Forbidden::with_basics(MODELS[0].1)
    }
}

impl Forbidden {
    /// What a consistency model such as `snapshot-isolation` forbids.
    pub fn by_model(name: &str) -> Result<Self, UnknownName> {
        match MODELS.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)) {
            Some((_, names)) => Ok(Forbidden::with_basics(names)),
            None => Err(UnknownName(unknown("consistency model", name, MODELS.iter().map(|(known, _)| *known)))),
        }
    }

    /// An anomaly such as `G-single`, with its special cases. `G1` stands for `G1a`, `G1b` and `G1c`.
    pub fn anomaly(name: &str) -> Result<Self, UnknownName> {
        let plain = |name: &str| name.to_ascii_lowercase().replace("-item", "");
        let wanted = plain(name);
        let wanted = match Order::ALL.into_iter().find(|order| wanted.strip_prefix("g1") == Some(order.suffix())) {
            Some(order) => vec![Anomaly::G1a, Anomaly::G1b, Anomaly::Cycle(Shape::G1c, order)],
            None => Anomaly::all().filter(|anomaly| plain(&anomaly.to_string()) == wanted).collect(),
        };
        if wanted.is_empty() {
            let names: Vec<String> = Anomaly::all().map(|anomaly| anomaly.to_string()).collect();
            return Err(UnknownName(unknown("anomaly", name, names.iter().map(String::as_str).chain(["G1"]))));
        }
        let included = Anomaly::all().filter(|other| wanted.iter().any(|anomaly| anomaly.includes(*other)));
        Ok(Forbidden(included.map(Anomaly::bit).sum()))
    }

    /// What either forbids.
    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Forbidden(self.0 | other.0)
    }

    fn with_basics(names: &[&str]) -> Self {
        let names = ["G0", "duplicate-elements", "cyclic-versions"].iter().chain(names);
        names.flat_map(|name| Forbidden::anomaly(name)).fold(Forbidden(0), Forbidden::union)
    }

    pub(super) fn with(self, anomaly: Anomaly) -> Self {
        Forbidden(self.0 | anomaly.bit())
    }

    pub(super) fn contains(self, anomaly: Anomaly) -> bool {
        self.0 & anomaly.bit() != 0
    }

    /// The strongest order with which cycles of this shape are forbidden; `None` if they are allowed.
    pub(super) fn order(self, shape: Shape) -> Option<Order> {
        Order::ALL.into_iter().rfind(|order| self.contains(Anomaly::Cycle(shape, *order)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn models_name_only_known_anomalies() {
        for name in MODELS.iter().flat_map(|(_, names)| *names) {
            assert!(Forbidden::anomaly(name).is_ok(), "{name}");
        }
    }
}
