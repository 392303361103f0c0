//! Planted bugs: deliberate faults that prove the test harness can detect them.
//!
//! ```text
//!   features bug-* ─▶ which are compiled in ─▶ KVORUM_PLANTED=a,b: which are active ─▶ planted!("bug-a") at its site
//! ```
//!
//! A build with many bugs (feature `bugs` of `jepsen` and `server`) selects them with the environment variable, so one
//! build can test them all. If it is unset, all compiled-in bugs are active; if it is empty, none. The `jepsen` crate
//! describes each bug.
//!
//! **Invariant.** Without these features the condition at each site is the constant `false`. A name that is not
//! compiled in is rejected.

use std::sync::LazyLock;
use thiserror::Error;

/// The environment variable that chooses among the bugs that are compiled in.
pub const VARIABLE: &str = "KVORUM_PLANTED";

/// The bugs of this build, by name, without the prefix of their features.
pub const COMPILED_IN: &[&str] = &[
    #[cfg(feature = "bug-ack-before-durable")]
    "ack-before-durable",
    #[cfg(feature = "bug-vote-not-kept")]
    "vote-not-kept",
    #[cfg(feature = "bug-vote-recycled")]
    "vote-recycled",
    #[cfg(feature = "bug-open-restores-always")]
    "open-restores-always",
    #[cfg(feature = "bug-former-instance")]
    "former-instance",
    #[cfg(feature = "bug-engine-ahead")]
    "engine-ahead",
    #[cfg(feature = "bug-purge-past-flushed")]
    "purge-past-flushed",
    #[cfg(feature = "bug-position-outside-batch")]
    "position-outside-batch",
    #[cfg(feature = "bug-install-not-atomic")]
    "install-not-atomic",
    #[cfg(feature = "bug-snapshot-one-off")]
    "snapshot-one-off",
    #[cfg(feature = "bug-rot-is-cut")]
    "rot-is-cut",
    #[cfg(feature = "bug-reads-unconfirmed")]
    "reads-unconfirmed",
    #[cfg(feature = "bug-lease-too-long")]
    "lease-too-long",
    #[cfg(feature = "bug-session-not-awaited")]
    "session-not-awaited",
    #[cfg(feature = "bug-request-ids-ignored")]
    "request-ids-ignored",
    #[cfg(feature = "bug-retry-applied-twice")]
    "retry-applied-twice",
    #[cfg(feature = "bug-stale-swap")]
    "stale-swap",
    #[cfg(feature = "bug-replica-id-reused")]
    "replica-id-reused",
    #[cfg(feature = "bug-learner-counted")]
    "learner-counted",
    #[cfg(feature = "bug-joint-left-open")]
    "joint-left-open",
    #[cfg(feature = "bug-dropped-too-early")]
    "dropped-too-early",
    #[cfg(feature = "bug-tie-left-open")]
    "tie-left-open",
    #[cfg(feature = "bug-dot-issued-twice")]
    "dot-issued-twice",
    #[cfg(feature = "bug-debt-forgotten")]
    "debt-forgotten",
    #[cfg(feature = "bug-owed-log-purged")]
    "owed-log-purged",
    #[cfg(feature = "bug-dirty-key-cleared")]
    "dirty-key-cleared",
    #[cfg(feature = "bug-last-come-wins")]
    "last-come-wins",
    #[cfg(feature = "bug-all-handed-over")]
    "all-handed-over",
    #[cfg(feature = "bug-own-copy-not-awaited")]
    "own-copy-not-awaited",
    #[cfg(feature = "bug-token-ignored")]
    "token-ignored",
    #[cfg(feature = "bug-read-leaves-behind")]
    "read-leaves-behind",
    #[cfg(feature = "bug-epochs-mixed")]
    "epochs-mixed",
    #[cfg(feature = "bug-newcomer-too-early")]
    "newcomer-too-early",
    #[cfg(feature = "bug-floor-not-agreed")]
    "floor-not-agreed",
    #[cfg(feature = "bug-digest-ignores-deletes")]
    "digest-ignores-deletes",
    #[cfg(feature = "bug-joined-by-sum")]
    "joined-by-sum",
    #[cfg(feature = "bug-watch-skips-replay")]
    "watch-skips-replay",
    #[cfg(feature = "bug-watch-position-behind")]
    "watch-position-behind",
    #[cfg(feature = "bug-watch-resumes-anywhere")]
    "watch-resumes-anywhere",
    #[cfg(feature = "bug-barrier-not-awaited")]
    "barrier-not-awaited",
    #[cfg(feature = "bug-cache-ignores-bound")]
    "cache-ignores-bound",
    #[cfg(feature = "bug-stale-fill-kept")]
    "stale-fill-kept",
    #[cfg(feature = "bug-flush-returns-early")]
    "flush-returns-early",
    #[cfg(feature = "bug-mirror-keeps-deleted")]
    "mirror-keeps-deleted",
    #[cfg(feature = "bug-mirror-not-caught-up")]
    "mirror-not-caught-up",
    #[cfg(feature = "bug-read-ignores-intent")]
    "read-ignores-intent",
    #[cfg(feature = "bug-write-ignores-lock")]
    "write-ignores-lock",
    #[cfg(feature = "bug-range-check-skipped")]
    "range-check-skipped",
    #[cfg(feature = "bug-commit-after-abort")]
    "commit-after-abort",
    #[cfg(feature = "bug-decision-not-durable")]
    "decision-not-durable",
    #[cfg(feature = "bug-read-locks-skipped")]
    "read-locks-skipped",
    #[cfg(feature = "bug-intent-not-durable")]
    "intent-not-durable",
    #[cfg(feature = "bug-decision-forgotten-early")]
    "decision-forgotten-early",
    #[cfg(feature = "bug-abort-after-unknown-commit")]
    "abort-after-unknown-commit",
    #[cfg(feature = "bug-repeat-skips-primary")]
    "repeat-skips-primary",
    #[cfg(feature = "bug-lease-ends-early")]
    "lease-ends-early",
    #[cfg(feature = "bug-read-vote-ignored")]
    "read-vote-ignored",
    #[cfg(feature = "bug-read-before-first-commit")]
    "read-before-first-commit",
    #[cfg(feature = "bug-read-ignores-old-voters")]
    "read-ignores-old-voters",
    #[cfg(feature = "bug-failover-ignores-lease")]
    "failover-ignores-lease",
    #[cfg(feature = "bug-fast-clock-collects")]
    "fast-clock-collects",
    #[cfg(feature = "bug-slow-clock-wins")]
    "slow-clock-wins",
];

