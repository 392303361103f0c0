//! Streams against a model, their golden bytes, their costs, and bad records.

use super::{Database, TINY, text, with};
use crate::{
    Collection, Consumer, Element, End, Error, Group, Kind, NoPages, Pages, PendingEntry, Result, Sizes, Stream,
    StreamEntry, StreamHeader, StreamId, StreamRecord, Trim,
};
use bytes::Bytes;
use std::collections::BTreeMap;

/// Prefixes of each other, and the extreme bytes.
const NAMES: [&[u8]; 5] = [b"", b"a", b"a\0", b"a\xff", b"\xff\xff\xff\xff\xff\xff\xff\xff\xff"];

fn id(number: u64) -> StreamId {
    StreamId { ms: number / 3 * 100, seq: number % 3 }
}

fn apply<T>(database: &mut Database, operation: impl Fn(&mut Stream, &mut dyn Pages) -> Result<T>) -> T {
    database.apply(|it, pages| with!(it, Stream, it => operation(it, pages)))
}

/// A stream whose entries are all pending.
fn records(count: u64) -> Vec<Element> {
    let mut records = vec![
        StreamRecord::Header(StreamHeader { last_id: id(count), max_deleted_id: id(0), entries_added: count }),
        StreamRecord::Group(Group { name: text("g"), last_delivered_id: id(count), entries_read: Some(7) }),
        StreamRecord::Consumer {
            group: text("g"),
            consumer: Consumer { name: text("c"), seen_ms: 8, active_ms: Some(9) },
        },
    ];
    for number in 1..=count {
        records.push(StreamRecord::Entry(StreamEntry { id: id(number), fields: vec![text("f"), text("v")] }));
        records.push(StreamRecord::Pending { group: text("g"), entry: pending(number) });
    }
    records.iter().map(StreamRecord::encode).collect()
}

fn pending(number: u64) -> PendingEntry {
    PendingEntry { id: id(number), consumer: text("c"), delivered_ms: 5, deliveries: 6 }
}

fn first_of<T>(items: impl DoubleEndedIterator<Item = T>, from: End, count: u64) -> Vec<T> {
    match from {
        End::Front => items.take(count as usize).collect(),
        End::Back => items.rev().take(count as usize).collect(),
    }
}

#[derive(Default)]
struct Model {
    header: StreamHeader,
    entries: BTreeMap<StreamId, StreamEntry>,
    groups: BTreeMap<Bytes, Group>,
    consumers: BTreeMap<(Bytes, Bytes), Consumer>,
    pending: BTreeMap<(Bytes, StreamId), PendingEntry>,
}

struct Run {
    database: Database,
    collection: Collection,
    model: Model,
}

impl Run {
    fn below(&mut self, bound: u64) -> u64 {
        self.database.rng.draw() % bound
    }

    fn name(&mut self) -> Bytes {
        NAMES[self.below(5) as usize].into()
    }

    fn id(&mut self) -> StreamId {
        let back = self.below(120);
        id((self.model.header.entries_added + 2).saturating_sub(back))
    }

    fn ids(&mut self) -> Vec<StreamId> {
        (0..self.below(25)).map(|_| self.id()).collect()
    }

    fn call<T>(&mut self, operation: impl Fn(&mut Stream, &mut dyn Pages) -> Result<T>) -> T {
        self.database.run(|pages| with!(&mut self.collection, Stream, it => operation(it, pages)))
    }

