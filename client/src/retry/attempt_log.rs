//! The failed attempts of one call: as one sentence with the cause and the remedy, and as a list for diagnosis.
//!
//! The last attempt is rarely the informative one. It goes to whichever node is next, with the little time that is
//! left. So the sentence is chosen from the latest failure of every node.

use crate::failure::{DEADLINE_EXCEEDED, Failure, NOT_LEADER};
use kvorum_api::{Effect, Retry};
use std::{collections::BTreeMap, fmt::Write as _, time::Duration};

/// Distinct pairs of a node and a reason that are kept.
const ENTRIES_MAX: usize = 64;

const START_NODES: &str = "start or reconnect the nodes that are down (`kvctl cluster status` lists them)";

#[derive(Debug)]
struct Entry {
    /// The latest of this node and reason.
    failure: Failure,
    count: u32,
    /// Its number among all attempts.
    sequence: u32,
    /// It timed out with too little time to judge its node.
    is_cut_short: bool,
}

#[derive(Debug, Default)]
pub(crate) struct AttemptLog {
    entries: Vec<Entry>,
    count: u32,
}

impl AttemptLog {
    pub(crate) fn record(&mut self, failure: &Failure, is_cut_short: bool) {
        self.count += 1;
        let mut entry = Entry { failure: failure.clone(), count: 1, sequence: self.count, is_cut_short };
        let same = self.entries.iter_mut().find(|known| {
            known.failure.node == failure.node
                && known.failure.is(&failure.reason)
                && known.is_cut_short == is_cut_short
        });
        if let Some(known) = same {
            entry.count += known.count;
            *known = entry;
            return;
        }
        if self.entries.len() == ENTRIES_MAX {
            self.entries.remove(0);
        }
        self.entries.push(entry);
    }

    /// One line per node and reason, each followed by the attempts of a node that forwarded the request.
    pub(crate) fn lines(&self) -> String {
        let mut text = String::new();
        for Entry { failure, count, .. } in &self.entries {
            let node = failure.node.as_deref().unwrap_or("this client");
            let times = if *count == 1 { String::new() } else { format!(", {count} times") };
            let _ = writeln!(text, "{node}{times}: {}: {}", failure.reason, failure.message);
            for line in failure.attempts().unwrap_or_default().lines() {
                let _ = writeln!(text, "  forwarded to {line}");
            }
        }
        text.trim_end().to_owned()
    }

    /// Why the call had no response within `timeout`, and what to do.
    pub(crate) fn explain(&self, timeout: Duration) -> String {
        let timeout = Duration::from_millis(timeout.as_millis().try_into().unwrap_or(u64::MAX));
        let (silent, answers): (Vec<_>, Vec<_>) =
            self.latest_by_node().into_iter().partition(|failure| failure.breaker_failure().is_some());
        // A final rejection that the call went on from was not confirmed.
        let causes = answers.iter().filter(|failure| failure.retry != Retry::Never);
        let Some(cause) = causes.max_by_key(|failure| rank(failure)).or(answers.last()) else {
            return format!(
                "no node answered within {timeout:?} ({}): check the endpoints, and that a majority of the nodes is \
                 up (`kvctl cluster status` lists them)",
                by_problem(&silent)
            );
        };
        let shard = subject(cause);
        let is_majority_silent = silent.len() >= answers.len();
        if is_leaderless(cause, is_majority_silent) {
            return format!(
                "{shard} has no reachable leader with a majority{}: {START_NODES}",
                no_answer_from(&silent)
            );
        }
        // A message that names a command has its remedy.
        if cause.message.contains('`') {
            return cause.message.clone();
        }
        match cause.reason.as_str() {
            DEADLINE_EXCEEDED | "LEADERSHIP_LOST" if is_majority_silent => {
                format!("{shard} reached no majority within {timeout:?}{}: {START_NODES}", no_answer_from(&silent))
            }
            DEADLINE_EXCEEDED if cause.effect == Effect::None && cause.details().is_some() => format!(
                "{shard} did not get to the request within {timeout:?}, because a transaction holds the key or the \
                 shard is busy or has lost its majority: see `kvctl txn list` and `kvctl doctor`, or allow more time"
            ),
            DEADLINE_EXCEEDED => format!(
                "{shard} did not finish the request within {timeout:?}: allow more time, or run `kvctl doctor` to see \
                 if it is slow or lacks a majority"
            ),
            "TXN_UNAVAILABLE" | "METADATA_UNAVAILABLE" | "NO_QUORUM" if !cause.message.contains("within reach") => {
                format!("{}; it needs a majority, so {START_NODES}", cause.message)
            }
            "NO_QUORUM" => format!("{}: {START_NODES}, or use a weaker level", cause.message),
            _ => cause.message.clone(),
        }
    }

    /// Oldest first. An attempt that was cut short counts only for a node that has no other.
    fn latest_by_node(&self) -> Vec<&Failure> {
        let mut entries: Vec<&Entry> = self.entries.iter().collect();
        entries.sort_by_key(|entry| (!entry.is_cut_short, entry.sequence));
        let by_node: BTreeMap<_, _> = entries.into_iter().map(|entry| (entry.failure.node.as_deref(), entry)).collect();
        let has_full_attempt = by_node.values().any(|entry| !entry.is_cut_short);
        let mut latest: Vec<&Entry> = by_node.into_values().collect();
        latest.retain(|entry| !(has_full_attempt && entry.is_cut_short && entry.failure.is(DEADLINE_EXCEEDED)));
        latest.sort_by_key(|entry| entry.sequence);
        latest.into_iter().map(|entry| &entry.failure).collect()
    }
}

