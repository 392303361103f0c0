//! Whatever nodes say about a lost majority reads back, and nothing makes reading panic.

use super::*;
use kvorum_api::{LogPosition, Stamp};
use kvorum_storage::spoil::raw_and_mutated;
use proptest::{collection::btree_set, collection::vec, option, prelude::*};

fn any_nodes() -> impl Strategy<Value = BTreeSet<NodeId>> {
    btree_set(any::<u64>().prop_map(NodeId), 0..4)
}

fn any_id() -> impl Strategy<Value = RecoveryId> {
    any::<(u64, u64)>().prop_map(|(stamp, node)| RecoveryId { stamp: Stamp(stamp), node: NodeId(node) })
}

pub(crate) fn any_rescue() -> impl Strategy<Value = Rescue> {
    let source = option::of(any::<(u64, u64)>());
    (any::<[u64; 4]>(), source, any::<(u64, u64)>(), any::<(u32, u32)>()).prop_map(
        |([shard, heir, committed, written_ms], source, (term, index), (voters, lost))| Rescue {
            shard: ShardId(shard),
            source: source.map(|(source, node)| (ReplicaId(source), NodeId(node))),
            heir: ReplicaId(heir),
            last: LogPosition { term, index },
            committed,
            written_ms,
            voters,
            lost,
        },
    )
}

fn any_promise() -> impl Strategy<Value = Promise> {
    (any_id(), any_nodes(), option::of(any_rescue())).prop_map(|(id, lost, metadata)| Promise { id, lost, metadata })
}

fn any_holding() -> impl Strategy<Value = Holding> {
    let seat = any::<(u64, u64)>().prop_map(|(replica, node)| (ReplicaId(replica), NodeId(node)));
    (any::<[u64; 4]>(), option::of(any::<(u64, u64)>()), vec(vec(seat, 0..4), 0..3)).prop_map(
        |([shard, replica, committed, written_ms], last, voters)| Holding {
            shard: ShardId(shard),
            replica: ReplicaId(replica),
            last: last.map(|(term, index)| LogPosition { term, index }),
            committed,
            written_ms,
            voters,
        },
    )
}

fn any_account() -> impl Strategy<Value = Account> {
    let silence = vec(any::<(u64, u64)>(), 0..4);
    (any_promise(), any_nodes(), any::<u64>(), silence, vec(any_holding(), 0..4)).prop_map(
        |(promise, nodes, revision, silence, holdings)| Account {
            promise,
            nodes,
            revision,
            silence: silence.into_iter().map(|(node, ms)| (NodeId(node), Duration::from_millis(ms))).collect(),
            holdings,
        },
    )
}

proptest! {
    #[test]
    fn questions_promises_and_accounts_read_back(
        (id, lost, rescue) in (any_id(), any_nodes(), any_rescue()),
        promise in any_promise(),
        account in any_account(),
    ) {
        for ask in [Ask::Look(lost.clone()), Ask::Promise(id, lost), Ask::Found(id, rescue)] {
            prop_assert_eq!(Ask::decode(ask.encode()).unwrap(), ask);
        }
        prop_assert_eq!(Promise::decode(promise.encode()).unwrap(), promise);
        prop_assert_eq!(Account::decode(account.encode()).unwrap(), account);
    }
}

/// The bytes of format 1, for ever: a promise lies in the journal.
#[test]
fn format_1_is_what_it_was() {
    let id = RecoveryId { stamp: Stamp(3), node: NodeId(4) };
    let promise = Promise { id, lost: BTreeSet::from([NodeId(5)]), metadata: None };
    let expected =
        [&[1][..], &3_u64.to_be_bytes(), &4_u64.to_be_bytes(), &1_u32.to_be_bytes(), &5_u64.to_be_bytes(), &[0]];
    assert_eq!(promise.encode(), expected.concat());
}

#[test]
fn fuzz_any_bytes_are_refused_or_read_as_what_they_say() {
    let lost = BTreeSet::from([NodeId(5)]);
    let holding = Holding { voters: vec![vec![(ReplicaId(1), NodeId(2))]], ..Holding::default() };
    let account = Account { nodes: lost.clone(), holdings: vec![holding], ..Account::default() };
    let sound = [Ask::Look(lost).encode(), Promise::default().encode(), account.encode()];
    bolero::check!().with_iterations(1_000).with_max_len(120).for_each(|input: &[u8]| {
        for bytes in sound.iter().flat_map(|sound| raw_and_mutated(sound, input)) {
            if let Ok(ask) = Ask::decode(bytes.clone()) {
                assert_eq!(Ask::decode(ask.encode()).unwrap(), ask);
            }
            if let Ok(promise) = Promise::decode(bytes.clone()) {
                assert_eq!(Promise::decode(promise.encode()).unwrap(), promise);
            }
            if let Ok(account) = Account::decode(bytes) {
                assert_eq!(Account::decode(account.encode()).unwrap(), account);
            }
        }
    });
}