    fn edit_entries(&mut self) {
        let choice = self.below(24);
        if choice == 0 {
            let ids = self.ids();
            let gone: Vec<_> = ids.iter().filter_map(|id| Some(self.model.entries.remove(id)?.id)).collect();
            assert_eq!(self.call(|it, pages| it.remove(pages, &ids)), gone.len() as u64);
            self.model.header.max_deleted_id = gone.into_iter().fold(self.model.header.max_deleted_id, Ord::max);
        } else if choice < 3 {
            let trim = if self.below(2) == 0 { Trim::MaxLen(self.below(4) * 40) } else { Trim::MinId(self.id()) };
            let excess = match trim {
                Trim::MaxLen(len) => (self.model.entries.len() as u64).saturating_sub(len),
                Trim::MinId(id) => self.model.entries.range(..id).count() as u64,
            };
            let mut removed = excess;
            if choice == 1 {
                assert_eq!(self.call(|it, pages| it.trim(pages, trim)), excess);
            } else {
                removed = self.call(|it, pages| it.trim_leaves(pages, trim, 30));
                assert!(excess.min(30) - removed < 8, "it spares less than a leaf");
            }
            for _ in 0..removed {
                self.model.entries.pop_first();
            }
        } else {
            for _ in 0..3 {
                self.model.header.entries_added += 1;
                let id = id(self.model.header.entries_added);
                let fields = vec![self.name(), vec![7; if choice == 3 { 300 } else { 2 }].into()];
                self.call(|it, pages| it.add(pages, id, &fields));
                self.model.header.last_id = id;
                self.model.entries.insert(id, StreamEntry { id, fields });
            }
        }
    }

    fn edit_groups(&mut self) {
        let group = self.name();
        let name = self.name();
        let ids = self.ids();
        let before = self.model.pending.len();
        match self.below(20) {
            0 => {
                let existed = self.model.groups.remove(&group).is_some();
                assert_eq!(self.call(|it, pages| it.remove_group(pages, &group)), existed);
                self.model.consumers.retain(|key, _| key.0 != group);
                self.model.pending.retain(|key, _| key.0 != group);
            }
            1..3 => {
                self.model.pending.retain(|key, entry| key.0 != group || entry.consumer != name);
                let removed = self.call(|it, pages| it.remove_consumer(pages, &group, &name));
                assert_eq!(removed as usize, before - self.model.pending.len());
                self.model.consumers.remove(&(group, name));
            }
            3..11 => {
                self.model.pending.retain(|key, _| key.0 != group || !ids.contains(&key.1));
                let removed = self.call(|it, pages| it.acknowledge(pages, &group, &ids));
                assert_eq!(removed as usize, before - self.model.pending.len());
            }
            _ => {
                let entries_read = self.below(3).checked_sub(1);
                let record = Group { name: group.clone(), last_delivered_id: self.id(), entries_read };
                let is_new = self.call(|it, pages| it.put_group(pages, &record));
                assert_eq!(self.model.groups.insert(group.clone(), record).is_none(), is_new);
                let record =
                    Consumer { name: name.clone(), seen_ms: -1, active_ms: entries_read.map(u64::cast_signed) };
                let is_new = self.call(|it, pages| it.put_consumer(pages, &group, &record));
                assert_eq!(self.model.consumers.insert((group.clone(), name.clone()), record).is_none(), is_new);
                let entry =
                    |id| PendingEntry { id, consumer: name.clone(), delivered_ms: 1, deliveries: self.below(9) };
                let entries: Vec<_> = ids.into_iter().map(entry).collect();
                self.call(|it, pages| it.put_pending(pages, &group, &entries));
                self.model.pending.extend(entries.into_iter().map(|entry| ((group.clone(), entry.id), entry)));
            }
        }
    }

