//! # Identity: is a node who it says it is?
//!
//! ```text
//!                      start count    boot nonce    last synced batch
//!   lower start        emptied, restored or cloned directory       ─▶ refused
//!   same start         same nonce: the same process                ─▶ known
//!                      other nonce: two processes with one id      ─▶ refused
//!   higher start       no history shown: judged once it says hello ─▶ unproven
//!                      the life last seen is in the history,
//!                        with a batch at least the highest seen   ─▶ remembered, durably
//!                        with a batch below it: an older copy      ─▶ refused
//!                      it is not: emptied, restored or cloned      ─▶ refused
//! ```
//!
//! A node that forgot what it promised (a vote, an acknowledged entry) can cost the cluster an acknowledged write. Its
//! peers remember for it. Start count and batch alone would not do: both grow without any peer's consent, so an emptied
//! directory that starts often enough would pass. The history does: no directory gets the boot nonce of a life that it
//! did not live, and what a start recovered of a life is fixed from that start on (rule J7).
//!
//! **Invariant.** Pure: values in, a verdict out. What was seen only grows.
//!
//! **Deliberately absent.** More than [`PAST_BOOTS_MAX`] lives: a node that lived that many while a peer met none of
//! them is refused by this peer, for nobody can tell any more. A copy put back of a node that has reached no peer since
//! it was made: no peer was promised anything that the copy lacks, so nobody can tell. What the node alone had
//! acknowledged to clients meanwhile is lost with its disk.

use kvorum_api::{ClusterId, NodeId, StartCount};
use kvorum_storage::journal::BatchNumber;

/// Who this process is, for as long as it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster it belongs to.
    pub cluster: ClusterId,
    /// Its id.
    pub node: NodeId,
    /// Which life of its data directory this is.
    pub start: StartCount,
    /// Random per process.
    pub boot_nonce: u64,
}

/// What a message says about the life of its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BootId {
    /// Which life of the data directory.
    pub start: StartCount,
    /// Random per process.
    pub boot_nonce: u64,
    /// The last batch of its journal known durable when it spoke.
    pub last_synced: BatchNumber,
}

/// How many past lives a directory remembers.
pub const PAST_BOOTS_MAX: usize = 128;

/// The boot nonce of the past lives of a directory whose last build did not note them: only the batch speaks for them.
pub const UNKNOWN_NONCE: u64 = 0;

/// A life that this directory has lived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PastBoot {
    /// Which one.
    pub start: StartCount,
    /// Random per process.
    pub boot_nonce: u64,
    /// The last batch of it that the next start found.
    pub recovered_batch: BatchNumber,
}

/// The lives of a directory: they are part of it, so a copy has those of its original, and an emptied one has none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BootHistory {
    /// Start count and boot nonce of the newest one; `None` in an empty directory.
    pub current: Option<(StartCount, u64)>,
    /// Those before it, oldest first, the newest [`PAST_BOOTS_MAX`].
    pub past: Vec<PastBoot>,
}

impl BootHistory {
    /// A new life begins, in a directory where the journal found `recovered_batch`.
    #[must_use]
    pub fn begin(mut self, start: StartCount, boot_nonce: u64, recovered_batch: BatchNumber) -> Self {
        if let Some((last, nonce)) = self.current {
            let last = if nonce == UNKNOWN_NONCE { StartCount(start.0.saturating_sub(1)) } else { last };
            self.past.push(PastBoot { start: last, boot_nonce: nonce, recovered_batch });
        }
        let surplus = self.past.len().saturating_sub(PAST_BOOTS_MAX);
        self.past.drain(..surplus);
        BootHistory { current: Some((start, boot_nonce)), past: self.past }
    }
}

/// The verdict on one message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IdentityCheck {
    /// The life that is known, or the first one ever heard of: remember `boot`, when convenient.
    Known(BootId),
    /// A life not seen before: remember `boot` durably.
    NewBoot(BootId),
    /// A life not seen before that has shown no history: neither answer it nor remember it; the sentence asks for it.
    Unproven(String),
    /// Not who it says it is; the sentence names the node.
    Refused(String),
}