/// The Raft group that a failure is about.
fn subject(failure: &Failure) -> String {
    if failure.is("METADATA_UNAVAILABLE") {
        return "the metadata group".to_owned();
    }
    let in_message = || failure.message.strip_prefix("shard ")?.split([' ', ':']).next();
    failure.metadata("shard").or_else(in_message).map_or("the shard".to_owned(), |shard| format!("shard {shard}"))
}

/// Whether the answer comes down to a group without a working leader. These reasons have other causes too, which only
/// their messages tell apart; a message that is not recognized is passed on.
fn is_leaderless(failure: &Failure, is_majority_silent: bool) -> bool {
    const SYMPTOMS: [&str; 6] = [
        "not enough for a quorum",
        "no majority has responded",
        "it has no leader",
        "knows no leader",
        "does not lead",
        "with a majority: start",
    ];
    let has = |text: &str| failure.message.contains(text);
    match failure.reason.as_str() {
        NOT_LEADER => true,
        "TXN_UNAVAILABLE" if !failure.message.starts_with("shard ") => false,
        "NO_QUORUM" | "TXN_UNAVAILABLE" | "METADATA_UNAVAILABLE" => {
            SYMPTOMS.into_iter().any(has) || is_majority_silent && has("within the deadline")
        }
        _ => false,
    }
}

/// How much a node's answer says about the cause. Every follower redirects, whatever is wrong with the leader.
fn rank(failure: &Failure) -> u8 {
    match failure.reason.as_str() {
        NOT_LEADER => 0,
        DEADLINE_EXCEEDED | "LEADERSHIP_LOST" => 1,
        _ => 2,
    }
}

/// `, and there is no answer from a:1, b:1`, or nothing.
fn no_answer_from(silent: &[&Failure]) -> String {
    let mut nodes: Vec<&str> = silent.iter().filter_map(|failure| failure.node.as_deref()).collect();
    nodes.sort_unstable();
    if nodes.is_empty() { String::new() } else { format!(", and there is no answer from {}", nodes.join(", ")) }
}

/// `a:1, b:1: connection refused; c:1: timed out`.
fn by_problem(silent: &[&Failure]) -> String {
    let mut nodes = BTreeMap::<&str, Vec<&str>>::new();
    for failure in silent {
        let problem = if failure.is_timeout() { "timed out" } else { &failure.message };
        nodes.entry(problem).or_default().extend(failure.node.as_deref());
    }
    let mut groups = Vec::new();
    for (problem, mut nodes) in nodes {
        nodes.sort_unstable();
        groups.push(format!("{}: {problem}", nodes.join(", ")));
    }
    if groups.is_empty() { "none is known".to_owned() } else { groups.join("; ") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::frame;

    fn down(node: &str) -> Failure {
        Failure::not_sent("UNAVAILABLE", "connection refused".to_owned(), Some(node))
    }

    fn answer(node: &str, reason: &str, message: &str) -> Failure {
        let metadata = [("effect", "none"), ("retry", "elsewhere"), ("shard", "4")];
        let metadata = metadata.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let failure = frame::Failure { code: 14, reason: reason.to_owned(), message: message.to_owned(), metadata };
        Failure::from_frame(&failure, node)
    }

    fn log_of(failures: &[Failure]) -> AttemptLog {
        let mut log = AttemptLog::default();
        for failure in failures {
            log.record(failure, false);
        }
        log
    }

    fn sentence(failures: &[Failure]) -> String {
        log_of(failures).explain(Duration::from_micros(5_000_123))
    }

    #[test]
    fn unreachable_nodes_are_named_once_with_their_problem() {
        let failures = [down("n2"), down("n1"), Failure::no_answer("n3", Duration::from_secs(2)), down("n2")];
        let text = sentence(&failures);
        assert!(text.starts_with("no node answered within 5s (n1, n2: connection refused; n3: timed out): check"));
        assert_eq!(log_of(&failures).lines().lines().next(), Some("n2, 2 times: UNAVAILABLE: connection refused"));
    }

    #[test]
    fn lone_follower_means_no_majority() {
        let text = sentence(&[down("n1"), answer("n2", NOT_LEADER, "it does not lead"), down("n3")]);
        let cause = "shard 4 has no reachable leader with a majority, and there is no answer from n1, n3";
        assert_eq!(text, format!("{cause}: {START_NODES}"));
    }

    #[test]
    fn leader_without_a_majority_reads_like_its_follower() {
        let why = "shard 4 cannot prove the level: not enough for a quorum, cluster: {voters:[{6,7,8}]}, got: {6}";
        let of_follower = sentence(&[down("n1"), answer("n2", NOT_LEADER, "it does not lead")]);
        assert_eq!(sentence(&[down("n1"), answer("n2", "NO_QUORUM", why)]), of_follower);
    }

    #[test]
    fn answer_of_the_leader_outranks_later_redirects() {
        let redirect = answer("n2", NOT_LEADER, "it does not lead");
        let text = sentence(&[answer("n1", DEADLINE_EXCEEDED, "no outcome"), down("n3"), redirect.clone()]);
        assert!(text.contains("a transaction holds the key"), "{text}");
        assert_eq!(sentence(&[answer("n1", "DISK_FULL", "the disk is full"), redirect]), "the disk is full");
    }

    #[test]
    fn sentence_of_a_forwarding_node_is_not_nested() {
        let inner = sentence(&[answer("n2", NOT_LEADER, "it does not lead"), down("n3")]);
        assert_eq!(sentence(&[down("n1"), answer("n2", "NO_QUORUM", &inner)]), inner);
    }
}
