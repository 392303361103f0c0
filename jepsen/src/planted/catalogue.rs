//! The list of planted bugs, with a description of each.
//!
//! To find a bug's code, search for `planted!("bug-…")`.

/// One planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bug {
    /// Its Cargo feature without the `bug-` prefix.
    pub name: &'static str,
    /// Description of the defect.
    pub what: &'static str,
}

pub const CATALOGUE: &[Bug] = &[
    Bug { name: "ack-before-durable", what: "a write is acknowledged before its sync" },
    Bug { name: "vote-not-kept", what: "a vote is lost in a power failure" },
    Bug { name: "vote-recycled", what: "meta records are lost when their segment is recycled" },
    Bug { name: "open-restores-always", what: "a leader resumes without an election" },
    Bug { name: "former-instance", what: "an old Raft instance still applies entries" },
    Bug { name: "engine-ahead", what: "an entry is applied before it is synced locally" },
    Bug { name: "purge-past-flushed", what: "the log is purged beyond the flushed state" },
    Bug { name: "position-outside-batch", what: "the applied state is written one batch late" },
    Bug { name: "install-not-atomic", what: "a snapshot install does not record its start" },
    Bug { name: "snapshot-one-off", what: "a snapshot reports an index one too low" },
    Bug { name: "rot-is-cut", what: "corruption in mid-log is treated as a torn tail" },
    Bug { name: "reads-unconfirmed", what: "a deposed leader serves reads" },
    Bug { name: "lease-too-long", what: "a lease lasts six election timeouts" },
    Bug { name: "session-not-awaited", what: "a session read does not wait for its token" },
    Bug { name: "request-ids-ignored", what: "request ids are not deduplicated" },
    Bug { name: "retry-applied-twice", what: "deduplication results are lost on restart" },
    Bug { name: "stale-swap", what: "a compare-and-set accepts a stale version" },
    Bug { name: "replica-id-reused", what: "a new replica reuses an earlier replica's id" },
    Bug { name: "learner-counted", what: "a learner counts towards a lease" },
    Bug { name: "joint-left-open", what: "a membership change finishes in joint consensus" },
    Bug { name: "dropped-too-early", what: "a replica is erased before its removal is committed" },
    Bug { name: "tie-left-open", what: "of two entries with equal stamps, the first to arrive wins" },
    Bug { name: "dot-issued-twice", what: "dots are reused after a restart" },
    Bug { name: "debt-forgotten", what: "pending hints are lost on restart" },
    Bug { name: "owed-log-purged", what: "log records with pending hints are purged" },
    Bug { name: "dirty-key-cleared", what: "an acknowledgement clears the hint of a rewritten key" },
    Bug { name: "last-come-wins", what: "the last write to arrive wins, not the newest" },
    Bug { name: "all-handed-over", what: "a replica hands over dots that other nodes coordinated" },
    Bug { name: "own-copy-not-awaited", what: "a write is acknowledged before the coordinator has it" },
    Bug { name: "token-ignored", what: "an AP session read ignores its token" },
    Bug { name: "read-leaves-behind", what: "a quorum read does no read repair" },
    Bug { name: "epochs-mixed", what: "a quorum counts responses from another epoch" },
    Bug { name: "newcomer-too-early", what: "a new AP replica is reported ready before it has all data" },
    Bug { name: "floor-not-agreed", what: "the GC watermark advances although a replica lacks writes below it" },
    Bug { name: "digest-ignores-deletes", what: "a full repair skips tombstones" },
    Bug { name: "joined-by-sum", what: "a CRDT merge keeps items that one side has removed" },
    Bug { name: "watch-skips-replay", what: "a resumed watch continues at the newest change" },
    Bug { name: "watch-position-behind", what: "a CP position points at the last change that was delivered" },
    Bug { name: "watch-resumes-anywhere", what: "an AP watch resumes on a replica that is behind it" },
    Bug { name: "barrier-not-awaited", what: "an AP read barrier does not wait for the writes it found" },
    Bug { name: "cache-ignores-bound", what: "a cache serves hits without a recent progress mark" },
    Bug { name: "stale-fill-kept", what: "a fill is kept although its key was invalidated meanwhile" },
    Bug { name: "flush-returns-early", what: "a flush does not wait for the batch in flight" },
    Bug { name: "mirror-keeps-deleted", what: "the mirror ignores deletes" },
    Bug { name: "mirror-not-caught-up", what: "the mirror answers before it applies pending changes" },
    Bug { name: "read-ignores-intent", what: "a read does not wait for a write intent" },
    Bug { name: "write-ignores-lock", what: "a write does not wait for a transaction's lock" },
    Bug { name: "range-check-skipped", what: "a range check always holds" },
    Bug { name: "commit-after-abort", what: "the primary commits a transaction that it has reported as aborted" },
    Bug { name: "decision-not-durable", what: "the commit record is kept in memory only" },
    Bug { name: "read-locks-skipped", what: "a prepare does not lock what it only read" },
    Bug { name: "intent-not-durable", what: "write intents are kept in memory only" },
    Bug { name: "decision-forgotten-early", what: "the commit record is dropped before all shards are resolved" },
    Bug { name: "abort-after-unknown-commit", what: "the coordinator aborts after a commit of unknown outcome" },
    Bug { name: "repeat-skips-primary", what: "a repeated request fails on the writes of its first attempt" },
    Bug { name: "lease-ends-early", what: "a client's lease ends before its time to live" },
    Bug { name: "read-vote-ignored", what: "a follower confirms a term although it has voted in a later one" },
    Bug {
        name: "read-before-first-commit",
        what: "a new leader serves reads before it has applied an entry of its term",
    },
    Bug { name: "read-ignores-old-voters", what: "a read in joint consensus counts only the new voters" },
    Bug { name: "failover-ignores-lease", what: "a refused connection ends a promise that a lease relies on" },
    Bug { name: "fast-clock-collects", what: "a node that boots hours ahead sets the GC watermark by its own clock" },
    Bug { name: "slow-clock-wins", what: "of two clocks that disagree, the slower counts as right" },
];