/// What an operator does about a node whose data directory is not the one that it left.
fn restore_hint(node: NodeId) -> String {
    format!("bring back the one that it left, or {}", removal_hint(node))
}

/// What an operator does about a node that is refused for good.
fn removal_hint(node: NodeId) -> String {
    format!(
        "have its replicas made again elsewhere with `kvctl node forget {node}`: it may return as a new node, with an empty \
         directory, `--join` and `--cluster-key`"
    )
}

/// Judges what `node` says of itself against the highest that was seen of it. A hello shows `past` lives, another
/// message none.
#[must_use]
pub fn check_identity(node: NodeId, seen: Option<BootId>, claimed: BootId, past: Option<&[PastBoot]>) -> IdentityCheck {
    let Some(seen) = seen else {
        return IdentityCheck::NewBoot(claimed);
    };
    let last_synced = seen.last_synced.max(claimed.last_synced);
    if claimed.start < seen.start {
        return IdentityCheck::Refused(format!(
            "node {node} shows start count {}, but {} was seen before: its data directory was emptied, restored or \
             cloned; {}",
            claimed.start.count(),
            seen.start.count(),
            restore_hint(node)
        ));
    }
    if claimed.start > seen.start {
        return check_new_boot(node, seen, claimed, past);
    }
    if claimed.boot_nonce != seen.boot_nonce {
        return IdentityCheck::Refused(format!(
            "node {node} was started twice with start count {}: two processes run with one id, or its data directory \
             was emptied or cloned; stop the second one, or {}",
            claimed.start.count(),
            removal_hint(node)
        ));
    }
    IdentityCheck::Known(BootId { last_synced, ..claimed })
}