/// The active bugs, read once from the environment.
static ACTIVE: LazyLock<Result<Vec<&'static str>, UnknownBug>> = LazyLock::new(|| {
    let named = std::env::var_os(VARIABLE);
    choose(named.map(|named| named.to_string_lossy().into_owned()).as_deref(), COMPILED_IN)
});

/// The environment variable names a bug that is not compiled in.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{VARIABLE} names {name:?}, which is not compiled in; {}", there(.compiled_in))]
pub struct UnknownBug {
    pub name: String,
    pub compiled_in: Vec<&'static str>,
}

/// Whether a planted bug is active: the constant `false` unless the calling crate has its feature.
#[macro_export]
macro_rules! planted {
    ($bug:literal) => {
        cfg!(feature = $bug) && $crate::planted::is_chosen($bug)
    };
}

/// The bugs that are active in this process. Programs call this at startup to reject a wrong name.
///
/// # Errors
/// A named bug is not compiled in.
pub fn active() -> Result<&'static [&'static str], UnknownBug> {
    ACTIVE.as_ref().map(Vec::as_slice).map_err(UnknownBug::clone)
}

/// Whether the bug of this feature is active.
///
/// # Panics
/// If the variable names a bug that is not compiled in. Ignoring it would look like a bug that the harness cannot find.
#[must_use]
pub fn is_chosen(feature: &str) -> bool {
    match active() {
        Ok(active) => active.contains(&without_prefix(feature)),
        Err(unknown) => panic!("{unknown}"),
    }
}

/// Selects the active bugs from `compiled_in`. `named` is the variable's comma-separated value.
///
/// # Errors
/// A named bug is not compiled in.
pub fn choose(named: Option<&str>, compiled_in: &[&'static str]) -> Result<Vec<&'static str>, UnknownBug> {
    let Some(named) = named else { return Ok(compiled_in.to_vec()) };
    let names = named.split(',').map(str::trim).filter(|name| !name.is_empty());
    let find = |name: &str| {
        let found = compiled_in.iter().copied().find(|there| *there == without_prefix(name));
        found.ok_or_else(|| UnknownBug { name: name.to_owned(), compiled_in: compiled_in.to_vec() })
    };
    names.map(find).collect()
}

/// Strips the `bug-` prefix of a feature name, if present.
fn without_prefix(name: &str) -> &str {
    name.strip_prefix("bug-").unwrap_or(name)
}

fn there(compiled_in: &[&str]) -> String {
    match compiled_in {
        [] => "no bug is: build with the feature `bugs`".to_owned(),
        bugs => format!("there are: {}", bugs.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AVAILABLE: &[&str] = &["stale-swap", "rot-is-cut"];

    #[test]
    fn unset_means_all_and_empty_means_none() {
        assert_eq!(choose(None, AVAILABLE).unwrap(), AVAILABLE);
        assert_eq!(choose(Some(""), AVAILABLE).unwrap(), [""; 0]);
    }

    #[test]
    fn bugs_are_named_with_or_without_the_prefix_of_their_feature() {
        assert_eq!(choose(Some("rot-is-cut"), AVAILABLE).unwrap(), ["rot-is-cut"]);
        assert_eq!(choose(Some("bug-rot-is-cut, stale-swap"), AVAILABLE).unwrap(), ["rot-is-cut", "stale-swap"]);
    }

    #[test]
    fn unknown_bug_is_rejected_with_the_available_ones() {
        let refused = choose(Some("stale-swap,worse"), AVAILABLE).unwrap_err().to_string();
        assert!(refused.contains("\"worse\"") && refused.contains("there are: stale-swap, rot-is-cut"), "{refused}");
        let refused = choose(Some("stale-swap"), &[]).unwrap_err().to_string();
        assert!(refused.contains("build with the feature `bugs`"), "{refused}");
    }
}
