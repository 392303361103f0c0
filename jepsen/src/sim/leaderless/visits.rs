//! Visits: what guests asked of the keyspace without leaders, what they were told, and what must be true of it.
//!
//! ```text
//!   held by so many, then asked of so many: more than there are, so they share one replica ─▶ no older than that
//!   seen or written by a session, then asked by it ─▶ no older than that
//!   acknowledged or shown ─▶ there at the end, or a newer one
//! ```
//!
//! Where replicas change, numbers of replicas say nothing across a change: there an acknowledgement and a level are
//! what was asked for, a quorum and a quorum share a replica, and what only some had may go with a node that was given
//! up.
//!
//! **Invariant.** Pure: visits in, sentences out. No sentence, no violation.
//!
//! **Deliberately absent.** What replicas hold and cover (`dots`).

use bytes::Bytes;
use kvorum_api::{ReadLevel, Stamp, Version, WriteAck};
use std::{collections::BTreeMap, fmt, time::Duration};

/// What a guest asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Asked {
    /// Set the key to a value that nobody else writes.
    Put(Bytes, WriteAck),
    /// Delete it.
    Delete(WriteAck),
    /// A read.
    Read(ReadLevel),
}

/// What it was told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Told {
    /// The write has this version, and so many replicas have it.
    Written(Version, usize),
    /// The read found this.
    Found(Option<(Version, Bytes)>),
    /// Refused, with proof that nothing happened.
    Nothing,
    /// It may have happened.
    Unknown,
}

/// What is known of the replicas while there were visits.
#[derive(Clone, Copy, Debug)]
pub struct Replicas {
    /// How many there are.
    pub count: usize,
    /// Whether any of them came or went.
    pub have_changed: bool,
    /// Whether one was replaced although its node did not answer.
    pub were_given_up: bool,
    /// Whether they are in several zones.
    pub has_zones: bool,
    /// Deletes below it may be forgotten.
    pub floor: Stamp,
}

/// One request of one guest. Moments are counted, not timed: two events never share one.
#[derive(Clone, Debug)]
pub struct Visit {
    /// Whose.
    pub guest: u64,
    /// The key.
    pub name: Bytes,
    /// What was asked.
    pub asked: Asked,
    /// When it was sent, and when the answer came.
    pub moments: (u64, u64),
    /// The same, as times since the clients began.
    pub times: (Duration, Duration),
    /// What was told.
    pub told: Told,
    /// The newest version of the key that the session had seen or written before.
    pub floor: Option<Version>,
}

impl fmt::Display for Visit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Visit { guest, name, asked, moments: (began, ended), told, .. } = self;
        write!(f, "guest {guest} [{began}..{ended}] {} {asked:?} ─▶ {told:?}", String::from_utf8_lossy(name))
    }
}

impl Visit {
    /// The newest version that it proves to have existed when it completed.
    #[must_use]
    pub fn proves(&self) -> Option<Version> {
        match &self.told {
            Told::Written(version, _) => Some(*version),
            Told::Found(found) => found.as_ref().map(|(version, _)| *version),
            Told::Nothing | Told::Unknown => None,
        }
    }

    /// How many replicas had what it proves when it completed, at least.
    fn held_by(&self, replicas: Replicas) -> usize {
        let ack = match &self.asked {
            Asked::Put(_, ack) | Asked::Delete(ack) => *ack,
            Asked::Read(_) => return self.asks(replicas),
        };
        match &self.told {
            Told::Written(_, durable) if !replicas.have_changed => *durable,
            Told::Written(..) if ack == WriteAck::LocalQuorum && replicas.has_zones => 1,
            Told::Written(..) => ack.needs(replicas.count),
            Told::Found(_) | Told::Nothing | Told::Unknown => 0,
        }
    }

    /// Of how many replicas a read has the newest entry. One that is asked alone may be none any more, and not know it.
    fn asks(&self, replicas: Replicas) -> usize {
        match self.asked {
            Asked::Read(ReadLevel::Quorum) => replicas.count / 2 + 1,
            Asked::Read(ReadLevel::All | ReadLevel::Bounded(_)) => replicas.count,
            Asked::Read(_) => usize::from(!replicas.have_changed),
            Asked::Put(..) | Asked::Delete(_) => 0,
        }
    }

    /// The value that was written, or found.
    fn value(&self) -> Option<&Bytes> {
        match (&self.asked, &self.told) {
            (Asked::Put(value, _), _) | (_, Told::Found(Some((_, value)))) => Some(value),
            _ => None,
        }
    }

    /// Whether it may be the delete that hides a version.
    fn may_hide(&self, version: Version) -> bool {
        let may_be_newer = match self.told {
            Told::Written(deleted, _) => deleted >= version,
            Told::Unknown => true,
            Told::Found(_) | Told::Nothing => false,
        };
        matches!(self.asked, Asked::Delete(_)) && may_be_newer
    }
}

