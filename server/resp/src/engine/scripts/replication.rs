//! Replicates the script cache between the nodes, in memory and as source text.
//!
//! A node pushes each new script and flush to the others. `SCRIPT LOAD` and `SCRIPT FLUSH` wait for that; `EVAL` does
//! not. A node that lacks a script requests it before it answers `NOSCRIPT`. Anti-entropy repairs the rest: from its
//! start, each node pulls the changes of the others. A pull evicts nothing, or full caches would trade scripts forever.

use super::{
    ScriptCommand, Source,
    cache::{Cache, WhenFull, parse_digest},
    wire::{Class, Position, Request, Update},
};
use crate::engine::table::{Command, Handler};
use bytes::Bytes;
use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use kvorum_api::NodeId;
use kvorum_consensus::node::Topic;
use kvorum_lua::{Digest, SOURCE_BYTES_MAX, digest};
use kvorum_server_core::frontend::Frontend;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    task::yield_now,
    time::{Instant, sleep},
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// No client waits for a pull, so it has time for a slow link.
const PULL_TIMEOUT: Duration = Duration::from_secs(10);
/// The shortest interval between pulls. The interval starts short and grows with the uptime, so that a restarted node
/// has its scripts before the next node restarts.
const PULL_INTERVAL_MIN: Duration = Duration::from_millis(50);
const PULL_INTERVAL_MAX: Duration = Duration::from_secs(5);
const FIND_DIGESTS_MAX: usize = 16_384;

#[derive(Clone)]
pub struct Replication {
    pub frontend: Arc<Frontend>,
    pub cache: Arc<Cache>,
}

/// What commands are about to change in the cache.
pub struct Changes {
    user: u128,
    loaded: Vec<Digest>,
    has_flush: bool,
}

impl Changes {
    fn is_empty(&self) -> bool {
        self.loaded.is_empty() && !self.has_flush
    }
}

impl Replication {
    /// Answers other nodes, pushes and pulls. It never returns.
    pub async fn run(self) {
        let cache = self.cache.clone();
        self.frontend.node.server_calls().serve(Topic::RedisScripts, move |request| match Request::decode(request) {
            Ok(request) => answer(&cache, request).encode(),
            Err(_) => Bytes::new(),
        });
        tokio::join!(self.push_unsent(), self.pull_periodically());
    }

    /// Fetches the scripts that `commands` name and this node lacks. Before a change it also learns the user's
    /// generation, because the other nodes would ignore a change to an older one.
    pub async fn prepare(&self, user: u128, commands: &[Command]) -> Changes {
        let mut changes = Changes { user, loaded: Vec::new(), has_flush: false };
        let mut wanted = Vec::new();
        for command in commands {
            let Handler::Script(script_command) = command.spec.handler else { continue };
            let args = &command.args;
            match script_command {
                ScriptCommand::Eval(Source::Digest, _) => wanted.extend(parse_digest(&args[1])),
                ScriptCommand::Exists => wanted.extend(args[2..].iter().filter_map(|name| parse_digest(name))),
                ScriptCommand::Flush => changes.has_flush = true,
                ScriptCommand::Load if args[2].len() <= SOURCE_BYTES_MAX => {
                    changes.loaded.push(digest(&args[2]));
                    yield_now().await;
                }
                ScriptCommand::Load | ScriptCommand::Eval(Source::Text, _) => {}
            }
        }
        if !changes.is_empty() {
            self.broadcast(Request::Find { user, digests: Vec::new() }).await;
        }
        // Known scripts are filtered out only after the broadcast, which may reveal a flush that this node had missed
        // and so drop them.
        changes.loaded.retain(|name| self.cache.class_of(user, *name) != Some(Class::Loaded));
        wanted.sort_unstable();
        wanted.dedup();
        self.retain_unknown(user, &mut wanted);
        for digests in wanted.chunks(FIND_DIGESTS_MAX) {
            self.find(user, digests.to_vec()).await;
        }
        changes
    }

