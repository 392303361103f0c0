//! Clerks: clients of the keyspace that loses no write. Each adds what nobody else does, and repeats nothing.
//!
//! **Invariant.** What a clerk takes away it has seen.

use super::{
    NAME, rule_of,
    tallies::{Asked, Tally, Told},
};
use crate::sim::{
    attempt::Reached,
    history::Key,
    workload::{Client, Desk},
};
use bytes::Bytes;
use kvorum_api::{Effect, KeyspaceId, MergeRule, ReadLevel, VersionVector, WriteAck};
use kvorum_consensus::{RequestContext, replicator::ReadResult};
use kvorum_storage::{Condition, Entry, Operation, WriteCommand};
use std::{collections::BTreeSet, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

/// The number of the first clerk: all others have lower ones.
const FIRST: u64 = 201;

const CLERKS: u64 = 2;
const KEYS: u64 = 3;

/// Somebody who adds things.
pub struct Clerk {
    client: Client,
    keyspace: KeyspaceId,
    rule: MergeRule,
    /// What was read last: the key, what was shown, and what says so to the store.
    seen: Option<(Bytes, BTreeSet<Bytes>, VersionVector)>,
}

/// Has them come, if there is such a keyspace.
pub fn invite(clerks: &mut JoinSet<()>, seed: u64, desk: &Desk) {
    for clerk in (0..CLERKS).filter_map(|number| Clerk::new(number, seed, desk)) {
        clerks.spawn(clerk.run());
    }
}

impl Clerk {
    fn new(number: u64, seed: u64, desk: &Desk) -> Option<Self> {
        let known = |id| desk.network.node(id)?.0.map().keyspace(NAME).map(|row| row.id);
        let keyspace = desk.nodes().into_iter().find_map(known)?;
        let client = Client::new(FIRST + number, seed, desk.clone());
        Some(Clerk { client, keyspace, rule: rule_of(seed), seen: None })
    }

    async fn run(mut self) {
        let thinks_ms = self.client.desk.drawn.leaderless.as_ref().map_or(100, |drawn| 2 * drawn.thinks_ms);
        while Instant::now() < self.client.desk.until {
            self.client.sequence += 1;
            let (name, asked) = self.wish();
            self.ask(name, asked).await;
            sleep(self.client.chance.millis(0..thinks_ms)).await;
        }
    }

    fn wish(&mut self) -> (Bytes, Asked) {
        let chance = &mut self.client.chance;
        let name = Bytes::from(format!("t{}", chance.within(0..KEYS)));
        let ack = *chance.pick(&WriteAck::ALL);
        let element = Bytes::from(format!("c{}-{}", self.client.id, self.client.sequence));
        let level = *chance.pick(&[ReadLevel::One, ReadLevel::Quorum, ReadLevel::Quorum, ReadLevel::All]);
        if chance.within(0..5) < 2 {
            return (name, Asked::Read(level));
        }
        let asked = match (self.rule, &self.seen) {
            (MergeRule::Counter, _) => Asked::Count(1 + chance.within(0..9) as i64, ack),
            (MergeRule::Set, Some((seen, shown, _))) if chance.hits(300) && !shown.is_empty() => {
                let (seen, shown) = (seen.clone(), shown.iter().cloned().collect::<Vec<_>>());
                return (seen, Asked::Remove(chance.pick(&shown).clone(), ack));
            }
            (MergeRule::Siblings, Some((seen, shown, _))) if chance.hits(700) => {
                return (seen.clone(), Asked::Add(element, shown.clone(), ack));
            }
            (MergeRule::Set | MergeRule::Siblings | MergeRule::Lww, _) => Asked::Add(element, BTreeSet::new(), ack),
        };
        (name, asked)
    }

    async fn ask(&mut self, name: Bytes, asked: Asked) {
        let key = Key { keyspace: self.keyspace, name: name.clone() };
        let began = self.client.desk.moment();
        self.client.desk.audit.event(format_args!("clerk {} asks {asked:?} of {key}", self.client.id));
        let told = match self.client.reach(&key, false).await {
            Some(reached) => self.send(&key, &asked, reached).await,
            None => Told::Nothing,
        };
        self.client.desk.audit.event(format_args!("clerk {} is told {told:?}", self.client.id));
        let moments = (began, self.client.desk.moment());
        self.client.desk.tallies.lock().push(Tally { name, asked, told, moments });
    }

    async fn send(&mut self, key: &Key, asked: &Asked, reached: Reached) -> Told {
        let Reached { node, life, replicator, placement, context } = reached;
        let context = RequestContext { timeout: self.client.chance.millis(300..5_000), ..context };
        let Some((operation, ack)) = self.operation(key, placement.clone(), asked) else {
            let Asked::Read(level) = asked else { unreachable!("only reads write nothing") };
            let found = tokio::select! {
                biased;
                () = life.ended() => return Told::Nothing,
                found = replicator.get(placement, *level, context) => found,
            };
            return match found {
                Ok(found) if self.client.hears(node, &life).await => self.found(key, found),
                Ok(_) => Told::Nothing,
                Err(error) => {
                    self.client.desk.audit.event(format_args!("clerk {} read error: {error}", self.client.id));
                    Told::Nothing
                }
            };
        };
        let command = WriteCommand { request: None, operations: vec![operation] };
        let written = tokio::select! {
            biased;
            () = life.ended() => return Told::Unknown,
            written = replicator.write(command, RequestContext { ack, ..context }) => written,
        };
        if !self.client.hears(node, &life).await {
            return Told::Unknown;
        }
        match written {
            Ok(written) => {
                self.client.take_receipt(key, &written.receipt);
                Told::Written
            }
            Err(error) => {
                self.client.desk.audit.event(format_args!("clerk {} write error: {error}", self.client.id));
                if error.effect() == Effect::None { Told::Nothing } else { Told::Unknown }
            }
        }
    }

    fn found(&mut self, key: &Key, found: ReadResult) -> Told {
        self.client.take_receipt(key, &found.receipt);
        let state = found.entry.as_ref().and_then(Entry::crdt).unwrap_or_default();
        let shown: BTreeSet<Bytes> = state.visible_values(self.rule).into_iter().collect();
        self.seen = Some((key.name.clone(), shown.clone(), state.context().clone()));
        Told::Found(shown)
    }

    /// What is written; `None` = it is a read.
    fn operation(&self, key: &Key, placement: Bytes, asked: &Asked) -> Option<(Operation, WriteAck)> {
        let (condition, return_previous) = (Condition::Always, false);
        let (key, name) = (placement, &key.name);
        Some(match asked {
            Asked::Add(element, replaced, ack) => {
                let seen = self.seen.as_ref().filter(|(seen, shown, _)| seen == name && shown == replaced);
                let condition = match self.rule {
                    MergeRule::Siblings => {
                        let context = seen.filter(|_| !replaced.is_empty()).map(|(_, _, context)| context.clone());
                        Condition::Seen(context.unwrap_or_default())
                    }
                    MergeRule::Set | MergeRule::Counter | MergeRule::Lww => condition,
                };
                (Operation::Put { key, value: element.clone(), ttl_ms: None, condition, return_previous }, *ack)
            }
            Asked::Remove(element, ack) => {
                (Operation::Delete { key, condition: Condition::Value(element.clone()), return_previous }, *ack)
            }
            Asked::Count(delta, ack) => (Operation::Increment { key, delta: *delta, return_previous }, *ack),
            Asked::Read(_) => return None,
        })
    }
}

/// Writes until everybody has it, for a whole world.
pub async fn insist(seed: u64, desk: &Desk, patience: Duration) -> bool {
    let Some(mut clerk) = Clerk::new(CLERKS, seed, desk) else { return true };
    let deadline = Instant::now() + patience;
    while Instant::now() < deadline {
        clerk.client.sequence += 1;
        let element = Bytes::from(format!("last-{}", clerk.client.sequence));
        let asked = match clerk.rule {
            MergeRule::Counter => Asked::Count(1, WriteAck::All),
            MergeRule::Siblings | MergeRule::Set | MergeRule::Lww => {
                Asked::Add(element, BTreeSet::new(), WriteAck::All)
            }
        };
        clerk.ask("last".into(), asked).await;
        if desk.tallies.lock().last().is_some_and(|tally| tally.told == Told::Written) {
            return true;
        }
        sleep(Duration::from_millis(100)).await;
    }
    false
}