/// What cannot be true of an honest store with so many replicas. `held`: what all of them hold at the end, tombstones
/// included.
#[must_use]
pub fn violations(visits: &[Visit], replicas: Replicas, held: &BTreeMap<Bytes, Version>) -> Vec<String> {
    let mut names: BTreeMap<&Bytes, Vec<&Visit>> = BTreeMap::new();
    for visit in visits {
        names.entry(&visit.name).or_default().push(visit);
    }
    let mut found = Vec::new();
    versions_are_writes(visits, &mut found);
    for (name, visits) in names {
        let end = held.get(name).copied();
        let is_kept = |visit: &&&Visit| !replicas.were_given_up || visit.held_by(replicas) > replicas.count / 2;
        let is_forgotten = |visit: &&&Visit| {
            let hides = |version: Version| visits.iter().any(|other| other.may_hide(version));
            end.is_none() && visit.proves().is_some_and(|version| version.stamp <= replicas.floor && hides(version))
        };
        let missing = visits.iter().filter(is_kept).filter(|visit| visit.proves() > end && !is_forgotten(visit));
        found.extend(missing.map(|visit| format!("acknowledged or shown, and missing at the end ({end:?}): {visit}")));
        for visit in &visits {
            sessions_go_on(visit, &visits, &mut found);
            levels_keep_their_word(visit, &visits, replicas, &mut found);
        }
    }
    found
}

/// A version is one write of one key, and what was refused is nowhere.
fn versions_are_writes(visits: &[Visit], found: &mut Vec<String>) {
    let mut writes: BTreeMap<Version, (&Bytes, Option<&Bytes>)> = BTreeMap::new();
    let refused = |visit: &&Visit| visit.told == Told::Nothing;
    let refused: Vec<&Bytes> = visits.iter().filter(refused).filter_map(Visit::value).collect();
    for visit in visits {
        let (Some(version), value) = (visit.proves(), visit.value()) else { continue };
        let known = *writes.entry(version).or_insert((&visit.name, value));
        if known != (&visit.name, value) {
            found.push(format!("version {version:?} is {known:?}, too: {visit}"));
        }
        if value.is_some_and(|value| refused.contains(&value)) {
            found.push(format!("refused with proof, and there: {visit}"));
        }
    }
}

/// Whether a read shows this version of the key or a newer one; a key that is gone may have been deleted since.
fn shows(read: &Visit, version: Version, visits: &[&Visit]) -> bool {
    match &read.told {
        Told::Found(Some((found, _))) => *found >= version,
        Told::Found(None) => visits.iter().any(|other| other.moments.0 < read.moments.1 && other.may_hide(version)),
        Told::Written(..) | Told::Nothing | Told::Unknown => true,
    }
}

/// A session reads nothing older than what it saw or wrote, and what it writes wins over that.
fn sessions_go_on(visit: &Visit, visits: &[&Visit], found: &mut Vec<String>) {
    let Some(floor) = visit.floor else { return };
    if visit.asked == Asked::Read(ReadLevel::Session) && !shows(visit, floor, visits) {
        found.push(format!("a session that had seen {floor:?} went back: {visit}"));
    }
    if matches!(visit.told, Told::Written(version, _) if version <= floor) {
        found.push(format!("a session had seen {floor:?}, and its write loses to that: {visit}"));
    }
}

