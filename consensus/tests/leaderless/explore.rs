//! Every order of steps, breadth first, so that what goes wrong is shown by a shortest trace.

use super::{
    rules::{Limits, Rules},
    state::World,
    steps::Step,
};
use std::{
    collections::VecDeque,
    hash::{DefaultHasher, Hash as _, Hasher as _},
};

/// What came of it.
pub enum Outcome {
    /// Nothing went wrong in any of so many states, and there are no more.
    Passed(usize),
    /// What went wrong, and how.
    Violation(String),
    /// There are more states than that.
    TooManyStates,
}

/// Explores all of it.
pub fn explore(rules: &Rules, limits: &Limits, states_max: usize) -> Outcome {
    let fingerprint = |world: &World| {
        let mut hasher = DefaultHasher::new();
        world.hash(&mut hasher);
        hasher.finish()
    };
    #[expect(clippy::disallowed_types, reason = "only asked whether something is in it: its order is never seen")]
    let mut seen = std::collections::HashSet::from([fingerprint(&World::new())]);
    let mut trace: Vec<(usize, Option<Step>)> = vec![(0, None)];
    let mut queue = VecDeque::from([(0, World::new())]);
    while let Some((number, world)) = queue.pop_front() {
        for (step, next) in world.next(rules, limits) {
            if !seen.insert(fingerprint(&next)) {
                continue;
            }
            trace.push((number, Some(step)));
            if let Some(violation) = next.violation(rules) {
                return Outcome::Violation(format!("{violation}\n{}\n{next:#?}", format_trace(&trace)));
            }
            if seen.len() > states_max {
                return Outcome::TooManyStates;
            }
            queue.push_back((trace.len() - 1, next));
        }
    }
    Outcome::Passed(seen.len())
}

