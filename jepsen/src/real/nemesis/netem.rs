//! Link degradation nemesis (the fault named `degrade-links`): delay, jitter, loss, duplication, reordering and
//! bandwidth limits between nodes.

use super::{
    Cluster, Nemesis, NemesisSpec, Observation, Outcome, count, details, partition::stats_between, pick_targets,
};
use crate::{
    history::Value,
    real::{
        network::{Link, LinkFaults, LinkStats, NetworkStats},
        units,
    },
};
use anyhow::{Context, Result, bail};
use futures::future::BoxFuture;
use rand::rngs::SmallRng;
use std::time::Duration;

/// Degrades the links of some nodes.
pub struct DegradeLinks {
    target: String,
    rng: SmallRng,
    faults: LinkFaults,
    links: Vec<Link>,
    before: NetworkStats,
}

impl DegradeLinks {
    /// Validates the parameters; at least one must be set.
    pub fn new(spec: &NemesisSpec, target: &str, rng: SmallRng) -> Result<Self> {
        let read = |field: &Option<String>, name: &str| match field {
            None => Ok(Duration::ZERO),
            Some(text) => units::duration(text).with_context(|| format!("degrade-links: {name}")),
        };
        let share = |field: Option<f64>, name: &str| match field.unwrap_or_default() {
            percent if (0.0..=100.0).contains(&percent) => Ok(percent),
            percent => bail!("degrade-links: {name} is {percent}: write 0 to 100"),
        };
        let faults = LinkFaults {
            delay: read(&spec.delay, "delay")?,
            jitter: read(&spec.jitter, "jitter")?,
            loss_percent: share(spec.loss_percent, "loss_percent")?,
            duplicate_percent: share(spec.duplicate_percent, "duplicate_percent")?,
            reorder_percent: share(spec.reorder_percent, "reorder_percent")?,
            bandwidth_mbit: match spec.bandwidth_mbit {
                Some(mbit) if !(0.01..=100_000.0).contains(&mbit) => {
                    bail!("degrade-links: bandwidth_mbit is {mbit}: write 0.01 to 100000")
                }
                mbit => mbit.unwrap_or_default(),
            },
        };
        if faults == LinkFaults::default() {
            bail!("degrade-links without delay, jitter, bandwidth_mbit or any percent does nothing");
        }
        let links = Vec::new();
        let before = NetworkStats::default();
        Ok(DegradeLinks { target: target.to_owned(), rng, faults, links, before })
    }
}

/// Whether no traffic was affected.
fn had_no_effect(stats: &LinkStats) -> bool {
    let LinkStats { disturbed, dropped_bytes, resets, duplicated, overtaken, .. } = stats;
    [disturbed, dropped_bytes, resets, duplicated, overtaken].iter().all(|seen| **seen == 0)
}

/// For example `40 ms + 60 ms, 5 % lost`.
fn describe(faults: &LinkFaults) -> String {
    let mut text = format!("{} ms + {} ms", faults.delay.as_millis(), faults.jitter.as_millis());
    let shares =
        [(faults.loss_percent, "lost"), (faults.duplicate_percent, "doubled"), (faults.reorder_percent, "held back")];
    for (percent, what) in shares.iter().filter(|(percent, _)| *percent > 0.0) {
        text.push_str(&format!(", {percent} % {what}"));
    }
    if faults.bandwidth_mbit > 0.0 {
        text.push_str(&format!(", {} Mbit/s", faults.bandwidth_mbit));
    }
    text
}

impl Nemesis for DegradeLinks {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            if let Some(reason) = cluster.network.unsupported_reason(&self.faults) {
                return Ok(Outcome::Skipped(reason));
            }
            let targets = match pick_targets(&self.target, cluster, &mut self.rng) {
                Ok(nodes) => nodes,
                Err(reason) => return Ok(Outcome::Skipped(reason.to_string())),
            };
            let numbers = cluster.numbers();
            let pairs = numbers.iter().flat_map(|one| numbers.iter().map(|other| (*one, *other)));
            let hit = pairs.filter(|(one, other)| one != other && (targets.contains(one) || targets.contains(other)));
            self.links = hit.map(|(one, other)| Link::between(one, other)).collect();
            self.before = cluster.network.stats();
            for link in &self.links {
                cluster.network.degrade(*link, self.faults);
            }
            let faults = describe(&self.faults);
            Ok(Outcome::Installed(details(&targets, [("weather", Value::Text(faults))])))
        })
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async move {
            let stats = stats_between(&self.links, &self.before, &cluster.network.stats());
            for link in &self.links {
                cluster.network.degrade(*link, LinkFaults::default());
            }
            let seen = [
                ("disturbed", count(stats.disturbed)),
                ("resets", count(stats.resets)),
                ("dropped_bytes", count(stats.dropped_bytes)),
                ("duplicated", count(stats.duplicated)),
                ("overtaken", count(stats.overtaken)),
            ];
            let inconclusive = had_no_effect(&stats).then(|| "no message was affected by the link faults".to_owned());
            Ok(Observation { value: details(&[], seen), inconclusive })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng as _;

    #[test]
    fn fault_without_affected_traffic_has_no_effect() {
        assert!(had_no_effect(&LinkStats { passed_bytes: 5_000, ..LinkStats::default() }));
        assert!(!had_no_effect(&LinkStats { disturbed: 1, ..LinkStats::default() }));
    }

    #[test]
    fn parameters_are_parsed_validated_and_described() {
        let read = |field: &str| {
            let spec = format!(r#"{{"fault": "degrade-links", "every": "5s", "hold": "1s", {field}}}"#);
            DegradeLinks::new(&serde_json::from_str(&spec).unwrap(), "all", SmallRng::seed_from_u64(1))
        };
        let faults = read(r#""delay": "40ms", "duplicate_percent": 5"#).unwrap().faults;
        assert_eq!(describe(&faults), "40 ms + 0 ms, 5 % doubled");
        for field in ["loss_percent", "duplicate_percent", "reorder_percent"] {
            let refused = read(&format!(r#""{field}": 101"#)).err().unwrap().to_string();
            assert!(refused.contains(field) && refused.contains("0 to 100"), "{refused}");
        }
    }
}
