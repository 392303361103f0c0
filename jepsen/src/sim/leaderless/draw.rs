//! Draw: whether a world has a keyspace without leaders, and how it is used.
//!
//! **Invariant.** Drawn apart from everything else: a world without one is what it was.

use crate::sim::{chance::Chance, moving::Moving};
use std::{fmt, time::Duration};

/// Of a thousand worlds, those that have one.
const LEADERLESS_PER_MILLE: u32 = 700;

/// What is drawn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leaderless {
    /// Replicas of its one shard.
    pub replicas: u32,
    /// Who uses it.
    pub guests: u64,
    /// How many keys they share.
    pub keys: u64,
    /// How long one of them thinks between two requests, milliseconds, at most.
    pub thinks_ms: u64,
    /// How long deletes are remembered at least.
    pub floor_trail: Duration,
    /// Whether faults are aimed at it.
    pub has_nemesis: bool,
    /// The zones that nodes are in, in turn.
    pub zones: &'static [&'static str],
    /// Within how many milliseconds a write that is acknowledged from memory is durable.
    pub interval_ms: Option<u32>,
}

impl Leaderless {
    /// What `seed` draws for a world of so many nodes; `None` = it has none.
    #[must_use]
    pub fn new(seed: u64, moving: Option<&Moving>, nodes: u64) -> Option<Self> {
        let mut chance = Chance::new(seed, "leaderless");
        if !chance.hits(LEADERLESS_PER_MILLE) {
            return None;
        }
        let replicas = match moving {
            Some(moving) if moving.founders < 3 => 1,
            Some(_) => 3,
            None if nodes >= 5 => *chance.pick(&[3, 5]),
            None => 3,
        };
        Some(Leaderless {
            replicas,
            guests: chance.within(2..5),
            keys: *chance.pick(&[2, 4, 12]),
            thinks_ms: *chance.pick(&[20, 60, 200]),
            floor_trail: Duration::from_millis(*chance.pick(&[2_500, 2_500, 6_000, 600_000])),
            has_nemesis: chance.hits(400),
            zones: if moving.is_none() && chance.hits(500) {
                chance.pick::<&[&str]>(&[&["a", "b"], &["a", "b", "c"]])
            } else {
                &[""]
            },
            interval_ms: (moving.is_none() && chance.hits(300)).then(|| *chance.pick(&[10, 200])),
        })
    }
}

impl fmt::Display for Leaderless {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Leaderless { replicas, guests, keys, thinks_ms, floor_trail, has_nemesis, zones, interval_ms } = self;
        write!(f, "{keys} keys without a leader on {replicas} nodes for {guests} guests who think {thinks_ms} ms")?;
        write!(f, ", deletes are remembered {floor_trail:?}, {} zones", zones.len())?;
        interval_ms.iter().try_for_each(|interval_ms| write!(f, ", durable within {interval_ms} ms"))?;
        f.write_str(if *has_nemesis { ", with a nemesis" } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_worlds_have_one_whether_or_not_their_members_stay() {
        let drawn = |seed| Leaderless::new(seed, Moving::new(seed).as_ref(), 3);
        let there: Vec<u64> = (0..400).filter(|seed| drawn(*seed).is_some()).collect();
        assert!((220..340).contains(&there.len()), "{} of 400", there.len());
        let moving = there.iter().filter(|seed| Moving::new(**seed).is_some()).count();
        assert!((90..200).contains(&moving), "{moving} of 400");
        let all: Vec<Leaderless> = (0..100).filter_map(drawn).collect();
        assert!(all.iter().any(|drawn| drawn.zones.len() == 2) && all.iter().any(|drawn| drawn.interval_ms.is_some()));
        assert!((0..60).filter_map(|seed| Leaderless::new(seed, None, 5)).any(|drawn| drawn.replicas == 5));
    }
}
