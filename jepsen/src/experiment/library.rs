//! The built-in experiments.
//!
//! **Invariant.** Every file in `jepsen/experiments` is listed, under the name that it declares.

/// The name and YAML text of each experiment.
pub const LIBRARY: &[(&str, &str)] = &[
    ("all-faults", include_str!("../../experiments/all-faults.yaml")),
    ("all-killed", include_str!("../../experiments/all-killed.yaml")),
    ("asymmetric", include_str!("../../experiments/asymmetric.yaml")),
    ("broken-link", include_str!("../../experiments/broken-link.yaml")),
    ("busy-scans", include_str!("../../experiments/busy-scans.yaml")),
    ("clock-scramble", include_str!("../../experiments/clock-scramble.yaml")),
    ("consumers", include_str!("../../experiments/consumers.yaml")),
    ("conversion", include_str!("../../experiments/conversion.yaml")),
    ("corrupt-engine", include_str!("../../experiments/corrupt-engine.yaml")),
    ("corrupt-journal", include_str!("../../experiments/corrupt-journal.yaml")),
    ("damaged-table", include_str!("../../experiments/damaged-table.yaml")),
    ("default-levels", include_str!("../../experiments/default-levels.yaml")),
    ("disk-full", include_str!("../../experiments/disk-full.yaml")),
    ("disturbed-repair", include_str!("../../experiments/disturbed-repair.yaml")),
    ("emptied-node", include_str!("../../experiments/emptied-node.yaml")),
    ("failing-sync", include_str!("../../experiments/failing-sync.yaml")),
    ("feed-moves", include_str!("../../experiments/feed-moves.yaml")),
    ("feed", include_str!("../../experiments/feed.yaml")),
    ("flapping-node", include_str!("../../experiments/flapping-node.yaml")),
    ("forwarding", include_str!("../../experiments/forwarding.yaml")),
    ("grow-and-drain", include_str!("../../experiments/grow-and-drain.yaml")),
    ("held-lanes", include_str!("../../experiments/held-lanes.yaml")),
    ("leader-isolated", include_str!("../../experiments/leader-isolated.yaml")),
    ("leader-killed", include_str!("../../experiments/leader-killed.yaml")),
    ("leaderless-contention", include_str!("../../experiments/leaderless-contention.yaml")),
    ("leaderless-mixed-faults", include_str!("../../experiments/leaderless-mixed-faults.yaml")),
    ("leaderless", include_str!("../../experiments/leaderless.yaml")),
    ("lease-and-pause", include_str!("../../experiments/lease-and-pause.yaml")),
    ("long-pauses", include_str!("../../experiments/long-pauses.yaml")),
    ("membership", include_str!("../../experiments/membership.yaml")),
    ("mixed-faults", include_str!("../../experiments/mixed-faults.yaml")),
    ("mixed-settings", include_str!("../../experiments/mixed-settings.yaml")),
    ("moves", include_str!("../../experiments/moves.yaml")),
    ("network-delay", include_str!("../../experiments/network-delay.yaml")),
    ("one-slow-disk", include_str!("../../experiments/one-slow-disk.yaml")),
    ("orderly-stop", include_str!("../../experiments/orderly-stop.yaml")),
    ("overload", include_str!("../../experiments/overload.yaml")),
    ("packet-faults", include_str!("../../experiments/packet-faults.yaml")),
    ("partitions-of-five", include_str!("../../experiments/partitions-of-five.yaml")),
    ("power-loss-of-all", include_str!("../../experiments/power-loss-of-all.yaml")),
    ("power-loss", include_str!("../../experiments/power-loss.yaml")),
    ("protocols", include_str!("../../experiments/protocols.yaml")),
    ("redis", include_str!("../../experiments/redis.yaml")),
    ("replaced-node-returns", include_str!("../../experiments/replaced-node-returns.yaml")),
    ("restart-storm", include_str!("../../experiments/restart-storm.yaml")),
    ("retries", include_str!("../../experiments/retries.yaml")),
    ("rolling-upgrade", include_str!("../../experiments/rolling-upgrade.yaml")),
    ("session-failover", include_str!("../../experiments/session-failover.yaml")),
    ("slow-bulk-load", include_str!("../../experiments/slow-bulk-load.yaml")),
    ("slow-disk", include_str!("../../experiments/slow-disk.yaml")),
    ("slow-links", include_str!("../../experiments/slow-links.yaml")),
    ("smoke", include_str!("../../experiments/smoke.yaml")),
    ("snapshots", include_str!("../../experiments/snapshots.yaml")),
    ("splits", include_str!("../../experiments/splits.yaml")),
    ("stall-under-load", include_str!("../../experiments/stall-under-load.yaml")),
    ("stalled-readers", include_str!("../../experiments/stalled-readers.yaml")),
    ("transactions-moves", include_str!("../../experiments/transactions-moves.yaml")),
    ("transactions-power", include_str!("../../experiments/transactions-power.yaml")),
    ("transactions", include_str!("../../experiments/transactions.yaml")),
    ("two-regions", include_str!("../../experiments/two-regions.yaml")),
    ("unreachable", include_str!("../../experiments/unreachable.yaml")),
    ("whole-product", include_str!("../../experiments/whole-product.yaml")),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::experiment::Experiment;

    #[test]
    fn every_experiment_file_is_listed_and_valid() {
        let directory = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("experiments");
        let mut files: Vec<String> = std::fs::read_dir(directory)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        files.sort();
        let known: Vec<String> = LIBRARY.iter().map(|(name, _)| format!("{name}.yaml")).collect();
        assert_eq!(files, known);
        for (name, text) in LIBRARY {
            let experiment = Experiment::parse(text).unwrap_or_else(|error| panic!("{name}: {error:#}"));
            assert_eq!(experiment.name, *name);
            assert!(!experiment.hypothesis.is_empty() && !experiment.steady_state.is_empty(), "{name}");
        }
    }
}
