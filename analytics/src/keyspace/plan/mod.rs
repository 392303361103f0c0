//! Plan: a query over a keyspace whose columns are known by name and not yet by type.
//!
//! **Invariant.** The same text and schema give the same columns in the same order on every node.

mod checks;
mod rolling_upgrade;

use super::{
    ColumnType, KEY_COLUMN, KeyLimit, Profile, Projection, STAR_COLUMN, Sample, TypeCounts, Warning,
    decode::{ColumnSpec, Decoder, NAME_BYTES_MAX},
    selection::Selector,
    star::{self, Expansion},
    typing::{Declaration, Evidence},
};
use crate::{
    aggregate::{Group, State},
    limits::CHUNK_ROWS,
    logical::LogicalType,
    query::{
        CompileOptions, Program, QueryError, SourceLocation, Statement, Usage, key_ranges,
        references::{self, Reference},
    },
    result::ResultSet,
    schema::{ColumnSource, Field, Schema, SchemaError},
    value::{Value, ValueType},
};
use std::sync::{Arc, Mutex, MutexGuard};

/// Columns that one query may name.
pub(super) const COLUMNS_MAX: usize = 512;

/// Aggregates of one query.
const AGGREGATES_MAX: usize = 128;

/// Parses the declared schema of a keyspace; `None` if the text is empty.
///
/// # Errors
/// The text is not a schema, or it declares the key column.
pub fn parse_schema(text: &str) -> Result<Option<Schema>, SchemaError> {
    if text.trim().is_empty() {
        return Ok(None);
    }
    let schema = Schema::parse(text)?;
    match schema.fields().iter().any(|field| field.name == KEY_COLUMN) {
        true => Err(SchemaError::Twice(KEY_COLUMN.to_owned())),
        false => Ok(Some(schema)),
    }
}

/// The columns whose types a schema declares.
pub(super) fn declarations(schema: Option<&Schema>) -> Vec<ColumnSpec> {
    let fields = schema.into_iter().flat_map(Schema::typed_fields);
    fields.map(|(field, logical)| ColumnSpec::Declared(field.clone(), logical)).collect()
}

/// How an index finds at least the rows that a plan selects.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct IndexLookup {
    /// The indexed field.
    pub field: String,
    /// As [`super::Extractor::extract`] writes them. The rows with a value of another type must be read too.
    pub terms: Vec<Vec<u8>>,
}

#[derive(Debug)]
struct PlanColumn {
    spec: ColumnSpec,
    reference: Reference,
    /// Whether an expression or the grouping uses it; if not, it is only selected and its type does not matter.
    is_operand: bool,
}

impl PlanColumn {
    fn declaration(&self) -> Declaration {
        self.spec.fixed_type().map_or(Declaration::Values, Declaration::Fixed)
    }

    /// Whether the values decide its type.
    fn is_inferred(&self) -> bool {
        self.spec.fixed_type().is_none()
    }
}

/// A parsed query whose column types are still open.
#[derive(Debug)]
pub struct Plan {
    statement: Statement,
    options: CompileOptions,
    columns: Vec<PlanColumn>,
    selected: Vec<usize>,
    declarations: Vec<ColumnSpec>,
    selector: Arc<Selector>,
    lookups: Vec<IndexLookup>,
    /// Only on the coordinator.
    sample: Option<Arc<Sample>>,
    /// The profile of the sample; empty without one.
    sampled: Profile,
    nests_documents: bool,
    key_limit: Option<KeyLimit>,
    /// The last result of [`Plan::bind_types`]: all shards of a node usually request the same types.
    bound: Mutex<Option<Arc<BoundQuery>>>,
}

/// A plan with a type for each column.
#[derive(Debug)]
#[non_exhaustive]
pub struct BoundQuery {
    /// The type of each column of the plan.
    pub kinds: Vec<ValueType>,
    /// The columns of the plan.
    pub schema: Schema,
    /// The type-checked query.
    pub program: Program,
    types: Vec<ColumnType>,
}

impl Plan {
    /// A query of at most this many bytes is bound in microseconds and within a small stack.
    pub const LONG_BYTES: usize = 200;

