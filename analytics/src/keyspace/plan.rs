//! Plan: a query over a keyspace whose columns are known by name and not yet by type.
//!
//! **Invariant.** The same text and schema give the same columns in the same order on every node.

use super::{
    KEY_COLUMN, Profile, Projection, Usage,
    decode::{ColumnSpec, Decoder, NAME_BYTES_MAX},
};
use crate::{
    aggregate::{Group, State},
    limits::CHUNK_ROWS,
    query::{
        CompileOptions, Program, QueryError, SourceLocation, Statement, key_ranges,
        references::{self, Reference},
    },
    schema::{Schema, SchemaError},
    value::{Value, ValueType},
};
use std::sync::{Arc, Mutex, MutexGuard};

/// Columns that one query may name.
const COLUMNS_MAX: usize = 512;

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

#[derive(Debug)]
struct PlanColumn {
    spec: ColumnSpec,
    reference: Reference,
    /// Whether an expression or the grouping uses it; if not, it is only selected and its type does not matter.
    is_operand: bool,
}

/// A parsed query whose column types are still open.
#[derive(Debug)]
pub struct Plan {
    statement: Statement,
    options: CompileOptions,
    columns: Vec<PlanColumn>,
    selected: Vec<usize>,
    /// The last result of [`Plan::bind`]: all shards of a node usually request the same types.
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
        let column = |reference: Reference, is_operand| {
            let field = declared.and_then(|schema| schema.fields().iter().find(|field| field.name == reference.name));
            let spec =
                field.cloned().map_or_else(|| ColumnSpec::Inferred(reference.name.clone()), ColumnSpec::Declared);
            PlanColumn { spec, reference, is_operand }
        };
        let mut operands = references::collect(&statement, COLUMNS_MAX)?;
        let label = |name: &str, place| Reference {
            name: name.to_owned(),
            place,
            expected: None,
            usage: Usage::Label,
            is_sort_key: false,
        };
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
        let options = CompileOptions { is_approximate: false, key_column };
        Ok(Plan { statement, options, columns, selected, bound: Mutex::default() })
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
    /// fewer if a state grows with its input.
    #[must_use]
    pub fn rows_per_call(&self) -> usize {
        if self.statement.grows_with_rows() { CHUNK_ROWS } else { 16 * CHUNK_ROWS }
    }

    /// Ranges of the user's keys outside which no row passes the filter; `None` if any row may.
    #[must_use]
    pub fn key_ranges(&self) -> Option<Vec<key_ranges::KeyRange>> {
        key_ranges::of_statement(&self.statement)
    }

    /// Whether no column needs the value of a row.
    #[must_use]
    pub fn reads_only_keys(&self) -> bool {
        self.specs().all(ColumnSpec::is_key)
    }

    /// Whether further rows cannot change the outcome of [`Plan::resolve`].
    #[must_use]
    pub fn is_resolved_by(&self, profile: &Profile) -> bool {
        self.columns.iter().enumerate().all(|(index, column)| {
            fixed_kind(&column.spec).is_some() || (!column.is_operand && profile.column(index).total() > 0)
        })
    }

    /// The type of each column according to `profile`. Where `hints` has an entry, that is used instead. A column
    /// without any value gets the type that its use in the query suggests.
    #[must_use]
    pub fn kinds(&self, profile: &Profile, hints: &[Option<ValueType>]) -> Vec<ValueType> {
        let kind = |(index, column): (usize, &PlanColumn)| {
            let inferred =
                || hints.get(index).copied().flatten().or_else(|| profile.column(index).kind(column.reference.usage));
            let known = fixed_kind(&column.spec).or_else(|| inferred().filter(|_| column.is_operand));
            known.or(column.reference.expected).unwrap_or(ValueType::I64)
        };
        self.columns.iter().enumerate().map(kind).collect()
    }

