//! Reads counters back from the metrics page, so that sampling adds nothing to the path of a request.

use crate::observability::metrics::LATENCY_BUCKETS;
use kvorum_api::proto::RequestCounters;
use std::collections::BTreeMap;

/// The outcomes that the cluster causes, not the caller.
const ERRORS: [&str; 6] =
    ["unavailable", "deadline_exceeded", "resource_exhausted", "internal", "unknown", "data_loss"];

/// One line of the page. The labels that are read here never have a comma or a quote.
pub struct Series<'a> {
    labels: &'a str,
    pub value: f64,
}

impl<'a> Series<'a> {
    /// Empty if there is no such label.
    pub fn label(&self, name: &str) -> &'a str {
        let value = |pair: &'a str| pair.strip_prefix(name)?.strip_prefix("=\"")?.strip_suffix('"');
        self.labels.split(',').find_map(value).unwrap_or_default()
    }
}

/// The series of one metric.
pub fn series<'a>(page: &'a str, name: &'a str) -> impl Iterator<Item = Series<'a>> {
    page.lines().filter_map(move |line| {
        let (labels, value) = line.strip_prefix(name)?.rsplit_once(' ')?;
        let labels = if labels.is_empty() { labels } else { labels.strip_prefix('{')?.strip_suffix('}')? };
        Some(Series { labels, value: value.parse().ok()? })
    })
}

/// The sum of a metric for each value of a label.
pub fn sums(page: &str, name: &str, label: &str) -> BTreeMap<String, u64> {
    let mut sums = BTreeMap::new();
    for it in series(page, name) {
        *sums.entry(it.label(label).to_owned()).or_default() += it.value as u64;
    }
    sums
}

/// The requests of each operation that has had one. Handshakes are left out, because sampling causes them.
pub fn requests(page: &str) -> Vec<RequestCounters> {
    const SECONDS: &str = "kv_server_request_seconds";
    let counters = |(op, count): (String, u64)| {
        (op.clone(), RequestCounters { op, count, latency: vec![0; LATENCY_BUCKETS.len() + 1], ..Default::default() })
    };
    let counts = sums(page, "kv_server_requests_total", "op").into_iter();
    let mut ops: BTreeMap<_, _> = counts.filter(|(op, count)| op != "handshake" && *count > 0).map(counters).collect();
    let mut add = |name: &str, field: for<'a> fn(&Series<'_>, &'a mut RequestCounters) -> Option<&'a mut u64>| {
        for line in series(page, name) {
            if let Some(sum) = ops.get_mut(line.label("op")).and_then(|op| field(&line, op)) {
                *sum += line.value as u64;
            }
        }
    };
    add("kv_server_requests_total", |line, op| ERRORS.contains(&line.label("outcome")).then_some(&mut op.errors));
    add("kv_server_forwarded_total", |_, op| Some(&mut op.forwarded));
    add(&format!("{SECONDS}_bucket"), |line, op| {
        let bound: f64 = line.label("le").parse().ok()?;
        op.latency.get_mut(LATENCY_BUCKETS.iter().chain(&[f64::INFINITY]).position(|known| *known == bound)?)
    });
    ops.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_summed_by_operation() {
        let page = "# TYPE kv_server_requests_total counter\n\
                    kv_server_requests_total{op=\"get\",outcome=\"ok\"} 7\n\
                    kv_server_requests_total{op=\"get\",outcome=\"unavailable\"} 2\n\
                    kv_server_requests_total{op=\"get\",outcome=\"invalid_argument\"} 1\n\
                    kv_server_requests_total{op=\"put\",outcome=\"ok\"} 0\n\
                    kv_server_requests_total{op=\"handshake\",outcome=\"ok\"} 5\n\
                    kv_server_forwarded_total{op=\"get\"} 3\n\
                    kv_server_request_seconds_bucket{op=\"get\",le=\"0.00025\"} 4\n\
                    kv_server_request_seconds_bucket{op=\"get\",le=\"+Inf\"} 10\n";
        let [get] = &requests(page)[..] else { panic!("{:?}", requests(page)) };
        assert_eq!((get.count, get.errors, get.forwarded, get.latency[1], get.latency[16]), (10, 2, 3, 4, 10));
    }
}
