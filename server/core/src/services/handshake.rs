//! The handshake: gives a client that routes by itself a stamp and its part of the cluster map.

use super::describe;
use crate::{
    access::{Authorizer, Caller},
    error::{Error, Reason},
    frontend::{
        Frontend,
        convert::routing,
        pause::is_paused_in,
        recall::refuses_ids,
        router::{Keyspace, RoutingTable},
    },
};
use kvorum_api::{Mode, ReadError, Stamp, proto, zone::LOCAL_QUORUM_LEVEL};
use std::time::Duration;

/// How long a handshake waits for the end of a pause. Its client may have learned of the swap from another node, and
/// must not get the old mode again.
const PAUSE_WAIT_MAX: Duration = Duration::from_millis(250);

/// Describes the requested keyspaces that the caller may see.
///
/// # Errors
/// The node is stopping, the caller's stamp is too far ahead, or the caller needs the time and this node lacks it. Or
/// the node knows none of the keyspaces, and cannot confirm its map.
pub async fn handshake(
    frontend: &Frontend,
    caller: &Caller,
    request: &proto::HandshakeRequest,
    timeout: Option<Duration>,
) -> Result<proto::HandshakeReply, Error> {
    let authorizer = caller.authorizer()?;
    let node = &frontend.node;
    node.wait_for_clock_check(timeout.unwrap_or(frontend.limits.request_timeout_default)).await;
    frontend.check_running()?;
    let has_later_stamp = match frontend.advance_clock(Stamp(request.stamp)) {
        Ok(()) => false,
        // This node cannot judge the stamp, and the client keeps the later of the two.
        Err(ReadError::ClockSuspect { .. }) => true,
        Err(error) => return Err(error.into()),
    };
    let names: Vec<&String> = request.keyspaces.iter().filter(|name| authorizer.sees(name)).collect();
    let known = frontend.router.table();
    look_up(frontend, &names).await?;
    let mut converting = Vec::new();
    for keyspace in &known.converting {
        if names.contains(&&keyspace.row.name) {
            converting.push(keyspace.row.id);
        }
    }
    if !converting.is_empty() {
        let wait_max = timeout.map_or(PAUSE_WAIT_MAX, |timeout| PAUSE_WAIT_MAX.min(timeout / 2));
        frontend.routes_when(wait_max, |map| !converting.iter().any(|id| is_paused_in(map, *id))).await;
    }
    // A client that a sealed shard has just refused must get its children.
    let table = frontend.refresh_routes();
    // The client would date its request ids by this node's stamp. AP keyspaces take none.
    let names_cp = names.iter().any(|name| table.keyspace(name).is_ok_and(|it| it.row.mode == Mode::Cp));
    if names_cp && !has_later_stamp {
        frontend.check_time()?;
    }
    let mut visible: Vec<_> =
        describe::selected(&table, &request.keyspaces).filter(|it| authorizer.sees(&it.row.name)).collect();
    // A client whose request id was refused repeats one handshake with each node, for whichever keyspace it uses
    // first, and then the write, once. So it must learn the new mode from a handshake for any keyspace.
    if request.stamp != 0 && !request.keyspaces.is_empty() && !visible.is_empty() {
        for other in table.keyspaces() {
            if refuses_ids(&other.row) && !names.contains(&&other.row.name) && authorizer.sees(&other.row.name) {
                visible.push(other);
            }
        }
    }
    Ok(proto::HandshakeReply {
        cluster: frontend.cluster.to_string(),
        node: frontend.id.0,
        stamp: node.stamp().0,
        keyspaces: visible.into_iter().map(|it| keyspace(&table, it, &authorizer)).collect(),
        build: crate::build::name(),
        nodes: nodes(&table),
        map_revision: table.routing_revision(),
    })
}

/// Refreshes the map if it lacks one of `names`. The reply leaves out what is still missing.
async fn look_up(frontend: &Frontend, names: &[&String]) -> Result<(), Error> {
    for name in names {
        let Err(error) = frontend.keyspace(name).await else { continue };
        let table = frontend.router.table();
        // The known keyspaces must stay usable without the metadata group. A call to another gets this error itself.
        let is_partial = error.is(&Reason::MetadataUnavailable) && names.iter().any(|name| table.has_keyspace(name));
        if !is_partial && !error.is(&Reason::UnknownKeyspace) {
            return Err(error);
        }
        // That refresh covers the other names too.
        break;
    }
    Ok(())
}

fn nodes(table: &RoutingTable) -> Vec<proto::Node> {
    let node = |row: &kvorum_consensus::metadata::NodeRow| proto::Node {
        id: row.node.0,
        address: row.client.clone(),
        zone: row.zone.clone(),
    };
    table.map.nodes.values().map(node).collect()
}

fn keyspace(table: &RoutingTable, keyspace: &Keyspace, authorizer: &Authorizer<'_>) -> proto::Keyspace {
    let row = &keyspace.row;
    proto::Keyspace {
        name: row.name.clone(),
        id: row.id.0,
        mode: row.mode.to_string(),
        value_bytes_max: row.limits.value_bytes_max as u64,
        shards: routing::shards_under(table, keyspace, &authorizer.prefixes_in(&row.name)),
        shard_by: row.sharding.to_string(),
        keep_together: row.sharding.delimiter().unwrap_or_default(),
        read_level: if row.options.zones.reads_locally {
            LOCAL_QUORUM_LEVEL.to_owned()
        } else {
            row.read_level.to_string()
        },
        write_ack: match row.mode {
            Mode::Cp => "majority".to_owned(),
            Mode::Ap => row.write_ack.to_string(),
        },
        merge: describe::merge_name(row),
    }
}
