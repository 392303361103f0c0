//! The consumers of the simulated world. Each call goes to a random node, which finds the shards' leaders.
//!
//! Delivery is the product's. The server's adapters and the sinks need sockets, and are tested on real nodes.

use super::{
    Spec, spec,
    store::{SimStore, failed},
};
use crate::workload::{
    CallError, Caller,
    feed::{CONSUMED, ConsumerStore, Consumers, Reply, Settlement},
};
use kvorum_api::{
    Effect, Mode,
    consumer::{BacklogPolicy, Batch, BatchToken, ConsumerSpec, ConsumerStatus, FetchOptions},
};
use kvorum_consensus::{
    Node,
    metadata::{ConsumerChange, ConsumerRequest, ConsumerRow, MetadataCommand},
    txn::{Action, Request},
};
use kvorum_storage::{Condition, Operation};
use std::{sync::Arc, time::Duration};

const CALL_TIMEOUT: Duration = Duration::from_millis(1_500);

/// A start waits for every shard.
const START_TIMEOUT: Duration = Duration::from_secs(4);

/// The workload's pace does not vary, so that a small backlog fills.
const THINK_MS: u64 = 120;

/// Many, so that some get on while others wait for a leader.
const CLIENTS: u64 = 8;

pub(in crate::sim) static SPECS: [Spec; 1] = [Spec {
    keyspace: CONSUMED,
    make: |store| {
        let scenario = store.workload.scenario.consumers.expect("the workload runs only with its scenario");
        Arc::new(Consumers::new(store, scenario.plan()))
    },
    pause: |rng, _, _| rng.millis(0..THINK_MS),
    clients: CLIENTS,
    ..spec("consumer", Mode::Cp, "consumer.jsonl", "consumer")
}];

/// Runs a request on a random node.
fn on_any_node<T, F>(store: &SimStore, request: impl FnOnce(Arc<Node>) -> F + Send + 'static) -> Reply<T>
where
    T: Send + 'static,
    F: Future<Output = Result<T, CallError>> + Send + 'static,
{
    let store = store.clone();
    Box::pin(async move {
        let (id, node, boot) = store.any_node(&mut store.rng())?;
        let reply = store.call(id, &boot, request(node)).await;
        reply.unwrap_or_else(|| Err(CallError { effect: Effect::Unknown, ..failed("no answer") }))
    })
}

fn row_of(node: &Node, name: &str) -> Result<ConsumerRow, CallError> {
    node.map().consumer(name).cloned().ok_or_else(|| failed("the node does not know the consumer"))
}

async fn start(node: Arc<Node>, spec: ConsumerSpec) -> Result<u64, CallError> {
    let change = match row_of(&node, &spec.name) {
        Ok(row) => ConsumerChange::Reset { id: row.id, start: spec.start },
        Err(_) => ConsumerChange::Create(ConsumerRequest::new(&spec, None)),
    };
    let reply = node.change_metadata(MetadataCommand::Consumer(change), CALL_TIMEOUT).await.map_err(failed)?;
    let row = row_of(&node, &spec.name)?;
    // An earlier reset of unknown outcome may have come after this one.
    if node.map().revision < reply.revision || row.start != spec.start {
        return Err(failed("the node's map has another run"));
    }
    node.consumers().wait_until_open(row.id, START_TIMEOUT).await.map_err(failed)?;
    Ok(row.run)
}

impl ConsumerStore for SimStore {
    fn start(&self, _: &Caller, spec: ConsumerSpec) -> Reply<u64> {
        on_any_node(self, move |node| start(node, spec))
    }

    fn set_paused(&self, _: &Caller, name: &str, is_paused: bool) -> Reply<()> {
        let name = name.to_owned();
        on_any_node(self, move |node| async move {
            let change = ConsumerChange::SetPaused { id: row_of(&node, &name)?.id, is_paused };
            node.change_metadata(MetadataCommand::Consumer(change), CALL_TIMEOUT).await.map_err(failed)?;
            Ok(())
        })
    }

    fn set_policy(&self, _: &Caller, name: &str, policy: BacklogPolicy) -> Reply<()> {
        let name = name.to_owned();
        on_any_node(self, move |node| async move {
            let change = ConsumerChange::SetBacklogPolicy { id: row_of(&node, &name)?.id, policy };
            node.change_metadata(MetadataCommand::Consumer(change), CALL_TIMEOUT).await.map_err(failed)?;
            Ok(())
        })
    }

    fn put_together(&self, _: &Caller, keys: [String; 2], value: i64) -> Reply<()> {
        let mut request = Request::default();
        for key in keys {
            let put = Operation::Put {
                key: key.into(),
                value: value.to_string().into(),
                ttl_ms: None,
                condition: Condition::Always,
                return_previous: false,
            };
            request.actions.push((self.keyspace.id, Action::Write(put, None)));
        }
        on_any_node(self, move |node| async move {
            match node.transactions().transact(request, CALL_TIMEOUT).await {
                Ok(reply) if reply.results.is_ok() => Ok(()),
                Ok(_) => Err(failed("it was not committed")),
                Err(error) => Err(CallError { effect: error.effect(), ..failed(error) }),
            }
        })
    }

    fn fetch(&self, _: &Caller, name: &str, options: FetchOptions) -> Reply<Option<Batch>> {
        let name = name.to_owned();
        on_any_node(self, move |node| async move {
            let row = row_of(&node, &name)?;
            node.consumers().fetch(row.id, options).await.map_err(failed)
        })
    }

    fn settle(&self, _: &Caller, _: &str, token: BatchToken, settlement: Settlement) -> Reply<bool> {
        on_any_node(self, move |node| async move {
            let consumers = node.consumers();
            let settled = match settlement {
                Settlement::Ack => consumers.ack(&token, CALL_TIMEOUT).await,
                Settlement::Nack => consumers.nack(&token, CALL_TIMEOUT).await,
                Settlement::NackFrom(event) => consumers.nack_from(&token, event.seq, &event.key, CALL_TIMEOUT).await,
            };
            settled.map_err(failed)
        })
    }

    fn status(&self, _: &Caller, name: &str) -> Reply<ConsumerStatus> {
        let name = name.to_owned();
        on_any_node(self, move |node| async move {
            let row = row_of(&node, &name)?;
            let mut status = ConsumerStatus::new(row.id, ConsumerSpec::new(name, CONSUMED), row.run);
            status.shards = node.consumers().status(row.id, CALL_TIMEOUT).await.map_err(failed)?;
            Ok(status)
        })
    }
}
