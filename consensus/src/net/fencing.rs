//! Node fencing: detects wiped, restored or cloned data directories and duplicate processes.
//!
//! Every message carries the sender's start count, boot nonce and last synced journal batch. Compared with what was
//! seen before:
//! - A lower start count is refused.
//! - The same start count is accepted with the same nonce. Another nonce means two processes with one id. Messages
//!   overtake each other, so a lower batch proves nothing, except in the response to a request that was sent after the
//!   higher one was seen: that machine was resumed from a snapshot of its memory.
//! - A higher start count needs a handshake whose boot history contains the last boot seen, with at least the highest
//!   batch seen. It is then persisted. A lower batch means an older copy; a missing boot means a wiped, restored or
//!   cloned directory.
//!
//! A node that forgot a vote or an acknowledged entry can cost the cluster an acknowledged write, so its peers track
//! its identity. Start count and batch alone are not enough, because a wiped directory that restarts often enough would
//! catch up. The history is: a directory cannot know the nonce of a boot it did not run, and the batch recovered from a
//! boot is fixed at the next start.
//!
//! **Limits.** A node that booted more than [`PAST_BOOTS_MAX`] times without meeting a peer is refused by that peer.
//! Only a peer that met the node after a copy was made can detect that copy. If all such peers are down, the others
//! admit it, and writes that it acknowledged in that time may be lost. A resumed machine is detected only if it
//! answers before its batch numbers have caught up, and a peer remembers that only until it restarts itself.
//!
//! **Invariant.** The check is a pure function, and the recorded values only grow.

use kvorum_api::{ClusterId, NodeId, StartCount};
use kvorum_storage::journal::BatchNumber;

/// The identity of this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster it belongs to.
    pub cluster: ClusterId,
    /// Its id.
    pub node: NodeId,
    /// The start count of its data directory.
    pub start: StartCount,
    /// Random per process.
    pub boot_nonce: u64,
}

/// Identifies one boot of a node. Every message carries the sender's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BootId {
    /// The start count of the data directory.
    pub start: StartCount,
    /// Random per process.
    pub boot_nonce: u64,
    /// The last journal batch known to be durable when the message was sent.
    pub last_synced: BatchNumber,
}

impl BootId {
    /// Whether this is the same boot as `other`, with fewer batches.
    pub(super) fn is_behind(self, other: BootId) -> bool {
        self.start == other.start && self.boot_nonce == other.boot_nonce && self.last_synced < other.last_synced
    }
}

/// How many past boots a data directory records.
pub const PAST_BOOTS_MAX: usize = 128;

/// The nonce of boots under a build that kept no boot history. Only their batch can be checked.
pub const UNKNOWN_NONCE: u64 = 0;

/// An earlier boot of this data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PastBoot {
    /// Its start count.
    pub start: StartCount,
    /// Random per process.
    pub boot_nonce: u64,
    /// Its last journal batch that the next start recovered.
    pub recovered_batch: BatchNumber,
}

/// The boots of a data directory. Stored in the directory, so a copy inherits them and a wiped one has none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BootHistory {
    /// Start count and nonce of the latest boot; `None` in an empty directory.
    pub current: Option<(StartCount, u64)>,
    /// The last [`PAST_BOOTS_MAX`] boots before it, oldest first.
    pub past: Vec<PastBoot>,
}

impl BootHistory {
    /// Records a new boot, whose journal recovery ended at `recovered_batch`.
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

/// The result of checking a message's sender.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IdentityCheck {
    /// The known boot. The updated id may be persisted lazily.
    Known(BootId),
    /// A new boot, or the first one seen. It must be persisted.
    NewBoot(BootId),
    /// A new boot that has not shown its history. It is neither served nor recorded; the text requests a handshake.
    Unproven(String),
    /// The check failed; the text names the node.
    Refused(String),
}

/// Advice for a node that started with the wrong data directory.
fn restore_hint(node: NodeId) -> String {
    format!("restore its latest data directory, or {}", removal_hint(node))
}

/// Advice for a node that is permanently refused.
fn removal_hint(node: NodeId) -> String {
    format!(
        "re-replicate its shards with `kvctl node forget {node}`: it may return as a new node, with an empty \
         directory, `--join` and `--cluster-key`"
    )
}

/// The refusal of a node that has lost batches without a restart.
pub(super) fn rolled_back_message(node: NodeId) -> String {
    format!(
        "node {node} has lost durable journal batches without a restart: its machine was resumed from a snapshot; {}",
        removal_hint(node)
    )
}

/// Checks the boot id that `node` claims against the highest one seen. Only a handshake provides `past`.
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
            "node {node} has restarted with start count {}: a handshake is required first",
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
                "node {node} has started more than {PAST_BOOTS_MAX} times since its boot {} was seen, which is beyond \
                 its boot history: its data directory cannot be distinguished from one that was emptied, restored or \
                 cloned; {}",
                seen.start.count(),
                removal_hint(node)
            ));
        }
        return IdentityCheck::Refused(format!(
            "node {node} has no record of its boot {} that was seen before: its data directory was emptied, restored \
             or cloned; {}",
            seen.start.count(),
            restore_hint(node)
        ));
    };
    let recovered_batch = boot.recovered_batch.min(claimed.last_synced);
    if recovered_batch < seen.last_synced {
        return IdentityCheck::Refused(format!(
            "node {node} shows journal batch {} of its boot {}, but batch {} was seen durable: its data directory is \
             an older copy; {}",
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

    /// Even if its batch numbers have since overtaken the original's.
    #[test]
    fn older_copy_taken_while_running_is_rejected() {
        assert!(refusal(boot(5, 7, 500), boot(6, 8, 100), &[past(5, 7, 99)]).contains("older copy"));
        assert!(
            refusal(boot(5, 7, 500), boot(9, 8, 9_000), &[past(5, 7, 499), past(8, 1, 999)]).contains("older copy")
        );
    }

    /// A high start count or batch does not make up for the missing boot.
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
        let seen = boot(5, 7, 500);
        let claimed = boot(7, 9, 503);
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
        assert!(refusal(boot(1, 101, 20), claimed, &history.past).contains("more than 128 times"));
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
