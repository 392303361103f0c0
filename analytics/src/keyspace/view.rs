//! Views: an immutable copy of some rows, as the columns of one plan.

use super::{
    ColumnType, Plan, Profile, TypeCounts,
    decode::{ColumnSpec, Decoder, key_text},
    field::Bitmap,
    segment::{RowKind, Segment, SegmentBuilder, Source},
    selection::Selector,
    shapes::Shapes,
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
        let mut profile = Profile { shapes: vec![Shapes::default(); self.sources.len()], ..Profile::default() };
        for (segment, deleted) in &self.parts {
            let deleted = deleted.as_deref();
            profile.rows += segment.live_rows(deleted);
            profile.not_json += segment.not_json(deleted);
            segment.tally_summaries(deleted, &mut profile.summaries);
            for (shapes, source) in profile.shapes.iter_mut().zip(&self.sources) {
                segment.tally(*source, deleted, shapes);
            }
        }
        profile.columns = profile.shapes.iter().map(TypeCounts::of).collect();
        if profile.rows > 0 && profile.columns.iter().any(|counts| counts.total() == 0) {
            profile.names = self.names.iter().map(str::to_owned).collect();
        }
        profile
    }

    /// The rows as chunks whose columns have these types, one for each column of the plan.
    #[must_use]
    pub fn chunks(&self, kinds: &[ValueType]) -> Vec<Arc<Chunk>> {
        let wanted: Vec<(Source, ValueType)> = self.sources.iter().copied().zip(kinds.iter().copied()).collect();
        let chunk = |(segment, deleted): &(Arc<Segment>, Option<Arc<Selection>>)| {
            Arc::new(segment.chunk(&wanted, deleted.as_deref()).with_deleted(deleted.clone()))
        };
        self.parts.iter().map(chunk).collect()
    }

    /// As [`View::chunks`], for the types of [`Plan::types`].
    #[must_use]
    pub fn typed_chunks(&self, types: &[ColumnType]) -> Vec<Arc<Chunk>> {
        self.chunks(&types.iter().map(|column| column.physical()).collect::<Vec<_>>())
    }

    /// The rows of a mirror's view that `plan`, for which the view was made, [selects](Plan::selects).
    #[must_use]
    pub fn select(mut self, plan: &Plan) -> View {
        let selector = plan.selector();
        if selector.has_conditions() {
            for (segment, deleted) in &mut self.parts {
                *deleted = Some(Arc::new(selector.mask(segment, &self.sources, deleted.as_deref())));
            }
            self.parts.retain(|(segment, deleted)| segment.live_rows(deleted.as_deref()) > 0);
        }
        self
    }

    /// The same rows with only these columns of the plan, in this order.
    #[must_use]
    pub fn columns(&self, indices: impl IntoIterator<Item = usize>) -> View {
        let sources = indices.into_iter().map(|index| self.sources[index]).collect();
        View { parts: self.parts.clone(), sources, names: self.names.clone() }
    }

    /// The index of the key column in the plan.
    pub(crate) fn key_column(&self) -> Option<usize> {
        self.sources.iter().position(|source| *source == Source::Key)
    }

    /// The same rows with one column null.
    pub(crate) fn without_column(&self, index: usize) -> View {
        let mut view = self.clone();
        view.sources[index] = Source::Field(usize::MAX);
        view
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
    pub fn split(mut self, rows_max: usize) -> Vec<View> {
        let mut views: Vec<View> = Vec::new();
        let mut rows: usize = 0;
        for part in std::mem::take(&mut self.parts) {
            rows += part.0.rows;
            match views.last_mut() {
                Some(view) if rows <= rows_max => view.parts.push(part),
                _ => {
                    rows = part.0.rows;
                    views.push(View { parts: vec![part], ..self.clone() });
                }
            }
        }
        views
    }

    /// Adds the rows of another piece of the same [split](View::split).
    pub(crate) fn append(&mut self, piece: &View) {
        self.parts.extend_from_slice(&piece.parts);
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
    selector: Arc<Selector>,
    /// The rows of `builder` that the plan does not select.
    deselected: Bitmap,
    selected_rows: u64,
    /// Scratch space of the selector.
    term: Vec<u8>,
}

impl Batch {
    /// An empty batch.
    #[must_use]
    pub fn new(plan: &Plan) -> Batch {
        Batch {
            decoder: Decoder::new(plan.specs().cloned().zip(plan.needs_documents())),
            builder: SegmentBuilder::default(),
            keeps_keys: plan.specs().any(ColumnSpec::is_key),
            selector: plan.selector().clone(),
            deselected: Bitmap::default(),
            selected_rows: 0,
            term: Vec::new(),
        }
    }

    /// Appends a row. One that the plan does not [select](Plan::selects), or that comes after its
    /// [row limit](Plan::row_limit), keeps its position and is marked deleted.
    ///
    /// # Panics
    /// If the batch already has [`CHUNK_ROWS`] rows.
    pub fn push(&mut self, key: &[u8], value: &[u8]) {
        self.push_as(key, value, RowKind::Plain);
    }

    /// As [`Batch::push`], for a row of any kind.
    ///
    /// # Panics
    /// If the batch already has [`CHUNK_ROWS`] rows.
    pub fn push_as(&mut self, key: &[u8], value: &[u8], kind: RowKind) {
        assert!(self.builder.rows < CHUNK_ROWS, "a full batch takes no more rows");
        if self.is_at_limit() || !self.selector.selects_as(key, value, kind, &mut self.term) {
            self.deselected.insert(self.builder.rows);
            self.builder.push_blank(self.keeps_keys);
            return;
        }
        if !self.selector.only_warns_of(kind) {
            self.selected_rows += 1;
        }
        self.builder.push_as(&mut self.decoder, key, value, kind, self.keeps_keys);
    }

    /// Rows that were selected since the batch was made.
    #[must_use]
    pub fn selected_rows(&self) -> u64 {
        self.selected_rows
    }

    /// Whether it has selected as many rows as [`Plan::row_limit`] allows.
    #[must_use]
    pub fn is_at_limit(&self) -> bool {
        self.selector.row_limit.is_some_and(|limit| self.selected_rows >= limit)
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

    /// Returns the rows, in the order in which they were pushed, and empties the batch. If none is selected, the view
    /// has no chunk.
    pub fn take(&mut self) -> View {
        let source =
            |(index, spec): (usize, &ColumnSpec)| if spec.is_key() { Source::Key } else { Source::Field(index) };
        let builder = std::mem::take(&mut self.builder);
        let deleted = std::mem::take(&mut self.deselected).finish(builder.rows);
        let mut parts = Vec::new();
        if builder.rows as u64 > deleted.as_ref().map_or(0, Selection::count) {
            parts.push((Arc::new(builder.finish()), deleted.map(Arc::new)));
        }
        View {
            parts,
            sources: self.decoder.columns().iter().enumerate().map(source).collect(),
            names: Arc::new(self.decoder.names().clone()),
        }
    }
}
