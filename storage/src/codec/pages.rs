//! Binary encoding of what collections add to commands, changes and the engine.
//!
//! ```text
//!   put           key │ value │ descriptor │ added: (id │ page) … │ removed: id … │ ttl_ms? │ condition
//!   splice        key │ version │ ttl_ms? │ generation │ ids │ (literal │ start │ length) … │ checksum
//!   read          key │ generation │ ids │ bytes max
//!   page change   generation │ added ids │ removed ids
//!
//!   page           │ 1 │ bytes … │
//!   garbage mark   │ 1 │ stamp │ next id │
//! ```

use super::{
    Reader, Writer,
    field::{self, DecodeResult, Field, put_list, with},
};
use crate::{
    pages::{CollectionPut, GarbageMark, PageChange, PageCounts, PageRead, StoredPage},
    record,
    splice::{CollectionSplice, delta::Piece},
};
use bytes::Bytes;
use kvorum_api::collection::{Descriptor, PageEdits, PageId};
use std::sync::Arc;

/// The format of the pages and marks this build writes.
const FORMAT: u8 = 1;

with!(Descriptor, |writer, it| writer.bytes(&it.encode()), |reader| {
    Descriptor::decode(reader.bytes()?).ok_or_else(|| reader.format_error("a malformed collection descriptor"))
});

record!(PageEdits { added, removed });
record!(CollectionPut { key, value, descriptor, edits, ttl_ms, condition });
record!(CollectionSplice { key, version, ttl_ms, generation, base_pages, pieces, checksum });
record!(Piece { literal, start, length });
record!(PageRead { key, generation, ids, bytes_max });
record!(StoredPage { key, generation, id, bytes });
record!(PageCounts { pages, marks });
record!(GarbageMark { stamp, next_id });

impl Field for PageChange {
    fn put(&self, writer: &mut Writer) {
        writer.u64(self.generation);
        put_list(writer, self.edits.added.iter().map(|(id, _)| id));
        self.edits.removed.put(writer);
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let generation = reader.u64()?;
        let added = Vec::<PageId>::get(reader)?.into_iter().map(|id| (id, Bytes::new())).collect();
        Ok(PageChange { generation, edits: Arc::new(PageEdits { added, removed: Field::get(reader)? }) })
    }
}

/// The stored value of a page, and of its undo row.
pub(crate) fn encode_page(page: &[u8]) -> Bytes {
    let mut writer = Writer::new(FORMAT, page.len());
    writer.rest(page);
    writer.finish()
}

pub(crate) fn decode_page(bytes: Bytes) -> DecodeResult<Bytes> {
    Ok(Reader::open("page of a collection", bytes, FORMAT)?.rest())
}

pub(crate) fn encode_mark(mark: &GarbageMark) -> Bytes {
    field::encode(FORMAT, mark)
}

