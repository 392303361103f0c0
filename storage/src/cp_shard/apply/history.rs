//! Applies history commands: barriers, and the holds of snapshots.
//!
//! **Invariant.** A refused command changes nothing. One that succeeds leaves the shard's last version at or above the
//! stamp that it holds, so that no later write falls into that moment.

use crate::{
    command::Proposal,
    cp_shard::ShardState,
    history::{
        CLOCK_ERROR_MS_MIN, FloorCause, History, HistoryCommand, HistoryGrant, HistoryRefusal, HoldName, Moment,
        NamedHold, STAMP_AHEAD_MS_MAX, holds::deadline_ms,
    },
};
use kvorum_api::{Stamp, Version};
use std::sync::Arc;

/// Applies one command to the replicated state.
pub(super) fn apply(
    state: &mut ShardState,
    proposal: &Proposal,
    command: &HistoryCommand,
) -> Result<HistoryGrant, HistoryRefusal> {
    match command {
        HistoryCommand::Keep { at, keep_ms, name } => keep(state, proposal, *at, *keep_ms, name.as_ref()),
        HistoryCommand::AtLeast { stamp, hold } => at_least(state, proposal, Moment { stamp: *stamp, hold: *hold }),
        HistoryCommand::Renew { hold, owner, keep_ms } => {
            let history = state.history.as_mut().ok_or(HistoryRefusal::NoHold)?;
            let at = history.holds.find(*hold, owner.as_deref())?;
            history.check(Moment { stamp: history.holds.named[at].stamp, hold: Some(*hold) })?;
            let hold = &mut Arc::make_mut(&mut history.holds).named[at];
            hold.expires_ms = hold.expires_ms.max(deadline_ms(state.logged_time_ms, *keep_ms));
            Ok(grant_of(hold))
        }
        HistoryCommand::Release { hold, owner } => {
            let history = state.history.as_mut().ok_or(HistoryRefusal::NoHold)?;
            let at = history.holds.find(*hold, owner.as_deref())?;
            Ok(grant_of(&Arc::make_mut(&mut history.holds).named.remove(at)))
        }
        HistoryCommand::Reset => {
            if let Some(history) = &mut state.history {
                history.holds = Arc::default();
            }
            discard(state, proposal, FloorCause::Recovery);
            Ok(grant_without_hold(state))
        }
        HistoryCommand::EndTransient => {
            if let Some(history) = &mut state.history {
                Arc::make_mut(&mut history.holds).transient.clear();
            }
            state.advance_history();
            Ok(grant_without_hold(state))
        }
    }
}

/// Prepares a shard that records for the commands of an entry, so that none renews a hold that is due.
pub(super) fn begin_entry(state: &mut ShardState, proposal: &Proposal) {
    if state.logged_time_ms > proposal.stamp.ms() {
        raise_version(state, proposal, Stamp::default());
    }
    state.advance_history();
}

/// Assigns a version that no write has, and returns its stamp.
pub(super) fn next_stamp(state: &mut ShardState, proposal: &Proposal) -> Stamp {
    raise_version(state, proposal, state.last_version.stamp.next());
    state.last_version.stamp
}

/// Starts recording history, unless the shard already does. The floor is a new stamp and not the last version: rows may
/// have expired since that version, and a read at its stamp may have been answered in an earlier period of recording.
pub(super) fn start(state: &mut ShardState, proposal: &Proposal) {
    if state.history.is_none() {
        state.history = Some(History::starting_at(next_stamp(state, proposal)));
    }
}

/// Refuses all moments so far, after a change that has no undo rows.
pub(super) fn discard(state: &mut ShardState, proposal: &Proposal, cause: FloorCause) {
    if let Some(mut history) = state.history.take() {
        history.raise_floor(next_stamp(state, proposal), cause);
        state.history = Some(history);
    }
}