/// Whoever asks enough replicas finds what enough of them had.
fn levels_keep_their_word(read: &Visit, visits: &[&Visit], replicas: Replicas, found: &mut Vec<String>) {
    if !matches!(read.told, Told::Found(_)) {
        return;
    }
    let is_asked = |earlier: &&&Visit| {
        let (held_by, asks) = (earlier.held_by(replicas), read.asks(replicas));
        let is_kept = !replicas.were_given_up || held_by > replicas.count / 2;
        earlier.moments.1 < read.moments.0 && is_kept && held_by + asks > replicas.count
    };
    let newest = visits.iter().filter(is_asked).max_by_key(|earlier| earlier.proves());
    let Some((newest, version)) = newest.and_then(|newest| Some((newest, newest.proves()?))) else { return };
    if !shows(read, version, visits) {
        found.push(format!("went back: {read} began after {newest} had completed"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::Actor;

    fn version(stamp: u64) -> Version {
        Version { stamp: Stamp(stamp), actor: Actor::default() }
    }

    fn visit(began: u64, asked: Asked, told: Told) -> Visit {
        Visit {
            guest: 1,
            name: "k".into(),
            asked,
            moments: (began, began + 1),
            times: Default::default(),
            told,
            floor: None,
        }
    }

    fn put(began: u64, value: &'static str, stamp: u64, durable: usize) -> Visit {
        visit(began, Asked::Put(value.into(), WriteAck::One), Told::Written(version(stamp), durable))
    }

    fn read(began: u64, level: ReadLevel, found: Option<(u64, &'static str)>) -> Visit {
        let found = found.map(|(stamp, value)| (version(stamp), value.into()));
        visit(began, Asked::Read(level), Told::Found(found))
    }

    const STAY: Replicas =
        Replicas { count: 3, have_changed: false, were_given_up: false, has_zones: false, floor: Stamp(0) };

    fn judge(visits: &[Visit], end: u64) -> String {
        judge_with(STAY, visits, end)
    }

    fn judge_with(replicas: Replicas, visits: &[Visit], end: u64) -> String {
        violations(visits, replicas, &BTreeMap::from([("k".into(), version(end))])).join("\n")
    }

    #[test]
    fn only_deletes_below_the_floor_are_forgotten() {
        let judge = |deletes, floor| {
            let delete = visit(3, Asked::Delete(WriteAck::One), Told::Written(version(6), 1));
            let visits = [put(1, "a", 5, 1)].into_iter().chain([delete].into_iter().filter(|_| deletes));
            violations(&visits.collect::<Vec<_>>(), Replicas { floor: Stamp(floor), ..STAY }, &BTreeMap::new()).len()
        };
        assert_eq!([judge(true, 6), judge(false, 6), judge(true, 4)], [0, 1, 2]);
    }

    #[test]
    fn what_only_one_had_may_go_with_a_node_that_was_given_up() {
        let given_up = Replicas { have_changed: true, were_given_up: true, ..STAY };
        let at = |ack, durable| visit(1, Asked::Put("a".into(), ack), Told::Written(version(5), durable));
        assert_eq!(judge_with(given_up, &[at(WriteAck::One, 2)], 4), "");
        assert!(judge_with(given_up, &[at(WriteAck::Quorum, 2)], 4).contains("missing at the end"));
        let moved = Replicas { have_changed: true, ..STAY };
        assert!(judge_with(moved, &[at(WriteAck::One, 1)], 4).contains("missing at the end"));
        let seen = [at(WriteAck::One, 3), read(5, ReadLevel::One, None)];
        assert_eq!(judge_with(moved, &seen, 5), "", "three had it, and the one asked may be new");
        let seen = [at(WriteAck::Quorum, 2), read(5, ReadLevel::Quorum, None)];
        assert!(judge_with(moved, &seen, 5).contains("went back"));
    }

    #[test]
    fn what_is_lost_or_shared_is_found() {
        assert_eq!(judge(&[put(1, "a", 5, 1)], 5), "");
        assert!(judge(&[put(1, "a", 5, 1)], 4).contains("missing at the end"));
        assert!(judge(&[put(1, "a", 5, 1), put(3, "b", 5, 1)], 5).contains("is (b\"k\", Some(b\"a\")), too"));
        let refused = visit(1, Asked::Put("a".into(), WriteAck::One), Told::Nothing);
        assert!(judge(&[refused, read(3, ReadLevel::One, Some((5, "a")))], 5).contains("refused with proof"));
    }

    #[test]
    fn levels_promise_what_they_share() {
        for (durable, level, must_see) in [
            (1, ReadLevel::Quorum, false),
            (2, ReadLevel::Quorum, true),
            (1, ReadLevel::All, true),
            (2, ReadLevel::One, false),
            (3, ReadLevel::One, true),
        ] {
            let visits = [put(1, "a", 5, 1), put(3, "b", 6, durable), read(5, level, Some((5, "a")))];
            assert_eq!(judge(&visits, 6).contains("went back"), must_see, "{durable} and {level}");
            let visits = [put(1, "b", 6, durable), read(5, level, None)];
            assert_eq!(judge(&visits, 6).contains("went back"), must_see, "{durable} and {level}, nothing there");
        }
        let seen = [put(1, "a", 5, 1), read(3, ReadLevel::Quorum, Some((5, "a"))), read(5, ReadLevel::Quorum, None)];
        assert!(judge(&seen, 5).contains("went back"), "a quorum holds what a quorum was told");
    }

    #[test]
    fn a_delete_may_hide_what_is_older() {
        let delete = |told| visit(2, Asked::Delete(WriteAck::One), told);
        let judged = |told| judge(&[put(1, "a", 5, 3), delete(told), read(5, ReadLevel::One, None)], 9);
        assert_eq!(judged(Told::Written(version(6), 1)), "");
        assert_eq!(judged(Told::Unknown), "");
        assert!(judged(Told::Written(version(4), 1)).contains("went back"));
        assert!(judged(Told::Nothing).contains("went back"));
    }

    #[test]
    fn a_session_never_goes_back() {
        let seen = |visit: Visit| Visit { floor: Some(version(5)), ..visit };
        assert!(judge(&[seen(read(1, ReadLevel::Session, Some((4, "a"))))], 5).contains("went back"));
        assert_eq!(judge(&[seen(read(1, ReadLevel::One, Some((4, "a"))))], 5), "");
        assert_eq!(judge(&[seen(read(1, ReadLevel::Session, Some((5, "a"))))], 5), "");
        assert!(judge(&[seen(put(1, "b", 4, 1))], 5).contains("loses to that"));
    }
}
