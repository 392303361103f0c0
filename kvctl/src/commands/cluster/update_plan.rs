//! The next step of a rolling update in Kubernetes, as a pure function of the pods and the cluster's health.
//!
//! **Invariant.** A pod whose `kvd` runs is replaced only while all other pods are ready and their nodes healthy. A
//! stopped pod, which may yet recover, does not get a template under which `kvd` is known to fail.

use super::kubernetes::{Pod, PodState, StatefulSet};

#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Every pod has the newest template.
    Done,
    Wait(String),
    Replace(Vec<Pod>),
}

/// What the nodes themselves report. Kubernetes takes up to a minute to notice a machine that has failed.
#[derive(Debug)]
pub struct NodeHealth {
    /// Why the cluster cannot spare a node.
    pub problem: Option<String>,
    /// The peer addresses of the nodes that are silent, unready or degraded; `None` if no node answers.
    pub troubled: Option<Vec<String>>,
    /// Why even a troubled node, which still votes, must not stop.
    pub shard_problem: Option<String>,
}

impl NodeHealth {
    /// For a caller that goes by the pods alone.
    pub fn assumed() -> Self {
        NodeHealth { problem: None, troubled: Some(Vec::new()), shard_problem: None }
    }
}

pub fn next_step(set: &StatefulSet, health: &NodeHealth) -> Step {
    let is_wanted = |pod: &&Pod| pod.ordinal < set.replicas && pod.state != PodState::Terminating;
    let (outdated, updated): (Vec<&Pod>, Vec<&Pod>) =
        set.pods.iter().filter(is_wanted).partition(|pod| pod.is_outdated);
    let is_proven = updated.iter().any(|pod| pod.state == PodState::Ready);
    let unproven = if is_proven { None } else { updated.first().copied() };
    let wait_for = |pod: &Pod| Step::Wait(format!("{} has the new template and is not ready", pod.name));
    let Some(highest) = outdated.first() else { return unproven.map_or(Step::Done, wait_for) };
    let stopped: Vec<Pod> = outdated.iter().copied().filter(|pod| pod.state == PodState::Stopped).cloned().collect();
    if !stopped.is_empty() {
        // A pod that runs without a majority is unready under any template.
        let running = outdated.iter().chain(&updated).filter(|pod| pod.state != PodState::Stopped).count() as u64;
        let lacks_majority = running <= set.replicas / 2 && updated.iter().any(|pod| pod.state == PodState::Unready);
        if let Some(pod) = unproven
            && !lacks_majority
        {
            return wait_for(pod);
        }
        // All at once, because none of them becomes ready without a majority.
        return Step::Replace(stopped);
    }
    // A pod that is in trouble itself goes first, or an update that cures it could never begin.
    let troubled = outdated.iter().find(|pod| pod.state == PodState::Unready || has_troubled_node(pod, health));
    let next = *troubled.unwrap_or(highest);
    if let Some(why) = other_pod_down(set, next) {
        return Step::Wait(why);
    }
    if let Some(why) = &health.shard_problem {
        return Step::Wait(why.clone());
    }
    if let Some(why) = &health.problem {
        let is_only_trouble = match &health.troubled {
            Some(addresses) => !addresses.is_empty() && addresses.iter().all(|address| is_address_of(address, next)),
            None => set.replicas == 1 && next.state == PodState::Unready,
        };
        if !is_only_trouble {
            return Step::Wait(why.clone());
        }
    }
    Step::Replace(vec![next.clone()])
}

fn other_pod_down(set: &StatefulSet, next: &Pod) -> Option<String> {
    let is_down = |pod: &&Pod| pod.state != PodState::Ready || pod.ordinal >= set.replicas;
    if let Some(pod) = set.pods.iter().filter(is_down).find(|pod| pod.name != next.name) {
        return Some(format!("{} is not ready", pod.name));
    }
    let missing = (0..set.replicas).find(|ordinal| set.pods.iter().all(|pod| pod.ordinal != *ordinal))?;
    Some(format!("{}-{missing} does not exist", set.name))
}

