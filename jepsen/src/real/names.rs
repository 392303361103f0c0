//! Names of experiments, workloads, faults and checks: their old spellings, and errors for unknown ones.

/// Old spellings that are still accepted: kind, old name, name.
const ALIASES: &[(&str, &str, &str)] = &[
    ("experiment", "astray", "packet-faults"),
    ("experiment", "weather", "network-delay"),
    ("experiment", "rotting-engine", "corrupt-engine"),
    ("experiment", "rotting-journal", "corrupt-journal"),
    ("experiment", "sessions-wander", "session-failover"),
    ("experiment", "storm", "restart-storm"),
    ("experiment", "mixture", "mixed-faults"),
    ("experiment", "everything", "all-faults"),
    ("experiment", "leaderless-storm", "leaderless-mixed-faults"),
    ("workload", "carts", "ap-register"),
    ("workload", "gather", "ap-set"),
    ("workload", "likes", "ap-counter"),
    ("workload", "roam", "ap-sessions"),
    ("fault", "weather", "degrade-links"),
    ("check", "diary", "changelog"),
];

/// Resolves an old spelling. Reports keep the spelling that the user chose.
#[must_use]
pub fn resolve<'a>(what: &str, name: &'a str) -> &'a str {
    ALIASES.iter().find(|(kind, old, _)| *kind == what && *old == name).map_or(name, |(_, _, new)| new)
}

/// `unknown fault "kil", did you mean kill? There are: …`.
#[must_use]
pub fn unknown<'a>(what: &str, name: &str, known: impl Iterator<Item = &'a str>) -> String {
    let known: Vec<&str> = known.collect();
    let nearest = known.iter().min_by_key(|other| strsim::levenshtein(other, name));
    let all = known.join(", ");
    match nearest {
        Some(nearest) => format!("unknown {what} {name:?}, did you mean {nearest}? There are: {all}"),
        None => format!("unknown {what} {name:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closest_name_is_suggested() {
        let text = unknown("fault", "kil", ["partition", "kill"].into_iter());
        assert_eq!(text, "unknown fault \"kil\", did you mean kill? There are: partition, kill");
    }
}
