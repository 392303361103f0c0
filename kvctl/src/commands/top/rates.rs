//! Turns two samples of the cluster into rates and latencies.

use kvorum_client::admin::{
    hot::HotShard,
    monitor::{ClusterSample, NodeSample},
};
use std::collections::BTreeMap;

/// What happened each second between two samples.
#[derive(Clone, Debug, Default)]
pub struct Rates {
    pub reads: f64,
    pub writes: f64,
    pub errors: f64,
    /// In percent of one core.
    pub cpu: f64,
    pub keyspaces: BTreeMap<String, f64>,
    /// Reads and writes that another node counts too.
    forwarded: [f64; 2],
    /// Cumulative, by bucket.
    latency: Vec<f64>,
}

/// A sample with its rates.
pub struct Snapshot {
    pub sample: ClusterSample,
    /// In the order of the sample's nodes; `None` unless both samples are of one run of the node.
    pub nodes: Vec<Option<Rates>>,
    pub total: Option<Rates>,
    /// The busiest first.
    pub hot_shards: Vec<HotShard>,
}

impl Snapshot {
    pub fn new(sample: ClusterSample, previous: Option<&ClusterSample>) -> Self {
        let rates = |node| previous?.nodes.iter().find_map(|old| Rates::between(old, node));
        let nodes: Vec<_> = sample.nodes.iter().map(rates).collect();
        let total = nodes.iter().flatten().cloned().reduce(Rates::plus).map(|total| Rates {
            reads: (total.reads - total.forwarded[0]).max(0.0),
            writes: (total.writes - total.forwarded[1]).max(0.0),
            ..total
        });
        Snapshot { sample, nodes, total, hot_shards: Vec::new() }
    }

    /// A quantile of the latency in milliseconds, interpolated within its bucket as Prometheus does.
    pub fn latency_ms(&self, rates: Option<&Rates>, share: f64) -> Option<f64> {
        let counts = &rates?.latency;
        let bounds = &self.sample.latency_bounds;
        let rank = share * counts.last().filter(|all| **all > 0.0)?;
        let index = counts.iter().position(|count| *count >= rank)?;
        let Some(high) = bounds.get(index) else { return Some(1_000.0 * bounds.last()?) };
        let (low, below) = index.checked_sub(1).map_or((0.0, 0.0), |before| (bounds[before], counts[before]));
        Some(1_000.0 * (low + (high - low) * (rank - below) / (counts[index] - below)))
    }
}

fn add(sums: &mut Vec<f64>, values: impl ExactSizeIterator<Item = f64>) {
    sums.resize(sums.len().max(values.len()), 0.0);
    for (sum, value) in sums.iter_mut().zip(values) {
        *sum += value;
    }
}

impl Rates {
    fn between(old: &NodeSample, new: &NodeSample) -> Option<Rates> {
        let before = old.status.as_ref()?;
        let now = new.status.as_ref()?;
        if (before.node, before.start_count) != (now.node, now.start_count) || before.uptime_ms >= now.uptime_ms {
            return None;
        }
        let seconds = (now.uptime_ms - before.uptime_ms) as f64 / 1_000.0;
        let rate = |now: u64, before: Option<&u64>| now.saturating_sub(before.copied().unwrap_or(0)) as f64 / seconds;
        let before = old.resources.as_ref()?;
        let now = new.resources.as_ref()?;
        let keyspace =
            |(name, count): (&String, &u64)| (name.clone(), rate(*count, before.keyspace_requests.get(name)));
        let mut rates = Rates {
            cpu: rate(now.cpu_ms, Some(&before.cpu_ms)) / 10.0,
            keyspaces: now.keyspace_requests.iter().map(keyspace).collect(),
            ..Rates::default()
        };
        for now in &new.requests {
            let before = old.requests.iter().find(|before| before.op == now.op).cloned().unwrap_or_default();
            let is_write = !matches!(now.op.as_str(), "get" | "scan");
            *(if is_write { &mut rates.writes } else { &mut rates.reads }) += rate(now.count, Some(&before.count));
            rates.forwarded[usize::from(is_write)] += rate(now.forwarded, Some(&before.forwarded));
            rates.errors += rate(now.errors, Some(&before.errors));
            add(&mut rates.latency, now.latency.iter().enumerate().map(|(at, it)| rate(*it, before.latency.get(at))));
        }
        Some(rates)
    }

    fn plus(mut self, other: Rates) -> Rates {
        self.reads += other.reads;
        self.writes += other.writes;
        self.errors += other.errors;
        self.cpu += other.cpu;
        self.forwarded = [0, 1].map(|kind| self.forwarded[kind] + other.forwarded[kind]);
        add(&mut self.latency, other.latency.into_iter());
        for (name, rate) in other.keyspaces {
            *self.keyspaces.entry(name).or_default() += rate;
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::proto::{NodeResources, NodeStatusReply, RequestCounters};

    /// Two nodes, of which each has had `gets` reads, half within 1 ms and half within 3 ms. Node 1 forwarded its own.
    fn sample(start_count: u64, uptime_ms: u64, gets: u64) -> ClusterSample {
        let node = |node: u64| NodeSample {
            status: Some(NodeStatusReply { node, start_count, uptime_ms, ..Default::default() }),
            resources: Some(NodeResources::default()),
            requests: vec![RequestCounters {
                op: "get".to_owned(),
                count: gets,
                errors: 0,
                forwarded: if node == 1 { gets } else { 0 },
                latency: vec![gets / 2, gets, gets],
            }],
            ..Default::default()
        };
        ClusterSample { nodes: vec![node(1), node(2)], latency_bounds: vec![0.001, 0.003], ..Default::default() }
    }

    #[test]
    fn forwarded_requests_count_once_and_a_restart_gives_no_rate() {
        let snapshot = Snapshot::new(sample(1, 3_000, 300), Some(&sample(1, 1_000, 100)));
        assert_eq!(snapshot.total.as_ref().unwrap().reads, 100.0);
        assert!((snapshot.latency_ms(snapshot.total.as_ref(), 0.75).unwrap() - 2.0).abs() < 1e-9);
        assert!(Snapshot::new(sample(2, 3_000, 300), Some(&sample(1, 1_000, 100))).total.is_none());
    }
}
