//! Reads the rows and pages of a conversion's source in bounded pieces, and gives them the form of the target.
//!
//! Keys are placement keys of the source. Every read may wait for the disk, and keeps no view.

use super::wire::{Capacity, Failure};
use crate::changes::feed::Changes;
use bytes::Bytes;
use kvorum_api::{MergeRule, Mode, Version, collection::PageId, frame::edit::Edit};
use kvorum_storage::{
    Entry, StorageError,
    backup::CopiedRow,
    changelog::{ChangeSource, RowSnapshot},
    codec::field::encode,
    cp_shard::{Row, ScanRange},
    crdt::{CrdtState, UnfitRow},
    pages::{PageRead, StoredPage},
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use xxhash_rust::xxh3::xxh3_64;

/// A piece ends with the row or page that brings it to this size.
pub(super) const PIECE_BYTES: usize = 256 << 10;
const PIECE_ROWS_MAX: usize = 2_048;

/// Reading a row by its key costs more than this many steps of a scan.
const SCANNED_PER_KEY: usize = 2;

/// What a page takes in a batch besides its key and bytes.
const PAGE_OVERHEAD_BYTES: usize = 24;

/// The keys of some changes, each with the generations and ids of the pages that were added or removed.
pub(super) type ChangedKeys = BTreeMap<Bytes, BTreeSet<(u64, PageId)>>;

/// Pages of one collection that are still to be sent.
pub(super) struct PageTask {
    pub(super) key: Bytes,
    pub(super) generation: u64,
    pub(super) wanted: WantedPages,
}

pub(super) enum WantedPages {
    One(PageId),
    AllFrom(PageId),
}

pub(super) fn changed_keys(changes: &Changes) -> ChangedKeys {
    let mut keys = ChangedKeys::new();
    for change in changes.iter() {
        let ids = keys.entry(change.key.clone()).or_default();
        if let Some(pages) = &change.pages {
            ids.extend(pages.edits.added.iter().map(|(id, _)| (pages.generation, *id)));
            ids.extend(pages.edits.removed.iter().map(|id| (pages.generation, *id)));
        }
    }
    keys
}

/// Reads one piece of rows from `start` on; the result is empty at the end of the shard. AP rows are returned even if
/// expired, so that a wrong clock cannot drop a live row from the copy.
pub(super) fn scan(source: &dyn ChangeSource, start: Bytes, bytes_max: usize) -> Result<Vec<Row>, StorageError> {
    let rows_max = PIECE_ROWS_MAX * bytes_max.div_ceil(PIECE_BYTES);
    source.row_snapshot(&ScanRange { start, ..ScanRange::default() }, 0)?.next(bytes_max, rows_max)
}

/// The [`digest`] of each key's row in a target. If the conversion keeps the order of keys, those of a piece are
/// neighbours there too, and one scan reads them. The keys that it does not find are looked up.
pub(super) fn digests(target: &dyn ChangeSource, keys: &[Bytes], mode: Mode) -> Result<Vec<u64>, StorageError> {
    let mut scanned = Vec::new();
    if let [first, .., last] = keys
        && keys.is_sorted()
    {
        let end = Some([&last[..], &[0]].concat().into());
        let mut view = target.row_snapshot(&ScanRange { start: first.clone(), end, ..ScanRange::default() }, 0)?;
        scanned = view.next(SCANNED_PER_KEY * PIECE_BYTES, SCANNED_PER_KEY * keys.len())?;
    }
    let digest_of = |key: &Bytes| match scanned.binary_search_by(|row| row.key.cmp(key)) {
        Ok(at) => Ok(digest(Some(&scanned[at].entry), mode)),
        Err(_) => target.current_row(key).map(|entry| digest(entry.as_ref(), mode)),
    };
    keys.iter().map(digest_of).collect()
}

/// Where a scan continues after `rows`.
pub(super) fn next_start(rows: &[Row]) -> Option<Bytes> {
    rows.last().map(|row| [&row.key[..], &[0]].concat().into())
}

/// The first rows that make a piece once they have the elements of their pages.
pub(super) fn up_to_a_piece(mut rows: Vec<Row>) -> Vec<Row> {
    let mut page_bytes = 0;
    let last = rows.iter().position(|row| {
        page_bytes += row.entry.paging().map_or(0, |paging| paging.page_bytes);
        page_bytes >= PIECE_BYTES as u64
    });
    rows.truncate(last.map_or(rows.len(), |last| last + 1));
    rows
}

/// As [`scan`], in the form that the target needs, and where the scan continues.
pub(super) fn scan_for(
    source: &dyn ChangeSource,
    start: Bytes,
    bytes_max: usize,
    to: Capacity,
) -> Result<(Vec<Row>, Option<Bytes>), StorageError> {
    let scanned = scan(source, start, bytes_max)?;
    if !matches!(to, Capacity::Typed { .. }) {
        let next = next_start(&scanned);
        return Ok((scanned, next));
    }
    let scanned = up_to_a_piece(scanned);
    let next = next_start(&scanned);
    let mut rows = Vec::with_capacity(scanned.len());
    for row in scanned {
        let key = row.key.clone();
        rows.extend(with_elements(source, row, to)?.map(|entry| Row { key, entry }));
    }
    Ok((rows, next))
}

/// Takes the first keys, and returns their current rows.
pub(super) fn read_rows(
    source: &dyn ChangeSource,
    keys: &mut VecDeque<Bytes>,
    to: Capacity,
) -> Result<Vec<CopiedRow>, StorageError> {
    let mut rows = Vec::new();
    let mut bytes = 0;
    while bytes < PIECE_BYTES && rows.len() < PIECE_ROWS_MAX {
        let Some(key) = keys.pop_front() else { break };
        let entry = match source.current_row(&key)?.filter(|entry| !entry.is_deleted()) {
            Some(entry) if to != Capacity::Everything => with_elements(source, Row { key: key.clone(), entry }, to)?,
            entry => entry,
        };
        bytes += key.len() + entry.as_ref().map_or(0, Entry::value_bytes);
        let needs_root = to == Capacity::Everything && entry.as_ref().and_then(Entry::generation).is_some();
        rows.push(CopiedRow { key, entry, needs_root });
    }
    Ok(rows)
}

/// Advances the first tasks, and returns their pages. A single page that no longer exists is returned empty.
pub(super) fn read_pages(
    source: &dyn ChangeSource,
    tasks: &mut VecDeque<PageTask>,
) -> Result<Vec<StoredPage>, StorageError> {
    let mut pages = Vec::new();
    let mut total = 0;
    let mut pinned: Option<RowSnapshot> = None;
    while total < PIECE_BYTES {
        let Some(PageTask { key, generation, wanted }) = tasks.pop_front() else { break };
        let found = match wanted {
            WantedPages::One(id) => {
                let read = PageRead { key: key.clone(), generation, ids: vec![id], bytes_max: u32::MAX };
                vec![(id, source.read_pages(&read)?.pop().flatten().unwrap_or_default())]
            }
            WantedPages::AllFrom(from) => {
                let view = match pinned.take() {
                    Some(view) => view,
                    None => source.row_snapshot(&ScanRange::default(), 0)?,
                };
                let found = view.pages(&key, generation, from, PIECE_BYTES - total)?;
                pinned = Some(view);
                if let Some(next) = found.last().and_then(|(id, _)| id.checked_add(1)) {
                    tasks.push_front(PageTask { key: key.clone(), generation, wanted: WantedPages::AllFrom(next) });
                }
                found
            }
        };
        for (id, bytes) in found {
            total += PAGE_OVERHEAD_BYTES + key.len() + bytes.len();
            pages.push(StoredPage { key: key.clone(), generation, id, bytes });
        }
    }
    Ok(pages)
}

/// The row of a CP source as it is now, with the elements of its pages. Any other row is returned as it is, and so is a
/// collection that the target refuses for its type or its size.
pub(super) fn with_elements(source: &dyn ChangeSource, row: Row, to: Capacity) -> Result<Option<Entry>, StorageError> {
    if row.entry.paging().is_none() || check_descriptor(&row.entry, to).is_err() {
        return Ok(Some(row.entry));
    }
    let end = Some([&row.key[..], &[0]].concat().into());
    let mut view = source.row_snapshot(&ScanRange { start: row.key, end, ..ScanRange::default() }, 0)?;
    let Some(Row { key, entry }) = view.next(PIECE_BYTES, 1)?.pop() else { return Ok(None) };
    let Some(generation) = entry.generation().filter(|_| check_descriptor(&entry, to).is_ok()) else {
        return Ok(Some(entry));
    };
    let pages = view.pages(&key, generation, 0, usize::MAX)?.into_iter().collect();
    Ok(Some(entry.into_whole(&pages)))
}

/// Refuses a collection that the target cannot hold, as far as its descriptor shows that.
fn check_descriptor(entry: &Entry, to: Capacity) -> Result<(), Failure> {
    let Some(descriptor) = &entry.collection else { return Ok(()) };
    let page_bytes = descriptor.paging.as_ref().map_or(0, |paging| paging.page_bytes);
    match to {
        Capacity::Everything => Ok(()),
        _ if !Edit::KINDS.contains(&descriptor.kind) => Err(unfit(UnfitRow::NeedsConsensus(descriptor.kind))),
        Capacity::Strings => Err(Failure::Cancel(
            "it has collections, which an AP keyspace holds only with --merge typed: pass that, or delete them".into(),
        )),
        // A sorted set has each element in two trees.
        Capacity::Typed { bytes_max } if page_bytes > 3 * bytes_max => Err(too_large(entry, bytes_max)),
        Capacity::Typed { .. } => Ok(()),
    }
}

fn too_large(entry: &Entry, bytes_max: u64) -> Failure {
    let (kind, count) = entry.collection.as_ref().map_or(("value", 1), |it| (it.kind.name(), it.count));
    Failure::Cancel(format!(
        "it has a {kind} of {count} elements, and an AP key must fit into the value_bytes_max of {bytes_max}: shorten \
         it, or raise that with `kvctl keyspace alter --value-bytes-max`"
    ))
}

fn unfit(row: UnfitRow) -> Failure {
    let fix = match row {
        UnfitRow::NotAnInteger => "delete them, or merge by lww or typed".to_owned(),
        UnfitRow::NeedsConsensus(kind) => format!("delete those that `SCAN 0 TYPE {kind}` finds, or keep the mode"),
        UnfitRow::Unreadable(_) => "run `kvctl doctor`".to_owned(),
    };
    Failure::Cancel(format!("it has {row}: {fix}"))
}

/// The typed state of a plain row that has its elements.
fn typed_state(entry: &Entry, to: Capacity) -> Result<CrdtState, Failure> {
    check_descriptor(entry, to)?;
    let state = entry.to_state(MergeRule::Typed).map_err(unfit)?;
    match to {
        Capacity::Typed { bytes_max } if entry.collection.is_some() && state.size().value_bytes as u64 > bytes_max => {
            Err(too_large(entry, bytes_max))
        }
        _ => Ok(state),
    }
}

/// Refuses a collection of a CP source that the target cannot hold.
pub(super) fn check_collection(source: &dyn ChangeSource, row: Row, to: Capacity) -> Result<(), Failure> {
    check_descriptor(&row.entry, to)?;
    match with_elements(source, row, to)? {
        Some(entry) => typed_state(&entry, to).map(drop),
        None => Ok(()),
    }
}

/// The entry that the target loads for a live entry of the source. For a typed target, a collection must have its
/// [elements](with_elements).
pub(super) fn convert(entry: Entry, from: Mode, to: Capacity, rule: MergeRule) -> Result<Entry, Failure> {
    let mode = if to == Capacity::Everything { Mode::Cp } else { Mode::Ap };
    let plain = match (from, mode) {
        (Mode::Cp, _) if entry.number != 0 => {
            return Err(blocked_by("keys with leases (revoke them, or let them expire)"));
        }
        (Mode::Cp, Mode::Cp) => return Ok(entry),
        (Mode::Ap, Mode::Ap) if entry.rule == rule => return Ok(entry),
        // An implied expiry and the protection from eviction are left over from a bound, which AP does not have.
        (Mode::Cp, Mode::Ap) => Entry { expires_ms: entry.own_expires_ms(), is_protected: false, ..entry },
        (Mode::Ap, _) => match entry.rule {
            MergeRule::Typed => entry.into_shown(),
            MergeRule::Lww | MergeRule::Counter => {
                Entry::plain(entry.version, visible_values(&entry).pop(), entry.expires_ms)
            }
            own => return Err(Failure::Cancel(format!("only an AP keyspace that merges by {own} holds its values"))),
        },
    };
    check_descriptor(&plain, to)?;
    let state = match rule {
        MergeRule::Typed => typed_state(&plain, to)?,
        MergeRule::Counter => plain.to_state(MergeRule::Counter).map_err(unfit)?,
        MergeRule::Lww | MergeRule::Siblings | MergeRule::Set => return Ok(plain),
    };
    // The loader keeps only the value and the expiry, so the dot does not matter.
    Ok(Entry::from_crdt(rule, plain.version, 1, &state))
}

pub(super) fn blocked_by(what: &str) -> Failure {
    Failure::Cancel(format!("it has {what}, which a conversion cannot carry over"))
}

fn visible_values(entry: &Entry) -> Vec<Bytes> {
    match entry.crdt() {
        Some(state) => state.visible_values(entry.rule),
        None => entry.value.iter().cloned().collect(),
    }
}

/// A hash of what a target of this mode must keep: in CP the whole entry, in AP its values and its expiry.
pub(super) fn digest(entry: Option<&Entry>, mode: Mode) -> u64 {
    let Some(entry) = entry.filter(|entry| !entry.is_deleted()) else { return 0 };
    match mode {
        Mode::Cp => xxh3_64(&entry.encode()),
        Mode::Ap if entry.rule == MergeRule::Typed => {
            xxh3_64(&Entry { version: Version::default(), ..entry.clone().into_shown() }.encode())
        }
        Mode::Ap => xxh3_64(&encode(1, &(visible_values(entry), entry.expires_ms))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::bounds::IMPLIED_TTL_MS;

    fn entry(expires_ms: Option<u64>) -> Entry {
        Entry::plain(Version::default(), Some("v".into()), expires_ms)
    }

    fn convert(entry: Entry, from: Mode, to: Mode) -> Result<Entry, Failure> {
        let to = if to == Mode::Cp { Capacity::Everything } else { Capacity::Strings };
        super::convert(entry, from, to, MergeRule::Lww)
    }

    fn into_counter(entry: &Entry) -> Result<Entry, Failure> {
        super::convert(entry.clone(), Mode::Cp, Capacity::Strings, MergeRule::Counter)
    }

    #[test]
    fn marks_of_a_bound_are_kept_only_in_cp() {
        let marked = Entry { is_protected: true, ..entry(Some(IMPLIED_TTL_MS + 7)) };
        assert_eq!(convert(marked.clone(), Mode::Cp, Mode::Cp), Ok(marked.clone()));
        assert_eq!(convert(marked, Mode::Cp, Mode::Ap), Ok(entry(None)));
        assert_eq!(convert(entry(Some(7)), Mode::Cp, Mode::Ap), Ok(entry(Some(7))));
    }

    #[test]
    fn dot_becomes_no_lease_and_lease_cancels() {
        let numbered = Entry { number: 3, ..entry(None) };
        assert_eq!(convert(numbered.clone(), Mode::Ap, Mode::Cp), Ok(entry(None)));
        assert!(matches!(convert(numbered, Mode::Cp, Mode::Cp), Err(Failure::Cancel(_))));
    }

    #[test]
    fn only_plain_integers_become_counters() {
        let with_value = |text: &'static str| Entry { value: Some(text.into()), ..entry(None) };
        for text in ["0", "5", "-9223372036854775808"] {
            let counter = Entry::decode(into_counter(&with_value(text)).unwrap().encode()).unwrap();
            assert_eq!(counter.rule, MergeRule::Counter);
            assert_eq!(digest(Some(&counter), Mode::Ap), digest(Some(&with_value(text)), Mode::Ap));
        }
        for text in ["", "v", "007", "+7", "1.5", "9223372036854775808"] {
            assert!(matches!(into_counter(&with_value(text)), Err(Failure::Cancel(_))), "{text}");
        }
        assert_eq!(into_counter(&Entry { expires_ms: Some(7), ..with_value("5") }).unwrap().expires_ms, Some(7));
    }

    #[test]
    fn digest_tells_values_expiries_and_absence_apart() {
        let empty = Entry { value: Some(Bytes::new()), ..entry(None) };
        for mode in [Mode::Cp, Mode::Ap] {
            let entries = [None, Some(empty.clone()), Some(entry(None)), Some(entry(Some(7)))];
            let digests: BTreeSet<u64> = entries.iter().map(|entry| digest(entry.as_ref(), mode)).collect();
            assert_eq!(digests.len(), entries.len());
            assert_eq!(digest(Some(&Entry { value: None, ..entry(None) }), mode), digest(None, mode));
        }
    }
}
