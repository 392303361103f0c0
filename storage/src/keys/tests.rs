//! Tests of the key layouts: order, ranges and golden bytes.

use super::*;
use proptest::prelude::*;

fn spec(shard: u64, keyspace: u32) -> ShardSpec {
    ShardSpec { shard: ShardId(shard), keyspace: KeyspaceId(keyspace) }
}

/// One key of every layout.
fn keys_of(spec: ShardSpec, key: &[u8], number: u64, client: u128) -> Vec<(ColumnFamily, Bytes)> {
    let shard = spec.shard;
    let mut keys = vec![
        (ColumnFamily::Data, data_key(spec.keyspace, key)),
        (ColumnFamily::Changes, change_key(shard, number)),
        (ColumnFamily::Meta, expiry_key(shard, number, key)),
        (ColumnFamily::Meta, client_key(shard, client)),
        (ColumnFamily::Meta, outcome_key(shard, client, number)),
        (ColumnFamily::Meta, client_age_key(shard, number, client)),
        (ColumnFamily::Meta, hint_key(shard, ReplicaId(number), key)),
    ];
    let single = [MetaKind::Position, MetaKind::State, MetaKind::ChangelogBounds, MetaKind::ApState];
    keys.extend(single.map(|kind| (ColumnFamily::Meta, meta_key(kind, shard))));
    keys.push((ColumnFamily::History, undo_key(spec.keyspace, key, Stamp(number))));
    keys.push((ColumnFamily::Meta, undo_index_key(shard, Stamp(number), client as u64)));
    keys.push((ColumnFamily::Meta, meta_key(MetaKind::Holds, shard)));
    keys.push((ColumnFamily::Meta, meta_key(MetaKind::Consumers, shard)));
    keys.push((ColumnFamily::Meta, meta_key(MetaKind::CopyCheckpoint, shard)));
    keys
}

fn edge() -> impl Strategy<Value = u64> {
    prop_oneof![Just(0), Just(1), Just(u64::MAX - 1), Just(u64::MAX), any::<u64>()]
}

/// Keys of the bytes that escaping treats specially.
fn awkward_key() -> impl Strategy<Value = Bytes> {
    proptest::collection::vec(proptest::sample::select(vec![0u8, 1, 2, 255]), 0..4).prop_map(Bytes::from)
}

proptest! {
    #[test]
    fn undo_keys_sort_by_key_and_then_stamp(
        key in awkward_key(), other in awkward_key(), end in proptest::option::of(awkward_key()),
        stamp in edge(), other_stamp in edge(),
    ) {
        let keyspace = KeyspaceId(7);
        let undo = undo_key(keyspace, &key, Stamp(stamp));
        prop_assert_eq!((undo_placement_key(&undo), undo_stamp(&undo)), (Some(key.clone()), Stamp(stamp)));
        let order = undo.cmp(&undo_key(keyspace, &other, Stamp(other_stamp)));
        prop_assert_eq!(order, (&key, stamp).cmp(&(&other, other_stamp)));
        let is_above = undo_range_above(keyspace, &other, Stamp(other_stamp)).contains(&undo);
        prop_assert_eq!(is_above, key == other && stamp > other_stamp);
        let range = PlacementRange { start: other, end };
        prop_assert_eq!(history_range(keyspace, &range).contains(&undo), range.contains(&key));
    }

    #[test]
    fn keys_round_trip(
        shard in edge(),
        number in edge(),
        client in any::<u128>(),
        key in proptest::collection::vec(any::<u8>(), 0..9),
    ) {
        let shard = ShardId(shard);
        prop_assert_eq!(placement_key(&data_key(KeyspaceId(7), &key)), key.clone());
        let keyspace = KeyspaceId(shard.0 as u32);
        prop_assert_eq!(keyspace_of(&data_key(keyspace, &key)), keyspace);
        prop_assert!(keyspace_range(keyspace).contains(&data_key(keyspace, &key)));
        prop_assert_eq!(change_seq(&change_key(shard, number)), number);
        prop_assert_eq!(parse_hint_key(&hint_key(shard, ReplicaId(number), &key)), key.clone());
        prop_assert_eq!(parse_expiry_key(&expiry_key(shard, number, &key)), (number, Bytes::from(key)));
        prop_assert_eq!(outcome_sequence(&outcome_key(shard, client, number)), number);
        prop_assert_eq!(parse_client_age_key(&client_age_key(shard, number, client)), (number, client));
    }

    #[test]
    fn every_key_is_only_in_its_own_shards_ranges(
        shard in edge(), other in edge(), number in edge(), client in any::<u128>(),
        key in proptest::collection::vec(any::<u8>(), 0..9)
    ) {
        prop_assume!(shard != other);
        let own = spec(shard, 7);
        let foreign = spec(other, 8);
        for (column, key) in keys_of(own, &key, number, client) {
            let holds = |spec| {
                let mut ranges = shard_ranges(spec, Some(&PlacementRange::all()));
                ranges.any(|(of, range)| of == column && range.contains(&key))
            };
            prop_assert!(holds(own), "{column:?} {key:?}");
            prop_assert!(!holds(foreign), "{column:?} {key:?}");
        }
    }

    #[test]
    fn row_is_only_in_its_own_shards_range(
        points in proptest::collection::btree_set(proptest::collection::vec(any::<u8>(), 1..3), 0..5),
        key in proptest::collection::vec(any::<u8>(), 1..4),
    ) {
        let points: Vec<Bytes> = points.into_iter().map(Bytes::from).collect();
        let row = data_key(KeyspaceId(7), &key);
        for range in PlacementRange::cut(&points) {
            let rows = data_range(KeyspaceId(7), &range);
            prop_assert_eq!(rows.contains(&row), range.contains(&key));
            prop_assert!(!data_range(KeyspaceId(8), &range).contains(&row));
            prop_assert!(rows.end.is_some(), "a range removal needs an end");
        }
    }

    #[test]
    fn ranges_of_numbers_hold_exactly_their_numbers(
        shard in edge(), from in edge(), up_to in edge(), at in edge()
    ) {
        let shard = ShardId(shard);
        let key = expiry_key(shard, at, b"k");
        prop_assert_eq!(expiry_range(shard, from, up_to).contains(&key), from <= at && at <= up_to);
        let key = client_age_key(shard, at, 5);
        prop_assert_eq!(client_age_range(shard, up_to).contains(&key), at < up_to);
        prop_assert_eq!(changes_from(shard, from).contains(&change_key(shard, at)), from <= at);
    }

    #[test]
    fn hint_keys_are_grouped_by_replica_and_sorted(
        shard in edge(), replica in edge(), other in edge(),
        key in proptest::collection::vec(any::<u8>(), 0..4), after in proptest::collection::vec(any::<u8>(), 0..4),
    ) {
        let shard = ShardId(shard);
        let replica = ReplicaId(replica);
        let other = ReplicaId(other);
        let hint = hint_key(shard, replica, &key);
        prop_assert_eq!(hint_range(shard, other, None).contains(&hint), replica == other);
        prop_assert_eq!(hint_range(shard, replica, Some(&after)).contains(&hint), key > after);
    }
}

