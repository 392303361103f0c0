//! Views: an immutable copy of some rows, as the columns of one plan.

use super::{
    ColumnType, Plan, Profile, TypeCounts,
    condition::Verdict,
    decode::{ColumnSpec, Decoder, key_text},
    field::Bitmap,
    segment::{RowKind, Segment, SegmentBuilder, Source},
    selection::Selector,
    shapes::Shapes,
    types::{LARGE_ARRAY, LARGE_HASH, MALFORMED},
};
use crate::{
    chunk::{Chunk, Selection},
    intern::Texts,
    limits::CHUNK_ROWS,
    value::ValueType,
};
use std::{collections::BinaryHeap, sync::Arc};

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
            segment.tally_unread(RowKind::Plain, deleted, MALFORMED, &mut profile.malformed);
            segment.tally_unread(RowKind::LargeHash, deleted, LARGE_HASH, &mut profile.summaries);
            segment.tally_unread(RowKind::LargeArray, deleted, LARGE_ARRAY, &mut profile.summaries);
            for (shapes, source) in profile.shapes.iter_mut().zip(&self.sources) {
                segment.tally(*source, deleted, shapes);
            }
        }
        profile.not_json = profile.malformed.count(&[MALFORMED]);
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

    /// The rows of a mirror's view that `plan`, for which the view was made, selects.
    #[must_use]
    pub fn select(self, plan: &Plan) -> View {
        if !plan.selector().has_conditions() {
            return self;
        }
        let verdicts = self.verdicts(plan);
        self.retain(&verdicts, |_| true)
    }

    /// As [`View::select`], with only the rows that a scan reads until it has accepted `limit` of them.
    /// `scan_order` gives the place of a key in that scan.
    #[must_use]
    pub fn select_first<K: Ord>(self, plan: &Plan, limit: u64, scan_order: impl Fn(&[u8]) -> K) -> View {
        let verdicts = self.verdicts(plan);
        let mut first = BinaryHeap::new();
        for ((segment, _), verdicts) in self.parts.iter().zip(&verdicts) {
            for row in (0..segment.rows).filter(|row| verdicts[*row] == Verdict::Accepted) {
                let place = scan_order(segment.keys.get(row));
                if (first.len() as u64) < limit {
                    first.push(place);
                } else if let Some(mut last) = first.peek_mut().filter(|last| place < **last) {
                    *last = place;
                }
            }
        }
        let is_cut = first.len() as u64 == limit;
        self.retain(&verdicts, |key| !is_cut || first.peek().is_some_and(|last| scan_order(key) <= *last))
    }

    /// The rows that certainly pass the selection of `plan`, and so count towards its [row limit](Plan::row_limit).
    #[must_use]
    pub fn accepted_rows(&self, plan: &Plan) -> u64 {
        self.verdicts(plan).iter().flatten().filter(|verdict| **verdict == Verdict::Accepted).count() as u64
    }

    fn verdicts(&self, plan: &Plan) -> Vec<Vec<Verdict>> {
        let judge = |(segment, deleted): &(Arc<Segment>, Option<Arc<Selection>>)| {
            plan.selector().judge_segment(segment, &self.sources, deleted.as_deref())
        };
        self.parts.iter().map(judge).collect()
    }

    /// The rows that are not rejected and whose key `is_kept`.
    fn retain(mut self, verdicts: &[Vec<Verdict>], is_kept: impl Fn(&[u8]) -> bool) -> View {
        for ((segment, deleted), verdicts) in self.parts.iter_mut().zip(verdicts) {
            let mut mask = Selection::all(segment.rows);
            for (row, verdict) in verdicts.iter().enumerate() {
                if *verdict != Verdict::Rejected && is_kept(segment.keys.get(row)) {
                    mask.remove(row);
                }
            }
            *deleted = Some(Arc::new(mask));
        }
        self.parts.retain(|(segment, deleted)| segment.live_rows(deleted.as_deref()) > 0);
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
    selector: Arc<Selector>,
    /// The rows of `builder` that the plan does not select.
    deselected: Bitmap,
    /// Rows since the batch was made that certainly pass the selection.
    accepted_rows: u64,
    row_limit: Option<u64>,
}

impl Batch {
    /// An empty batch.
    #[must_use]
    pub fn new(plan: &Plan) -> Batch {
        Batch {
            decoder: Decoder::new(plan.specs().cloned().zip(plan.needs_documents())),
            builder: SegmentBuilder::default(),
            selector: plan.selector().clone(),
            deselected: Bitmap::default(),
            accepted_rows: 0,
            row_limit: plan.row_limit(),
        }
    }

    /// The same batch with another [row limit](Plan::row_limit) than its plan's.
    #[must_use]
    pub fn with_row_limit(self, row_limit: Option<u64>) -> Batch {
        Batch { row_limit, ..self }
    }

    /// Appends a row. One that the plan does not select, or that comes after its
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
        let of_key = self.selector.judge_key(key);
        if !self.is_at_limit() && of_key != Verdict::Rejected {
            let located = self.decoder.locate(kind.readable(value));
            let verdict = self.selector.judge_located(&self.decoder, &located, kind).min(of_key);
            self.accepted_rows += u64::from(verdict == Verdict::Accepted);
            if verdict != Verdict::Rejected {
                return self.builder.push_located(&self.decoder, key, &located, kind);
            }
        }
        self.deselected.insert(self.builder.rows);
        self.builder.push_blank();
    }

    /// Whether it has selected as many rows as its row limit allows.
    #[must_use]
    pub fn is_at_limit(&self) -> bool {
        self.row_limit.is_some_and(|limit| self.accepted_rows >= limit)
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