pub(crate) fn decode_mark(bytes: Bytes) -> DecodeResult<GarbageMark> {
    field::decode("garbage mark", bytes, FORMAT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Command, Condition, Entry, Outcome,
        backup::{BackupCommand, CopiedRow, CopyBatch},
        bounds::{BoundSettings, Usage},
        changelog::{Change, tests::sample},
        codec::command::assert_golden_command,
        codec::{
            encode_outcomes,
            txn::{decode_prepared, encode_prepared, encode_row},
        },
        command::Previous,
        fence::Fence,
        golden::golden,
        mutate::raw_and_mutated,
        txn::{
            Cause, Footprint, Hold, Key, Step, StepResult, Table, TxnOutcome,
            table::{Intent, PreparedPart},
        },
    };
    use kvorum_api::{
        ShardId, Stamp, Version,
        collection::{Kind, Paging},
    };
    use std::fmt::Debug;

    const DESCRIPTOR: &str = "u32:28 0 1 4 u64:1 u64:2 u64:3 114";
    const EDITS: &str = "u32:1 u64:4 text:p u32:1 u64:5";
    const VERSION: &str = "u64:0 u64:0 u64:0";

    fn descriptor() -> Arc<Descriptor> {
        let paging = Paging { generation: 2, page_bytes: 3, root: "r".into() };
        Arc::new(Descriptor { kind: Kind::List, count: 1, paging: Some(paging) })
    }

    fn edits() -> Arc<PageEdits> {
        Arc::new(PageEdits { added: vec![(4, "p".into())], removed: vec![5] })
    }

    /// Checks a value against its golden bytes in both directions, and that what decodes near them encodes alike.
    fn check<T: Debug + PartialEq>(
        value: &T,
        words: &str,
        encode: fn(&T) -> Bytes,
        decode: fn(Bytes) -> DecodeResult<T>,
    ) {
        let valid = golden(words);
        assert_eq!(encode(value), valid);
        assert_eq!(&decode(valid.clone()).expect("golden bytes decode"), value);
        for at in 0..valid.len() {
            for bit in 0..8 {
                let mut bytes = valid.to_vec();
                bytes[at] ^= 1 << bit;
                if let Ok(read) = decode(bytes.clone().into()) {
                    assert_eq!(encode(&read), bytes);
                }
            }
        }
    }

    fn check_field<T: Field + Debug + PartialEq>(value: &T, words: &str) {
        check(value, &format!("1 {words}"), encode_row, |bytes| field::decode("field", bytes, 1));
    }

    fn typed_entry() -> Entry {
        Entry { collection: Some(descriptor()), ..Entry::plain(Version::default(), Some("v".into()), None) }
    }

    fn prepared() -> PreparedPart {
        let plain = Intent::plain(Key(Table::Data, "k".into()), Some("v".into()), None, false);
        PreparedPart {
            primary: None,
            principal: None,
            time_ms: 6,
            expires_ms: None,
            footprint: Footprint::of_steps(&[], Hold::Locks),
            intents: vec![Intent { is_protected: true, collection: Some(descriptor()), edits: Some(edits()), ..plain }],
            reserved_bytes: 7,
        }
    }

    fn steps() -> Vec<Step> {
        let put = CollectionPut {
            key: "k".into(),
            value: "v".into(),
            descriptor: descriptor(),
            edits: edits(),
            ttl_ms: Some(6),
            condition: Condition::Absent,
        };
        let read = PageRead { key: "k".into(), generation: 2, ids: vec![4], bytes_max: 7 };
        vec![Step::PutCollection(Arc::new(put)), Step::ReadPages(read)]
    }

    #[test]
    fn stored_rows_have_golden_bytes() {
        let lock = Entry { is_protected: true, ..Entry::plain(Version::default(), Some("v".into()), Some(6)) };
        for (entry, words) in
            [(typed_entry(), format!("2 1 {VERSION} 1 {DESCRIPTOR} 118")), (lock, format!("2 3 {VERSION} u64:6 2 118"))]
        {
            check(&entry, &words, Entry::encode, Entry::decode);
            assert_eq!(entry.encoded_bytes(), golden(&words).len());
        }
        check(&Bytes::from("p"), "1 112", |page| encode_page(page), decode_page);
        check(&GarbageMark { stamp: Stamp(6), next_id: 7 }, "1 u64:6 u64:7", encode_mark, decode_mark);
        let intent = format!("0 text:k 1 text:v 0 14 u64:0 {DESCRIPTOR} {EDITS}");
        let words = format!("2 u64:7 0 u32:0 u64:6 0 1 u32:0 u32:0 u32:1 {intent}");
        check(&prepared(), &words, encode_prepared, decode_prepared);
    }

    #[test]
    fn commands_and_outcomes_have_golden_bytes() {
        let put = format!("11 text:k text:v {DESCRIPTOR} {EDITS} 1 u64:6 1");
        check_field(&steps(), &format!("u32:2 {put} 12 text:k u64:2 u32:1 u64:4 u32:7"));
        let pages = vec![StoredPage { key: "k".into(), generation: 2, id: 4, bytes: "p".into() }];
        assert_golden_command(
            &Command::Backup(BackupCommand::LoadPages { pages }.into()),
            "12 u32:1 text:k u64:2 u64:4 text:p",
        );
        let pages = vec![None, Some("p".into())];
        let result = StepResult { at: 6, found: Previous::NotRequested, number: None, rows: Vec::new(), pages };
        check_field(&result, "u32:6 0 2 u32:0 u32:2 0 1 text:p");
        check_field(&vec![Cause::WrongType, Cause::OutOfMemory], "u32:2 9 10");
        assert_eq!(encode_outcomes(&[Outcome::OutOfMemory]), golden("1 u32:1 9"));
    }

    #[test]
    fn copy_and_fence_have_golden_bytes() {
        let entry = Entry::plain(Version::default(), Some("v".into()), None);
        let rows = vec![
            CopiedRow { key: "d".into(), entry: None, needs_root: false },
            CopiedRow { key: "k".into(), entry: Some(entry), needs_root: true },
        ];
        let pages = vec![StoredPage { key: "k".into(), generation: 2, id: 4, bytes: "p".into() }];
        let batch = CopyBatch { source: ShardId(5), epoch: 6, sequence: 7, rows, pages };
        let rows = format!("u32:2 text:d 0 0 text:k 1 u32:27 1 1 {VERSION} 118 1");
        let words = format!("u64:5 u64:6 u64:7 {rows} u32:1 text:k u64:2 u64:4 text:p");
        check_field(&batch, &words);
        assert_golden_command(&Command::Backup(BackupCommand::Copy { batch }.into()), &format!("16 {words}"));
        let fence = BackupCommand::Fence { fence: Fence(6), floor: Stamp(7) };
        assert_golden_command(&Command::Backup(fence.into()), "17 u64:6 u64:7");
        check_field(&TxnOutcome::Copied { missing: vec!["k".into()] }, "13 u32:1 text:k");
        assert_eq!(encode_outcomes(&[Outcome::Fenced(Fence(6))]), golden("1 u32:1 10 u64:6"));
    }

    /// It copies the old value, the descriptor and the page, which fixes the layout of a base and a target.
    fn splice() -> CollectionSplice {
        let piece = |words: &str, start, length| Piece { literal: golden(words), start, length };
        CollectionSplice {
            key: "k".into(),
            version: Version::default(),
            ttl_ms: Some(6),
            generation: 2,
            base_pages: vec![5],
            pieces: vec![
                piece("u32:1", 0, 1),
                piece("u32:28", 1, 28),
                piece("u32:1 u64:4 u32:1", 29, 1),
                piece("u32:1 u64:5", 0, 0),
            ],
            checksum: xxhash_rust::xxh3::xxh3_64(&golden(&format!("text:v {DESCRIPTOR} {EDITS}"))),
        }
    }

    fn expand(splice: &CollectionSplice) -> Option<CollectionPut> {
        splice.expand(Some(&typed_entry()), |_| Ok(vec![Some("p".into())])).unwrap()
    }

    #[test]
    fn splice_and_head_have_golden_bytes() {
        let put = CollectionPut { condition: Condition::Absent, ..expand(&splice()).unwrap() };
        assert_eq!(Step::PutCollection(Arc::new(put)), steps()[0]);
        let pieces = vec![Piece { literal: "n".into(), start: 7, length: 8 }];
        let step = Step::SpliceCollection(Arc::new(CollectionSplice { pieces, checksum: 9, ..splice() }));
        check_field(&step, &format!("13 text:k {VERSION} 1 u64:6 u64:2 u32:1 u64:5 u32:1 text:n u32:7 u32:8 u64:9"));
        check_field(&Step::Head(Key(Table::Data, "k".into())), "14 0 text:k");
        check_field(&Step::Inspect(Key(Table::Data, "k".into()), true), "16 0 text:k 1");
    }

    #[test]
    fn fuzz_splice_is_rejected_or_gives_its_contents() {
        let valid = encode_row(&splice());
        bolero::check!().with_iterations(2_000).with_max_len(120).for_each(|input: &[u8]| {
            for bytes in raw_and_mutated(&valid, input) {
                let Ok(read) = field::decode::<CollectionSplice, _>("splice", bytes.clone(), 1) else { continue };
                assert_eq!(encode_row(&read), bytes);
                assert!(expand(&read).is_none_or(|put| put.descriptor == descriptor() && put.edits == edits()));
            }
        });
    }

    #[test]
    fn change_has_golden_bytes() {
        let edits = Arc::new(PageEdits { added: vec![(4, Bytes::new())], removed: vec![5] });
        let pages = Some(Arc::new(PageChange { generation: 2, edits }));
        let change = Change { request: None, new: None, old: None, pages, evicted: Some(Stamp(7)), ..sample() };
        let words = format!("1 97 2 {VERSION} u64:6 text:principal text:key u64:2 u32:1 u64:4 u32:1 u64:5 u64:7");
        check(&change, &words, Change::encode, |bytes| Change::decode(9, bytes));
    }

    #[test]
    fn counts_and_bounds_have_golden_bytes() {
        check_field(&PageCounts { pages: 1, marks: 2 }, "u64:1 u64:2");
        check_field(
            &BoundSettings { bytes_max: 1, default_ttl_ms: 2, changed_ms: 3, ..Default::default() },
            "u64:1 u64:2 u64:3",
        );
        let mut usage = Usage::starting_at(Stamp(1), 2);
        usage.add_row(Default::default(), b"k", &Entry::plain(Version::default(), Some("v".into()), Some(6)));
        check_field(&usage, "u64:66 u64:0 1 u32:0 u64:1 u64:300002 u32:1 u64:6 u32:0 u64:6 0");
        let child = usage
            .of_child(BoundSettings { bytes_max: 160, default_ttl_ms: 2, changed_ms: 3, ..Default::default() }, true);
        check_field(&child, "u64:0 u64:0 1 u32:0 u64:1 u64:300002 u32:0 1 u64:57 u64:3");
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let entry = typed_entry().encode();
        let prepared = encode_prepared(&prepared());
        let steps = encode_row(&steps());
        bolero::check!().with_iterations(2_000).with_max_len(120).for_each(|input: &[u8]| {
            for bytes in [&entry, &prepared, &steps].into_iter().flat_map(|valid| raw_and_mutated(valid, input)) {
                if let Ok(read) = Entry::decode(bytes.clone()) {
                    assert_eq!(read.encode(), bytes);
                }
                if let Ok(read) = decode_prepared(bytes.clone()) {
                    assert_eq!(encode_prepared(&read), bytes);
                }
                if let Ok(read) = field::decode::<Vec<Step>, _>("steps", bytes.clone(), 1) {
                    assert_eq!(encode_row(&read), bytes);
                }
            }
        });
    }
}
