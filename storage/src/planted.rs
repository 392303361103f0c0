//! Planted bugs: deliberate faults that prove the test harness can detect them.
//!
//! The cargo feature `bugs` compiles all of them in, and `KVORUM_PLANTED=a,b` selects the active ones: all if it is
//! unset, none if it is empty. To find a bug's code, search for its name. To add one, list it here and test
//! `planted!("name")` at its site. The client library cannot import this crate, so it has a feature `bugs`
//! and a macro of its own. The feature `bugs` of `jepsen` turns on both.
//!
//! **Invariant.** Without the feature, the condition at each site is the constant `false`. A name that is not compiled
//! in is refused.

use std::sync::LazyLock;
use thiserror::Error;

/// The environment variable that chooses among the bugs that are compiled in.
pub const VARIABLE: &str = "KVORUM_PLANTED";

/// Whether this build contains the bugs.
pub const HAS_BUGS: bool = cfg!(feature = "bugs");

/// The bugs of this build.
pub const COMPILED_IN: &[Bug] = if HAS_BUGS { CATALOGUE } else { &[] };

/// One planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bug {
    pub name: &'static str,
    /// Description of the defect.
    pub what: &'static str,
}

const CATALOGUE: &[Bug] = &[
    Bug { name: "ack-before-durable", what: "a write is acknowledged before its sync" },
    Bug { name: "vote-not-kept", what: "a vote is lost in a power failure" },
    Bug { name: "vote-recycled", what: "meta records are lost when their segment is recycled" },
    Bug { name: "open-restores-always", what: "a leader resumes without an election" },
    Bug { name: "former-instance", what: "an old Raft instance still applies entries" },
    Bug { name: "restart-trusts-queued-log", what: "a restarted Raft instance takes unsynced entries for durable" },
    Bug { name: "engine-ahead", what: "an entry is applied before it is synced locally" },
    Bug { name: "purge-past-flushed", what: "the log is purged beyond the flushed state" },
    Bug { name: "position-outside-batch", what: "the applied state is written one batch late" },
    Bug { name: "install-not-atomic", what: "a snapshot install does not record its start" },
    Bug { name: "snapshot-one-off", what: "a snapshot reports an index one too low" },
    Bug { name: "history-not-in-snapshot", what: "a Raft snapshot leaves out the undo rows" },
    Bug { name: "undo-under-own-version", what: "the undo rows of a batch are filed under different stamps" },
    Bug { name: "expiry-without-undo", what: "an expiry gets no version and no undo row" },
    Bug { name: "resolve-without-undo", what: "a resolved intent leaves no undo row" },
    Bug { name: "delete-without-undo", what: "a delete leaves no undo row" },
    Bug { name: "floor-ignored", what: "a read below the floor is answered" },
    Bug { name: "corruption-truncated", what: "corruption in mid-log is treated as a torn tail" },
    Bug { name: "sync-marker-not-copied", what: "the only proof of a sync shares a block with its batch" },
    Bug { name: "reads-unconfirmed", what: "a deposed leader serves reads" },
    Bug { name: "late-ack-confirms-read", what: "a reply to an earlier request confirms a read" },
    Bug { name: "lease-outlasts-promise", what: "a lease follows the leader's timeouts, not its followers'" },
    Bug { name: "unfit-never-campaigns", what: "a replica with a full disk or a suspect clock never campaigns" },
    Bug { name: "leader-never-resigns", what: "a leader without a majority keeps its followers from voting" },
    Bug { name: "election-timeout-fixed", what: "timeouts do not lengthen after a failed election" },
    Bug { name: "transfer-to-lagging", what: "leadership is handed to a replica that lags" },
    Bug { name: "lease-too-long", what: "a lease lasts six election timeouts" },
    Bug { name: "session-not-awaited", what: "a session read does not wait for its token" },
    Bug { name: "request-ids-ignored", what: "request ids are not deduplicated" },
    Bug { name: "retry-applied-twice", what: "deduplication results are lost on restart" },
    Bug { name: "stale-swap", what: "a compare-and-set accepts a stale version" },
    Bug { name: "swap-ignores-fence", what: "a conversion swaps although its source has reopened" },
    Bug { name: "replica-id-reused", what: "a new replica reuses an earlier replica's id" },
    Bug { name: "learner-counted", what: "a learner counts towards a lease" },
    Bug { name: "joint-left-open", what: "a membership change finishes in joint consensus" },
    Bug { name: "dropped-too-early", what: "a replica is erased before its removal is committed" },
    Bug { name: "tie-left-open", what: "of two entries with equal stamps, the first to arrive wins" },
    Bug { name: "dot-issued-twice", what: "dots are reused after a restart" },
    Bug { name: "hints-forgotten", what: "pending hints are lost on restart" },
    Bug { name: "hinted-log-purged", what: "log records with pending hints are purged" },
    Bug { name: "departed-replica-erased", what: "a replaced AP replica is erased with writes that no member has" },
    Bug { name: "dirty-key-cleared", what: "an acknowledgement clears the hint of a rewritten key" },
    Bug { name: "last-come-wins", what: "the last write to arrive wins, not the newest" },
    Bug { name: "all-handed-over", what: "a replica hands over dots that other nodes coordinated" },
    Bug { name: "own-copy-not-awaited", what: "a write is acknowledged before the coordinator has it" },
    Bug { name: "token-ignored", what: "an AP session read ignores its token" },
    Bug { name: "read-leaves-behind", what: "a quorum read does no read repair" },
    Bug { name: "epochs-mixed", what: "a quorum counts responses from another epoch" },
    Bug { name: "put-stamped-twice", what: "a superseded AP write is written again with a higher stamp" },
    Bug { name: "fence-misses-queued-write", what: "an AP write that was queued before a fence is written after it" },
    Bug { name: "version-round-skipped", what: "an AP write takes its stamp without asking other replicas" },
    Bug { name: "touch-rewrites-value", what: "an AP touch writes the value again under its own version" },
    Bug { name: "touch-reads-locally", what: "an AP touch at quorum reads only its coordinator's row" },
    Bug { name: "touched-entry-collected-early", what: "a touched entry is collected after the first GC pass" },
    Bug { name: "repair-ignores-epoch", what: "read repair counts a copy whatever its replica's epoch" },
    Bug { name: "scan-token-of-first-page", what: "the session token of an AP quorum scan omits its later pages" },
    Bug { name: "query-leaves-behind", what: "an AP quorum query shows writes that no quorum has" },
    Bug { name: "survivors-not-compared", what: "a lost AP replica is removed before the others have caught up" },
    Bug { name: "recovery-keeps-ap-operator", what: "a removal of an AP replica goes on after an unsafe recovery" },
    Bug { name: "recovery-skips-ap", what: "unsafe recovery overlooks an AP shard without a majority" },
    Bug { name: "overflow-forgotten", what: "rows whose dots were trimmed from the vector are never repaired" },
    Bug { name: "newcomer-too-early", what: "a new AP replica is reported ready before it has all data" },
    Bug { name: "gc-watermark-not-agreed", what: "the GC watermark passes writes that a replica lacks" },
    Bug { name: "digest-ignores-deletes", what: "a full repair skips tombstones" },
    Bug { name: "joined-by-sum", what: "a CRDT merge keeps items that one side has removed" },
    Bug { name: "cell-removed-without-reset", what: "a concurrent increment brings removed increments back" },
    Bug { name: "typed-add-keeps-dot", what: "adding a member again does not protect it from a concurrent removal" },
    Bug { name: "expired-value-kept", what: "a write to an expired CRDT value builds on it" },
    Bug { name: "typed-write-reads-locally", what: "a typed write at quorum builds only on its coordinator's row" },
    Bug { name: "watch-skips-replay", what: "a resumed watch continues at the newest change" },
    Bug { name: "watch-position-behind", what: "a CP position points at the last change that was delivered" },
    Bug { name: "watch-skips-parent-tail", what: "a watch leaves out the last changes of a shard that was split" },
    Bug { name: "watch-ignores-intents", what: "a watch in version order resolves a stamp above an intent" },
    Bug { name: "watch-resumes-anywhere", what: "an AP watch resumes on a replica that is behind it" },
    Bug { name: "barrier-not-awaited", what: "an AP read barrier does not wait for the writes it found" },
    Bug { name: "cache-ignores-bound", what: "a cache serves hits without a recent progress mark" },
    Bug { name: "stale-fill-kept", what: "a fill is kept although its key was invalidated meanwhile" },
    Bug { name: "flush-returns-early", what: "a flush does not wait for the batch in flight" },
    Bug { name: "mirror-keeps-deleted", what: "the mirror ignores deletes" },
    Bug { name: "mirror-ignores-snapshot", what: "the mirror answers a read at a snapshot with its present rows" },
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
    Bug { name: "primary-by-shard-id", what: "a retry after a split chooses another primary, and commits twice" },
    Bug { name: "recall-skipped", what: "a retry after a conversion is applied again by the new shard" },
    Bug { name: "reader-stamp-skipped", what: "a participant that only reads does not learn the commit's stamp" },
    Bug { name: "second-barrier-skipped", what: "a write after a snapshot was opened may fall into it" },
    Bug { name: "snapshot-ignores-intents", what: "a read at a snapshot does not wait for write intents" },
    Bug { name: "snapshot-served-early", what: "a replica serves a snapshot that it has not reached" },
    Bug { name: "commit-age-ignored", what: "a query that raced a transaction is not repeated at a snapshot" },
    Bug { name: "write-age-ignored", what: "an aggregate that raced plain writes is not repeated at a snapshot" },
    Bug { name: "transaction-drops-session", what: "an HTTP transaction ignores the session of its request" },
    Bug { name: "adapter-hides-due-rows", what: "the Redis adapter expires rows by its own clock" },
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
    Bug { name: "split-drops-request-ids", what: "the children of a split do not inherit the request ids" },
    Bug { name: "sealed-parent-takes-writes", what: "a shard applies writes after it has split" },
    Bug { name: "late-parent-erases-rows", what: "removing or replacing a sealed parent erases its children's rows" },
    Bug { name: "child-opens-before-parent-seals", what: "a child opens on a node whose parent is not sealed yet" },
    Bug { name: "child-starts-before-flush", what: "a child runs on an inherited state that is not flushed" },
    Bug { name: "late-node-erases-rows", what: "a node that missed a split erases its rows before it has new ones" },
    Bug { name: "split-loses-expiry", what: "the children of a split do not rebuild the expiry index" },
    Bug { name: "index-keeps-old-term", what: "a write that changes a row's term leaves its index row as it was" },
    Bug { name: "index-misses-write-in-build", what: "a write behind the backfill's cursor is not indexed" },
    Bug { name: "index-ready-after-install", what: "an index counts as built after a snapshot has replaced the rows" },
    Bug { name: "ingestion-not-undone", what: "the rows of a run survive a crash that loses the rest of its batch" },
    Bug { name: "ingestion-keeps-cached-absence", what: "the row cache still says that an ingested key is absent" },
    Bug { name: "late-copy-applied", what: "a delayed batch of a conversion overwrites a newer one" },
    Bug { name: "closed-shard-serves-reads", what: "a CP replica that a conversion has closed still answers reads" },
    Bug { name: "copy-skips-deletes", what: "a conversion does not copy the deletes that follow its scan" },
    Bug { name: "close-skips-replica", what: "a conversion closes only the replicas that it copies from" },
    Bug { name: "drain-skipped", what: "a conversion swaps before the last changes are copied" },
    Bug { name: "target-not-sealed", what: "a converted keyspace still accepts late batches of its copy" },
    Bug { name: "trim-ignores-consumers", what: "the changelog is trimmed past a consumer's position" },
    Bug { name: "snapshot-omits-backlog", what: "a Raft snapshot leaves out the unacknowledged changes" },
    Bug { name: "child-delivers-early", what: "a child delivers before its parent's last change is acknowledged" },
    Bug { name: "ack-before-delivery", what: "a batch counts as acknowledged once it is handed out" },
];