    /// The type of each column, given the profile of all rows.
    ///
    /// # Errors
    /// There are rows, and an undeclared column occurs in none of them.
    pub fn resolve(&self, profile: &Profile) -> Result<Vec<ValueType>, QueryError> {
        let is_unknown = |index: usize| {
            fixed_kind(&self.columns[index].spec).is_none() && profile.rows > 0 && profile.column(index).total() == 0
        };
        let unknown: Vec<&Reference> =
            (0..self.columns.len()).filter(|index| is_unknown(*index)).map(|i| &self.columns[i].reference).collect();
        let Some(first) = unknown.first() else { return Ok(self.kinds(profile, &[])) };
        // The decoder also lists the names that it looked for, and their parents.
        let was_sought = |name: &str| {
            unknown
                .iter()
                .any(|it| it.name.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('.')))
        };
        let known = profile.names.iter().map(String::as_str).filter(|name| !was_sought(name));
        let mut error =
            references::unknown_column(&first.name, &known.chain([KEY_COLUMN]).collect::<Vec<_>>(), &first.place);
        if let (QueryError::UnknownColumn { hint, .. }, 1..) = (&mut error, profile.not_json) {
            hint.push_str(&format!(" ({} of {} values are not JSON)", profile.not_json, profile.rows));
        }
        Err(error)
    }

    /// For each column that the query computes with: its name, its type, and how many values count as null because
    /// they have another type. Columns without such values are left out.
    #[must_use]
    pub fn mismatches(&self, profile: &Profile, kinds: &[ValueType]) -> Vec<(String, ValueType, u64)> {
        let operands = self.columns.iter().zip(kinds).enumerate().filter(|(_, (column, _))| column.is_operand);
        let counted = operands.map(|(index, (column, kind))| (column, *kind, profile.column(index).mismatched(*kind)));
        counted
            .filter(|it| it.2 > 0)
            .map(|(column, kind, count)| (column.spec.name().to_owned(), kind, count))
            .collect()
    }

    /// Type-checks the query.
    ///
    /// # Errors
    /// It does not fit these types.
    pub fn bind(&self, kinds: &[ValueType]) -> Result<Arc<BoundQuery>, QueryError> {
        if let Some(bound) = self.last_bound().as_ref().filter(|bound| bound.kinds == kinds) {
            return Ok(bound.clone());
        }
        // A schema cannot be empty, but `count()` names no column.
        let placeholder = self.columns.is_empty().then_some((KEY_COLUMN, ValueType::Text));
        let schema = Schema::of(self.names().zip(kinds.iter().copied()).chain(placeholder));
        let schema = schema.expect("names are distinct and bounded in number");
        let program = self.statement.compile(&schema, self.options)?;
        if program.query().aggregates.len() > AGGREGATES_MAX {
            return Err(limit("the aggregates of a query", "aggregates_max", AGGREGATES_MAX));
        }
        let bound = Arc::new(BoundQuery { kinds: kinds.to_vec(), schema, program });
        *self.last_bound() = Some(bound.clone());
        Ok(bound)
    }

    /// Builds the output of a filtered scan; `None` if no columns are selected.
    #[must_use]
    pub fn projection(&self) -> Option<Projection> {
        let specs = self.selected.iter().map(|index| self.columns[*index].spec.clone());
        (!self.selected.is_empty()).then(|| Projection(Decoder::new(specs)))
    }
}

fn fixed_kind(spec: &ColumnSpec) -> Option<ValueType> {
    match spec {
        ColumnSpec::Declared(field) => Some(field.kind),
        ColumnSpec::Inferred(_) => spec.is_key().then_some(ValueType::Text),
    }
}

fn limit(what: &'static str, limit: &'static str, limit_value: usize) -> QueryError {
    QueryError::Limit { what, limit, limit_value }
}

impl BoundQuery {
    /// Bytes that each group takes from its first row on.
    #[must_use]
    pub fn group_bytes(&self) -> usize {
        let states = self.program.query().aggregates.iter().map(|aggregate| State::new(aggregate).bytes());
        size_of::<Group>() + self.program.query().groups.len() * size_of::<Value>() + states.sum::<usize>()
    }
}