    fn read(&mut self) {
        let ids = self.id()..=if self.below(3) == 0 { StreamId::MAX } else { self.id() };
        let from = if self.below(2) == 0 { End::Front } else { End::Back };
        let count = self.below(30).wrapping_sub(3);
        let expected = first_of(self.model.entries.values().filter(|it| ids.contains(&it.id)).cloned(), from, count);
        assert_eq!(self.call(|it, pages| it.range(pages, ids.clone(), from, count)), expected);
        assert_eq!(self.call(|it, pages| it.first_id(pages)), self.model.entries.keys().next().copied());
        let found = self.call(|it, pages| it.get_many(pages, &[*ids.start()]));
        assert_eq!(found, [self.model.entries.get(ids.start()).cloned()]);

        let group = self.name();
        let of_group = self.model.pending.iter().filter(|(key, _)| key.0 == group);
        let pending: Vec<_> = of_group.map(|(_, entry)| entry.clone()).collect();
        assert_eq!(self.call(|it, pages| it.pending_count(pages, &group)), pending.len() as u64);
        for consumer in [None, Some(&self.name()[..])] {
            let owned = pending.iter().filter(|it| consumer.is_none_or(|name| it.consumer == name));
            let expected = first_of(owned.filter(|it| ids.contains(&it.id)).cloned(), from, count);
            assert_eq!(self.call(|it, pages| it.pending(pages, &group, consumer, ids.clone(), from, count)), expected);
        }
        let mut consumers = Vec::new();
        for (key, consumer) in self.model.consumers.iter().filter(|(key, _)| key.0 == group) {
            consumers.push((consumer.clone(), pending.iter().filter(|it| it.consumer == key.1).count() as u64));
        }
        assert_eq!(self.call(|it, pages| it.consumers(pages, &group)), consumers);
        let groups = self.call(|it, pages| it.groups(pages));
        assert_eq!(self.call(|it, pages| it.group_count(pages)), groups.len() as u64);
        assert!(groups.iter().map(|it| &it.group).eq(self.model.groups.values()));
        if let Some(info) = groups.iter().find(|it| it.group.name == group) {
            assert_eq!((info.consumers, info.pending), (consumers.len() as u64, pending.len() as u64));
        }
        assert_eq!(self.call(|it, _| Ok(it.header())), self.model.header);
    }

    /// Goes on with a copy that is made as export and import make it.
    fn copy_in_parts(&mut self) {
        let mut copy = Database::new(Kind::Stream, TINY, self.below(u64::MAX));
        copy.withholds = true;
        let total = self.collection.element_count();
        for start in (0..total).step_by(37) {
            let part = self.database.run(|pages| self.collection.elements(pages, start..start + 37));
            assert_eq!(copy.extend(&part), part.len() as u64);
        }
        self.collection = copy.open();
        self.database = copy;
        assert_eq!(self.collection.element_count(), total);
    }
}

#[test]
fn stream_agrees_with_its_model() {
    for seed in 0..4 {
        let mut database = Database::new(Kind::Stream, TINY, seed);
        database.withholds = true;
        let mut run = Run { collection: database.open(), database, model: Model::default() };
        for _ in 0..400 {
            run.edit_entries();
            run.edit_groups();
            match run.below(100) {
                0 => run.copy_in_parts(),
                1 => run.collection = run.database.run(|pages| run.collection.detach(pages, u64::MAX)),
                2..50 => run.read(),
                _ => {}
            }
            if run.below(3) > 0 {
                run.database.commit(&run.collection);
                run.database.check();
                run.collection = run.database.open();
            }
        }
    }
}