fn has_troubled_node(pod: &Pod, health: &NodeHealth) -> bool {
    health.troubled.iter().flatten().any(|address| is_address_of(address, pod))
}

/// A pod's DNS name begins with its name.
fn is_address_of(address: &str, pod: &Pod) -> bool {
    address.split('.').next() == Some(pod.name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One letter for each ordinal: ready, unready, stopped, terminating, or `-` for none. Capitals are updated pods.
    fn stateful_set(states: &str) -> StatefulSet {
        let mut pods = Vec::new();
        for (ordinal, letter) in (0..).zip(states.chars()) {
            let state = match letter.to_ascii_lowercase() {
                'r' => PodState::Ready,
                'u' => PodState::Unready,
                's' => PodState::Stopped,
                't' => PodState::Terminating,
                _ => continue,
            };
            let name = format!("db-{ordinal}");
            pods.insert(0, Pod { name, ordinal, is_outdated: letter.is_lowercase(), state, ..Pod::default() });
        }
        StatefulSet { name: "db".to_owned(), replicas: states.len() as u64, pods, ..StatefulSet::default() }
    }

    fn described(set: &StatefulSet, health: &NodeHealth) -> String {
        match next_step(set, health) {
            Step::Done => "done".to_owned(),
            Step::Wait(why) => why,
            Step::Replace(pods) => format!("replace {:?}", pods.iter().map(|pod| pod.ordinal).collect::<Vec<_>>()),
        }
    }

    #[test]
    fn running_pod_goes_only_while_all_others_are_ready() {
        for (states, expected) in [
            ("rrr", "replace [2]"),
            ("rrR", "replace [1]"),
            ("RSR", "done"),
            ("", "done"),
            ("Urr", "db-0 is not ready"),
            ("rrS", "db-2 is not ready"),
            ("rtr", "db-1 is not ready"),
            ("r-r", "db-1 does not exist"),
            ("urr", "replace [0]"),
            ("uur", "db-0 is not ready"),
            ("srr", "replace [0]"),
            ("sss", "replace [2, 1, 0]"),
            ("srS", "db-2 has the new template and is not ready"),
            ("srU", "db-2 has the new template and is not ready"),
            ("Uss", "replace [2, 1]"),
            ("SSS", "db-2 has the new template and is not ready"),
            ("RRs", "replace [2]"),
        ] {
            assert_eq!(described(&stateful_set(states), &NodeHealth::assumed()), expected, "{states}");
        }
        let shrinking = StatefulSet { replicas: 3, ..stateful_set("rrrr") };
        assert_eq!(described(&shrinking, &NodeHealth::assumed()), "db-3 is not ready");
    }

    #[test]
    fn nodes_overrule_pods_that_look_ready() {
        let problem = Some("unhealthy".to_owned());
        let step = |states: &str, ordinals: &[u64]| {
            let troubled = Some(ordinals.iter().map(|ordinal| format!("db-{ordinal}.db-nodes:7201")).collect());
            described(&stateful_set(states), &NodeHealth { problem: problem.clone(), troubled, shard_problem: None })
        };
        assert_eq!(step("rrr", &[]), "unhealthy", "a replica lags");
        assert_eq!(step("Rrr", &[0]), "unhealthy");
        assert_eq!(step("rrr", &[0]), "replace [0]");
        assert_eq!(step("rrr", &[0, 1]), "unhealthy");
        assert_eq!(step("Rur", &[0, 1]), "unhealthy");
        assert_eq!(step("urr", &[]), "unhealthy");
        let troubled = Some(vec!["db-0.db-nodes:7201".to_owned()]);
        let lagging = NodeHealth { problem: problem.clone(), troubled, shard_problem: Some("lag".to_owned()) };
        assert_eq!(described(&stateful_set("rrr"), &lagging), "lag");
        let silent = NodeHealth { problem: problem.clone(), troubled: None, shard_problem: None };
        assert_eq!(described(&stateful_set("urr"), &silent), "unhealthy");
        assert_eq!(described(&stateful_set("u"), &silent), "replace [0]");
    }
}
