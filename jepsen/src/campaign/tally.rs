//! Summarizes one run on real nodes from its `result.json`.
//!
//! Kills and power losses are counted only for faults that were observed to take effect.

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;
use std::collections::BTreeMap;

/// The summary of one run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Run {
    pub experiment: String,
    pub seed: u64,
    /// Duration of the fault phase.
    pub seconds: u64,
    pub nodes: u64,
    pub network: String,
    /// `ok`, `violation`, `unknown`, `vacuous`, or `none`: the harness failed.
    pub verdict: String,
    /// Why it is not ok.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Number of client operations.
    pub operations: u64,
    /// Processes ended by `kill -9`.
    pub kills: u64,
    /// Nodes that lost power.
    pub power_losses: u64,
    /// By fault: how often it was installed, skipped, indeterminate.
    pub faults: BTreeMap<String, [u64; 3]>,
    /// Operators by purpose: total, done, failed, cancelled.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub operators: BTreeMap<String, [u64; 4]>,
    /// From each kill of a leader to the next acknowledged write on a shard it led; `null` = never. A kill is
    /// left out if no client wrote to those shards during the run.
    pub leader_kill_recoveries_ms: Vec<Option<u64>>,
    /// The command that repeats the run.
    pub replay: String,
}

impl Run {
    /// Parses a `result.json`.
    ///
    /// # Errors
    /// A field is missing; the error names it.
    pub fn of(result: &Json) -> Result<Self> {
        let text = |name: &str| {
            result[name].as_str().map(str::to_owned).with_context(|| format!("the result has no field {name}"))
        };
        let number = |name: &str| result[name].as_u64().with_context(|| format!("the result has no field {name}"));
        let operations = ["ok", "fail", "unknown"].iter().filter_map(|kind| result["operations"][kind].as_u64()).sum();
        let mut run = Run {
            experiment: text("experiment")?,
            seed: number("seed")?,
            seconds: number("seconds")?,
            nodes: number("nodes")?,
            network: result["network"]["name"].as_str().unwrap_or_default().to_owned(),
            verdict: text("verdict")?,
            operations,
            replay: text("replay")?,
            ..Run::default()
        };
        let reasons = result["reasons"].as_array().into_iter().flatten();
        let bad = reasons.filter(|reason| reason["verdict"] != "ok").find_map(|reason| reason["reason"].as_str());
        run.reason = bad.map(str::to_owned);
        for fault in result["faults"].as_array().context("the result has no field faults")? {
            run.count(fault);
        }
        for ended in result["operators"].as_array().into_iter().flatten() {
            let what = ended["what"].as_str().unwrap_or_default().to_owned();
            run.operators
                .insert(what, ["count", "done", "failed", "cancelled"].map(|of| ended[of].as_u64().unwrap_or(0)));
        }
        Ok(run)
    }

    fn count(&mut self, fault: &Json) {
        let name = fault["fault"].as_str().unwrap_or_default();
        let column = match fault["outcome"].as_str() {
            Some("installed") => 0,
            Some("skipped") => 1,
            _ => 2,
        };
        self.faults.entry(name.to_owned()).or_default()[column] += 1;
        if column != 0 {
            return;
        }
        let nodes = fault["told"]["nodes"].as_array().map_or(0, |nodes| nodes.len() as u64);
        match name.split(' ').next() {
            Some("kill" | "replace" | "grow-and-drain") => {
                self.kills += nodes;
                if fault["led_shards_have_writes"] == true {
                    self.leader_kill_recoveries_ms.push(fault["recovery_ms"].as_u64());
                }
            }
            Some("flip-journal" | "flip-engine" | "empty") => self.kills += nodes,
            Some("restart-storm") => self.kills += fault["told"]["restarts"].as_u64().unwrap_or(0),
            Some("power-loss") => self.power_losses += nodes,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn result(faults: &Json) -> Json {
        json!({
            "experiment": "mixture", "seed": 5, "replay": "jepsen run mixture --seed 5", "verdict": "violation",
            "reasons": [{"verdict": "ok", "reason": "x"}, {"verdict": "violation", "reason": "a stale read"}],
            "nodes": 3, "seconds": 60, "network": {"name": "loopback proxies"},
            "operations": {"ok": 90, "fail": 8, "unknown": 2}, "faults": faults,
        })
    }

    #[test]
    fn only_installed_faults_count_as_kills() {
        let run = Run::of(&result(&json!([
            {"fault": "kill leader", "outcome": "installed", "told": {"nodes": ["n2"]}, "leader_of_shards": [1],
             "led_shards_have_writes": true, "recovery_ms": 850},
            {"fault": "kill all", "outcome": "installed", "told": {"nodes": ["n1", "n2", "n3"]},
             "leader_of_shards": [1], "led_shards_have_writes": true, "recovery_ms": null},
            {"fault": "kill one", "outcome": "installed", "told": {"nodes": ["n3"]}, "leader_of_shards": [2],
             "led_shards_have_writes": false, "recovery_ms": null},
            {"fault": "kill leader", "outcome": "skipped", "told": "there is no leader", "leader_of_shards": []},
            {"fault": "power-loss all", "outcome": "installed", "told": {"nodes": ["n1", "n2", "n3"]}},
            {"fault": "power-loss one", "outcome": "indeterminate", "told": "killed without discarding unsynced data"},
            {"fault": "restart-storm all", "outcome": "installed", "told": {"nodes": ["n1"], "restarts": 6}},
            {"fault": "grow-and-drain all", "outcome": "installed", "told": {"nodes": ["n3"]}, "leader_of_shards": [1],
             "led_shards_have_writes": true, "recovery_ms": 1200},
            {"fault": "replace one", "outcome": "installed", "told": {"nodes": ["n3"]}, "leader_of_shards": []},
            {"fault": "drain one", "outcome": "installed", "told": {"nodes": [], "drained": "n2"}},
        ])))
        .unwrap();
        assert_eq!((run.kills, run.power_losses, run.operations), (13, 3, 100));
        assert_eq!(run.leader_kill_recoveries_ms, [Some(850), None, Some(1200)]);
        assert_eq!((run.faults["kill leader"], run.faults["power-loss one"]), ([1, 1, 0], [0, 0, 1]));
        assert_eq!((run.verdict.as_str(), run.reason.as_deref()), ("violation", Some("a stale read")));
    }

    #[test]
    fn operators_are_counted_by_purpose() {
        let mut value = result(&json!([]));
        assert!(Run::of(&value).unwrap().operators.is_empty());
        value["operators"] = json!([{"what": "move lead", "count": 4, "done": 2, "failed": 1, "cancelled": 1}]);
        assert_eq!(Run::of(&value).unwrap().operators["move lead"], [4, 2, 1, 1]);
    }

    #[test]
    fn result_without_faults_is_rejected() {
        let mut broken = result(&json!([]));
        broken.as_object_mut().unwrap().remove("faults");
        assert!(Run::of(&broken).unwrap_err().to_string().contains("faults"));
    }
}