#[test]
fn stream_has_golden_bytes() {
    let mut database = Database::new(Kind::Stream, Sizes::default(), 1);
    database.extend(&records(1));
    let row = database.row.unwrap();
    assert_eq!(row.value, r#"{"$collection":"stream","count":1}"#);
    assert_eq!(row.descriptor.encode()[..3], [0, 1, 5]);
    let root: String = row.descriptor.paging.unwrap().root.iter().map(|byte| format!("{byte:02x}")).collect();
    let expected = "
        0000000000000001 ID 00000000000000000000000000000000 0000000000000001
        1a 010600 11 01 ID 04 0166 0176
        72 010600
        02 02 67 18 ID 0000000000000007
        04 03 0167 63 10 0000000000000008 0000000000000009
        13 04 0167 ID 11 0000000000000005 0000000000000006 63
        15 05 0167 0163 ID 00";
    assert_eq!(root, expected.replace("ID", "00000000000000000000000000000001").replace([' ', '\n'], ""));
    assert_eq!(crate::page::Key::by_bytes(b"\x02g").order, 0x0267 << 48);
}

#[test]
fn emptied_stream_keeps_its_row_and_last_id() {
    let mut database = Database::new(Kind::Stream, TINY, 1);
    apply(&mut database, |it, pages| it.remove(pages, &[id(1)]));
    assert!(database.open().is_empty());
    database.extend(&records(50));
    let full = database.row.clone().unwrap().descriptor;
    apply(&mut database, |it, pages| it.trim_leaves(pages, Trim::MaxLen(0), u64::MAX));
    apply(&mut database, |it, pages| it.remove_group(pages, b"g"));
    assert!(database.pages.is_empty() && !database.open().is_empty());
    assert!(database.row.as_ref().unwrap().descriptor.only_consumes(&full));
    let fields = [text("f"), text("v")];
    assert!(apply(&mut database, |it, pages| Ok(it.add(pages, id(50), &fields))).is_err());
    apply(&mut database, |it, pages| it.add(pages, id(51), &fields));
    assert!(!database.row.unwrap().descriptor.only_consumes(&full));
}

#[test]
fn long_unacknowledged_stream_costs_a_few_pages_for_each_operation() {
    type Operation = fn(&mut Stream, &mut dyn Pages) -> Result<bool>;
    let mut database = Database::new(Kind::Stream, Sizes::default(), 1);
    database.extend(&records(20_000));
    let operations: [Operation; 7] = [
        |it, pages| it.add(pages, id(20_001), &[text("f"), text("v")]).map(|()| true),
        |it, pages| it.put_pending(pages, b"g", &[pending(20_001)]).map(|()| true),
        |it, pages| Ok(it.acknowledge(pages, b"g", &[id(9_000)])? == 1),
        |it, pages| Ok(it.consumers(pages, b"g")?[0].1 == 20_000),
        |it, pages| Ok(it.trim_leaves(pages, Trim::MaxLen(10), 100)? == 100),
        |it, pages| Ok(it.trim(pages, Trim::MaxLen(10))? > 19_000),
        |it, pages| it.remove_group(pages, b"g"),
    ];
    for operation in operations {
        assert!(apply(&mut database, operation));
        assert!(database.cost.pages_read <= 20 && database.cost.pages_written <= 6, "{:?}", database.cost);
    }
}

#[test]
fn huge_stream_is_trimmed_in_steps() {
    // With these pages, one trim may remove 5 MiB.
    let mut database = Database::new(Kind::Stream, TINY, 1);
    let fields = [text("f"), vec![0; 1 << 20].into()];
    for number in 1..=12 {
        apply(&mut database, |it, pages| it.add(pages, id(number), &fields));
    }
    let refused = apply(&mut database, |it, pages| Ok(it.trim(pages, Trim::MaxLen(0))));
    assert!(matches!(refused, Err(Error::Refused(_))), "{refused:?}");
    assert_eq!(apply(&mut database, |it, pages| it.trim(pages, Trim::MaxLen(8))), 4);
    for _ in 0..2 {
        let mut collection = database.open();
        let stream = with!(&mut collection, Stream, it => it);
        // The trims of one write share the limit.
        for removed in [4, 0] {
            assert_eq!(database.run(|pages| stream.trim_leaves(pages, Trim::MaxLen(0), u64::MAX)), removed);
        }
        database.commit(&collection);
    }
    assert!(database.pages.is_empty());
}

#[test]
fn huge_group_is_removed_only_after_acknowledgements() {
    // With these pages, one write may remove 5 MiB. Each pending entry has the name four times.
    let mut database = Database::new(Kind::Stream, TINY, 1);
    let name = Bytes::from(vec![b'n'; 1_024]);
    let group = Group { name: name.clone(), last_delivered_id: id(0), entries_read: None };
    let consumer = Consumer { name: name.clone(), seen_ms: 0, active_ms: None };
    let entries: Vec<_> = (1..=1_300).map(|it| PendingEntry { consumer: name.clone(), ..pending(it) }).collect();
    apply(&mut database, |it, pages| it.put_group(pages, &group));
    apply(&mut database, |it, pages| it.put_consumer(pages, &name, &consumer));
    apply(&mut database, |it, pages| it.put_pending(pages, &name, &entries));
    let remove = |stream: &mut Stream, pages: &mut dyn Pages| match stream.remove_group(pages, &name) {
        Err(Error::Refused(_)) => Ok(false),
        other => other,
    };
    assert!(!apply(&mut database, remove));
    let ids: Vec<_> = (1..=1_200).map(id).collect();
    assert_eq!(apply(&mut database, |it, pages| it.acknowledge(pages, &name, &ids)), 1_200);
    assert!(apply(&mut database, remove));
    assert!(database.pages.is_empty());
}

#[test]
fn inconsistent_records_are_refused() {
    let mut all = records(1);
    all.push(records(2).remove(5));
    all.push(Element::named(text("x")));
    all.push(StreamRecord::Entry(StreamEntry { id: id(1), fields: Vec::new() }).encode());
    all.push(StreamRecord::Entry(StreamEntry { id: id(1), fields: vec![vec![0; 2 << 20].into(); 2] }).encode());
    let name = vec![0; 1_025].into();
    all.push(StreamRecord::Group(Group { name, last_delivered_id: id(0), entries_read: None }).encode());
    let cases: [(&[usize], &str); 10] = [
        (&[1], "one header"),
        (&[0, 0], "one header"),
        (&[0, 2], "group does not exist"),
        (&[0, 1, 4], "consumer does not exist"),
        (&[0, 3, 3], "must rise"),
        (&[0, 5], "last_id"),
        (&[0, 6], "no record"),
        (&[0, 7], "one or more fields"),
        (&[0, 8], "4 MiB"),
        (&[0, 9], "1024 bytes"),
    ];
    for (indexes, cause) in cases {
        let mut stream = Collection::new(Kind::Stream);
        let result = stream.extend(&mut NoPages, indexes.iter().map(|index| all[*index].clone()).collect());
        assert!(matches!(result, Err(Error::Refused(text)) if text.contains(cause)), "{indexes:?}: {result:?}");
        assert!(stream.is_empty());
    }
}

fn exercise(mut collection: Collection, pages: &mut dyn Pages) -> Result<()> {
    let stream = with!(&mut collection, Stream, it => it);
    stream.add(pages, id(99), &[text("f"), text("v")])?;
    stream.put_pending(pages, b"g", &[pending(99)])?;
    stream.groups(pages)?;
    stream.acknowledge(pages, b"g", &[id(3)])?;
    stream.trim_leaves(pages, Trim::MinId(id(9)), 50)?;
    stream.remove_consumer(pages, b"g", b"c")?;
    stream.remove_group(pages, b"g")?;
    for element in collection.elements(pages, 0..u64::MAX)? {
        StreamRecord::decode(&element)?;
    }
    assert!(collection.finish(1).is_some());
    Ok(())
}

/// Overwrites a byte of the root or a page. Operations may fail, but must not panic.
#[test]
fn fuzz_corrupt_streams() {
    let mut database = Database::new(Kind::Stream, TINY, 1);
    database.extend(&records(12));
    let stored = std::panic::AssertUnwindSafe((database.row.unwrap(), database.pages));
    bolero::check!().with_iterations(5_000).with_type::<[u8; 3]>().for_each(|&[target, at, mask]| {
        let (mut row, mut pages) = stored.clone();
        let root = &mut row.descriptor.paging.as_mut().unwrap().root;
        let bytes = pages.values_mut().nth(usize::from(target) % 20).unwrap_or(root);
        let mut corrupt = bytes.to_vec();
        corrupt[usize::from(at) % bytes.len()] ^= mask;
        *bytes = corrupt.into();
        let opened = Collection::open(&row.value, &row.descriptor);
        let result = opened.and_then(|it| exercise(it.with_sizes(TINY), &mut |id| pages.get(&id).cloned()));
        assert!(result.is_ok() || mask != 0);
    });
}
