//! Guests: clients that write, delete and read through any node, and never repeat a write.
//!
//! **Invariant.** Whoever forgets its stamp begins a new session: nothing says any more that its writes win.

use super::{
    NAME,
    acks::Epochs,
    draw::Leaderless,
    founding::shard_in,
    nemesis,
    visits::{Asked, Told, Visit},
};
use crate::sim::{
    attempt::Reached,
    history::Key,
    joined::clerks,
    workload::{Client, Desk},
};
use bytes::Bytes;
use kvorum_api::{Effect, KeyspaceId, ReadLevel, ShardId, Version, WriteAck, WriteError};
use kvorum_consensus::{RequestContext, replicator::WriteResult};
use kvorum_storage::{Condition, Operation, Outcome, WriteCommand};
use std::time::Duration;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

/// The number of the first guest: other clients have lower ones.
const FIRST: u64 = 101;

/// Of a thousand visits, those that begin a new session.
const NEW_SESSIONS_PER_MILLE: u32 = 20;

/// Somebody who uses the keyspace without leaders.
pub struct Guest {
    client: Client,
    keyspace: KeyspaceId,
    shard: ShardId,
    drawn: Leaderless,
}

/// Has everybody come who was drawn, and the clerks of the keyspace beside it.
pub fn invite(guests: &mut JoinSet<()>, seed: u64, desk: &Desk) {
    clerks::invite(guests, seed, desk);
    if desk.drawn.leaderless.as_ref().is_some_and(|drawn| drawn.has_nemesis) {
        guests.spawn(nemesis::run(seed, desk.clone()));
    }
    let numbers = 0..desk.drawn.leaderless.as_ref().map_or(0, |drawn| drawn.guests);
    for guest in numbers.filter_map(|number| Guest::new(number, seed, desk)) {
        guests.spawn(guest.run());
    }
}

impl Guest {
    /// One who has seen nothing; `None` = there is no such keyspace.
    pub fn new(number: u64, seed: u64, desk: &Desk) -> Option<Self> {
        let drawn = desk.drawn.leaderless.clone()?;
        let known = |id| shard_in(&desk.network.node(id)?.0.map(), NAME).map(|row| (row.keyspace, row.shard));
        let (keyspace, shard) = desk.nodes().into_iter().find_map(known)?;
        Some(Guest { client: Client::new(FIRST + number, seed, desk.clone()), keyspace, shard, drawn })
    }

    async fn run(mut self) {
        while Instant::now() < self.client.desk.until {
            let (name, asked) = self.wish();
            self.visit(name, asked).await;
            sleep(self.client.chance.millis(0..self.drawn.thinks_ms)).await;
        }
    }

    /// Writes until everybody has it, for a whole world.
    pub(super) async fn insist(&mut self, patience: Duration) -> bool {
        let deadline = Instant::now() + patience;
        while Instant::now() < deadline {
            let value = Bytes::from(format!("last-{}", self.client.sequence));
            if let Told::Written(..) = self.visit("k0".into(), Asked::Put(value, WriteAck::All)).await {
                return true;
            }
            sleep(Duration::from_millis(100)).await;
        }
        false
    }

    fn wish(&mut self) -> (Bytes, Asked) {
        let chance = &mut self.client.chance;
        let name = Bytes::from(format!("k{}", chance.within(0..self.drawn.keys)));
        let (ack, bound) = (*chance.pick(&WriteAck::ALL), chance.millis(1..2_500));
        let ack = if self.drawn.interval_ms.is_some() { ack.max(WriteAck::Quorum) } else { ack };
        let asked = match chance.within(0..20) {
            0..=7 => Asked::Put(Bytes::from(format!("g{}-{}", self.client.id, self.client.sequence)), ack),
            8..=9 => Asked::Delete(ack),
            10..=13 => Asked::Read(ReadLevel::Session),
            14..=16 => Asked::Read(ReadLevel::Quorum),
            17 => Asked::Read(ReadLevel::All),
            18 => Asked::Read(ReadLevel::Bounded(bound)),
            _ => Asked::Read(ReadLevel::One),
        };
        (name, asked)
    }