/// The steps that led to the last state.
fn format_trace(trace: &[(usize, Option<Step>)]) -> String {
    let (mut at, mut steps) = (trace.len() - 1, Vec::new());
    while let (before, Some(step)) = trace[at] {
        steps.push(format!("{step:?}"));
        at = before;
    }
    steps.reverse();
    steps.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: Limits = Limits {
        writes: 2,
        crashes: 0,
        power_cuts: 0,
        wipes: 0,
        replays: 0,
        hand_overs: 0,
        full_repairs: 0,
        losses: 0,
        has_gc: false,
        has_move: false,
        script: None,
        wipeable: 0b1111,
    };

    /// A disk is lost by node 2 while the floor is raised.
    const WIPED: Limits = Limits { wipes: 1, full_repairs: 2, has_gc: true, wipeable: 0b0100, ..NONE };

    const STATES_MAX: usize = 1_500_000;

    /// A rule, and how it is left out.
    type DisabledRule = (&'static str, fn(&mut Rules));

    /// A world: its name, how much may happen in it, and the rules that it needs.
    type Scenario = (&'static str, Limits, Vec<DisabledRule>);

    /// Small worlds, each with a part of everything.
    fn scenarios() -> Vec<Scenario> {
        [hint_scenarios(), gc_scenarios(), move_scenarios()].concat()
    }

    fn hint_scenarios() -> Vec<Scenario> {
        vec![
            (
                "owed",
                Limits { crashes: 1, replays: 1, hand_overs: 1, ..NONE },
                vec![
                    ("ties_are_broken", |rules| rules.ties_are_broken = false),
                    ("owed_survives_crashes", |rules| rules.hints_survive_crashes = false),
                    ("replay_merges", |rules| rules.replay_merges = false),
                    ("owed_is_compared", |rules| rules.hint_version_is_checked = false),
                    ("hands_over_own", |rules| rules.hands_over_own = false),
                ],
            ),
            (
                "wiped",
                Limits { writes: 1, wipes: 1, full_repairs: 2, hand_overs: 1, losses: 1, ..NONE },
                vec![
                    ("hands_over_logged", |rules| rules.hands_over_logged = false),
                    ("is_life_compared", |rules| rules.repair_checks_boot = false),
                    ("rebuilt_from_all", |rules| rules.rebuilt_from_all = false),
                    ("rebuilding_counts_not", |rules| rules.rebuilding_is_excluded = false),
                ],
            ),
            (
                "cut off, and walked to",
                Limits { power_cuts: 1, full_repairs: 1, hand_overs: 1, losses: 1, ..NONE },
                vec![("hands_over_logged", |rules| rules.hands_over_logged = false)],
            ),
            (
                "wiped while it replays",
                Limits {
                    wipes: 1,
                    full_repairs: 2,
                    replays: 1,
                    hand_overs: 1,
                    script: Some(&[(0, false), (0, false)]),
                    wipeable: 0b0001,
                    ..NONE
                },
                vec![("answers_are_for_a_life", |rules| rules.responses_check_boot = false)],
            ),
        ]
    }

    fn gc_scenarios() -> Vec<Scenario> {
        vec![
            (
                "floor and crashes",
                Limits { crashes: 1, has_gc: true, ..NONE },
                vec![
                    ("names_ended", |rules| rules.reports_old_boots = false),
                    ("all_confirm", |rules| rules.all_confirm = false),
                ],
            ),
            (
                "floor and replays",
                Limits { replays: 1, has_gc: true, ..NONE },
                vec![("absent_is_older", |rules| rules.absent_is_older = false)],
            ),
            (
                "floor and power cuts",
                Limits { power_cuts: 1, has_gc: true, ..NONE },
                vec![("promise_holds_for_others", |rules| rules.fence_rejects_remote_writes = false)],
            ),
            ("floor and walks", Limits { full_repairs: 1, has_gc: true, ..NONE }, vec![]),
            ("floor and hand-overs", Limits { hand_overs: 1, has_gc: true, ..NONE }, vec![]),
            (
                "floor, and one is wiped",
                Limits { script: Some(&[(0, false), (0, true)]), ..WIPED },
                vec![("stores_are_for_a_life", |rules| rules.writes_check_boot = false)],
            ),
            (
                "floor, and one that wrote is wiped",
                Limits { script: Some(&[(0, false), (2, true)]), ..WIPED },
                vec![("rebuilt_name_anew", |rules| rules.rebuilt_reports_again = false)],
            ),
        ]
    }

    fn move_scenarios() -> Vec<Scenario> {
        vec![
            (
                "moved",
                Limits { writes: 1, full_repairs: 3, has_move: true, ..NONE },
                vec![
                    ("epochs_are_compared", |rules| rules.epochs_are_compared = false),
                    ("newcomer_covers_leaver", |rules| rules.joining_covers_leaving = false),
                    ("members_walk", |rules| rules.repair_waits_for_epoch = false),
                ],
            ),
            (
                "moved and handed over",
                Limits {
                    writes: 1,
                    full_repairs: 3,
                    hand_overs: 1,
                    has_move: true,
                    script: Some(&[(0, false)]),
                    ..NONE
                },
                vec![],
            ),
        ]
    }

    #[test]
    fn full_protocol_satisfies_all_invariants() {
        for (name, limits, _) in scenarios() {
            match explore(&Rules::ALL, &limits, STATES_MAX) {
                Outcome::Passed(states) => assert!(states > 10_000, "{name}: only {states} states"),
                Outcome::Violation(why) => panic!("{name}: {why}"),
                Outcome::TooManyStates => panic!("{name}: more than {STATES_MAX} states"),
            }
        }
    }

    #[test]
    fn every_rule_is_necessary() {
        for (name, limits, required_rules) in scenarios() {
            for (rule, disable) in required_rules {
                let mut rules = Rules::ALL;
                disable(&mut rules);
                let outcome = explore(&rules, &limits, STATES_MAX);
                assert!(matches!(outcome, Outcome::Violation(_)), "{name}: nothing goes wrong without {rule}");
            }
        }
    }
}
