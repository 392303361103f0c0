//! Aggregates: each answer is the fold of the rows at the positions in its receipt.
//!
//! ```text
//!   aggregate → {groups: {group: [count, sum]}, shards: {shard: {position} or {seen}}, across_shards}
//! ```
//!
//! A key's group is its text before the last slash. A CP answer holds exactly the writes up to `position`; an AP answer
//! holds at least those in the vector `seen`. Both hold every write that was acknowledged before the query began.
//!
//! An answer that claims `across_shards` must also be of one moment: at some time during the query, it holds
//! every write that was acknowledged before, and none that began afterwards. Waiting only adds writes that it must
//! hold, so the times worth trying are the start of the query and that of each write.

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report},
    writes::{Write, Writes, unfit},
};
use crate::history::{History, Operation, Value};
use kvorum_api::VersionVector;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

/// Possible totals of one group beyond which it is not judged. Each write of unknown outcome adds some.
const TOTALS_MAX: usize = 200_000;

/// A count and a sum.
type Totals = (i64, i64);

/// How far a shard had come.
enum Point {
    Log(i64),
    Seen(VersionVector),
}

impl Point {
    fn of(value: &Value) -> Option<Point> {
        if let Some(position) = value.field("position") {
            return position.as_int().map(Point::Log);
        }
        let hex = value.field("seen")?.as_text()?;
        let byte = |at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
        let bytes: Vec<u8> = (0..hex.len()).step_by(2).map(byte).collect::<Option<_>>()?;
        VersionVector::decode_from(&mut bytes.as_slice()).map(Point::Seen)
    }
}

struct Answer<'a> {
    groups: BTreeMap<&'a str, Totals>,
    shards: BTreeMap<&'a str, Point>,
}

/// Judges the aggregates of a history.
pub fn check(history: &History, _options: &Options) -> Result<Report, InvalidHistory> {
    let writes = Writes::of(history)?;
    let mut findings = Vec::new();
    let mut judged = 0;
    let points: Vec<_> = history.operations.iter().map(|operation| Point::of(&operation.result)).collect();
    let mut groups: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for key in writes.0.keys() {
        groups.entry(key.rsplit_once('/').map_or("", |(group, _)| group)).or_default().push(key);
    }
    for operation in history.operations.iter().filter(|it| it.is_ok() && it.name == "aggregate") {
        let answer = Answer::of(operation).ok_or_else(|| unfit(operation, "has an unreadable result"))?;
        let during = operation.invoked_ns..operation.ended_ns.unwrap_or(u64::MAX);
        let found_before = findings.len();
        for group in groups.keys().chain(answer.groups.keys()).collect::<BTreeSet<_>>() {
            let rows =
                groups.get(group).into_iter().flatten().map(|key| answer.possible_rows(&writes, key, &points, &during));
            let rows: Vec<_> = rows.collect();
            let Some(possible) = possible_totals(&rows) else { continue };
            let (count, sum) = answer.groups.get(group).copied().unwrap_or_default();
            judged += 1;
            if !possible.contains(&(count, sum)) {
                let what = format!("wrong total: {group} has count {count} and sum {sum}, but its rows are {rows:?}");
                findings.push(Finding::new(None, what, &[operation.id]));
            }
        }
        if findings.len() > found_before || operation.result.field("across_shards") != Some(&Value::Bool(true)) {
            continue;
        }
        let is_state_at = |time_ns: u64| {
            groups.iter().all(|(group, keys)| {
                let rows = keys.iter().map(|key| answer.possible_rows(&writes, key, &points, &(time_ns..time_ns + 1)));
                let totals = answer.groups.get(group).copied().unwrap_or_default();
                possible_totals(&rows.collect::<Vec<_>>()).is_none_or(|possible| possible.contains(&totals))
            })
        };
        let meanwhile = history.operations[operation.id..].iter().take_while(|it| it.invoked_ns <= during.end);
        if !meanwhile.clone().any(|it| is_state_at(it.invoked_ns)) {
            let what =
                "state that never was: the answer shows a write, and lacks one that was acknowledged before that";
            findings.push(Finding::new(None, what.to_owned(), &meanwhile.map(|it| it.id).collect::<Vec<_>>()));
        }
    }
    Ok(Report::new("aggregate", Coverage::of(history, judged, "group of an aggregate"), findings, Vec::new()))
}