    /// Finds the columns of a query. `select` names those that a filtered scan returns; `declared` fixes the type of
    /// some.
    ///
    /// # Errors
    /// The query names too many.
    pub fn new(statement: Statement, select: &[String], declared: Option<&Schema>) -> Result<Plan, QueryError> {
        let declarations = declarations(declared);
        let column = |reference: Reference, is_operand| {
            let spec = match declarations.iter().find(|spec| spec.name() == reference.name) {
                Some(spec) => spec.clone(),
                None if reference.name == STAR_COLUMN && statement.selects_rows => ColumnSpec::Row,
                None => ColumnSpec::Inferred(reference.name.clone()),
            };
            PlanColumn { spec, reference, is_operand }
        };
        let mut operands = references::collect(&statement, COLUMNS_MAX)?;
        let label = Reference::label;
        let key_column = statement.selects_rows.then(|| {
            operands.iter().position(|operand| operand.name == KEY_COLUMN).unwrap_or_else(|| {
                operands.push(label(KEY_COLUMN, SourceLocation { part: "query", line: 1, column: 1 }));
                operands.len() - 1
            })
        });
        let mut columns: Vec<PlanColumn> = operands.into_iter().map(|reference| column(reference, true)).collect();
        if select.len() > COLUMNS_MAX {
            return Err(limit("the selected columns", "columns_max", COLUMNS_MAX));
        }
        let mut selected = Vec::new();
        let mut offset = 1;
        for name in select {
            let index = columns.iter().position(|column| column.spec.name() == name).unwrap_or_else(|| {
                let place = SourceLocation { part: "select", line: 1, column: offset };
                columns.push(column(label(name, place), false));
                columns.len() - 1
            });
            offset += name.chars().count() as u64 + 1;
            if !selected.contains(&index) {
                selected.push(index);
            }
        }
        if columns.iter().any(|column| column.spec.name().len() > NAME_BYTES_MAX) {
            return Err(limit("the bytes of a column name", "name_bytes_max", NAME_BYTES_MAX));
        }
        columns.iter().try_for_each(check_column)?;
        // A name that may be an alias is a column only if some row has it.
        let column_named = |name: &str| {
            let index =
                columns.iter().position(|column| column.spec.name() == name && !column.reference.is_optional)?;
            Some((index, &columns[index].spec))
        };
        let selector = Arc::new(Selector::new(&statement, column_named));
        Ok(Plan {
            statement,
            options: CompileOptions { key_column },
            columns,
            selected,
            declarations,
            selector,
            lookups: Vec::new(),
            sample: None,
            sampled: Profile::default(),
            nests_documents: false,
            key_limit: None,
            bound: Mutex::default(),
        })
    }

    /// The same query over a keyspace that has indexes on these fields, of these types. They give it
    /// [lookups](Plan::index_lookups), and change nothing else.
    #[must_use]
    pub fn with_indexes(mut self, indexes: &[(String, LogicalType)]) -> Plan {
        for condition in &self.selector.conditions {
            let Some((field, kind)) = indexes.iter().find(|(field, _)| field == condition.spec.name()) else {
                continue;
            };
            if let Some(terms) = condition.index_terms(*kind) {
                self.lookups.push(IndexLookup { field: field.clone(), terms });
            }
        }
        self
    }

    /// Whether its columns or their types would depend on which rows match, unless it gets a sample.
    #[must_use]
    pub fn needs_sample(&self) -> bool {
        let lists_documents = self.nests_documents && self.statement.selects_rows;
        let has_inferred = self.columns.iter().any(PlanColumn::is_inferred);
        self.has_star() || lists_documents || (self.selects_rows() && has_inferred)
    }

    /// Makes the lists and structs of [the result's Arrow form](ResultSet::nested_batch) hold those of the sample too.
    pub fn nest_documents(&mut self) {
        self.nests_documents = true;
    }

    fn has_star(&self) -> bool {
        self.specs().any(|spec| *spec == ColumnSpec::Row)
    }

    /// Makes the rows of `sample` count towards its columns and types. Decodes them unless an earlier plan has.
    pub fn set_sample(&mut self, sample: Arc<Sample>) {
        self.sampled = sample.profile(&self.specs().collect::<Vec<_>>());
        self.sample = Some(sample);
    }

