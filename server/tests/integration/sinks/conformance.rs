//! The conformance suite of sinks: a backlog reaches a receiver that is slow, full, throttling or refusing in part.

use super::{IMPATIENT, Shop};
use crate::splits::run;
use futures::future::join_all;
use kvorum_api::consumer::Start;
use std::collections::BTreeMap;

pub use super::receiver::POISON;

const KEYS: usize = 40;
const WRITES_PER_KEY: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// A large batch takes longer than the sink's timeout of 500 ms.
    Slow,
    /// It rejects the value [`POISON`]. All other values are JSON numbers.
    Refusing,
    /// It has room for only a few events at a time.
    Full,
    /// It asks for a pause.
    Throttling,
}

/// What a receiver has got since it started.
#[derive(Default)]
pub struct Received {
    /// The value that it took last for each key.
    pub values: BTreeMap<String, String>,
    /// The events that it had to process, repeated and rejected ones included.
    pub events: usize,
}

pub trait TestReceiver {
    /// The lines of its sink's section, without the header and the times.
    fn settings(&self) -> String;

    /// Replaces the last condition. Returns false if this kind of receiver cannot have the new one.
    async fn impose(&mut self, condition: Condition) -> bool;

    async fn received(&mut self) -> Received;
}

/// The consumer is `copy`, of the keyspace `orders`.
pub async fn check(receiver: &mut impl TestReceiver) {
    let shop = Shop::start(1, 1, &format!("[sinks.tested]\n{}\n{IMPATIENT}", receiver.settings())).await;
    shop.create("copy", "tested", |spec| {
        spec.start = Start::Initial;
        spec.dead_letter = Some("default".to_owned());
    })
    .await;
    shop.until_drained("copy").await;
    let mut expected = BTreeMap::new();
    let mut written: usize = 0;
    let mut poisoned: usize = 0;
    for condition in [Condition::Slow, Condition::Refusing, Condition::Full, Condition::Throttling] {
        if !receiver.impose(condition).await {
            continue;
        }
        run(&shop.cluster, "consumer pause copy").await.ok();
        let keys: Vec<String> = (0..KEYS).map(|number| format!("{condition:?}/{number}")).collect();
        for round in 0..WRITES_PER_KEY {
            if condition == Condition::Refusing {
                shop.put(&format!("bad/{round}"), POISON).await;
                poisoned += 1;
            }
            let value = round.to_string();
            join_all(keys.iter().map(|key| shop.put(key, &value))).await;
            expected.extend(keys.iter().map(|key| (key.clone(), value.clone())));
            written += KEYS;
        }
        run(&shop.cluster, "consumer resume copy").await.ok();
        shop.until_drained("copy").await;

        let Received { values, events } = receiver.received().await;
        assert_eq!(values, expected, "{condition:?}");
        assert!(events <= 2 * (written + poisoned), "{condition:?}: {events} events for {written} writes");
        assert_eq!(shop.dead_letters("copy").await, poisoned as u64, "{condition:?}");
    }
}
