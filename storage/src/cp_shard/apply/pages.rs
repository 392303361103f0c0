//! Writes the pages of collections: edits, loads, garbage marks and their sweep.
//!
//! **Invariant.** A generation that loses its root gets a mark in the same batch, and the mark goes only after its last
//! page. A page that a kept moment can reach is stored, or has an undo row above that moment.

use super::ApplyContext;
use crate::{
    codec::pages::{decode_mark, encode_mark, encode_page},
    engine::ColumnFamily,
    entry::Entry,
    error::StorageError,
    keys::pages::{Generation, mark_range, page_id, parse_mark_key},
    pages::{GarbageMark, PageChange, StoredPage},
};
use bytes::Bytes;
use kvorum_api::{Stamp, collection::PageId};

/// The most pages and marks that one `Maintain` removes.
pub const SWEPT_PER_COMMAND_MAX: usize = 1_024;

/// A sweep ends with the page that brings it to this size.
const SWEPT_BYTES_MAX: usize = 4 << 20;

/// Applies the edits of the write with `stamp`.
pub(super) fn edit(
    context: &mut ApplyContext<'_>,
    key: &[u8],
    change: &PageChange,
    stamp: Stamp,
) -> Result<(), StorageError> {
    let generation = Generation { keyspace: context.spec.keyspace, key, number: change.generation };
    for id in &change.edits.removed {
        if is_recorded(context, stamp)
            && let Some(page) = context.overlay.get(ColumnFamily::Locks, &generation.page_key(*id))?
        {
            context.undo.record_row(&mut context.overlay, generation.undo_key(*id, stamp), stamp, page);
        }
        remove(context, generation, *id);
    }
    for (id, page) in &change.edits.added {
        add(context, generation, *id, page);
    }
    Ok(())
}

/// Loads the pages whose generation has a root, and skips the others. A page that `is_removal` selects is removed, and
/// any other is stored if it is absent.
pub(super) fn load(
    context: &mut ApplyContext<'_>,
    pages: &[StoredPage],
    is_removal: fn(&StoredPage) -> bool,
) -> Result<(), StorageError> {
    for run in pages.chunk_by(|left, right| left.key == right.key) {
        let rooted = context.stored(&run[0].key)?.and_then(|entry| entry.generation());
        for page in run.iter().filter(|page| Some(page.generation) == rooted) {
            let generation = Generation { keyspace: context.spec.keyspace, key: &page.key, number: page.generation };
            match context.overlay.get(ColumnFamily::Locks, &generation.page_key(page.id))? {
                Some(_) if is_removal(page) => remove(context, generation, page.id),
                None if !is_removal(page) => add(context, generation, page.id, &page.bytes),
                Some(_) | None => {}
            }
        }
    }
    Ok(())
}

/// Writes a mark if the change of a stored row leaves a generation without a root. The shard's last version must
/// already be that of the change.
pub(super) fn mark_if_rootless(context: &mut ApplyContext<'_>, key: &[u8], stored: &Entry, after: Option<&Entry>) {
    let Some(number) = stored.generation() else { return };
    if after.and_then(Entry::generation) == Some(number) {
        return;
    }
    let generation = Generation { keyspace: context.spec.keyspace, key, number };
    let mark = GarbageMark { stamp: context.state.last_version.stamp, next_id: 0 };
    context.overlay.put(ColumnFamily::Locks, generation.mark_key(), encode_mark(&mark));
    context.state.pages.marks += 1;
}

/// Removes a bounded number of marked pages, and returns whether more remain. It goes page by page, because a range
/// delete would write the buffer of every shard back.
pub(super) fn sweep(context: &mut ApplyContext<'_>) -> Result<bool, StorageError> {
    let keyspace = context.spec.keyspace;
    let Some(range) = context.state.range().filter(|_| context.state.pages.marks > 0) else { return Ok(false) };
    let mut marks = context.overlay.cursor(ColumnFamily::Locks, mark_range(keyspace, range));
    let mut swept = Swept::default();
    while let Some((mark_key, value)) = marks.next(&mut context.overlay)? {
        if swept.is_full() {
            return Ok(true);
        }
        let (key, number) =
            parse_mark_key(&mark_key).expect("keys from other nodes are checked before they are stored");
        let generation = Generation { keyspace, key: &key, number };
        // A generation that a writer or a restore uses again must not lose its pages to the old mark.
        let has_root = context.stored(&key)?.is_some_and(|entry| entry.generation() == Some(number));
        if !has_root && let Some(rest) = sweep_generation(context, generation, decode_mark(value)?, &mut swept)? {
            context.overlay.put(ColumnFamily::Locks, mark_key, encode_mark(&rest));
            return Ok(true);
        }
        context.overlay.delete(ColumnFamily::Locks, mark_key);
        context.state.pages.marks = context.state.pages.marks.saturating_sub(1);
        swept.rows += 1;
    }
    // No mark is left. The count is reset, because it can be too high: a mark that was written twice was counted twice.
    context.state.pages.marks = 0;
    Ok(false)
}

/// What one sweep has removed so far.
#[derive(Default)]
struct Swept {
    rows: usize,
    bytes: usize,
}

impl Swept {
    fn is_full(&self) -> bool {
        self.rows >= SWEPT_PER_COMMAND_MAX || self.bytes >= SWEPT_BYTES_MAX
    }
}

/// Returns the mark for the pages that are left, if any are.
fn sweep_generation(
    context: &mut ApplyContext<'_>,
    generation: Generation<'_>,
    mark: GarbageMark,
    swept: &mut Swept,
) -> Result<Option<GarbageMark>, StorageError> {
    let mut pages = context.overlay.cursor(ColumnFamily::Locks, generation.pages_from(mark.next_id));
    while let Some((page_key, page)) = pages.next(&mut context.overlay)? {
        let id = page_id(&page_key);
        if swept.is_full() {
            return Ok(Some(GarbageMark { next_id: id, ..mark }));
        }
        swept.rows += 1;
        swept.bytes += page.len();
        if is_recorded(context, mark.stamp) {
            context.undo.record_row(&mut context.overlay, generation.undo_key(id, mark.stamp), mark.stamp, page);
        }
        remove(context, generation, id);
    }
    Ok(None)
}

/// Whether a moment below `stamp` is kept.
fn is_recorded(context: &ApplyContext<'_>, stamp: Stamp) -> bool {
    context.state.history.as_ref().is_some_and(|history| stamp > history.floor())
}

fn add(context: &mut ApplyContext<'_>, generation: Generation<'_>, id: PageId, page: &Bytes) {
    let page_key = generation.page_key(id);
    if is_counted(context, &page_key) {
        context.state.pages.pages += 1;
    }
    context.overlay.put(ColumnFamily::Locks, page_key, encode_page(page));
}

fn remove(context: &mut ApplyContext<'_>, generation: Generation<'_>, id: PageId) {
    let page_key = generation.page_key(id);
    if is_counted(context, &page_key) {
        context.state.pages.pages = context.state.pages.pages.saturating_sub(1);
    }
    context.overlay.delete(ColumnFamily::Locks, page_key);
}

/// Whether a change of this page must update the page count. While a split's child rebuilds the count, pages from its
/// cursor on are left out, because the rebuild counts them when it gets there.
fn is_counted(context: &ApplyContext<'_>, page_key: &Bytes) -> bool {
    context.state.uncounted_page().is_none_or(|uncounted| page_key < uncounted)
}
