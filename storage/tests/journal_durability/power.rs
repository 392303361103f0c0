//! Power-loss tests: the power fails at any operation, and any subset of unsynced sectors survives.

use crate::model::{Model, Op, ops, snapshot, tiny};
use bytes::Bytes;
use kvorum_api::GroupId;
use kvorum_storage::StorageError;
use kvorum_storage::journal::{
    BatchNumber, Completion, Journal, LogRecord, MemDisk, MemJournal, MetaRecord, Step, UnsyncedChange,
};
use proptest::prelude::*;

/// The actions and faults of one boot of a journal.
#[derive(Clone, Debug)]
struct Boot {
    actions: Vec<Action>,
    /// Write operations until the power fails.
    operations: Option<u64>,
    /// The same for each interrupted recovery before this boot.
    starts: Vec<u64>,
    survivors: Survivors,
}

#[derive(Clone, Debug)]
enum Action {
    Submit(Op),
    Step,
}

#[derive(Clone, Debug)]
enum Survivors {
    All,
    Nothing,
    Some(u64),
}

impl Survivors {
    fn lose_power(&self, disk: &MemDisk) {
        match self {
            Survivors::All => disk.lose_power(|_| true),
            Survivors::Nothing => disk.lose_power(|_| false),
            Survivors::Some(seed) => {
                let mut state = *seed | 1;
                disk.lose_power(|_| {
                    state ^= state << 13;
                    state ^= state >> 7;
                    state ^= state << 17;
                    state & 1 == 0
                });
            }
        }
    }
}

fn survivors() -> impl Strategy<Value = Survivors> {
    prop_oneof![
        1 => Just(Survivors::All),
        1 => Just(Survivors::Nothing),
        4 => any::<u64>().prop_map(Survivors::Some),
    ]
}

fn boot() -> impl Strategy<Value = Boot> {
    let action = prop_oneof![2 => ops().prop_map(Action::Submit), 3 => Just(Action::Step)];
    let actions = proptest::collection::vec(action, 1..120);
    let starts = proptest::collection::vec(0..40u64, 0..3);
    (actions, proptest::option::of(0..200u64), starts, survivors())
        .prop_map(|(actions, operations, starts, survivors)| Boot { actions, operations, starts, survivors })
}

/// Cuts the power during recovery. The next recovery must accept what each attempt leaves.
fn interrupted_starts(disk: &MemDisk, boot: &Boot) {
    for operations in &boot.starts {
        disk.fail_after_operations(*operations);
        if let Err(error) = MemJournal::open_stepped(disk.clone(), tiny()) {
            assert!(!matches!(error, StorageError::Corrupt { .. }), "power loss was reported as corruption: {error}");
        }
        boot.survivors.lose_power(disk);
    }
}

fn run_boots(boots: &[Boot]) {
    let disk = MemDisk::new();
    let mut model = Model::new();
    let mut synced = BatchNumber(0);
    for boot in boots {
        interrupted_starts(&disk, boot);
        let journal = MemJournal::open_stepped(disk.clone(), tiny()).expect("recovery succeeds after a power loss");
        let found = snapshot(&*journal);
        assert!(
            model.matching(&found).is_some(),
            "recovery lost a durable record or found an unwritten one: {found:?}"
        );
        model.resume(found);
        assert!(journal.status().last_synced >= synced, "batch numbers never go back");
        if let Some(operations) = boot.operations {
            disk.fail_after_operations(operations);
        }
        for action in &boot.actions {
            match action {
                Action::Step => drop(journal.step()),
                Action::Submit(op) => match model.submit(&*journal, op) {
                    Ok(()) => {}
                    Err(StorageError::Poisoned(_) | StorageError::DiskFull(_)) if boot.operations.is_some() => break,
                    Err(error) => panic!("refused without a reason: {error}"),
                },
            }
        }
        synced = journal.status().last_synced;
        boot.survivors.lose_power(&disk);
        assert_eq!(journal.step(), Step::Idle, "a dead journal does nothing");
    }
    let journal = MemJournal::open(disk, tiny()).expect("recovery succeeds after a power loss");
    assert!(model.matching(&snapshot(&*journal)).is_some());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    /// Recovery truncates only unreported records, copies and recycled segments resurrect nothing, and a power loss is
    /// never taken for corruption.
    #[test]
    fn power_loss_keeps_durable_records_and_recovery_succeeds(boots in proptest::collection::vec(boot(), 1..5)) {
        run_boots(&boots);
    }
}

/// Tries every crash point of one fixed workload, so that recovery and recycling are always interrupted.
#[test]
fn power_may_fail_at_every_single_operation() {
    let append = |group| Action::Submit(Op::Append { group, count: 2, bytes: 100 });
    let purge = |group, ahead| Action::Submit(Op::Purge { group, ahead });
    let round = [append(1), Action::Submit(Op::Vote { group: 2 }), Action::Step, Action::Step, append(3), Action::Step];
    let mut actions = vec![append(2)];
    for _ in 0..12 {
        actions.extend(round.clone());
        actions.extend([purge(1, 2), Action::Step, purge(3, 2), Action::Step, Action::Step]);
    }
    for operations in 0..160 {
        for survivors in [Survivors::All, Survivors::Nothing, Survivors::Some(operations * 7919)] {
            let quiet = |operations, starts: &[u64]| Boot {
                actions: actions.clone(),
                operations,
                starts: starts.to_vec(),
                survivors: survivors.clone(),
            };
            run_boots(&[quiet(Some(operations), &[]), quiet(None, &[operations % 30])]);
        }
    }
}

/// A batch's header survives, but its records revert to the recycled file's old contents: records of the same shape at
/// the same offset, distinguished only by the epoch in their checksums.
#[test]
fn a_torn_batch_in_a_recycled_segment_never_shows_the_old_record() {
    const GROUP: GroupId = GroupId(1);
    // Fills the rest of the first sector, so that the entry starts in the second.
    let vote = || MetaRecord::Vote(Bytes::from(vec![7; 383]));
    let entry = |index| LogRecord { index, term: 1, payload: Bytes::from(vec![index as u8; 1000]) };
    for kept in 0..16u64 {
        let disk = MemDisk::new();
        let journal = MemJournal::open_stepped(disk.clone(), tiny()).unwrap();
        for index in 1..=12 {
            journal.append_meta(GROUP, vote(), Completion::None).unwrap();
            journal.append(GROUP, vec![entry(index)], Completion::None).unwrap();
            journal
                .append_meta(GROUP, MetaRecord::Purged { index: index - 1, log_id: Bytes::new() }, Completion::None)
                .unwrap();
            if index < 12 {
                journal.run();
            }
        }
        assert_eq!(journal.step(), Step::Written);
        disk.lose_power(|unsynced| match unsynced {
            UnsyncedChange::Sector { sector, .. } => kept >> sector & 1 == 1,
            UnsyncedChange::Name { .. } => true,
        });
        let journal = MemJournal::open(disk, tiny()).unwrap();
        let found = journal.entries(GROUP, 0..99, usize::MAX).unwrap();
        assert!(found == [entry(11)] || found == [entry(11), entry(12)] || found == [entry(12)], "kept {kept:04b}");
    }
}