fn check_new_boot(node: NodeId, seen: BootId, claimed: BootId, past: Option<&[PastBoot]>) -> IdentityCheck {
    let Some(past) = past else {
        return IdentityCheck::Unproven(format!(
            "node {node} has begun a new life, {}: say hello first",
            claimed.start.count()
        ));
    };
    let is_seen = |boot: &&PastBoot| match boot.boot_nonce {
        UNKNOWN_NONCE => boot.start >= seen.start,
        nonce => (boot.start, nonce) == (seen.start, seen.boot_nonce),
    };
    let Some(boot) = past.iter().find(is_seen) else {
        if past.len() >= PAST_BOOTS_MAX && past.iter().all(|boot| boot.start > seen.start) {
            return IdentityCheck::Refused(format!(
                "node {node} has lived more than {PAST_BOOTS_MAX} lives since its life {} was seen, and remembers no \
                 more: nobody can tell its data directory from one that was emptied, restored or cloned; {}",
                seen.start.count(),
                removal_hint(node)
            ));
        }
        return IdentityCheck::Refused(format!(
            "node {node} does not remember its life {} that was seen before: its data directory was emptied, restored \
             or cloned; {}",
            seen.start.count(),
            restore_hint(node)
        ));
    };
    let recovered_batch = boot.recovered_batch.min(claimed.last_synced);
    if recovered_batch < seen.last_synced {
        return IdentityCheck::Refused(format!(
            "node {node} shows journal batch {} of its life {}, but {} of it was seen durable: its data directory is an \
             older copy; {}",
            recovered_batch.0,
            seen.start.count(),
            seen.last_synced.0,
            restore_hint(node)
        ));
    }
    IdentityCheck::NewBoot(claimed)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(3);

    fn boot(start: u64, boot_nonce: u64, batch: u64) -> BootId {
        BootId { start: StartCount(start), boot_nonce, last_synced: BatchNumber(batch) }
    }

    fn past(start: u64, boot_nonce: u64, recovered_batch: u64) -> PastBoot {
        PastBoot { start: StartCount(start), boot_nonce, recovered_batch: BatchNumber(recovered_batch) }
    }

    fn refusal(seen: BootId, claimed: BootId, past: &[PastBoot]) -> String {
        match check_identity(NODE, Some(seen), claimed, Some(past)) {
            IdentityCheck::Refused(why) => why,
            other => panic!("expected a refusal, got {other:?}"),
        }
    }

    #[test]
    fn wiped_directory_is_rejected() {
        assert!(refusal(boot(4, 7, 900), boot(1, 8, 2), &[]).contains("emptied, restored or cloned"));
    }

    #[test]
    fn wiped_directory_with_same_start_count_is_rejected() {
        assert!(refusal(boot(1, 7, 900), boot(1, 8, 2), &[]).contains("started twice with start count 1"));
    }

    #[test]
    fn two_processes_with_one_id_are_refused() {
        assert!(refusal(boot(5, 7, 10), boot(5, 8, 10), &[]).contains("two processes"));
    }

    /// Rule J7: however far its batches have grown since.
    #[test]
    fn older_copy_taken_while_running_is_rejected() {
        assert!(refusal(boot(5, 7, 500), boot(6, 8, 100), &[past(5, 7, 99)]).contains("older copy"));
        assert!(
            refusal(boot(5, 7, 500), boot(9, 8, 9_000), &[past(5, 7, 499), past(8, 1, 999)]).contains("older copy")
        );
    }

    /// Rule J7: neither starts nor batches make up for a life that was not lived.
    #[test]
    fn directory_without_last_seen_boot_is_rejected() {
        let claimed = boot(90, 8, 9_000);
        assert!(refusal(boot(5, 7, 500), claimed, &[]).contains("emptied, restored or cloned"));
        assert!(refusal(boot(5, 7, 500), claimed, &[past(5, 6, 800)]).contains("emptied, restored or cloned"));
        assert!(
            refusal(boot(5, 7, 500), claimed, &[past(4, UNKNOWN_NONCE, 800)]).contains("emptied, restored or cloned")
        );
    }

    #[test]
    fn restart_is_accepted_once_history_is_shown() {
        let (seen, claimed) = (boot(5, 7, 500), boot(7, 9, 503));
        let history = [past(5, 7, 500), past(6, 8, 501)];
        assert_eq!(check_identity(NODE, Some(seen), claimed, Some(&history)), IdentityCheck::NewBoot(claimed));
        assert!(matches!(check_identity(NODE, Some(seen), claimed, None), IdentityCheck::Unproven(_)));
        assert_eq!(check_identity(NODE, None, claimed, None), IdentityCheck::NewBoot(claimed));
        assert_eq!(
            check_identity(NODE, Some(seen), claimed, Some(&[past(6, UNKNOWN_NONCE, 501)])),
            IdentityCheck::NewBoot(claimed)
        );
    }

    #[test]
    fn boot_older_than_bounded_history_is_rejected() {
        let mut history = BootHistory::default();
        for start in 1..=PAST_BOOTS_MAX as u64 + 1 {
            history = history.begin(StartCount(start), start + 100, BatchNumber(start * 10));
        }
        assert_eq!(history.past.len(), PAST_BOOTS_MAX);
        let claimed = boot(200, 300, 9_000);
        assert_eq!(
            check_identity(NODE, Some(boot(1, 101, 20)), claimed, Some(&history.past)),
            IdentityCheck::NewBoot(claimed)
        );
        let history = history.begin(StartCount(200), 300, BatchNumber(9_000));
        assert_eq!(history.past.len(), PAST_BOOTS_MAX);
        assert!(refusal(boot(1, 101, 20), claimed, &history.past).contains("more than 128 lives"));
    }

    #[test]
    fn messages_of_one_boot_may_be_reordered() {
        assert_eq!(
            check_identity(NODE, Some(boot(5, 7, 500)), boot(5, 7, 480), None),
            IdentityCheck::Known(boot(5, 7, 500))
        );
        assert_eq!(
            check_identity(NODE, Some(boot(5, 7, 500)), boot(5, 7, 501), None),
            IdentityCheck::Known(boot(5, 7, 501))
        );
    }
}