    /// What [`Plan::set_sample`] has set.
    #[must_use]
    pub fn sample(&self) -> Option<&Arc<Sample>> {
        self.sample.as_ref()
    }

    /// How many rows of `profile` and of the sample have each class of value in a column.
    #[must_use]
    pub fn counts(&self, profile: &Profile, index: usize) -> TypeCounts {
        let mut counts = profile.column(index);
        counts.add(self.sampled.column(index));
        counts
    }

    /// The types that the sample alone gives, as hints for [`Plan::types`]; `None` without a sample.
    #[must_use]
    pub fn sampled_types(&self) -> Option<Vec<Option<ColumnType>>> {
        self.sample.as_ref()?;
        let types = self.types(&Profile::default(), &[]).into_iter();
        Some(types.map(|kind| Some(kind).filter(|kind| !kind.readings.is_untyped)).collect())
    }

    /// The same query, in which the columns of `select` are typed and checked as if the query listed them.
    #[must_use]
    pub fn with_typed_selection(mut self) -> Plan {
        for index in &self.selected {
            self.columns[*index].is_operand = true;
            self.columns[*index].reference.is_only_computed = false;
            self.columns[*index].reference.is_only_tried = false;
        }
        Plan { bound: Mutex::default(), ..self }
    }

    /// The same query, in which these columns of `select` are read as text, with documents as they are stored.
    #[must_use]
    pub fn with_text_columns(mut self, names: &[String]) -> Plan {
        for column in self.columns.iter_mut().filter(|column| names.contains(&column.reference.name)) {
            let field =
                Field { name: column.reference.name.clone(), kind: ValueType::Text, origin: ColumnSource::Field };
            column.spec = ColumnSpec::Declared(field, LogicalType::Text);
        }
        Plan { bound: Mutex::default(), ..self }
    }

    /// The same query over shards that store their rows in the order of the keys, which may give it a
    /// [key limit](Plan::key_limit).
    #[must_use]
    pub fn with_ordered_keys(mut self) -> Plan {
        // How an expression converts an inferred column depends on the majority of all its values.
        let infers_types = self.specs().any(|spec| spec.fixed_type().is_none());
        if self.statement.only_lists_columns() || !infers_types {
            self.key_limit = KeyLimit::new(&self.statement, &self.selector, infers_types);
        }
        self
    }

