//! Plan: a query over a keyspace whose columns are known by name and not yet by type.
//!
//! **Invariant.** The same text and schema give the same columns in the same order on every node.

use super::{
    ColumnType, IndexCondition, KEY_COLUMN, KeyLimit, Profile, Projection, STAR_COLUMN, Warning,
    decode::{ColumnSpec, Decoder, NAME_BYTES_MAX},
    selection::Selector,
    star,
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
    schema::{Schema, SchemaError},
    text::quoted,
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

/// The columns whose types a schema or an index declares. The schema goes first.
pub(super) fn declarations(schema: Option<&Schema>, indexes: &[(String, LogicalType)]) -> Vec<ColumnSpec> {
    let fields = schema.into_iter().flat_map(Schema::typed_fields);
    let mut specs: Vec<_> = fields.map(|(field, logical)| ColumnSpec::Declared(field.clone(), logical)).collect();
    for (name, logical) in indexes {
        if name != KEY_COLUMN && specs.iter().all(|spec| spec.name() != name) {
            specs.push(ColumnSpec::declared(name, *logical));
        }
    }
    specs
}

#[derive(Debug)]
struct PlanColumn {
    spec: ColumnSpec,
    reference: Reference,
    /// Whether an expression or the grouping uses it; if not, it is only selected and its type does not matter.
    is_operand: bool,
}

impl PlanColumn {
    fn evidence<'a>(&'a self, profile: &'a Profile, index: usize) -> Evidence<'a> {
        let declaration = self.spec.fixed_type().map_or(Declaration::Values, Declaration::Fixed);
        Evidence { name: self.spec.name(), declaration, shapes: profile.shapes(index) }
    }
}

/// A parsed query whose column types are still open.
#[derive(Debug)]
pub struct Plan {
    statement: Statement,
    options: CompileOptions,
    columns: Vec<PlanColumn>,
    selected: Vec<usize>,
    pub(super) declarations: Vec<ColumnSpec>,
    /// How many of the first declarations come from the schema.
    schema_columns: usize,
    selector: Arc<Selector>,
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
        Plan::with_indexes(statement, select, declared, &[])
    }

    /// As [`Plan::new`], for a keyspace with indexes on these fields. An index declares the type of its field unless
    /// `declared` does.
    ///
    /// # Errors
    /// The query names too many columns.
    pub fn with_indexes(
        statement: Statement,
        select: &[String],
        declared: Option<&Schema>,
        indexes: &[(String, LogicalType)],
    ) -> Result<Plan, QueryError> {
        let declarations = declarations(declared, indexes);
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
        let options = CompileOptions { key_column, ..CompileOptions::default() };
        let specs: Vec<&ColumnSpec> = columns.iter().map(|column| &column.spec).collect();
        let selector = Arc::new(Selector::new(&statement, &specs, indexes));
        let schema_columns = declared.map_or(0, Schema::len);
        Ok(Plan {
            statement,
            options,
            columns,
            selected,
            declarations,
            schema_columns,
            selector,
            key_limit: None,
            bound: Mutex::default(),
        })
    }

    /// Whether an index declares the type of the column, and no schema does.
    pub(super) fn is_typed_by_index(&self, name: &str) -> bool {
        self.declarations[self.schema_columns..].iter().any(|spec| spec.name() == name)
    }

    /// The same query, in which the columns of `select` get types and warnings as if the query listed them.
    #[must_use]
    pub fn with_typed_selection(mut self) -> Plan {
        for index in &self.selected {
            self.columns[*index].is_operand = true;
            self.columns[*index].reference.is_only_computed = false;
        }
        Plan { bound: Mutex::default(), ..self }
    }

    /// The same query over shards that store their rows in the order of the keys, which may give it a
    /// [key limit](Plan::key_limit).
    #[must_use]
    pub fn with_ordered_keys(mut self) -> Plan {
        // How an expression converts an inferred column depends on the majority of all its values.
        if self.statement.only_lists_columns() || self.specs().all(|spec| spec.fixed_type().is_some()) {
            self.key_limit = KeyLimit::new(&self.statement, &self.selector);
        }
        self
    }

    /// The same query with sketches in place of exact quantiles and distinct counts, if `is_approximate`.
    #[must_use]
    pub fn approximate(self, is_approximate: bool) -> Plan {
        Plan { options: CompileOptions { is_approximate, ..self.options }, bound: Mutex::default(), ..self }
    }

    /// Whether it was made [`Plan::approximate`].
    #[must_use]
    pub fn is_approximate(&self) -> bool {
        self.options.is_approximate
    }

    /// Whether [`Plan::approximate`] would change it.
    #[must_use]
    pub fn is_approximable(&self) -> bool {
        !self.options.is_approximate && self.statement.is_approximable()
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

    /// Whether a column comes from parsing the value as JSON.
    #[must_use]
    pub fn reads_json(&self) -> bool {
        self.specs().any(ColumnSpec::reads_json)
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

    /// The conditions on indexed fields that every selected row passes.
    #[must_use]
    pub fn index_conditions(&self) -> &[IndexCondition] {
        &self.selector.conditions
    }

    /// How many selected rows of each shard the query reads, in the order of a scan; `None` = all.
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
            let logical = column.evidence(profile, index).column_type(false).logical;
            column.spec.fixed_type().is_none() && logical != LogicalType::Text
        };
        let is_cut_short = self.key_limit().is_some_and(|limit| profile.rows >= limit.remaining);
        is_cut_short && self.columns.iter().enumerate().any(is_open)
    }

    /// Whether it reads only some rows, which then decide the types alone.
    #[must_use]
    pub fn selects_rows(&self) -> bool {
        self.selector.has_conditions() || self.row_limit().is_some()
    }

    /// Whether a row is within the [key ranges](Plan::key_ranges) and passes the [conditions on indexed
    /// fields](Plan::index_conditions).
    #[must_use]
    pub fn selects(&self, key: &[u8], value: &[u8]) -> bool {
        self.selector.selects(key, value, &mut Vec::new())
    }

    /// Whether no column needs the value of a row.
    #[must_use]
    pub fn reads_only_keys(&self) -> bool {
        self.specs().all(ColumnSpec::is_key)
    }

    /// Whether further rows cannot change the outcome of [`Plan::resolve_types`].
    #[must_use]
    pub fn is_resolved_by(&self, profile: &Profile) -> bool {
        self.columns.iter().enumerate().all(|(index, column)| {
            column.spec.fixed_type().is_some() || (!column.is_operand && profile.column(index).total() > 0)
        })
    }

    /// The type of each column according to `profile`. Where `hints` has an entry, that is used instead.
    #[must_use]
    pub fn types(&self, profile: &Profile, hints: &[Option<ColumnType>]) -> Vec<ColumnType> {
        let column_type = |(index, column): (usize, &PlanColumn)| match hints.get(index).copied().flatten() {
            _ if !column.is_operand && column.spec.fixed_type().is_none() => ColumnType::untyped(false),
            Some(hint) if column.spec.fixed_type().is_none() => hint,
            _ if self.selector.has_conditions() => {
                column.evidence(profile, index).selected_type(column.reference.is_only_computed)
            }
            _ => column.evidence(profile, index).column_type(column.reference.is_only_computed),
        };
        self.columns.iter().enumerate().map(column_type).collect()
    }

    /// As [`Plan::types`], given the profile of all rows.
    ///
    /// # Errors
    /// The query reads every row, there are some, and an undeclared column occurs in none of them, unless the query
    /// tests it for null.
    pub fn resolve_types(&self, profile: &Profile) -> Result<Vec<ColumnType>, QueryError> {
        match self.unknown_column(profile) {
            Some(error) if !self.selects_rows() => Err(error),
            _ => Ok(self.types(profile, &[])),
        }
    }

    /// The columns that the query needs and that no row has.
    fn absent_columns(&self, profile: &Profile) -> Vec<&Reference> {
        let has_values = profile.rows > profile.summary_rows();
        let is_absent = |index: usize| {
            self.columns[index].spec.fixed_type().is_none() && has_values && profile.column(index).total() == 0
        };
        let is_name_absent = |name: &str| self.names().position(|other| other == name).is_some_and(is_absent);
        let absent = (0..self.columns.len()).filter(|index| is_absent(*index));
        let references = absent.map(|index| &self.columns[index].reference);
        references.filter(|reference| !reference.is_optional && reference.is_needed(is_name_absent)).collect()
    }

    fn unknown_column(&self, profile: &Profile) -> Option<QueryError> {
        let unknown = self.absent_columns(profile);
        let first = unknown.into_iter().find(|it| !it.expects_null)?;
        Some(self.unknown_column_error(first, profile))
    }

    fn unknown_column_error(&self, first: &Reference, profile: &Profile) -> QueryError {
        let absent = self.names().enumerate().filter(|(index, _)| profile.column(*index).total() == 0);
        let unknown: Vec<&str> = absent.map(|(_, name)| name).collect();
        // The decoder also lists the names that it looked for, and their parents.
        let was_sought = |name: &str| {
            unknown.iter().any(|it| it.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('.')))
        };
        let known = profile.names.iter().map(String::as_str).filter(|name| !was_sought(name));
        let mut error =
            references::unknown_column(&first.name, &known.chain([KEY_COLUMN]).collect::<Vec<_>>(), &first.place);
        if let (QueryError::UnknownColumn { hint, .. }, 1..) = (&mut error, profile.not_json) {
            hint.push_str(&format!(" ({} of {} values are not JSON)", profile.not_json, profile.rows));
        }
        if let (QueryError::UnknownColumn { hint, .. }, Some(warning)) = (&mut error, summary_warning(profile)) {
            hint.push_str(&format!(" ({warning})"));
        }
        if let QueryError::UnknownColumn { hint, .. } = &mut error {
            hint.push_str(" (if the field is optional, declare it in a schema)");
        }
        error
    }

    /// What the query changes or drops among the rows of `profile`.
    #[must_use]
    pub fn warnings(&self, profile: &Profile, types: &[ColumnType]) -> Vec<Warning> {
        let mut warnings = Vec::new();
        let bound = self.bind_types(types).ok();
        let conversions = bound.as_ref().map_or(&[][..], |bound| bound.program.conversions());
        let is_absent = |name: &str| self.names().zip(types).any(|(other, it)| other == name && it.readings.is_absent);
        for (index, (column, column_type)) in self.columns.iter().zip(types).enumerate() {
            if column.is_operand && column.reference.is_needed(is_absent) {
                let targets: Vec<LogicalType> = conversions.iter().filter(|it| it.0 == index).map(|it| it.1).collect();
                warnings.extend(column.evidence(profile, index).warnings(*column_type, &targets));
                if self.is_typed_by_index(column.spec.name()) {
                    let is_ordered = column.reference.is_sort_key || column.reference.usage >= Usage::Order;
                    warnings.extend(column.evidence(profile, index).index_warning(is_ordered));
                }
            }
        }
        warnings.extend(bound.iter().flat_map(|bound| bound.program.warnings()).cloned().map(Warning::of_statement));
        if self.reads_json() {
            warnings.extend(summary_warning(profile));
        }
        // A profile may be that of a few rows, which need not have a column that other rows gave a type.
        let is_typed =
            |name: &str| self.columns.iter().any(|it| it.is_operand && it.spec.name() == name) && !is_absent(name);
        let absent = self.absent_columns(profile).into_iter().filter(|it| self.selects_rows() || it.expects_null);
        for reference in absent.filter(|it| !is_typed(&it.name)) {
            let column = reference.name.clone();
            let message = format!(
                "{}: no row that the query read has this column, so it is null; check the name, or declare it in a \
                 schema",
                quoted(&column)
            );
            warnings.push(Warning { column, count: profile.rows, example: String::new(), message, dropped_as: None });
        }
        warnings
    }

    /// Replaces the columns of [`super::star_columns`] in the result by the fields of its rows.
    ///
    /// # Errors
    /// The rows have more fields than a query may name.
    pub fn expand_star(&self, result: ResultSet) -> Result<(ResultSet, Vec<Warning>), QueryError> {
        if self.specs().all(|spec| *spec != ColumnSpec::Row) {
            return Ok((result, Vec::new()));
        }
        star::expand(&result, self)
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
        let program = self.statement.compile_with(&schema, &readings, self.options);
        let program = program.map_err(|error| self.with_index_hint(error))?;
        if program.query().aggregates.len() > AGGREGATES_MAX {
            return Err(limit("the aggregates of a query", "aggregates_max", AGGREGATES_MAX));
        }
        let kinds = types.iter().map(|column| column.physical()).collect();
        let bound = Arc::new(BoundQuery { kinds, schema, program, types: types.to_vec() });
        *self.last_bound() = Some(bound.clone());
        Ok(bound)
    }

    /// Names the index that makes text of a column which the refused query computes with.
    fn with_index_hint(&self, mut error: QueryError) -> QueryError {
        let QueryError::Mismatch { message, .. } = &mut error else { return error };
        for PlanColumn { spec, .. } in &self.columns {
            let name = quoted(spec.name());
            if self.is_typed_by_index(spec.name()) && message.contains(&format!("{name} is text")) {
                message.push_str(&format!("; the index on {name} declares that: cast it, or index it as another type"));
            }
        }
        error
    }

    /// Builds the output of a filtered scan; `None` if no columns are selected.
    #[must_use]
    pub fn projection(&self) -> Option<Projection> {
        let specs = self.selected.iter().map(|index| (self.columns[*index].spec.clone(), false));
        (!self.selected.is_empty()).then(|| Projection(Decoder::new(specs)))
    }
}

fn summary_warning(profile: &Profile) -> Option<Warning> {
    let example = profile.summaries.example(|_| true)?.to_owned();
    let count = profile.summary_rows();
    let message = format!(
        "large collections: {count} {} left out, such as that of the key {}; read them with Redis commands",
        if count == 1 { "value" } else { "values" },
        quoted(&example)
    );
    Some(Warning { column: String::new(), count, example, message, dropped_as: None })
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
