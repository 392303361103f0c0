//! CP suite cases for what keeps and cuts a shard's history: holds, settings, the byte limit and wrong clocks.

use super::{
    Case, Fixture,
    fixture::{TestReplica, put, put_ttl, settings},
    history::{HOUR_MS, keeping, last, pass, read, sweep},
    transactions::run,
};
use crate::{
    command::{Command, Settings},
    history::{
        FloorCause, HOLDS_MAX, HOLDS_PER_OWNER_MAX, HistoryCommand, HistoryGrant, HistoryRefusal, HistorySettings,
        HoldName,
    },
    txn::TxnOutcome,
};
use kvorum_api::Stamp;

pub(super) const CASES: &[Case] = &[
    ("named_hold_records_until_it_is_released", named_hold_records_until_it_is_released),
    ("hold_ends_unless_it_is_renewed", hold_ends_unless_it_is_renewed),
    ("only_named_holds_are_limited", only_named_holds_are_limited),
    ("lowered_history_spares_what_is_held", lowered_history_spares_what_is_held),
    ("outdated_settings_cut_no_history", outdated_settings_cut_no_history),
    ("byte_limit_cuts_history_and_no_write", byte_limit_cuts_history_and_no_write),
    ("reset_ends_every_moment", reset_ends_every_moment),
    ("wrong_clock_leads_to_refusals", wrong_clock_leads_to_refusals),
    ("expired_key_stays_expired_under_a_slower_leader", expired_key_stays_expired_under_a_slower_leader),
];

fn command(replica: &mut TestReplica<'_>, command: HistoryCommand) -> Result<HistoryGrant, HistoryRefusal> {
    let TxnOutcome::History(result) = run(replica, Command::History(command)) else { panic!("another outcome") };
    result
}

fn named(id: u64, owner: Option<&str>) -> HistoryCommand {
    let name = HoldName { id, owner: owner.map(Into::into), keyspaces: Vec::new() };
    HistoryCommand::Keep { at: None, keep_ms: 60_000, name: Some(name) }
}

fn transient(at: Option<Stamp>) -> HistoryCommand {
    HistoryCommand::Keep { at, keep_ms: 30_000, name: None }
}

fn release(hold: u64, owner: Option<&str>) -> HistoryCommand {
    HistoryCommand::Release { hold, owner: owner.map(Into::into) }
}

fn named_hold_records_until_it_is_released(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put("a", "1")]);
    let own = command(&mut replica, named(7, Some("al"))).unwrap().stamp;
    replica.write_ok(vec![put("a", "2")]);
    // Another shard of the snapshot is ahead.
    let stamp = Stamp::from_ms(own.ms() + 300);
    for _ in 0..2 {
        command(&mut replica, HistoryCommand::AtLeast { stamp, hold: Some(7) }).unwrap();
        replica.write_ok(vec![put("a", "3")]);
        assert_eq!(command(&mut replica, named(7, Some("al"))).unwrap().held, stamp);
    }
    replica.engine.flush().unwrap();
    replica.lose_power();
    assert_eq!(read(&replica.shard, stamp, Some(7)).unwrap(), "a=2");
    assert_eq!(read(&replica.shard, stamp, Some(8)), Err(HistoryRefusal::NoHold));
    let history = replica.state().history.unwrap();
    assert_eq!(Vec::from_iter(history.named_holds().iter().map(|it| (it.stamp, it.is_confirmed))), [(stamp, true)]);

    assert_eq!(command(&mut replica, release(7, Some("bo"))), Err(HistoryRefusal::NoHold));
    command(&mut replica, release(7, Some("al"))).unwrap();
    assert_eq!(command(&mut replica, release(7, None)), Err(HistoryRefusal::NoHold));
    assert_eq!((replica.state().history, sweep(&replica)), (None, 0));
    command(&mut replica, named(7, Some("al"))).unwrap();
    let revived = command(&mut replica, HistoryCommand::AtLeast { stamp, hold: Some(7) });
    assert_eq!(revived, Err(HistoryRefusal::NoHold), "delayed copies do not revive it");
    assert_eq!(read(&replica.shard, stamp, Some(7)), Err(HistoryRefusal::NoHold));
}

