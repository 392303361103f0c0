//! Watches: in CP every change once and in order; in AP never an older version, and convergence.
//!
//! ```text
//!   watch "now" | "initial"                                   starts the watch of its session
//!   poll → {events: [[key, kind, version, value], …], confirmed}     confirmed: a progress mark ended it
//!   read → value                                              from the store, with no staleness
//! ```
//!
//! **Invariant.** After a confirmed poll, a watcher reflects every write and read that ended before the poll began.

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Report},
    writes::{Write, Writes, number, rank, unfit},
};
use crate::history::{History, Operation, Rank, Value};
use kvorum_api::Mode;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone)]
struct Event<'a> {
    poll: &'a Operation,
    key: &'a str,
    /// `insert`, `modify`, `remove`, or `initial` for a row of the snapshot.
    kind: &'a str,
    version: Rank,
    /// `None` also if the changelog did not keep it.
    value: Option<i64>,
}

impl<'a> Event<'a> {
    fn all_of(poll: &'a Operation) -> Option<Vec<Self>> {
        let event = |event: &'a Value| match event.as_list()? {
            [key, kind, version, value] => {
                let key = key.as_text()?;
                let kind = kind.as_text()?;
                Some(Event { poll, key, kind, version: rank(version)?, value: number(value)? })
            }
            _ => None,
        };
        poll.result.field("events")?.as_list()?.iter().map(event).collect()
    }

    fn is_present(&self) -> bool {
        self.kind != "remove"
    }
}

struct Watcher<'a> {
    mode: Mode,
    writes: &'a Writes<'a>,
    start: &'a Operation,
    /// Writes that begin after this moment cannot be part of a snapshot.
    streams_since_ns: Option<u64>,
    /// The last event of each key.
    newest: BTreeMap<&'a str, Event<'a>>,
    delivered: BTreeSet<(&'a str, Rank)>,
    /// The log position of the last event of each CP shard.
    positions: BTreeMap<&'a str, i64>,
    /// Operations that ended before this moment have been compared with the events.
    confirmed_ns: u64,
}

/// Judges the watchers of a history, by the guarantee of one mode.
pub fn check(mode: Mode, history: &History) -> Result<Report, InvalidHistory> {
    let writes = Writes::of(history)?;
    let mut watchers = BTreeMap::new();
    let mut findings = Vec::new();
    let mut acked: Vec<&Write<'_>> = writes.0.values().flatten().filter(|write| write.acked_ns.is_some()).collect();
    acked.sort_by_key(|write| write.acked_ns);
    let reads: Vec<&Operation> = history.operations.iter().filter(|it| it.is_ok() && it.name == "read").collect();
    let mut judged = 0;
    for operation in history.operations.iter().filter(|operation| operation.is_ok()) {
        if operation.name == "watch" {
            watchers.insert(&operation.session, Watcher::new(mode, &writes, operation));
        } else if operation.name == "poll" {
            let watcher = watchers.get_mut(&operation.session).ok_or_else(|| unfit(operation, "follows no watch"))?;
            let events = Event::all_of(operation).ok_or_else(|| unfit(operation, "has an unreadable result"))?;
            findings.extend(events.into_iter().filter_map(|event| watcher.deliver(event)));
            if operation.result.field("confirmed") == Some(&Value::Bool(true)) {
                judged += usize::from(!watcher.newest.is_empty());
                findings.extend(watcher.confirm(operation, &acked, &reads));
            }
        }
    }
    let name = if mode == Mode::Cp { "watch" } else { "ap-watch" };
    Ok(Report::new(name, Coverage::of(history, judged, "confirmed poll after an event"), findings, Vec::new()))
}

impl<'a> Watcher<'a> {
    fn new(mode: Mode, writes: &'a Writes<'a>, start: &'a Operation) -> Self {
        let streams_since_ns = start.ended_ns.filter(|_| start.argument.as_text() != Some("initial"));
        Watcher {
            mode,
            writes,
            start,
            streams_since_ns,
            newest: Default::default(),
            delivered: Default::default(),
            positions: Default::default(),
            confirmed_ns: 0,
        }
    }

    fn has_snapshot(&self) -> bool {
        self.start.argument.as_text() == Some("initial")
    }

    fn deliver(&mut self, event: Event<'a>) -> Option<Finding> {
        let before = self.newest.insert(event.key, event.clone());
        self.delivered.insert((event.key, event.version.clone()));
        let problem = self.problem_of(&event, before.as_ref())?;
        let Event { poll, key, kind, version, .. } = event;
        let what = format!("{problem}: {} got {kind} of {key} at version {version}", poll.session_name());
        Some(Finding::new(Some(key), what, &[before.map_or(self.start.id, |before| before.poll.id), poll.id]))
    }

