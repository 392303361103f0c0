//! Views: an immutable copy of some rows, as the columns of one plan.

use super::{
    Plan, Profile, TypeCounts,
    decode::{ColumnSpec, Decoder, key_text},
    segment::{Segment, SegmentBuilder, Source},
};
use crate::{
    chunk::{Chunk, Selection},
    intern::Texts,
    limits::CHUNK_ROWS,
    value::ValueType,
};
use std::sync::Arc;

/// Rows that never change. Cheap to clone.
#[derive(Clone, Debug)]
pub struct View {
    /// Each segment with its deleted rows.
    pub(super) parts: Vec<(Arc<Segment>, Option<Arc<Selection>>)>,
    /// One for each column of the plan.
    pub(super) sources: Vec<Source>,
    pub(super) names: Arc<Texts>,
}

impl View {
    /// Counts rows and types.
    #[must_use]
    pub fn profile(&self) -> Profile {
        let mut profile = Profile { columns: vec![TypeCounts::default(); self.sources.len()], ..Profile::default() };
        for (segment, deleted) in &self.parts {
            let deleted = deleted.as_deref();
            profile.rows += segment.live_rows(deleted);
            profile.not_json += segment.not_json(deleted);
            for (counts, source) in profile.columns.iter_mut().zip(&self.sources) {
                counts.add(segment.type_counts(*source, deleted));
            }
        }
        if profile.rows > 0 && profile.columns.iter().any(|counts| counts.total() == 0) {
            profile.names = self.names.iter().map(str::to_owned).collect();
        }
        profile
    }

    /// The rows as chunks whose columns have these types, one for each column of the plan.
    #[must_use]
    pub fn chunks(&self, kinds: &[ValueType]) -> Vec<Arc<Chunk>> {
        let wanted: Vec<(Source, ValueType)> = self.sources.iter().copied().zip(kinds.iter().copied()).collect();
        let chunks = self.parts.iter().map(|(segment, deleted)| segment.chunk(&wanted).with_deleted(deleted.clone()));
        chunks.map(Arc::new).collect()
    }

    /// The same rows with only these columns of the plan, in this order.
    #[must_use]
    pub fn columns(&self, indices: impl IntoIterator<Item = usize>) -> View {
        let sources = indices.into_iter().map(|index| self.sources[index]).collect();
        View { parts: self.parts.clone(), sources, names: self.names.clone() }
    }

    /// The key column in one row of one chunk. Far cheaper than in [`View::chunks`], which sorts the keys.
    ///
    /// # Panics
    /// If the plan lacks the key column, or there is no such row.
    pub fn key<'a>(&'a self, chunk: usize, row: usize, scratch: &'a mut String) -> &'a str {
        key_text(self.parts[chunk].0.keys.get(row), scratch)
    }

    /// Splits it into consecutive views of at most `rows_max` rows, or one segment if that has more.
    #[must_use]
    pub fn split(self, rows_max: usize) -> Vec<View> {
        let mut views: Vec<View> = Vec::new();
        let mut rows: usize = 0;
        for part in self.parts {
            rows += part.0.rows;
            match views.last_mut() {
                Some(view) if rows <= rows_max => view.parts.push(part),
                _ => {
                    rows = part.0.rows;
                    views.push(View { parts: vec![part], sources: self.sources.clone(), names: self.names.clone() });
                }
            }
        }
        views
    }

    /// Rows, deleted ones included.
    #[must_use]
    pub fn rows(&self) -> usize {
        self.parts.iter().map(|(segment, _)| segment.rows).sum()
    }
}

/// Decodes the rows of a scan into the columns of a plan, a chunk at a time.
#[derive(Debug)]
pub struct Batch {
    decoder: Decoder,
    builder: SegmentBuilder,
    keeps_keys: bool,
}

impl Batch {
    /// An empty batch.
    #[must_use]
    pub fn new(plan: &Plan) -> Batch {
        let keeps_keys = plan.specs().any(ColumnSpec::is_key);
        Batch { decoder: Decoder::new(plan.specs().cloned()), builder: SegmentBuilder::default(), keeps_keys }
    }

    /// Appends a row.
    ///
    /// # Panics
    /// If the batch already has [`CHUNK_ROWS`] rows.
    pub fn push(&mut self, key: &[u8], value: &[u8]) {
        assert!(self.builder.rows < CHUNK_ROWS, "a full batch takes no more rows");
        self.builder.push(&mut self.decoder, key, value, self.keeps_keys);
    }

    /// Rows in the batch.
    #[must_use]
    pub fn rows(&self) -> usize {
        self.builder.rows
    }

    /// Bytes of memory.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.builder.memory()
    }

    /// Returns the rows, in the order in which they were pushed, and empties the batch.
    pub fn take(&mut self) -> View {
        let source =
            |(index, spec): (usize, &ColumnSpec)| if spec.is_key() { Source::Key } else { Source::Field(index) };
        let builder = std::mem::take(&mut self.builder);
        View {
            parts: (builder.rows > 0).then(|| (Arc::new(builder.finish()), None)).into_iter().collect(),
            sources: self.decoder.columns().iter().enumerate().map(source).collect(),
            names: Arc::new(self.decoder.names().clone()),
        }
    }
}