fn hold_ends_unless_it_is_renewed(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let renew = HistoryCommand::Renew { hold: 7, owner: None, keep_ms: u64::MAX };
    let grant = command(&mut replica, named(7, None)).unwrap();
    assert_eq!(replica.state().next_due_ms(), Some(grant.expires_ms));
    replica.write_ok(vec![put("a", "1")]);
    pass(&mut replica, 59_999);
    assert_eq!(command(&mut replica, renew.clone()).unwrap().expires_ms, replica.time_ms + HOUR_MS);
    pass(&mut replica, HOUR_MS - 1);
    assert_eq!(read(&replica.shard, grant.stamp, Some(7)).unwrap(), "");
    replica.time_ms += 1;
    assert_eq!(command(&mut replica, renew), Err(HistoryRefusal::NoHold));
    assert_eq!(command(&mut replica, transient(Some(grant.stamp))), Err(HistoryRefusal::NotRecorded));
    assert_eq!((replica.state().next_due_ms(), sweep(&replica)), (None, 0));
}

fn only_named_holds_are_limited(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    for id in 0..u64::from(HOLDS_PER_OWNER_MAX) {
        command(&mut replica, named(id, Some("al"))).unwrap();
    }
    assert_eq!(command(&mut replica, named(999, Some("al"))), Err(HistoryRefusal::TooManyHoldsOfOwner));
    for id in HOLDS_PER_OWNER_MAX..HOLDS_MAX {
        command(&mut replica, named(id.into(), None)).unwrap();
    }
    assert_eq!(command(&mut replica, named(999, Some("bo"))), Err(HistoryRefusal::TooManyHolds));
    command(&mut replica, named(1, Some("al"))).expect("a repeated command adds none");
    command(&mut replica, transient(None)).unwrap();
    command(&mut replica, release(1, None)).unwrap();
    command(&mut replica, named(999, Some("al"))).unwrap();
}

fn lowered_history_spares_what_is_held(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, keeping(HOUR_MS));
    let mut stamps = Vec::new();
    for value in ["0", "1", "2"] {
        replica.write_ok(vec![put("a", value)]);
        stamps.push(last(&replica));
        replica.time_ms += 600_000;
    }
    command(&mut replica, transient(Some(stamps[1]))).unwrap();
    for lowered in [keeping(1_000), settings()] {
        replica.apply(vec![Command::Configure(lowered)]);
        assert_eq!(sweep(&replica), 3, "one undo row, its index and the holds");
        let below = HistoryRefusal::BelowFloor { floor: stamps[1], cause: FloorCause::Age };
        assert_eq!(read(&replica.shard, stamps[0], None), Err(below));
        assert_eq!(command(&mut replica, transient(Some(stamps[0]))), Err(below));
        assert_eq!(read(&replica.shard, stamps[1], None).unwrap(), "a=1");
    }
    pass(&mut replica, 35_000);
    let unrecorded = last(&replica);
    replica.apply(vec![Command::Configure(keeping(HOUR_MS))]);
    assert!(matches!(read(&replica.shard, unrecorded, None), Err(HistoryRefusal::BelowFloor { .. })));
    assert_eq!(sweep(&replica), 0);
}

fn outdated_settings_cut_no_history(fixture: &mut dyn Fixture) {
    let history = HistorySettings { keep_ms: HOUR_MS, bytes_max: 0, changed_ms: 5 };
    let mut replica = TestReplica::with_settings(fixture, Settings { history, ..settings() });
    replica.write_ok(vec![put("a", "1")]);
    let stamp = last(&replica);
    replica.apply(vec![Command::Configure(settings())]);
    replica.time_ms += HOUR_MS + 1_000;
    replica.write_ok(vec![put("a", "2")]);
    assert_eq!(read(&replica.shard, stamp, None).unwrap(), "a=1", "the floor lags a little behind the duration");
}