    fn problem_of(&mut self, event: &Event<'a>, before: Option<&Event<'a>>) -> Option<&'static str> {
        let is_cp = self.mode == Mode::Cp;
        let is_source = |write: &&Write<'_>| {
            // An AP write may first be stored under a lower version than the acknowledged one.
            write.value.is_some() == event.is_present()
                && event.value.is_none_or(|value| write.value == Some(value))
                && write.version().is_none_or(|it| *it == event.version || !is_cp && *it > event.version)
        };
        let sources = self.writes.begun(event.key, event.poll.ended_ns?).iter().rev().filter(is_source);
        let Some(source) = sources.max_by_key(|write| write.version().is_some()) else { return Some("never written") };
        if before.is_some_and(|before| before.version > event.version) {
            return Some("older after newer");
        }
        if !is_cp {
            return None;
        }
        if before.is_some_and(|before| before.version == event.version) {
            return Some("delivered twice");
        }
        let was_present = before.map(Event::is_present).or(self.has_snapshot().then_some(false));
        if was_present == Some(matches!(event.kind, "insert" | "initial")) {
            return Some("does not follow from the previous event");
        }
        source.version().filter(|_| event.kind != "initial")?;
        if source.is_acked_before(self.start.invoked_ns) {
            return Some("from before the watch");
        }
        let position = source.exact_position()?;
        self.positions.insert(source.shard()?, position).filter(|last| *last > position).map(|_| "out of order")
    }

    fn confirm(&mut self, poll: &Operation, acked: &[&Write<'_>], reads: &[&Operation]) -> Vec<Finding> {
        let window = self.confirmed_ns..poll.invoked_ns;
        let place = |time_ns| acked.partition_point(|write| write.is_acked_before(time_ns));
        let writes = acked[place(window.start)..place(window.end)].iter().filter(|write| self.misses(write, poll));
        let reads = reads.iter().filter(|read| read.ended_ns.is_some_and(|ns| window.contains(&ns)));
        let missed = writes.map(|write| write.operation).chain(reads.copied().filter(|read| self.differs_from(read)));
        let finding = |missed: &Operation| {
            let what = format!("missed: {} is confirmed past {missed}", poll.session_name());
            Finding::new(missed.key.as_deref(), what, &[missed.id, poll.id])
        };
        let findings = missed.map(finding).collect();
        self.confirmed_ns = window.end;
        self.streams_since_ns = self.streams_since_ns.or(poll.ended_ns);
        findings
    }

    fn misses(&self, write: &Write<'_>, poll: &Operation) -> bool {
        let Some(version) = write.version() else { return false };
        let is_streamed = self.streams_since_ns.is_some_and(|since_ns| since_ns < write.operation.invoked_ns);
        if self.mode == Mode::Cp && is_streamed && write.value.is_some() {
            return !self.delivered.contains(&(write.key, version.clone()));
        }
        let may_be_newer = |other: &Write<'_>| !write.supersedes(other);
        match self.newest.get(write.key) {
            Some(newest) => newest.version < *version && (newest.is_present() || write.value.is_some()),
            None if write.value.is_none() => false,
            // A snapshot leaves out deleted keys.
            None if self.has_snapshot() => {
                let others = self.writes.begun(write.key, poll.ended_ns.unwrap_or(u64::MAX));
                !others.iter().any(|other| other.value.is_none() && may_be_newer(other))
            }
            // In AP it may have lost against a write from before the start.
            None => {
                let others = self.writes.begun(write.key, self.start.ended_ns.unwrap_or(u64::MAX));
                is_streamed && !others.iter().any(may_be_newer)
            }
        }
    }

    /// Reads show what became of writes with an unknown outcome.
    fn differs_from(&self, read: &Operation) -> bool {
        let Some(newest) = read.key.as_deref().and_then(|key| self.newest.get(key)) else { return false };
        let version = read.receipt.as_ref().and_then(|receipt| receipt.version.as_ref());
        match version.filter(|_| !read.result.is_nil()) {
            Some(version) if *version >= newest.version => *version > newest.version,
            _ => newest.is_present() && newest.poll.precedes(read),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::testing::history;

    const WRITES: &str = r#"1-2 c1 write:x 1 {"position":1} version=1 shard=s
        3-4 c2 watch "now" ok session=w
        5-6 c1 write:x 2 {"position":2} version=2 shard=s
        7-8 c1 write:y 3 {"position":3} version=3 shard=s
        9-10 c1 write:x 4 {"position":4} version=4 shard=s"#;

    /// The findings of a confirmed poll that delivers these writes, by their values.
    fn findings(mode: Mode, more: &str, values: &[i64]) -> String {
        let event = |n: &i64| format!(r#"["{}","modify",[{n}],{n}]"#, if *n == 3 { "y" } else { "x" });
        let events = values.iter().map(event).collect::<Vec<_>>().join(",");
        let lines = format!("{WRITES}\n{more}\n20-21 c2 poll - {{\"events\":[{events}],\"confirmed\":true}} session=w");
        let found = check(mode, &history(&lines)).unwrap().findings;
        found.iter().filter_map(|finding| finding.what.split(':').next()).collect::<Vec<_>>().join(",")
    }

    #[test]
    fn cp_needs_every_change_once_and_in_order() {
        for (values, expected) in [
            (&[2, 3, 4][..], ""),
            (&[3, 4], "missed"),
            (&[2, 2, 3, 4], "delivered twice"),
            (&[3, 2, 4], "out of order"),
            (&[1, 2, 3, 4], "from before the watch"),
            (&[2, 3, 4, 5], "never written"),
        ] {
            assert_eq!(findings(Mode::Cp, "", values), expected, "{values:?}");
        }
    }

    #[test]
    fn ap_may_repeat_and_skip_but_must_converge() {
        for (values, expected) in
            [(&[4, 3, 4][..], ""), (&[2, 3], "missed"), (&[4], "missed"), (&[4, 2, 3, 4], "older after newer")]
        {
            assert_eq!(findings(Mode::Ap, "", values), expected, "{values:?}");
        }
        let unknown_write = "11-12 c3 write:x 5 ?\n13-14 c1 read:x - 5 version=5";
        assert_eq!(findings(Mode::Ap, unknown_write, &[3, 4]), "missed");
        assert_eq!(findings(Mode::Ap, unknown_write, &[3, 5]), "");
    }
}
