//! Tests of the cost of an idle Raft group.

use super::fixture::GroupCluster;
use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::sleep;
use tracing::{
    Dispatch, Event, Metadata, Subscriber,
    field::{Field, Visit},
    span,
};

/// Counts the ticks that openraft logs.
#[derive(Clone, Default)]
struct Ticks(Arc<AtomicU64>);

impl Ticks {
    fn count(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}

impl Subscriber for Ticks {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && metadata.target().starts_with("openraft::core")
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn event(&self, event: &Event<'_>) {
        event.record(&mut self.clone());
    }

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

impl Visit for Ticks {
    fn record_debug(&mut self, _: &Field, value: &dyn fmt::Debug) {
        if format!("{value:?}").starts_with("received tick") {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn replicas_do_not_tick_while_the_leader_is_active() {
    let ticks = Ticks::default();
    // With a single dispatcher, tracing consults only the first thread to reach an event, which may belong to another
    // test.
    let _second = Dispatch::new(ticks.clone());
    let _guard = tracing::subscriber::set_default(ticks.clone());
    let mut cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    sleep(Duration::from_secs(5)).await;
    let before = ticks.count();
    sleep(Duration::from_secs(60)).await;
    assert_eq!(ticks.count(), before);
    assert_eq!(cluster.leader_now(), Some(leader));

    cluster.crash(leader).await;
    let new_leader = cluster.leader().await;
    assert_ne!(new_leader, leader);
    assert!(ticks.count() > before, "the followers ticked before the election");
}