    /// Returns once the nodes that respond have the changes.
    pub async fn publish(&self, changes: &Changes) {
        if !changes.is_empty() {
            self.broadcast(Request::Push(self.cache.select(changes.user, &changes.loaded))).await;
        }
    }

    fn retain_unknown(&self, user: u128, digests: &mut Vec<Digest>) {
        digests.retain(|name| self.cache.class_of(user, *name).is_none());
    }

    async fn find(&self, user: u128, mut wanted: Vec<Digest>) {
        loop {
            let count = wanted.len();
            let digests = wanted.iter().map(|name| Bytes::copy_from_slice(name)).collect();
            let request = Request::Find { user, digests }.encode();
            let mut answers = FuturesUnordered::new();
            for peer in self.peers() {
                answers.push(self.call(peer, &request, REQUEST_TIMEOUT));
            }
            let mut has_more = false;
            while let Some(answer) = answers.next().await {
                let Some(update) = answer else { continue };
                self.cache.merge(&update, WhenFull::Evict);
                self.retain_unknown(user, &mut wanted);
                if wanted.is_empty() {
                    return;
                }
                has_more |= update.has_more;
            }
            if !has_more || wanted.len() == count {
                return;
            }
        }
    }

    async fn broadcast(&self, request: Request) {
        let request = request.encode();
        let mut calls = Vec::new();
        for peer in self.peers() {
            calls.push(self.call(peer, &request, REQUEST_TIMEOUT));
        }
        for update in join_all(calls).await.into_iter().flatten() {
            self.cache.merge(&update, WhenFull::Evict);
        }
    }

    async fn push_unsent(&self) {
        loop {
            let update = self.cache.next_unsent().await;
            self.broadcast(Request::Push(update)).await;
        }
    }

    async fn pull_periodically(&self) {
        let started = Instant::now();
        let mut positions: BTreeMap<NodeId, Position> = BTreeMap::new();
        loop {
            let mut pulls = Vec::new();
            for peer in self.peers() {
                pulls.push(self.pull(peer, positions.get(&peer).copied().unwrap_or_default()));
            }
            // A peer that is lost for a while keeps its position, or each return would copy its whole cache.
            positions.extend(join_all(pulls).await);
            positions.retain(|peer, _| self.frontend.node.map().nodes.contains_key(peer));
            sleep((started.elapsed() / 8).clamp(PULL_INTERVAL_MIN, PULL_INTERVAL_MAX)).await;
        }
    }

    /// Returns the peer, and how far its changes are known.
    async fn pull(&self, peer: NodeId, mut position: Position) -> (NodeId, Position) {
        while let Some(update) = self.call(peer, &Request::Pull(position).encode(), PULL_TIMEOUT).await {
            self.cache.merge(&update, WhenFull::Skip);
            position = update.position;
            if !update.has_more {
                break;
            }
        }
        (peer, position)
    }

    /// The other nodes that are not known to be down.
    fn peers(&self) -> Vec<NodeId> {
        let node = &self.frontend.node;
        let map = node.map();
        map.nodes.keys().copied().filter(|peer| *peer != self.frontend.id && !node.liveness().is_lost(*peer)).collect()
    }

    /// `None` if the peer does not answer, or runs no scripts.
    async fn call(&self, peer: NodeId, request: &[u8], timeout: Duration) -> Option<Update> {
        let answer = self.frontend.node.server_calls().call(peer, Topic::RedisScripts, request, timeout).await;
        Update::decode(answer.ok()?).ok()
    }
}

fn answer(cache: &Cache, request: Request) -> Update {
    match request {
        Request::Push(update) => {
            cache.merge(&update, WhenFull::Evict);
            Update::default()
        }
        Request::Find { user, digests } => {
            let digests: Vec<Digest> = digests.iter().filter_map(|name| parse_digest(name)).collect();
            cache.select(user, &digests)
        }
        Request::Pull(position) => cache.changes_after(position),
    }
}