/// The names of the active bugs: those of the variable, or all if it is unset.
static ACTIVE: LazyLock<Result<Vec<&'static str>, UnknownBug>> = LazyLock::new(|| match std::env::var_os(VARIABLE) {
    Some(names) => choose(Some(&names.to_string_lossy()), COMPILED_IN),
    None => choose(None, COMPILED_IN),
});

/// The environment variable names a bug that is not compiled in.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{VARIABLE} names {name:?}, which is not compiled in; {}", describe_available(.compiled_in))]
pub struct UnknownBug {
    pub name: String,
    pub compiled_in: Vec<&'static str>,
}

/// Whether a planted bug is active: the constant `false` without the feature `bugs`. A name that is not in the
/// catalogue does not compile.
#[macro_export]
macro_rules! planted {
    ($name:literal) => {{
        const _: () = assert!($crate::planted::is_listed($name), "this bug is not in the catalogue");
        $crate::planted::HAS_BUGS && $crate::planted::is_active($name)
    }};
}

/// Whether the catalogue has a bug of this name.
#[must_use]
pub const fn is_listed(name: &str) -> bool {
    let mut rest = CATALOGUE;
    while let [bug, others @ ..] = rest {
        // `==` on strings is not available in constants.
        if bug.name.eq_ignore_ascii_case(name) {
            return true;
        }
        rest = others;
    }
    false
}

