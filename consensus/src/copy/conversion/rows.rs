//! Reads the rows and pages of a conversion's source in bounded pieces, and gives them the form of the target.
//!
//! Keys are placement keys of the source. Every read may wait for the disk, and keeps no view.

use super::wire::Failure;
use crate::changes::feed::Changes;
use bytes::Bytes;
use kvorum_api::{Actor, Dot, MergeRule, Mode, collection::PageId};
use kvorum_storage::{
    Entry, StorageError,
    backup::CopiedRow,
    changelog::{ChangeSource, RowSnapshot},
    codec::field::encode,
    cp_shard::{Row, ScanRange},
    crdt::{CrdtOp, CrdtState},
    pages::{PageRead, StoredPage},
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use xxhash_rust::xxh3::xxh3_64;

/// A piece ends with the row or page that brings it to this size.
pub(super) const PIECE_BYTES: usize = 256 << 10;
const PIECE_ROWS_MAX: usize = 2_048;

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
    source.row_snapshot(&ScanRange { start, ..ScanRange::default() }, 0)?.next(bytes_max, PIECE_ROWS_MAX)
}

/// Where a scan continues after `rows`.
pub(super) fn next_start(rows: &[Row]) -> Option<Bytes> {
    rows.last().map(|row| [&row.key[..], &[0]].concat().into())
}

/// Takes the first keys, and returns their current rows.
pub(super) fn read_rows(source: &dyn ChangeSource, keys: &mut VecDeque<Bytes>) -> Result<Vec<CopiedRow>, StorageError> {
    let mut rows = Vec::new();
    let mut bytes = 0;
    while bytes < PIECE_BYTES && rows.len() < PIECE_ROWS_MAX {
        let Some(key) = keys.pop_front() else { break };
        let entry = source.current_row(&key)?.filter(|entry| !entry.is_deleted());
        bytes += key.len() + entry.as_ref().map_or(0, Entry::value_bytes);
        let needs_root = entry.as_ref().and_then(Entry::generation).is_some();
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

/// The entry that a target of mode `to` loads for a live entry of the source.
pub(super) fn convert(entry: Entry, from: Mode, to: Mode) -> Result<Entry, Failure> {
    match (from, to) {
        (Mode::Cp, _) if entry.number != 0 => Err(blocked_by("keys with leases (revoke them, or let them expire)")),
        (Mode::Cp, Mode::Cp) | (Mode::Ap, Mode::Ap) => Ok(entry),
        (Mode::Cp, Mode::Ap) if entry.collection.is_some() => Err(collections_refused()),
        // An implied expiry and the protection from eviction are left over from a bound, which AP does not have.
        (Mode::Cp, Mode::Ap) => Ok(Entry::plain(entry.version, entry.value.clone(), entry.own_expires_ms())),
        (Mode::Ap, Mode::Cp) => match entry.rule {
            MergeRule::Lww | MergeRule::Counter => {
                Ok(Entry::plain(entry.version, visible_values(&entry).pop(), entry.expires_ms))
            }
            rule => Err(Failure::Cancel(format!("a CP keyspace cannot hold values of the merge rule {rule}"))),
        },
    }
}

/// The counter with the value of a plain entry. The loader keeps only that value, so the dot does not matter.
pub(super) fn into_counter(entry: &Entry) -> Result<Entry, Failure> {
    if entry.expires_ms.is_some() {
        return Err(Failure::Cancel("it has keys that expire, which counters cannot: merge by lww".to_owned()));
    }
    let text = entry.value.as_deref().and_then(|value| str::from_utf8(value).ok()).unwrap_or_default();
    // A counter would read `007` as `7`, and a conversion changes no value.
    let Some(number) = text.parse::<i64>().ok().filter(|number| number.to_string() == text) else {
        let why = "it has values that are not plain 64-bit integers, as counters are: delete them, or merge by lww";
        return Err(Failure::Cancel(why.to_owned()));
    };
    let dot = Dot { actor: Actor::default(), number: 1 };
    let mut state = CrdtState::default();
    state.change(dot, CrdtOp::Increment(number)).expect("one increment of an empty counter fits into 64 bits");
    Ok(Entry::from_crdt(MergeRule::Counter, entry.version, dot.number, &state))
}

pub(super) fn blocked_by(what: &str) -> Failure {
    Failure::Cancel(format!("it has {what}, which a conversion cannot carry over"))
}

pub(super) fn collections_refused() -> Failure {
    Failure::Cancel("it has collections, which an AP keyspace cannot hold: delete them, or keep the mode".to_owned())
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
        Mode::Ap => xxh3_64(&encode(1, &(visible_values(entry), entry.expires_ms))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::Version;
    use kvorum_storage::bounds::IMPLIED_TTL_MS;

    fn entry(expires_ms: Option<u64>) -> Entry {
        Entry::plain(Version::default(), Some("v".into()), expires_ms)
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
    fn only_plain_integers_without_an_expiry_become_counters() {
        let with_value = |text: &'static str| Entry { value: Some(text.into()), ..entry(None) };
        for text in ["0", "5", "-9223372036854775808"] {
            let counter = Entry::decode(into_counter(&with_value(text)).unwrap().encode()).unwrap();
            assert_eq!(counter.rule, MergeRule::Counter);
            assert_eq!(digest(Some(&counter), Mode::Ap), digest(Some(&with_value(text)), Mode::Ap));
        }
        for text in ["", "v", "007", "+7", "1.5", "9223372036854775808"] {
            assert!(matches!(into_counter(&with_value(text)), Err(Failure::Cancel(_))), "{text}");
        }
        assert!(into_counter(&Entry { expires_ms: Some(7), ..with_value("5") }).is_err());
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
