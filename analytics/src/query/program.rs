//! Program: a compiled statement, in the three steps in which it runs.
//!
//! ```text
//!   chunks ─prepare─▶ chunks with computed columns ─kernel─▶ Partial ─finish─▶ having, order, limit ─▶ ResultSet
//! ```
//!
//! The first two steps run next to the data; partials merge before the last. A query without aggregates makes each
//! row a group of its own, and with a limit each scan contributes only its best rows (`rows.rs`).

use super::{
    Expr, Query, QueryError, SourceLocation,
    aggregates::{Call, Finish},
    computed::ComputedColumns,
    decimal,
    rows::RowReader,
    top_rows::{TopRows, row_bytes},
};
use crate::{
    aggregate::Partial,
    chunk::{Builder, Chunk, Column, Selection},
    json,
    kernel::Cpu,
    logical::LogicalType,
    result::ResultSet,
    store::cell_of,
    text::quoted,
    value::{Value, ValueType},
};
use std::{cmp::Ordering, collections::BTreeSet, sync::Arc};

/// Bytes of text that the computed columns of one chunk may hold.
pub(super) const COMPUTED_BYTES_MAX: usize = 128 << 20;

/// Bytes that `string_agg` and `list` may make in all groups together.
const JOINED_TOTAL_BYTES_MAX: usize = 256 << 20;

/// A column of the result.
#[derive(Debug)]
pub(super) struct Output {
    pub expr: Expr,
    /// `None` if only its values tell.
    pub logical: Option<LogicalType>,
    /// Whether it holds elements of documents, which are shown as the type that they have in common.
    pub is_element: bool,
    /// Whether decimals are shown as doubles, unless the statement has a decimal type.
    pub is_loose: bool,
    /// The column of the schema whose values it has.
    pub source: Option<usize>,
}

#[derive(Debug)]
pub(super) struct SortKey {
    pub expr: Expr,
    pub is_descending: bool,
    pub nulls_first: bool,
}

/// A type-checked statement. From [`super::Statement::compile`].
#[derive(Debug)]
pub struct Program {
    pub(super) query: Query,
    pub(super) row_columns: ComputedColumns,
    /// Each aggregate call: its text, its meaning, and the index of its state.
    pub(super) calls: Vec<(String, Call, usize)>,
    pub(super) output_columns: ComputedColumns,
    pub(super) names: Vec<String>,
    pub(super) outputs: Vec<Output>,
    pub(super) having: Option<Expr>,
    pub(super) order: Vec<SortKey>,
    pub(super) offset: usize,
    pub(super) limit: usize,
    pub(super) is_distinct: bool,
    pub(super) selects_rows: bool,
    /// Whether the statement has a decimal column or a cast to decimal.
    pub(super) has_decimal_type: bool,
    pub(super) conversions: Vec<(usize, LogicalType)>,
}

impl Program {
    /// What a kernel computes over the chunks of [`Program::prepare`].
    #[must_use]
    pub fn query(&self) -> &Query {
        &self.query
    }

    /// Each column of the schema that a use reads as another type, with that type.
    #[must_use]
    pub fn conversions(&self) -> &[(usize, LogicalType)] {
        &self.conversions
    }

    /// For each column of the result, the column of the schema whose values it has.
    pub(crate) fn sources(&self) -> impl Iterator<Item = Option<usize>> {
        self.outputs.iter().map(|output| output.source)
    }

    /// Whether the filter fails for some values.
    pub(crate) fn filter_can_fail(&self) -> bool {
        let is_computed = self.filter_columns().iter().any(|column| *column >= self.row_columns.first);
        is_computed || self.query.filter.as_ref().is_some_and(Expr::can_fail)
    }

    /// The rows of `chunk` that are not deleted and pass the filter, ascending.
    ///
    /// # Errors
    /// The filter fails in one of the rows.
    pub fn matching(&self, chunk: &Chunk) -> Result<Vec<usize>, QueryError> {
        let live = (0..chunk.rows()).filter(|row| chunk.deleted().is_none_or(|deleted| !deleted.contains(*row)));
        let Some(filter) = &self.query.filter else { return Ok(live.collect()) };
        let needed = self.filter_columns();
        match needed.iter().any(|column| *column >= self.row_columns.first) {
            true => Cpu::new(1).select(filter, &self.extended(chunk, &live.collect::<Vec<_>>(), &needed)?),
            false => Cpu::new(1).select(filter, chunk),
        }
    }