fn byte_limit_cuts_history_and_no_write(fixture: &mut dyn Fixture) {
    let history = HistorySettings { bytes_max: 10_000, ..HistorySettings::default() };
    let mut replica = TestReplica::with_settings(fixture, Settings { history, ..settings() });
    let stamp = command(&mut replica, named(7, None)).unwrap().stamp;
    for _ in 0..40 {
        replica.write_ok(vec![put("a", &"v".repeat(900))]);
        assert!(replica.state().history.unwrap().bytes() <= 10_000);
    }
    let floor = replica.state().history.unwrap().floor();
    let cut = HistoryRefusal::BelowFloor { floor, cause: FloorCause::Bytes };
    assert_eq!(read(&replica.shard, stamp, Some(7)), Err(cut));
    assert_eq!(command(&mut replica, HistoryCommand::Renew { hold: 7, owner: None, keep_ms: 1 }), Err(cut));
    assert_eq!(read(&replica.shard, floor, None).unwrap().len(), 902);
    assert_eq!(sweep(&replica), 2 * 10 + 1, "ten undo rows with their index, and the holds");
}

fn reset_ends_every_moment(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, keeping(HOUR_MS));
    let stamp = command(&mut replica, named(7, None)).unwrap().stamp;
    replica.write_ok(vec![put("a", "1")]);
    replica.time_ms += 5_000;
    let floor = command(&mut replica, HistoryCommand::Reset).unwrap().stamp;
    assert_eq!(floor.ms(), replica.time_ms);
    assert_eq!(read(&replica.shard, stamp, Some(7)), Err(HistoryRefusal::NoHold));
    let lost = read(&replica.shard, Stamp(floor.0 - 1), None);
    assert_eq!(lost, Err(HistoryRefusal::BelowFloor { floor, cause: FloorCause::Recovery }));
    assert_eq!((read(&replica.shard, floor, None).unwrap().as_str(), sweep(&replica)), ("a=1", 0));
}

fn wrong_clock_leads_to_refusals(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, keeping(24 * HOUR_MS));
    replica.write_ok(vec![put("a", "1")]);
    let before = last(&replica);
    for future in [transient(Some(Stamp(u64::MAX))), HistoryCommand::AtLeast { stamp: Stamp(u64::MAX), hold: None }] {
        assert_eq!(command(&mut replica, future), Err(HistoryRefusal::Future));
    }
    let until_ms = replica.time_ms + HOUR_MS;
    let from_ms = replica.time_ms + 1_000;
    for (time_ms, value) in [(until_ms, "2"), (from_ms, "3")] {
        replica.time_ms = time_ms;
        replica.write_ok(vec![put("a", value)]);
    }
    command(&mut replica, transient(Some(before))).expect("an earlier hold excuses no later time");
    let misleading = Stamp::from_ms(from_ms + 1_000);
    let refusal = HistoryRefusal::ClockError { from_ms, until_ms };
    assert_eq!(read(&replica.shard, misleading, None), Err(refusal), "it would miss the earlier write of 3");
    assert_eq!(command(&mut replica, transient(Some(misleading))), Err(refusal));
    assert_eq!(read(&replica.shard, before, None).unwrap(), "a=1");
    replica.time_ms = until_ms + 1;
    replica.write_ok(vec![put("a", "4")]);
    assert_eq!(read(&replica.shard, last(&replica), None).unwrap(), "a=4");
}

fn expired_key_stays_expired_under_a_slower_leader(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, keeping(HOUR_MS));
    replica.write_ok(vec![put_ttl("a", "1", 100)]);
    let now_ms = replica.time_ms;
    for time_ms in [now_ms + 200, now_ms] {
        replica.time_ms = time_ms;
        replica.apply(Vec::new());
    }
    replica.write_ok(vec![put("b", "written while a is absent")]);
    assert_eq!(read(&replica.shard, last(&replica), None).unwrap(), "b=written while a is absent");
    for time_ms in [now_ms + HOUR_MS, now_ms] {
        replica.time_ms = time_ms;
        replica.apply(Vec::new());
    }
    let grant = command(&mut replica, transient(None)).unwrap();
    assert_eq!(grant.stamp.ms(), now_ms + HOUR_MS, "the caller sees that it is in the future");
    assert!(last(&replica).ms() < now_ms + 1_000, "versions do not follow a wrong logged time");
}