/// The bugs that are compiled in, in catalogue order.
#[must_use]
pub fn of_build(compiled_in: &[&str]) -> Vec<Bug> {
    CATALOGUE.iter().copied().filter(|bug| compiled_in.contains(&bug.name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use toml::{Table, Value};

    fn features(manifest: &str) -> Table {
        let manifest: Table = manifest.parse().unwrap();
        manifest["features"].as_table().unwrap().clone()
    }

    fn bugs(features: &Table) -> BTreeSet<&str> {
        features.keys().filter_map(|name| name.strip_prefix("bug-")).collect()
    }

    /// The list of bugs is repeated in five manifests and files. A bug missing from one would silently be disabled.
    #[test]
    fn manifests_and_lists_contain_every_bug() {
        let known: BTreeSet<&str> = CATALOGUE.iter().map(|bug| bug.name).collect();
        assert_eq!(known.len(), CATALOGUE.len(), "duplicate bug name");
        let jepsen = features(include_str!("../../Cargo.toml"));
        let server = features(include_str!("../../../server/Cargo.toml"));
        let storage = features(include_str!("../../../storage/Cargo.toml"));
        let client = features(include_str!("../../../client/Cargo.toml"));
        let consensus = features(include_str!("../../../consensus/Cargo.toml"));
        for (of, features) in [("jepsen", &jepsen), ("server", &server), ("storage", &storage)] {
            assert_eq!(bugs(features), known, "{of}");
        }
        for (of, features) in [("jepsen", &jepsen), ("server", &server)] {
            let all = features["bugs"].as_array().unwrap().iter().filter_map(Value::as_str);
            assert_eq!(all.filter_map(|name| name.strip_prefix("bug-")).collect::<BTreeSet<_>>(), known, "{of}: bugs");
        }
        for bug in &known {
            let crate_of_site = if bugs(&consensus).contains(bug) { "kvorum-consensus" } else { "kvorum-storage" };
            let of = |name: &str| Value::from(format!("{name}/bug-{bug}"));
            let feature = format!("bug-{bug}");
            assert_eq!(server[&feature], Value::from(vec![of(crate_of_site)]));
            let expected = match () {
                () if bugs(&client).contains(bug) => vec![of("kvorum-client"), of("kvorum-storage")],
                () if bug.starts_with("mirror-") => vec![of("kvorum-server")],
                () => vec![of(crate_of_site)],
            };
            assert_eq!(jepsen[&feature], Value::from(expected));
        }
        for (name, turned_on) in consensus.iter().filter(|(name, _)| name.starts_with("bug-")) {
            let turned_on: Vec<&str> = turned_on.as_array().unwrap().iter().filter_map(Value::as_str).collect();
            assert_eq!(turned_on, [format!("kvorum-storage/{name}")]);
        }
        let list = include_str!("../../../storage/src/planted.rs");
        for bug in &known {
            let entry = format!("#[cfg(feature = \"bug-{bug}\")]\n    \"{bug}\",");
            assert!(list.contains(&entry), "storage/src/planted.rs does not list {bug}");
        }
    }

    #[test]
    fn a_build_without_bugs_has_none() {
        assert_eq!(of_build(&[]), []);
        assert_eq!(of_build(&["stale-swap"]).len(), 1);
    }
}
