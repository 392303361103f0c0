//! `PUBSUB`: the subscriptions of all nodes, as far as the caller may read their channels.

use crate::{
    engine::client::Client,
    publication::Kind,
    pubsub::{
        NAME_BYTES_MAX, PEER_TIMEOUT, call, check_name,
        registry::visible_prefix,
        wire::{Listing, Query, Request, Selection},
    },
    reply::{Code, Error, Reply, Result, shown},
    store::Store,
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::NodeId;
use kvorum_server_core::{
    access::Need,
    frontend::{Cost, Intent},
};
use std::collections::BTreeMap;

const NAMES_MAX: usize = 10_000;

/// Also `PUBSUB SHARDCHANNELS`.
pub async fn channels(client: &mut Client, args: &[Bytes], kind: Kind) -> Result {
    let selection = match &args[2..] {
        [] => Selection::All,
        [pattern] => {
            check_name(pattern)?;
            Selection::Matching(pattern.clone())
        }
        _ => {
            let name = shown(&args[1]);
            let why = format!("unknown subcommand or wrong number of arguments for '{name}'. Try PUBSUB HELP.");
            return Err(Error::new(why));
        }
    };
    let counts = count_subscribers(&client.store, kind, selection).await?;
    Ok(Reply::Array(counts.into_keys().map(Reply::Bulk).collect()))
}

/// Also `PUBSUB SHARDNUMSUB`.
pub async fn numsub(client: &mut Client, args: &[Bytes], kind: Kind) -> Result {
    let names = &args[2..];
    if names.len() > NAMES_MAX {
        return Err(Error::fixed("PUBSUB counts at most 10,000 channels at a time: send several commands"));
    }
    let selection = Selection::Named(names.iter().filter(|name| name.len() <= NAME_BYTES_MAX).cloned().collect());
    let counts = count_subscribers(&client.store, kind, selection).await?;
    let mut reply = Vec::new();
    for name in names {
        reply.push(Reply::Bulk(name.clone()));
        reply.push(Reply::Integer(counts.get(name).map_or(0, |count| *count as i64)));
    }
    Ok(Reply::Array(reply))
}

pub async fn numpat(client: &mut Client, _: &[Bytes]) -> Result {
    Ok(count_subscribers(&client.store, Kind::Pattern, Selection::All).await?.len().into())
}

pub fn help(_: &mut Client, _: &[Bytes]) -> Result {
    let lines = [
        "PUBSUB reports the subscriptions of the whole cluster that you may read.",
        "CHANNELS [pattern], SHARDCHANNELS [pattern]: the channels that have subscribers.",
        "NUMSUB [channel ...], SHARDNUMSUB [channel ...]: the subscribers of each channel, without patterns.",
        "NUMPAT: the number of different patterns.",
    ];
    Ok(Reply::Array(lines.into_iter().map(Reply::Status).collect()))
}

/// Counts the subscribers of all nodes by name. Nodes that are known to be down are skipped, because no message could
/// reach their subscribers.
async fn count_subscribers(store: &Store, kind: Kind, selection: Selection) -> Result<BTreeMap<Bytes, u64>> {
    let broker = &store.server.broker;
    let frontend = &store.server.frontend;
    let authorizer = store.caller.authorizer()?;
    let no_intents: [Intent<'_>; 0] = [];
    let _pass = frontend.admit(&authorizer, no_intents, Cost::Scan)?;
    let mut scopes = Vec::new();
    for grant in authorizer.grants() {
        if Need::read(&grant.keyspace, &grant.prefix).met_by(std::slice::from_ref(grant)).is_some() {
            scopes.push((grant.keyspace.clone(), Bytes::copy_from_slice(&grant.prefix)));
        }
    }
    let query = Query { kind, scopes, selection };
    let local = broker.registry.list(&query);
    let request = Request::List(query);
    let mut nodes = broker.other_nodes();
    nodes.retain(|node| !frontend.node.liveness().is_lost(*node));
    let remote = join_all(nodes.into_iter().map(|node| list_on(store, node, &request))).await;
    let mut counts = BTreeMap::new();
    for listing in remote.into_iter().chain([Ok(local)]) {
        let Listing::Rows(rows) = listing? else {
            return Err(Error::fixed("a node has too many channels to list: use a pattern that starts with a prefix"));
        };
        for row in rows {
            // A policy may deny single channels of a prefix.
            if authorizer.allows(Need::read(&row.keyspace, &visible_prefix(kind, &row.name))) {
                *counts.entry(row.name).or_default() += row.subscribers;
            }
        }
    }
    Ok(counts)
}

async fn list_on(store: &Store, node: NodeId, request: &Request) -> Result<Listing> {
    let why = match call(&store.server.frontend.node, node, request, PEER_TIMEOUT).await {
        Ok(None) => return Ok(Listing::Rows(Vec::new())),
        Ok(Some(answer)) => match Listing::decode(answer) {
            Ok(listing) => return Ok(listing),
            Err(error) => error.to_string(),
        },
        Err(error) => error.to_string(),
    };
    let message = format!("node {node} did not list its subscriptions ({why}): send the command again");
    Err(Error { code: Code::TryAgain, message: message.into() })
}