/// The bugs that are active in this process. Programs call this at startup to refuse a wrong name.
///
/// # Errors
/// A named bug is not compiled in.
pub fn active() -> Result<&'static [&'static str], UnknownBug> {
    ACTIVE.as_ref().map(Vec::as_slice).map_err(UnknownBug::clone)
}

/// Whether the bug of this name is active.
///
/// # Panics
/// If the variable names a bug that is not compiled in. Ignoring it would look like a bug that the harness cannot find.
#[must_use]
pub fn is_active(name: &str) -> bool {
    match active() {
        Ok(active) => active.contains(&name),
        Err(unknown) => panic!("{unknown}"),
    }
}

/// Finds a bug by its name.
#[must_use]
pub fn find(name: &str, bugs: &[Bug]) -> Option<Bug> {
    bugs.iter().copied().find(|bug| bug.name == name)
}

/// Selects the active bugs from `compiled_in`. `names` is the variable's comma-separated value.
fn choose(names: Option<&str>, compiled_in: &[Bug]) -> Result<Vec<&'static str>, UnknownBug> {
    let all = compiled_in.iter().map(|bug| bug.name).collect();
    let Some(names) = names else { return Ok(all) };
    let mut chosen = Vec::new();
    for name in names.split(',').map(str::trim).filter(|name| !name.is_empty()) {
        match find(name, compiled_in) {
            Some(bug) => chosen.push(bug.name),
            None => return Err(UnknownBug { name: name.to_owned(), compiled_in: all }),
        }
    }
    Ok(chosen)
}