    /// What makes it need less memory.
    #[must_use]
    pub fn memory_advice(&self) -> &'static str {
        self.statement.memory_advice()
    }

    fn last_bound(&self) -> MutexGuard<'_, Option<Arc<BoundQuery>>> {
        self.bound.lock().expect("nothing panics under the lock")
    }

    pub(super) fn specs(&self) -> impl Iterator<Item = &ColumnSpec> {
        self.columns.iter().map(|column| &column.spec)
    }

    /// For each column, whether the text of its arrays and objects is needed.
    pub(super) fn needs_documents(&self) -> impl Iterator<Item = bool> {
        self.columns.iter().map(|column| column.is_operand && !column.reference.is_only_computed)
    }

    pub(super) fn selector(&self) -> &Arc<Selector> {
        &self.selector
    }

    /// The names of the columns.
    pub fn names(&self) -> impl ExactSizeIterator<Item = &str> {
        self.columns.iter().map(|column| column.spec.name())
    }

    /// The name of each column, and what the query does with it.
    pub fn usages(&self) -> impl Iterator<Item = (&str, Usage)> {
        self.columns.iter().map(|column| (column.spec.name(), column.reference.usage))
    }

    /// Whether the text is longer than [`Plan::LONG_BYTES`].
    #[must_use]
    pub fn is_long(&self) -> bool {
        self.statement.bytes > Self::LONG_BYTES
    }

    /// Rows to hand to a kernel at once. Cancellation and the memory limit are checked between such calls, so they are
    /// fewer if a state grows with its input. For a GPU, a [`CallQueue`](crate::executor::CallQueue) joins them.
    #[must_use]
    pub fn rows_per_call(&self) -> usize {
        if self.statement.grows_with_rows() { CHUNK_ROWS } else { 16 * CHUNK_ROWS }
    }

    /// Ranges of the user's keys outside which no row passes the filter; `None` if any row may.
    #[must_use]
    pub fn key_ranges(&self) -> Option<Vec<key_ranges::KeyRange>> {
        key_ranges::of_statement(&self.statement)
    }

    /// One for each condition that an index can serve.
    #[must_use]
    pub fn index_lookups(&self) -> &[IndexLookup] {
        &self.lookups
    }

    /// The fields that it selects rows by, with `=` or `IN`.
    pub fn condition_fields(&self) -> impl Iterator<Item = &str> {
        self.selector.conditions.iter().map(|condition| condition.spec.name())
    }

    /// How many selected rows the query reads, in the order of a scan over all shards; `None` = all.
    #[must_use]
    pub fn row_limit(&self) -> Option<u64> {
        self.selector.row_limit
    }

    /// For `ORDER BY _key … LIMIT`: what ends the read of a shard early. Each read takes a clone.
    #[must_use]
    pub fn key_limit(&self) -> Option<&KeyLimit> {
        self.key_limit.as_ref()
    }

    /// Whether a shard must be read again without the [key limit](Plan::key_limit), because the rows after those of
    /// `profile` could change the type of a column. Of the inferred types only text is final: it holds every value.
    #[must_use]
    pub fn needs_remaining_rows(&self, profile: &Profile) -> bool {
        let is_open = |(index, column): (usize, &PlanColumn)| {
            let logical = Evidence::new(column.declaration(), profile.shapes(index)).column_type(false).logical;
            let name = column.spec.name();
            let only_selects = self.condition_fields().any(|field| field == name) && !self.statement.lists(name);
            column.is_inferred() && logical != LogicalType::Text && !only_selects
        };
        let is_cut_short = self.key_limit().is_some_and(|limit| profile.rows >= limit.remaining);
        is_cut_short && self.columns.iter().enumerate().any(is_open)
    }

    /// Whether only some rows count towards its types, besides those of the sample.
    #[must_use]
    pub fn selects_rows(&self) -> bool {
        self.selector.has_conditions() || self.row_limit().is_some()
    }

    /// Whether the rows of a mirror's `profile` may be left to the filter, without [selecting](super::View::select)
    /// them first. That spares a pass on the CPU, and holds if no row could change a type of `hints`, warn or fail.
    #[must_use]
    pub fn ignores_selection_of(&self, profile: &Profile, hints: &[Option<ColumnType>]) -> bool {
        let is_absorbed = |(index, column): (usize, &PlanColumn)| match hints.get(index).copied().flatten() {
            _ if !column.is_inferred() => true,
            Some(hint) => hint.absorbs(profile.shapes(index)),
            None => false,
        };
        if self.selector.has_ranges() || !self.columns.iter().enumerate().all(is_absorbed) {
            return false;
        }
        let types = self.types(profile, hints);
        self.bind_types(&types).is_ok_and(|bound| !bound.program.filter_can_fail())
            && self.check(profile, &types).is_ok_and(|warnings| warnings.is_empty())
    }

    /// Whether no column needs the value of a row.
    #[must_use]
    pub fn reads_only_keys(&self) -> bool {
        self.specs().all(ColumnSpec::is_key)
    }

    /// Whether further rows cannot change the outcome of [`Plan::resolve_types`].
    #[must_use]
    pub fn is_resolved_by(&self, profile: &Profile) -> bool {
        self.columns
            .iter()
            .enumerate()
            .all(|(index, column)| !column.is_inferred() || (!column.is_operand && self.is_present(profile, index)))
    }

    /// Whether a row of `profile` or of the sample has the column.
    fn is_present(&self, profile: &Profile, index: usize) -> bool {
        self.counts(profile, index).total() > 0
    }

    /// The type of each column according to `profile` and the sample. Where `hints` has an entry, that is used instead.
    #[must_use]
    pub fn types(&self, profile: &Profile, hints: &[Option<ColumnType>]) -> Vec<ColumnType> {
        let column_type = |(index, column): (usize, &PlanColumn)| match hints.get(index).copied().flatten() {
            _ if !column.is_operand && column.is_inferred() => ColumnType::untyped(false),
            Some(hint) if column.is_inferred() => hint,
            _ => {
                let sampled = self.sampled.shapes(index);
                let mut shapes = sampled.clone();
                shapes.add(profile.shapes(index));
                let evidence = Evidence::new(column.declaration(), &shapes).with_sample(sampled);
                evidence.column_type(column.reference.is_only_computed)
            }
        };
        self.columns.iter().enumerate().map(column_type).collect()
    }

    /// Replaces the columns of [`super::star_columns`] in a result of `bound` by fields, with the warnings of
    /// [`Plan::check`] about those.
    ///
    /// # Errors
    /// The rows have more fields than a query may name, or a value would be changed or dropped.
    pub fn complete(&self, bound: &BoundQuery, result: ResultSet) -> Result<(ResultSet, Vec<Warning>), QueryError> {
        let sample = self.sample.clone().unwrap_or_default();
        let Expansion { mut result, sources, warnings } = if self.has_star() {
            star::expand(&result, &sample, &self.declarations)?
        } else {
            Expansion { sources: (0..result.names().len()).map(Some).collect(), result, warnings: Vec::new() }
        };
        let columns: Vec<Option<usize>> = bound.program.sources().collect();
        for (index, source) in sources.into_iter().enumerate() {
            if !self.nests_documents || result.types()[index] != Some(LogicalType::Json) {
                continue;
            }
            let name = match source {
                Some(output) => columns[output].map(|column| self.columns[column].spec.name()),
                None => Some(result.names()[index].as_str()),
            };
            if let Some(kind) = name.map(|name| sample.document_type(name)) {
                result.set_document_type(index, kind);
            }
        }
        Ok((result, warnings))
    }

    /// Type-checks the query against the types of [`Plan::types`].
    ///
    /// # Errors
    /// It does not fit these types.
    pub fn bind_types(&self, types: &[ColumnType]) -> Result<Arc<BoundQuery>, QueryError> {
        if let Some(bound) = self.last_bound().as_ref().filter(|bound| bound.types == types) {
            return Ok(bound.clone());
        }
        let mut columns: Vec<(&str, ColumnType)> = self.names().zip(types.iter().copied()).collect();
        if columns.is_empty() {
            // A schema cannot be empty, but `count()` names no column.
            columns.push((KEY_COLUMN, ValueType::Text.into()));
        }
        let schema = Schema::of_logical(columns.iter().map(|(name, column)| (*name, column.logical)));
        let schema = schema.expect("names are distinct and bounded in number");
        let readings: Vec<_> = columns.iter().map(|(_, column)| column.readings).collect();
        let program = self.statement.compile_with(&schema, &readings, self.options)?;
        if program.query().aggregates.len() > AGGREGATES_MAX {
            return Err(limit("the aggregates of a query", "aggregates_max", AGGREGATES_MAX));
        }
        let kinds = types.iter().map(|column| column.physical()).collect();
        let bound = Arc::new(BoundQuery { kinds, schema, program, types: types.to_vec() });
        *self.last_bound() = Some(bound.clone());
        Ok(bound)
    }

    /// Builds the output of a filtered scan; `None` if no columns are selected.
    #[must_use]
    pub fn projection(&self) -> Option<Projection> {
        let specs = self.selected.iter().map(|index| (self.columns[*index].spec.clone(), false));
        (!self.selected.is_empty()).then(|| Projection(Decoder::new(specs)))
    }
}

fn check_column(column: &PlanColumn) -> Result<(), QueryError> {
    if column.spec == ColumnSpec::Row && column.reference.is_sort_key {
        let message = "the fields of `*` are known only from the result, so they cannot order it: name the columns";
        return Err(QueryError::Mismatch { message: message.to_owned(), place: column.reference.place.clone() });
    }
    Ok(())
}

pub(super) fn limit(what: &'static str, limit: &'static str, limit_value: usize) -> QueryError {
    QueryError::Limit { what, limit, limit_value }
}

impl BoundQuery {
    /// Bytes that each [`Group`] takes from its first row on.
    #[must_use]
    pub fn group_bytes(&self) -> usize {
        let states = self.program.query().aggregates.iter().map(|aggregate| State::new(aggregate).bytes());
        size_of::<Group>() + self.program.query().groups.len() * size_of::<Value>() + states.sum::<usize>()
    }
}
