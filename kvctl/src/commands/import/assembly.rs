//! Joins the lines of an exported collection into one row.
//!
//! **Invariant.** A collection becomes a row only if its parts follow each other from the first, and add up to its
//! total. Otherwise it is one bad row, and nothing of it is stored.

use super::rows::{Bad, Chunk, Row, RowCollection};
use crate::{
    commands::export::{line::CollectionPart, spool::Spool},
    output::escaped,
};
use bytes::Bytes;
use std::sync::Arc;

/// One line of a collection.
pub struct PartLine {
    pub line: u64,
    pub key: Bytes,
    pub expires_ms: Option<u64>,
    pub part: CollectionPart,
}

#[derive(Default)]
pub struct Assembly {
    open: Option<OpenCollection>,
    /// The key of the collection that was last reported as bad. Its other lines are skipped.
    skipped: Option<Bytes>,
}

struct OpenCollection {
    /// Of the first part.
    line: u64,
    key: Bytes,
    expires_ms: Option<u64>,
    total: u64,
    parts: u64,
    elements: Spool,
}

impl OpenCollection {
    fn is_continued_by(&self, line: &PartLine) -> bool {
        line.key == self.key
            && line.expires_ms == self.expires_ms
            && line.part.kind == self.elements.kind
            && line.part.total == self.total
            && line.part.number == self.parts + 1
    }
}

impl Assembly {
    /// Takes the next line, and adds the row to the chunk if that completes it.
    pub fn add(&mut self, line: PartLine, chunk: &mut Chunk) -> anyhow::Result<()> {
        let mut open = match self.open.take_if(|open| open.is_continued_by(&line)) {
            Some(open) => open,
            None => {
                self.end(chunk);
                if line.part.number != 1 {
                    self.skip(&line, chunk);
                    return Ok(());
                }
                self.skipped = None;
                OpenCollection {
                    line: line.line,
                    key: line.key,
                    expires_ms: line.expires_ms,
                    total: line.part.total,
                    parts: 0,
                    elements: Spool::new(line.part.kind),
                }
            }
        };
        open.parts += 1;
        open.elements.extend(line.part.elements)?;
        if open.elements.count() < open.total {
            self.open = Some(open);
        } else if open.elements.count() > open.total {
            self.reject(open, "more than its total: correct `total`", chunk);
        } else {
            let collection = RowCollection { elements: open.elements, total: Some(open.total) };
            let row = Row::new(open.line, open.key, Bytes::new());
            chunk.push(Row { collection: Some(Arc::new(collection)), expires_ms: open.expires_ms, ..row });
        }
        Ok(())
    }

    /// Reports the collection that still lacks parts, if any: another row has begun, or the file has ended.
    pub fn end(&mut self, chunk: &mut Chunk) {
        if let Some(open) = self.open.take() {
            let cause = format!("so it is truncated: part {} is missing or differs; export it again", open.parts + 1);
            self.reject(open, &cause, chunk);
        }
    }

    fn reject(&mut self, open: OpenCollection, cause: &str, chunk: &mut Chunk) {
        let name = escaped(&open.key);
        let count = open.elements.count();
        let problem = format!("the {} {name} has {count} of {} elements, {cause}", open.elements.kind, open.total);
        chunk.bad.push(Bad { line: open.line, problem, text: name });
        self.skipped = Some(open.key);
    }

    fn skip(&mut self, line: &PartLine, chunk: &mut Chunk) {
        if self.skipped.as_ref() == Some(&line.key) {
            return;
        }
        let name = escaped(&line.key);
        let problem = format!(
            "part {} of the {} {name} lacks its earlier parts: keep a collection's lines together and in order",
            line.part.number, line.part.kind
        );
        chunk.bad.push(Bad { line: line.line, problem, text: name });
        self.skipped = Some(line.key.clone());
    }
}
