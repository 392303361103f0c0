//! The optional features of a run. Any seed can draw any combination, and `--scenario` adds one.

use crate::sim::env::rng::SimRng;
use clap::ValueEnum;
use std::{collections::BTreeSet, fmt};

/// Share of runs with a feature that also get the one that it is most likely to break.
const COMPANION_PER_MILLE: u32 = 600;

/// A part of a run that only some seeds have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Feature {
    /// Consumers of the changelog.
    Consumers,
    /// Shard splits, and faults that are aimed at them.
    Splits,
    /// Reads at a moment.
    Snapshots,
    /// Transactions and locks.
    Transactions,
    /// Values of up to 1 MiB, held lanes and slow links.
    LargeValues,
    /// Election timeouts and shortcuts that differ between nodes.
    MixedSettings,
    /// Keyspaces whose leaders the balancer keeps together.
    AutoLeaders,
    /// More rounds of faults that stay until a majority commits.
    Elections,
    /// Unsafe recovery after the loss of a majority.
    Recovery,
    /// Unreadable rows on one node.
    Damage,
    /// Conversions of a keyspace, and faults that are aimed at them.
    Conversions,
    /// The same without other workloads or membership changes, which is quicker. No seed draws it.
    ConversionsOnly,
}

impl Feature {
    fn per_mille(self) -> u32 {
        match self {
            Feature::Consumers | Feature::Snapshots | Feature::Transactions | Feature::Elections => 120,
            Feature::ConversionsOnly => 0,
            Feature::Splits | Feature::Damage | Feature::Conversions => 180,
            Feature::LargeValues | Feature::MixedSettings | Feature::AutoLeaders | Feature::Recovery => 250,
        }
    }

    /// Always a later variant, so that it can bring its own companion.
    fn companion(self) -> Option<Feature> {
        match self {
            Feature::Consumers => Some(Feature::Splits),
            Feature::Splits | Feature::Snapshots => Some(Feature::Transactions),
            _ => None,
        }
    }
}

impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no variant is skipped").get_name())
    }
}

/// The features of a seed, with the selected one.
#[must_use]
pub fn draw(seed: u64, selected: Option<Feature>) -> BTreeSet<Feature> {
    let mut features = BTreeSet::from_iter(selected);
    for feature in Feature::value_variants() {
        let mut rng = SimRng::new(seed, &format!("feature {feature}"));
        if rng.hits(feature.per_mille()) {
            features.insert(*feature);
        }
        if features.contains(feature) && rng.hits(COMPANION_PER_MILLE) {
            features.extend(feature.companion());
        }
    }
    if selected == Some(Feature::ConversionsOnly) {
        features.retain(|feature| matches!(feature, Feature::ConversionsOnly | Feature::MixedSettings));
        features.insert(Feature::Conversions);
    }
    features
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_hundred_seeds_draw_every_feature_and_any_seed_can_select_it() {
        for feature in Feature::value_variants() {
            let seeds = (1..=100).filter(|seed| draw(*seed, None).contains(feature)).count();
            let expected = if *feature == Feature::ConversionsOnly { 0..1 } else { 5..60 };
            assert!(expected.contains(&seeds), "{seeds} seeds have {feature}");
            assert!((1..=100).all(|seed| draw(seed, Some(*feature)).contains(feature)));
        }
    }
}