    async fn visit(&mut self, name: Bytes, asked: Asked) -> Told {
        let client = &mut self.client;
        if client.stamp.is_none() || client.chance.hits(NEW_SESSIONS_PER_MILLE) {
            client.sessions.remove(&self.keyspace);
        }
        client.sequence += 1;
        let key = Key { keyspace: self.keyspace, name: name.clone() };
        let (floor, began, began_at) = (client.floor(&key), client.desk.moment(), Instant::now());
        client.desk.audit.event(format_args!("guest {} asks {asked:?} of {key}", client.id));
        let reached = client.reach(&key, false).await;
        // A clock too far ahead is not handed on: what it stamped may win over what comes after it.
        let is_above = |floor: &Version| reached.as_ref().is_some_and(|reached| reached.context.stamp >= floor.stamp);
        let floor = floor.filter(|floor| matches!(asked, Asked::Read(_)) || is_above(floor));
        let told = match reached {
            Some(reached) => self.ask(&key, &asked, reached).await,
            None => Told::Nothing,
        };
        let client = &mut self.client;
        client.desk.audit.event(format_args!("guest {} is told {told:?}", client.id));
        let moments = (began, client.desk.moment());
        let times = (began_at - client.desk.began, client.desk.began.elapsed());
        let visit = Visit { guest: client.id, name, asked, moments, times, told: told.clone(), floor };
        if let (Some(version), Some(session)) = (visit.proves(), client.sessions.get_mut(&self.keyspace)) {
            let newest = session.seen.entry(visit.name.clone()).or_insert(version);
            *newest = (*newest).max(version);
        }
        client.desk.visits.lock().push(visit);
        told
    }

    async fn ask(&mut self, key: &Key, asked: &Asked, reached: Reached) -> Told {
        let client = &mut self.client;
        let Reached { node, life, replicator, placement, context } = reached;
        let context = RequestContext { timeout: client.chance.millis(300..5_000), ..context };
        let (operation, ack) = match asked {
            Asked::Read(level) => {
                // Every other read goes the way of keys that are asked for together.
                let is_alone = client.sequence.is_multiple_of(2);
                let read = async {
                    match is_alone {
                        true => replicator.get(placement, *level, context).await,
                        false => replicator.get_many(vec![placement], *level, context).await.into_per_key().remove(0),
                    }
                };
                let found = tokio::select! {
                    biased;
                    () = life.ended() => return Told::Nothing,
                    found = read => found,
                };
                if !client.hears(node, &life).await {
                    return Told::Nothing;
                }
                return match found {
                    Ok(found) => {
                        client.take_receipt(key, &found.receipt);
                        Told::Found(found.entry.and_then(|entry| Some((entry.version, entry.value?))))
                    }
                    Err(error) => {
                        client.desk.audit.event(format_args!("guest {} read error: {error}", client.id));
                        Told::Nothing
                    }
                };
            }
            Asked::Put(value, ack) => (put(placement, value.clone()), *ack),
            Asked::Delete(ack) => {
                let condition = Condition::Always;
                (Operation::Delete { key: placement, condition, return_previous: false }, *ack)
            }
        };
        let (stored_key, epochs) = (operation.key().clone(), Epochs::of(&client.desk, self.shard));
        let command = WriteCommand { request: None, operations: vec![operation] };
        let written = tokio::select! {
            biased;
            () = life.ended() => return Told::Unknown,
            written = replicator.write(command, RequestContext { ack, ..context }) => written,
        };
        if let Ok(written) = &written {
            let stored = (&stored_key, version_of(&written.outcome));
            let violation = epochs.violation(&client.desk, ack, stored, &written.receipt);
            violation.into_iter().for_each(|violation| client.desk.complain(violation));
        }
        if !client.hears(node, &life).await {
            return Told::Unknown;
        }
        self.judge_write(key, ack, written)
    }

    fn judge_write(&mut self, key: &Key, ack: WriteAck, written: Result<WriteResult, WriteError>) -> Told {
        let client = &mut self.client;
        match written {
            Ok(written) => {
                client.take_receipt(key, &written.receipt);
                let durable = written.receipt.durable_replicas as usize;
                let is_of_all = ack != WriteAck::LocalQuorum || self.drawn.zones.len() == 1;
                if is_of_all && self.drawn.interval_ms.is_none() && durable < ack.needs(self.drawn.replicas as usize) {
                    client.desk.complain(format!("a write at {ack} was answered when {durable} had it"));
                }
                Told::Written(version_of(&written.outcome), durable)
            }
            Err(error) => {
                client.desk.audit.event(format_args!("guest {} write error: {error}", client.id));
                match error.effect() {
                    Effect::None => Told::Nothing,
                    Effect::Unknown => Told::Unknown,
                }
            }
        }
    }
}

fn put(key: Bytes, value: Bytes) -> Operation {
    Operation::Put { key, value, ttl_ms: None, condition: Condition::Always, return_previous: false }
}

fn version_of(outcome: &Outcome) -> Version {
    match outcome {
        Outcome::Written { results, .. } => results[0].version.expect("an applied write has a version"),
        other => unreachable!("a blind write was answered with {other:?}"),
    }
}