    /// Appends the computed columns to a chunk.
    ///
    /// # Errors
    /// An expression fails in a row that passes the filter.
    pub fn prepare(&self, chunk: &Arc<Chunk>) -> Result<Arc<Chunk>, QueryError> {
        let needed = self.query.columns();
        if !self.selects_rows && needed.iter().all(|column| *column < self.row_columns.first) {
            return Ok(chunk.clone());
        }
        let mut rows = self.matching(chunk)?;
        if self.selects_rows {
            let mut selected = Selection::none(chunk.rows());
            rows.iter().for_each(|row| selected.insert(*row));
            RowReader::new(self, std::slice::from_ref(chunk)).keep_best(std::slice::from_mut(&mut selected))?;
            rows = selected.iter().collect();
        }
        self.extended(chunk, &rows, &needed).map(Arc::new)
    }

    /// Whether it returns rows rather than groups.
    pub(crate) fn selects_rows(&self) -> bool {
        self.selects_rows
    }

    /// `OFFSET` and `LIMIT` together; `usize::MAX` without a limit.
    pub(crate) fn rows_wanted(&self) -> usize {
        self.offset.saturating_add(self.limit)
    }

    pub(super) fn filter_columns(&self) -> Vec<usize> {
        let mut columns = Vec::new();
        if let Some(filter) = &self.query.filter {
            filter.collect_columns(&mut columns);
        }
        columns
    }

    /// Whether the filter depends on a column of the schema.
    pub(crate) fn filters_by(&self, column: usize) -> bool {
        self.row_columns.inputs(self.filter_columns()).contains(&column)
    }

    /// The chunk with only `rows` live, and with the computed columns. Those that are not `needed` are null.
    fn extended(&self, chunk: &Chunk, rows: &[usize], needed: &[usize]) -> Result<Chunk, QueryError> {
        let mut deleted = Selection::all(chunk.rows());
        rows.iter().for_each(|row| deleted.remove(*row));
        let mut columns = chunk.columns().to_vec();
        let chunks = [Arc::new(chunk.clone())];
        let reader = RowReader::new(self, &chunks);
        let mut bytes_left = COMPUTED_BYTES_MAX;
        let unused = Column::nulls(ValueType::I64, chunk.rows());
        // The chunks of a query that names no column have none, but its schema has one.
        columns.resize(self.row_columns.first, unused.clone());
        for (index, computed) in (self.row_columns.first..).zip(&self.row_columns.list) {
            if !needed.contains(&index) {
                columns.push(unused.clone());
                continue;
            }
            let mut builder = Builder::new([computed.kind]);
            let mut value = reader.column(0, index);
            for row in 0..chunk.rows() {
                let value = if deleted.contains(row) { Value::Missing } else { value(row)? };
                spend_computed_bytes(&mut bytes_left, &value)?;
                builder.push(0, cell_of(&value));
                builder.end_row();
            }
            columns.extend_from_slice(builder.seal(0).columns());
        }
        let deleted = (rows.len() < chunk.rows()).then(|| Arc::new(deleted));
        Ok(Chunk::new(chunk.id(), chunk.rows(), columns).with_deleted(deleted))
    }

    fn compare(&self, one: &[Value], other: &[Value]) -> Ordering {
        let order = |(key, (one, other)): (&SortKey, (&Value, &Value))| {
            let is_reversed = if one.is_missing() || other.is_missing() { key.nulls_first } else { key.is_descending };
            if is_reversed { other.cmp(one) } else { one.cmp(other) }
        };
        self.order.iter().zip(one.iter().zip(other)).map(order).find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
    }

    /// The result, from the merged partial of all rows. Rows that tie in the order ascend by group.
    ///
    /// # Errors
    /// An expression fails for one of the groups.
    pub fn finish(&self, partial: &Partial) -> Result<ResultSet, QueryError> {
        self.finish_within(partial, |_| Ok(()))
    }

    /// Like [`Program::finish`], and passes the bytes of the rows that it holds to `reserve` whenever they grow.
    ///
    /// # Errors
    /// As [`Program::finish`], or the error of `reserve`.
    pub fn finish_within<E: From<QueryError>>(
        &self,
        partial: &Partial,
        reserve: impl FnMut(usize) -> Result<(), E>,
    ) -> Result<ResultSet, E> {
        let mut rows = self.result_rows(partial, reserve)?;
        let mut types = Vec::new();
        for (column, output) in self.outputs.iter().enumerate() {
            let is_untyped = |row: &Vec<Value>| matches!(row[column], Value::List(_) | Value::Wide(_));
            types.push(match output.logical {
                _ if output.is_element => json::narrow(&mut rows, column),
                Some(logical) if logical.is_physical() && rows.iter().any(is_untyped) => None,
                Some(LogicalType::Decimal { scale, .. }) if output.is_loose && !self.has_decimal_type => {
                    self.make_doubles(&mut rows, column, scale)?;
                    Some(LogicalType::F64)
                }
                logical => logical,
            });
        }
        Ok(ResultSet::of_rows(self.names.clone(), rows).with_types(types))
    }