fn describe_available(compiled_in: &[&str]) -> String {
    match compiled_in {
        [] => "no bug is: build with the feature `bugs`".to_owned(),
        bugs => format!("there are: {}", bugs.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    const AVAILABLE: &[Bug] = &[Bug { name: "stale-swap", what: "" }, Bug { name: "tie-left-open", what: "" }];

    #[test]
    fn unset_means_all_and_empty_means_none() {
        assert_eq!(choose(None, AVAILABLE).unwrap(), ["stale-swap", "tie-left-open"]);
        assert_eq!(choose(Some(""), AVAILABLE).unwrap(), [""; 0]);
    }

    #[test]
    fn listed_names_select_their_bugs() {
        assert_eq!(choose(Some("tie-left-open, stale-swap"), AVAILABLE).unwrap(), ["tie-left-open", "stale-swap"]);
    }

    #[test]
    fn names_are_unique() {
        let names: BTreeSet<&str> = CATALOGUE.iter().map(|bug| bug.name).collect();
        assert_eq!(names.len(), CATALOGUE.len());
    }

    #[test]
    fn unknown_bug_is_refused_with_the_available_ones() {
        let refused = choose(Some("stale-swap,worse"), AVAILABLE).unwrap_err().to_string();
        assert!(refused.contains("\"worse\"") && refused.contains("there are: stale-swap, tie-left-open"), "{refused}");
        let refused = choose(Some("stale-swap"), &[]).unwrap_err().to_string();
        assert!(refused.contains("build with the feature `bugs`"), "{refused}");
    }
}
