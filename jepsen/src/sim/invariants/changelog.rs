//! Converts what changelog readers received into a standard history and checks it.
//!
//! The key of each operation is the shard:
//!
//! - `read-changes` returns `[[seq, key, version], [seq, key, version, "expire"], …]`.
//! - `resync` returns the seq of the first change that its snapshot does not contain.
//!
//! **Invariant.** The verdict equals that of `jepsen check --model changelog` on the written file.

use crate::{
    history::{self, Process, RecordKind, Value},
    sim::verdict::{PROCESSES, run_checks_on_events, time_ns},
};
use kvorum_api::{ShardId, Version};
use kvorum_storage::changelog::{Change, ChangeKind};
use std::time::Duration;

/// Reader ids start above all client ids.
const FIRST_READER: u64 = 1_000;

/// One completed read of a changelog reader.
#[derive(Clone, Debug)]
pub struct ChangelogRead {
    pub reader: u64,
    pub shard: ShardId,
    /// Logical times of the invocation and the completion.
    pub moments: (u64, u64),
    /// The same two in simulated time.
    pub at: (Duration, Duration),
    pub delivery: Delivery,
}

/// What a changelog read returned.
#[derive(Clone, Debug)]
pub enum Delivery {
    /// The next changes.
    Changes(Vec<Change>),
    /// A full snapshot of the shard, and the seq to continue from.
    Resync(u64),
}

/// Returns the number of changes delivered and the number of resyncs.
#[must_use]
pub fn count(reads: &[ChangelogRead]) -> (usize, usize) {
    reads.iter().fold((0, 0), |(changes, resyncs), reads| match &reads.delivery {
        Delivery::Changes(more) => (changes + more.len(), resyncs),
        Delivery::Resync(_) => (changes, resyncs + 1),
    })
}

/// Runs the changelog checker and returns its violations.
#[must_use]
pub fn check(reads: &[ChangelogRead]) -> Vec<String> {
    let mut found = Vec::new();
    run_checks_on_events(to_history(reads), &["changelog"], &mut found);
    found
}

/// Converts the reads to history records.
#[must_use]
pub fn to_history(reads: &[ChangelogRead]) -> Vec<history::Record> {
    let mut events = Vec::new();
    for reads in reads {
        let (name, value) = match &reads.delivery {
            Delivery::Changes(changes) => ("read-changes", Value::List(changes.iter().map(encode_change).collect())),
            Delivery::Resync(next_seq) => ("resync", int(*next_seq)),
        };
        let event = |at, moment, kind| {
            let process = Process::Client((FIRST_READER + reads.reader) * PROCESSES);
            let event = history::Record::new(time_ns(at, moment), process, kind, name);
            let session = Some(format!("reader {}", reads.reader));
            history::Record { session, ..event.with_key(&format!("shard {}", reads.shard)) }
        };
        let ok = event(reads.at.1, reads.moments.1, RecordKind::Ok);
        events.push((reads.moments.0, event(reads.at.0, reads.moments.0, RecordKind::Invoke)));
        events.push((reads.moments.1, history::Record { value, ..ok }));
    }
    events.sort_by_key(|(moment, _)| *moment);
    events.into_iter().map(|(_, event)| event).collect()
}

fn encode_change(change: &Change) -> Value {
    let Version { stamp, actor } = change.version;
    let version = Value::List([stamp.0, actor.node.0, actor.start.0].map(int).into());
    let key = Value::Text(change.key.escape_ascii().to_string());
    let mut fields = vec![int(change.seq), key, version];
    if change.kind == ChangeKind::Expire {
        fields.push(Value::Text("expire".to_owned()));
    }
    Value::List(fields)
}

fn int(number: u64) -> Value {
    Value::Int(i64::try_from(number).expect("simulated counters fit in i64"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use kvorum_api::{Actor, Stamp};

    fn change(seq: u64, kind: ChangeKind, stamp: u64) -> Change {
        Change {
            seq,
            is_last_of_batch: true,
            transaction: None,
            kind,
            key: Bytes::from_static(b"\xffk"),
            version: Version { stamp: Stamp(stamp), actor: Actor::default() },
            request: None,
            principal: Bytes::new(),
            time_ms: 0,
            new: None,
            old: None,
            pages: None,
            evicted: None,
            touch: None,
        }
    }

    fn read(reader: u64, moment: u64, delivery: Delivery) -> ChangelogRead {
        let at = Duration::from_millis(moment);
        ChangelogRead { reader, shard: ShardId(4), moments: (moment, moment + 1), at: (at, at), delivery }
    }

    fn check_joined(reads: &[ChangelogRead]) -> String {
        check(reads).join("\n")
    }

    #[test]
    fn valid_reads_pass_and_gap_is_detected() {
        let first =
            read(1, 0, Delivery::Changes(vec![change(1, ChangeKind::Insert, 5), change(2, ChangeKind::Modify, 6)]));
        let gone = read(1, 2, Delivery::Changes(vec![change(3, ChangeKind::Expire, 6)]));
        let later = read(1, 4, Delivery::Changes(vec![change(9, ChangeKind::Insert, 9)]));
        let resync = read(1, 3, Delivery::Resync(9));
        let resync = ChangelogRead { moments: (30, 31), ..resync };
        let later = ChangelogRead { moments: (40, 41), ..later };
        assert_eq!(check_joined(&[first.clone(), gone.clone(), resync.clone(), later.clone()]), "");
        assert!(check_joined(&[first.clone(), gone, later]).contains("a gap: reader 1 was handed seq 9 after 3"));
        assert_eq!(count(&[first, resync]), (2, 1));
    }

    /// If a delivered change is lost in a power failure, its seq is reused for another change.
    #[test]
    fn delivered_then_lost_change_is_detected() {
        let first = read(1, 0, Delivery::Changes(vec![change(1, ChangeKind::Insert, 5)]));
        let other = read(2, 2, Delivery::Changes(vec![change(1, ChangeKind::Insert, 7)]));
        assert!(check_joined(&[first, other]).contains("two changes have seq 1"));
    }
}