    fn result_rows<E: From<QueryError>>(
        &self,
        partial: &Partial,
        mut reserve: impl FnMut(usize) -> Result<(), E>,
    ) -> Result<Vec<Vec<Value>>, E> {
        let mut first = TopRows::new(self.offset.saturating_add(self.limit), |one, other| self.compare(one, other));
        let mut seen = BTreeSet::new();
        let mut seen_bytes = 0;
        let mut joined_bytes = 0;
        let mut reserved = 0;
        let mut states = Vec::new();
        let mut inputs = Vec::new();
        let mut row = Vec::new();
        let mut order = Vec::new();
        for group in 0..partial.len() {
            states.clear();
            states.extend(partial.states(group));
            inputs.clear();
            inputs.extend(partial.key(group));
            for (_, call, state) in &self.calls {
                let value = call.value(&states[*state..])?;
                if let (Finish::Joined(_), Value::Text(text)) = (&call.finish, &value) {
                    joined_bytes += text.len();
                }
                if joined_bytes > JOINED_TOTAL_BYTES_MAX {
                    let what = "the bytes of string_agg and list in all groups";
                    let limit = "joined_total_bytes_max";
                    return Err(QueryError::Limit { what, limit, limit_value: JOINED_TOTAL_BYTES_MAX }.into());
                }
                inputs.push(value);
            }
            let value = |expr: &Expr| self.output(expr, &inputs);
            if self.having.as_ref().map(value).transpose()?.is_some_and(|passes| passes != Value::Bool(true)) {
                continue;
            }
            row.clear();
            for output in &self.outputs {
                row.push(value(&output.expr)?);
            }
            if self.is_distinct {
                if !seen.insert(row.clone()) {
                    continue;
                }
                seen_bytes += row_bytes(&row);
            }
            order.clear();
            for key in &self.order {
                order.push(value(&key.expr)?);
            }
            first.offer(&order, &row);
            if first.bytes() + seen_bytes > reserved {
                reserved = first.bytes() + seen_bytes;
                reserve(reserved)?;
            }
        }
        Ok(first.finish().skip(self.offset).collect())
    }

    /// Turns a column of loose decimals into doubles. It fails if that drops a digit, unless the scale shows that a
    /// constant stood for a double, as in `n * 0.3333333333333333`.
    fn make_doubles(&self, rows: &mut [Vec<Value>], column: usize, scale: u8) -> Result<(), QueryError> {
        for row in rows {
            let float = match scale {
                ..=decimal::ROOMY_SCALE_MAX => decimal::exact_float(&row[column], scale),
                _ => Some(decimal::nearest_float(&row[column], scale)),
            };
            row[column] = float.ok_or_else(|| {
                let name = quoted(&self.names[column]);
                QueryError::Values(format!(
                    "{name} would lose digits as a double: cast it to decimal(38, {scale}) to keep them, or to double"
                ))
            })?;
        }
        Ok(())
    }

    /// Lists and integer sums beyond 64 bits can be shown and sorted, but not computed with.
    fn output(&self, expr: &Expr, inputs: &[Value]) -> Result<Value, QueryError> {
        if let Expr::Column { index, .. } = expr
            && let Some(value) = inputs.get(*index)
        {
            return Ok(value.clone());
        }
        let input = |index: usize| {
            let call = || &self.calls[index - self.query.groups.len()];
            let problem = match &inputs[index] {
                wide @ Value::Wide(_) if call().1.result.is_decimal() => return Ok(wide.clone()),
                Value::Wide(_) => "exceeds 64 bits; cast its argument to double",
                Value::List(_) => "is a list, which cannot be part of an expression",
                value => return Ok(value.clone()),
            };
            let message = format!("`{}` {problem}", call().0);
            Err(QueryError::Mismatch { message, place: SourceLocation { part: "aggregates", line: 1, column: 1 } })
        };
        expr.evaluate(&|index| self.output_columns.value(index, &input))
    }
}

/// Takes the size of a computed value from `bytes_left`.
pub(super) fn spend_computed_bytes(bytes_left: &mut usize, value: &Value) -> Result<(), QueryError> {
    let bytes = if let Value::Text(text) = value { text.len() } else { 8 };
    if bytes > *bytes_left {
        let what = "the bytes computed for 65,536 rows";
        return Err(QueryError::Limit { what, limit: "computed_bytes_max", limit_value: COMPUTED_BYTES_MAX });
    }
    *bytes_left -= bytes;
    Ok(())
}