impl<'a> Answer<'a> {
    fn of(operation: &'a Operation) -> Option<Self> {
        let (Value::Map(groups), Value::Map(shards)) =
            (operation.result.field("groups")?, operation.result.field("shards")?)
        else {
            return None;
        };
        let totals = |value: &Value| match value.as_list()? {
            [count, sum] => Some((count.as_int()?, sum.as_int()?)),
            _ => None,
        };
        let groups = groups.iter().map(|(group, value)| Some((group.as_str(), totals(value)?)));
        let shards = shards.iter().map(|(shard, value)| Some((shard.as_str(), Point::of(value)?)));
        Some(Answer { groups: groups.collect::<Option<_>>()?, shards: shards.collect::<Option<_>>()? })
    }

    /// What a key may hold in this answer, if it was read `during` these times; `None` = nothing.
    fn possible_rows(
        &self,
        writes: &Writes<'_>,
        key: &str,
        points: &[Option<Point>],
        during: &Range<u64>,
    ) -> BTreeSet<Option<i64>> {
        let writes = writes.begun(key, during.end);
        let point_of = |write: &Write<'_>| self.shards.get(write.shard()?);
        let is_covered = |write: &Write<'_>| match (point_of(write), &points[write.operation.id]) {
            (Some(Point::Log(reached)), Some(Point::Log(position))) => position <= reached,
            (Some(Point::Seen(reached)), Some(Point::Seen(seen))) => !seen.is_empty() && reached.covers(seen),
            _ => false,
        };
        let is_excluded = |write: &Write<'_>| match (point_of(write), write.exact_position()) {
            (Some(Point::Log(reached)), Some(position)) => position > *reached,
            _ => false,
        };
        let is_included = |write: &&Write<'_>| write.is_acked_before(during.start) || is_covered(write);
        let included: Vec<&Write<'_>> = writes.iter().rev().filter(is_included).collect();
        let is_possible =
            |write: &&Write<'_>| !is_excluded(write) && !included.iter().any(|newer| newer.supersedes(write));
        writes.iter().filter(is_possible).map(|write| write.value).chain(included.is_empty().then_some(None)).collect()
    }
}

fn possible_totals(rows: &[BTreeSet<Option<i64>>]) -> Option<BTreeSet<Totals>> {
    let add =
        |(count, sum): Totals, value: Option<i64>| value.map_or((count, sum), |it| (count + 1, sum.wrapping_add(it)));
    rows.iter().try_fold(BTreeSet::from([(0, 0)]), |totals, values| {
        let sums = totals.iter().flat_map(|totals| values.iter().map(move |value| add(*totals, *value)));
        (totals.len() * values.len() <= TOTALS_MAX).then(|| sums.collect())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::{Verdict, testing::history};

    #[test]
    fn answer_across_shards_must_be_of_one_moment() {
        let writes = "3-4 c1 write:g/a 1 ok version=1 shard=s1\n5-6 c1 write:h/z 10 ok version=2 shard=s2";
        for (groups, across_shards, expected) in [
            ("", true, Verdict::Ok),
            (r#""g":[1,1]"#, true, Verdict::Ok),
            (r#""g":[1,1],"h":[1,10]"#, true, Verdict::Ok),
            (r#""h":[1,10]"#, true, Verdict::Violation),
            (r#""h":[1,10]"#, false, Verdict::Ok),
        ] {
            let answer = format!(r#"{{"groups":{{{groups}}},"shards":{{}},"across_shards":{across_shards}}}"#);
            let lines = format!("1-9 c2 aggregate - {answer}\n{writes}");
            assert_eq!(check(&history(&lines), &Options::default()).unwrap().verdict, expected, "{answer}");
        }
    }

    #[test]
    fn answer_must_match_the_position_in_its_receipt() {
        let writes = r#"1-2 c1 write:g/a 1 {"position":5} version=1 shard=s1
            3-4 c1 write:g/b 10 {"position":7} version=2 shard=s2
            5-20 c1 write:g/a 100 {"position":6} version=3 shard=s1
            5-6 c2 write:g/b 1000 ?"#;
        for (totals, s1, s2, expected) in [
            ("[2,11]", 5, 7, Verdict::Ok),
            ("[2,110]", 6, 7, Verdict::Ok),
            ("[2,1100]", 6, 8, Verdict::Ok),
            ("[2,110]", 5, 7, Verdict::Violation),
            ("[2,11]", 6, 7, Verdict::Violation),
            ("[1,1]", 5, 6, Verdict::Violation),
            ("[3,111]", 6, 7, Verdict::Violation),
        ] {
            let shards = format!(r#"{{"s1":{{"position":{s1}}},"s2":{{"position":{s2}}}}}"#);
            let lines = format!("{writes}\n10-11 c3 aggregate - {{\"groups\":{{\"g\":{totals}}},\"shards\":{shards}}}");
            assert_eq!(check(&history(&lines), &Options::default()).unwrap().verdict, expected, "{totals} {s1} {s2}");
        }
    }
}
