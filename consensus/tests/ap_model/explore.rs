//! The scenarios in which the model is explored, and the rules that each proves necessary.

use super::{
    explorer::{Outcome, StateSpace, search},
    rules::{Limits, Rules},
    state::World,
    steps::Step,
};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

/// The states of one scenario. A world is large, so the visited set holds only fingerprints.
struct ScenarioSpace<'a> {
    rules: &'a Rules,
    limits: &'a Limits,
    visited: Fingerprints,
}

#[allow(clippy::disallowed_types, reason = "only used for membership tests, never iterated")]
type Fingerprints = std::collections::HashSet<u64>;

impl StateSpace for ScenarioSpace<'_> {
    type World = World;
    type Step = Step;

    fn start(&self) -> World {
        World::new()
    }

    fn visit(&mut self, world: &World) -> bool {
        let mut hasher = DefaultHasher::new();
        world.hash(&mut hasher);
        self.visited.insert(hasher.finish())
    }

    fn expand(&self, world: &World, successors: &mut Vec<(Step, World)>) -> Result<(), String> {
        successors.append(&mut world.next(self.rules, self.limits));
        Ok(())
    }

    fn violation_on_arrival(&self, world: &World) -> Option<String> {
        world.violation(self.rules).map(|violation| format!("{violation}\n{world:#?}"))
    }
}

/// Explores every reachable state, up to `states_max`.
fn explore(rules: &Rules, limits: &Limits, states_max: usize) -> Outcome {
    search(ScenarioSpace { rules, limits, visited: Fingerprints::new() }, states_max)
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

    /// Node 2 loses its disk while the GC watermark is raised.
    const WIPED: Limits = Limits { wipes: 1, full_repairs: 2, has_gc: true, wipeable: 0b0100, ..NONE };

    const STATES_MAX: usize = 1_500_000;

    /// A rule's name and a function that disables it.
    type DisabledRule = (&'static str, fn(&mut Rules));

    /// A scenario's name, its limits, and the rules that it proves necessary.
    type Scenario = (&'static str, Limits, Vec<DisabledRule>);

    /// Small scenarios, each covering one part of the protocol.
    fn scenarios() -> Vec<Scenario> {
        [hint_scenarios(), gc_scenarios(), move_scenarios()].concat()
    }

    fn hint_scenarios() -> Vec<Scenario> {
        vec![
            (
                "hints",
                Limits { crashes: 1, replays: 1, hand_overs: 1, ..NONE },
                vec![
                    ("ties_are_broken", |rules| rules.ties_are_broken = false),
                    ("hints_survive_crashes", |rules| rules.hints_survive_crashes = false),
                    ("replay_merges", |rules| rules.replay_merges = false),
                    ("hint_version_is_checked", |rules| rules.hint_version_is_checked = false),
                    ("hands_over_own", |rules| rules.hands_over_own = false),
                ],
            ),
            (
                "wiped",
                Limits { writes: 1, wipes: 1, full_repairs: 2, hand_overs: 1, losses: 1, ..NONE },
                vec![
                    ("hands_over_logged", |rules| rules.hands_over_logged = false),
                    ("repair_checks_boot", |rules| rules.repair_checks_boot = false),
                    ("rebuilt_from_all", |rules| rules.rebuilt_from_all = false),
                    ("rebuilding_is_excluded", |rules| rules.rebuilding_is_excluded = false),
                ],
            ),
            (
                "power cut and full repair",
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
                vec![("responses_check_boot", |rules| rules.responses_check_boot = false)],
            ),
        ]
    }

    fn gc_scenarios() -> Vec<Scenario> {
        vec![
            (
                "GC and crashes",
                Limits { crashes: 1, has_gc: true, ..NONE },
                vec![
                    ("reports_old_boots", |rules| rules.reports_old_boots = false),
                    ("all_confirm", |rules| rules.all_confirm = false),
                ],
            ),
            (
                "GC and replays",
                Limits { replays: 1, has_gc: true, ..NONE },
                vec![("absent_is_older", |rules| rules.absent_is_older = false)],
            ),
            (
                "GC and power cuts",
                Limits { power_cuts: 1, has_gc: true, ..NONE },
                vec![("fence_rejects_remote_writes", |rules| rules.fence_rejects_remote_writes = false)],
            ),
            ("GC and full repairs", Limits { full_repairs: 1, has_gc: true, ..NONE }, vec![]),
            ("GC and handovers", Limits { hand_overs: 1, has_gc: true, ..NONE }, vec![]),
            (
                "GC and a wiped replica",
                Limits { script: Some(&[(0, false), (0, true)]), ..WIPED },
                vec![("writes_check_boot", |rules| rules.writes_check_boot = false)],
            ),
            (
                "GC and a wiped coordinator",
                Limits { script: Some(&[(0, false), (2, true)]), ..WIPED },
                vec![("rebuilt_reports_again", |rules| rules.rebuilt_reports_again = false)],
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
                    ("joining_covers_leaving", |rules| rules.joining_covers_leaving = false),
                    ("repair_waits_for_epoch", |rules| rules.repair_waits_for_epoch = false),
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
                assert!(matches!(outcome, Outcome::Violation(_)), "{name}: no violation without {rule}");
            }
        }
    }
}