fn keep(
    state: &mut ShardState,
    proposal: &Proposal,
    at: Option<Stamp>,
    keep_ms: u64,
    name: Option<&HoldName>,
) -> Result<HistoryGrant, HistoryRefusal> {
    if let (Some(history), Some(name)) = (&state.history, name) {
        history.holds.admit(name)?;
    }
    let stamp = match at {
        Some(stamp) => {
            refuse_future(state, stamp)?;
            state.check_kept(Moment { stamp, hold: None })?;
            raise_version(state, proposal, stamp);
            stamp
        }
        None => next_stamp(state, proposal),
    };
    let time_ms = state.logged_time_ms;
    let history = state.history.get_or_insert_with(|| History::starting_at(stamp));
    let holds = Arc::make_mut(&mut history.holds);
    let mut grant = match name {
        Some(name) => {
            let expires_ms = deadline_ms(time_ms, keep_ms);
            grant_of(holds.add_named(NamedHold { name: name.clone(), stamp, expires_ms, is_confirmed: at.is_some() }))
        }
        None => HistoryGrant { stamp, held: stamp, expires_ms: holds.add_transient(stamp, time_ms, keep_ms) },
    };
    if at.is_none() {
        // A read of the snapshot takes the snapshot's stamp as the current time. The stamp is therefore at least the
        // latest time in the log, or a key that has already expired would be visible again.
        grant.stamp = stamp.max(Stamp::from_ms(time_ms));
    }
    Ok(grant)
}

fn at_least(state: &mut ShardState, proposal: &Proposal, at: Moment) -> Result<HistoryGrant, HistoryRefusal> {
    refuse_future(state, at.stamp)?;
    let Some(id) = at.hold else {
        raise_version(state, proposal, at.stamp);
        return Ok(HistoryGrant { stamp: state.last_version.stamp, held: at.stamp, expires_ms: 0 });
    };
    let history = state.history.as_mut().ok_or(HistoryRefusal::NoHold)?;
    history.check(at)?;
    let index = history.holds.find(id, None)?;
    let hold = &mut Arc::make_mut(&mut history.holds).named[index];
    // The stamp of a confirmed hold is never moved, because that would end the snapshot that it keeps.
    if !hold.is_confirmed {
        hold.stamp = at.stamp;
        hold.is_confirmed = true;
    }
    let grant = grant_of(hold);
    raise_version(state, proposal, at.stamp);
    Ok(grant)
}

/// Refuses a stamp that is too far ahead of the logged time. Versions never fall, so one wrong stamp would spread to
/// every later write.
fn refuse_future(state: &ShardState, stamp: Stamp) -> Result<(), HistoryRefusal> {
    if stamp > state.last_version.stamp && stamp.ms().saturating_sub(state.logged_time_ms) > STAMP_AHEAD_MS_MAX {
        return Err(HistoryRefusal::Future);
    }
    Ok(())
}

/// Raises the last version to `stamp`, to the leader's clock, and to the logged time, so that what a later write finds
/// expired is expired at its stamp too. A logged time from a wrong clock is not followed.
fn raise_version(state: &mut ShardState, proposal: &Proposal, stamp: Stamp) {
    let mut stamp = stamp.max(proposal.stamp);
    if state.logged_time_ms.saturating_sub(proposal.time_ms) <= CLOCK_ERROR_MS_MIN {
        stamp = stamp.max(Stamp::from_ms(state.logged_time_ms));
    }
    if stamp > state.last_version.stamp {
        state.last_version = Version { stamp, actor: proposal.actor };
    }
}

fn grant_without_hold(state: &ShardState) -> HistoryGrant {
    HistoryGrant { stamp: state.last_version.stamp, held: state.last_version.stamp, expires_ms: 0 }
}

fn grant_of(hold: &NamedHold) -> HistoryGrant {
    HistoryGrant { stamp: hold.stamp, held: hold.stamp, expires_ms: hold.expires_ms }
}
