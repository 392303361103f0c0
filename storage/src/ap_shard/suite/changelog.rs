//! The changelog of an AP replica.

use super::{actor, delete, merge, open, put, record};
use crate::{
    ap_shard::{ApRecord, ApShard, ApWrite},
    changelog::{ChangeKind, ChangeSource, RingBudget, SourceError},
    command::ChangeImages,
    cp_shard::suite::{Case, Fixture},
};
use bytes::Bytes;
use kvorum_api::VersionVector;

pub(super) const CASES: &[Case] = &[
    ("only merges that change a row are logged", only_merges_that_change_a_row_are_logged),
    ("a subscriber is located by its vector", subscriber_is_located_by_its_vector),
    ("writes cut from the vector are not skipped", writes_cut_from_the_vector_are_not_skipped),
];

fn numbered(number: u64, mut write: ApWrite) -> ApRecord {
    write.entry.number = number;
    record(number, vec![write])
}

fn up_to(number: u64) -> VersionVector {
    let mut vector = VersionVector::new();
    vector.add_run(actor(1), 1, number);
    vector
}

fn stored(shard: &ApShard, from_seq: u64) -> Vec<(ChangeKind, Option<Bytes>)> {
    let changes = shard.read_stored(from_seq, shard.next_seq(), usize::MAX).unwrap();
    changes.iter().map(|change| (change.kind, change.new.clone().and_then(|entry| entry.value))).collect()
}

fn only_merges_that_change_a_row_are_logged(fixture: &mut dyn Fixture) {
    let engine = fixture.restart();
    let shard = open(&engine);
    merge(&shard, [numbered(1, put("a", 1, "before the changelog"))]);
    shard.set_changelog(Some(ChangeImages::Keys)).unwrap();
    let mut live = shard.attach(&RingBudget::new(1 << 20)).unwrap();
    merge(&shard, [numbered(2, put("a", 5, "new")), numbered(3, put("a", 4, "loses"))]);
    shard.set_changelog(Some(ChangeImages::New)).unwrap();
    merge(&shard, [numbered(4, put("b", 6, "kept")), numbered(5, delete("a", 7)), numbered(6, delete("c", 8))]);

    let modify = ChangeKind::Modify;
    let insert = ChangeKind::Insert;
    let rest = [(insert, Some("kept".into())), (ChangeKind::Remove, None), (ChangeKind::RemoveAbsent, None)];
    assert_eq!(stored(&open(&engine), 1), [&[(modify, None)], &rest[..]].concat());
    let live = live.read(usize::MAX, u64::MAX).unwrap();
    let first = live.iter().next().unwrap();
    assert_eq!(first.old.as_ref().unwrap().value, Some("before the changelog".into()), "the ring has full images");
    assert_eq!((live.iter().count(), &live.end.vector), (4, &up_to(6)));

    shard.set_changelog(None).unwrap();
    assert!(matches!(open(&engine).locate(0, &up_to(6)), Err(SourceError::Truncated(_))));
}

fn subscriber_is_located_by_its_vector(fixture: &mut dyn Fixture) {
    let shard = open(&fixture.restart());
    shard.set_changelog(Some(ChangeImages::Keys)).unwrap();
    (1..=20).for_each(|number| merge(&shard, [numbered(number, put("a", number, "v"))]));
    for delivered in 1..=20 {
        assert_eq!(shard.locate(0, &up_to(delivered)).unwrap().next_seq, delivered + 1);
    }
    assert_eq!(shard.trim_changelog(0, u64::MAX).unwrap().changes, 0);
    let trimmed = shard.trim_changelog(0, 1_000).unwrap().changes;
    assert!((1..20).contains(&trimmed), "{trimmed}");
    assert_eq!(shard.locate(0, &up_to(trimmed)).unwrap().next_seq, trimmed + 1);
    let Err(SourceError::Truncated(oldest)) = shard.locate(0, &up_to(trimmed - 1)) else { panic!("a gap is hidden") };
    assert_eq!(oldest.vector, up_to(trimmed));
    assert_eq!(shard.trim_changelog(u64::MAX, u64::MAX).unwrap().changes, 20 - trimmed);
}

fn writes_cut_from_the_vector_are_not_skipped(fixture: &mut dyn Fixture) {
    let shard = open(&fixture.restart());
    shard.set_changelog(Some(ChangeImages::Keys)).unwrap();
    (1..=300).for_each(|run| merge(&shard, [numbered(2 * run, put("a", run, "v"))]));
    assert!(shard.vector().last_of(actor(1)) < 600, "the vector was cut");
    assert!(shard.locate(0, &shard.vector()).unwrap().next_seq <= 257);
}