#[test]
fn a_meta_key_has_the_length_of_its_kind() {
    for (column, key) in keys_of(spec(2, 3), b"", 4, 5) {
        assert_eq!(is_meta_key(&key), column == ColumnFamily::Meta, "{key:?}");
        assert!(!is_meta_key(&key[..key.len() - 1]), "{key:?}");
    }
    assert!(is_meta_key(&expiry_key(ShardId(2), 4, b"key")));
    assert!(!is_meta_key(b"") && !is_meta_key(&[0; 9]) && !is_meta_key(&[11; 9]));
    assert!(!is_meta_key(&[&meta_key(MetaKind::State, ShardId(2))[..], b"x"].concat()));
}

#[test]
fn fuzz_undo_keys_are_refused_or_round_trip() {
    let valid = undo_key(KeyspaceId(7), b"a\0b", Stamp(9));
    bolero::check!().with_iterations(2_000).with_max_len(40).for_each(|input: &[u8]| {
        for bytes in crate::mutate::raw_and_mutated(&valid, input) {
            if let Some(key) = undo_placement_key(&bytes) {
                let again = undo_key(KeyspaceId(7), &key, undo_stamp(&bytes));
                assert_eq!(again[UNDO_PREFIX_BYTES..], bytes[UNDO_PREFIX_BYTES..]);
            }
        }
    });
}

#[test]
fn outcomes_of_the_last_client_stay_inside_their_kind() {
    let range = outcome_range(ShardId(1), u128::MAX);
    assert!(range.contains(&outcome_key(ShardId(1), u128::MAX, u64::MAX)));
    assert!(!range.contains(&outcome_key(ShardId(1), u128::MAX - 1, u64::MAX)));
    assert!(!range.contains(&outcome_key(ShardId(2), 0, 0)));
}

#[test]
fn key_layouts_golden_bytes() {
    let keys = keys_of(spec(2, 3), b"k", 4, 5);
    let fixtures: [&[u8]; 15] = [
        &[0, 0, 0, 3, b'k'],
        &[0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 4],
        &[3, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 4, b'k'],
        &[4, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 5],
        &[5, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 4],
        &[6, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 5],
        &[9, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 4, b'k'],
        &[1, 0, 0, 0, 0, 0, 0, 0, 2],
        &[2, 0, 0, 0, 0, 0, 0, 0, 2],
        &[7, 0, 0, 0, 0, 0, 0, 0, 2],
        &[8, 0, 0, 0, 0, 0, 0, 0, 2],
        &[0, 0, 0, 3, 0, b'k', 0, 1, 0, 0, 0, 0, 0, 0, 0, 4],
        &[14, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 5],
        &[15, 0, 0, 0, 0, 0, 0, 0, 2],
        &[19, 0, 0, 0, 0, 0, 0, 0, 2],
    ];
    assert_eq!(undo_key(KeyspaceId(3), &[0, 7, 0], Stamp(4))[4..12], [0, 0, 255, 7, 0, 255, 0, 1]);
    for ((_, key), fixture) in keys.iter().zip(fixtures) {
        assert_eq!(key, fixture);
    }
    assert_eq!(MARKER, [1]);
}
