//! The blocking task of an import: parses the input into chunks, and registers them with the checkpointer.

use super::{
    checkpoint::{Checksum, ImportPosition},
    report::Report,
    rows::{Chunk, Rows},
    sorted::Sorter,
    workers::ImportContext,
};
use crate::exit::Usage;
use tokio::sync::mpsc;

/// The chunks of the input, and the position behind the last one.
struct Chunks<'a> {
    rows: Rows,
    report: &'a Report,
    checksum: Checksum,
    count: u64,
}

impl Chunks<'_> {
    fn next(&mut self) -> anyhow::Result<Option<Chunk>> {
        let Some(chunk) = self.rows.next_chunk()? else { return Ok(None) };
        self.checksum.add(&chunk);
        // A row may repeat the key of one that an interrupted import has stored.
        self.report.add_keys(&chunk);
        self.count += chunk.len() as u64;
        Ok(Some(chunk))
    }
}

fn changed(name: &str, position: ImportPosition) -> anyhow::Error {
    Usage(format!("{name} has changed: its first {} rows differ. Import it without --resume", position.rows)).into()
}

/// Parses until the input ends, an error occurs or the receiver is dropped. Rows before `from` are verified and
/// skipped.
pub fn read(
    rows: Rows,
    from: ImportPosition,
    sorts: bool,
    context: &ImportContext,
    parsed: &mpsc::Sender<Chunk>,
    name: &str,
) -> anyhow::Result<()> {
    let checkpointer = &context.checkpointer;
    let mut chunks = Chunks { rows, report: &context.report, checksum: Checksum::default(), count: 0 };
    while chunks.count < from.rows && chunks.next()?.is_some() {}
    // Chunking is deterministic, so a checkpoint must fall on a chunk boundary.
    if chunks.count != from.rows || chunks.checksum.sum() != from.checksum {
        return Err(changed(name, from));
    }
    let mut next = if sorts { sort(&mut chunks, context, parsed, name)? } else { chunks.next()? };
    while let Some(mut chunk) = next {
        checkpointer.read(&mut chunk, chunks.count, chunks.checksum.sum());
        if parsed.blocking_send(chunk).is_err() {
            return Ok(());
        }
        checkpointer.save_if_due();
        next = chunks.next()?;
    }
    Ok(())
}

/// Sorts the chunks at the start of the input, and sends them as one. Returns the chunk that follows them. The rows
/// before a place that cannot be read are sent too.
fn sort(
    chunks: &mut Chunks<'_>,
    context: &ImportContext,
    parsed: &mpsc::Sender<Chunk>,
    name: &str,
) -> anyhow::Result<Option<Chunk>> {
    context.report.begin_sorting();
    let resumed = context.checkpointer.sorted_end();
    let mut sorter = Sorter::new(&context.grouping);
    let mut end = ImportPosition::default();
    let mut has_room = true;
    let following = loop {
        if parsed.is_closed() {
            return Ok(None);
        }
        let chunk = match chunks.next() {
            Ok(Some(chunk)) if has_room && Sorter::takes(&chunk) && resumed.is_none_or(|it| end.rows < it.rows) => {
                chunk
            }
            following => break following,
        };
        context.report.read(&chunk);
        if let Err(error) = sorter.add(&chunk) {
            context.report.warn(&format!("cannot sort in TMPDIR: {error}: the other rows are imported more slowly"));
            has_room = false;
        }
        end = ImportPosition { rows: chunks.count, rejected: sorter.rejected, checksum: chunks.checksum.sum() };
    };
    if let Some(resumed) = resumed
        && (has_room || resumed.rows == end.rows)
        && (resumed.rows, resumed.checksum) != (end.rows, end.checksum)
    {
        return Err(changed(name, resumed));
    }
    if resumed.is_some_and(|resumed| resumed.rows != end.rows) {
        // Earlier rows are about to replace those that the checkpoint has as stored.
        context.checkpointer.remove()?;
    }
    let number = context.checkpointer.read_sorted(end, sorter.rows);
    let mut chunk = Chunk::default();
    chunk.sorted = Some(sorter.finish(number));
    if parsed.blocking_send(chunk).is_err() { Ok(None) } else { following }
}
