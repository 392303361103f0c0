//! What a plan refuses once it has seen its rows: a column that none has, and a value that it would change or drop.

use super::{Plan, PlanColumn, rolling_upgrade};
use crate::{
    keyspace::{
        ColumnType, KEY_COLUMN, Profile, Warning,
        decode::ColumnSpec,
        losses::{ColumnUse, settle},
        shapes::{Shape, Shapes},
        types::{LARGE_ARRAY, LARGE_HASH, MALFORMED},
    },
    logical::LogicalType,
    query::{QueryError, references},
    text::quoted,
};
use std::{borrow::Cow, collections::BTreeSet};

impl PlanColumn {
    fn check(
        &self,
        shapes: &Shapes,
        column_type: ColumnType,
        conversions: &[LogicalType],
    ) -> Result<Vec<Warning>, QueryError> {
        let name = self.spec.name();
        let is_only_tried = self.reference.is_only_tried;
        let uses = ColumnUse { name, declaration: self.declaration(), column_type, conversions, is_only_tried };
        settle(uses.losses(shapes), !self.is_inferred())
    }
}

impl Plan {
    /// As [`Plan::types`], given the profile of all selected rows.
    ///
    /// # Errors
    /// The keyspace has rows, and an undeclared column is known to occur in none of them.
    pub fn resolve_types(&self, profile: &Profile) -> Result<Vec<ColumnType>, QueryError> {
        match self.absent_columns(profile).first() {
            Some(name) if self.knows_all_rows() => Err(self.unknown_column(name, &profile.names)),
            _ => Ok(self.types(profile, &[])),
        }
    }

    /// Whether the selected rows or the sample are the whole keyspace.
    #[must_use]
    pub fn knows_all_rows(&self) -> bool {
        !self.selects_rows() || self.sample.as_ref().is_some_and(|sample| !sample.is_full())
    }

    /// The columns that neither the selected rows of `profile` nor the sample have. Each is null if some other row has
    /// it, and otherwise a mistake, which the caller must find out. Without a row at its keys, the answer is empty.
    #[must_use]
    pub fn unconfirmed_columns(&self, profile: &Profile) -> Vec<String> {
        let finds_nothing = profile.rows == 0 && self.selector.has_ranges();
        if finds_nothing || self.knows_all_rows() {
            return Vec::new();
        }
        self.absent_columns(profile).into_iter().map(str::to_owned).collect()
    }

    /// The columns that the query needs and that no row of `profile` or of the sample has.
    #[must_use]
    pub fn absent_columns(&self, profile: &Profile) -> Vec<&str> {
        let has_values = profile.rows + self.sampled.rows > profile.summary_rows() + profile.not_json;
        let is_absent =
            |index: usize| self.columns[index].is_inferred() && has_values && !self.is_present(profile, index);
        let is_name_absent = |name: &str| self.names().position(|other| other == name).is_some_and(is_absent);
        let absent = (0..self.columns.len()).filter(|index| is_absent(*index));
        let references = absent.map(|index| &self.columns[index].reference);
        let needed = references.filter(|reference| !reference.is_optional && reference.is_needed(is_name_absent));
        needed.map(|reference| reference.name.as_str()).collect()
    }

    /// The error for one of its columns that no row has. `seen` has names that occur in the rows.
    ///
    /// # Panics
    /// If the plan lacks the column.
    #[must_use]
    pub fn unknown_column(&self, name: &str, seen: &BTreeSet<String>) -> QueryError {
        let column = self.columns.iter().find(|column| column.spec.name() == name).expect("it is one of the plan");
        // The decoder also lists the names that it looked for, and their parents.
        let was_sought = |known: &&String| {
            self.names().any(|it| it.strip_prefix(*known).is_some_and(|rest| rest.is_empty() || rest.starts_with('.')))
        };
        let mut known: BTreeSet<String> = seen.iter().filter(|name| !was_sought(name)).cloned().collect();
        known.extend(self.sample.iter().flat_map(|sample| sample.star_names().unwrap_or_default()));
        let known = known.iter().map(String::as_str).filter(|name| *name != KEY_COLUMN);
        let known: Vec<&str> = known.chain([KEY_COLUMN]).collect();
        let mut error = references::unknown_column(name, &known, &column.reference.place);
        if let QueryError::UnknownColumn { hint, .. } = &mut error {
            hint.push_str(" (if no row has the field yet, declare it in a schema)");
        }
        error
    }

    /// Checks that the query changes or drops no value among the rows of `profile`, except as a schema or a `try_cast`
    /// asks. Returns the warnings of what the schema asked for.
    ///
    /// # Errors
    /// It does, or it does not fit these types.
    pub fn check(&self, profile: &Profile, types: &[ColumnType]) -> Result<Vec<Warning>, QueryError> {
        let bound = self.bind_types(types)?;
        self.check_unread_rows(profile)?;
        let mut warnings = Vec::new();
        let is_absent = |name: &str| self.names().zip(types).any(|(other, it)| other == name && it.readings.is_absent);
        for (index, (column, column_type)) in self.columns.iter().zip(types).enumerate() {
            if column.is_operand && column.reference.is_needed(is_absent) {
                let conversions = bound.program.conversions().iter().filter(|it| it.0 == index);
                let conversions: Vec<LogicalType> = conversions.map(|it| it.1).collect();
                let mut shapes = Cow::Borrowed(profile.shapes(index));
                if conversions == [LogicalType::Json] {
                    // An object is no array, also if only the sample shows that the column holds arrays.
                    shapes.to_mut().add_count(Shape::Array, self.sampled.shapes(index).count(&[Shape::Array]));
                }
                warnings.extend(column.check(&shapes, *column_type, &conversions)?);
            }
        }
        Ok(warnings)
    }

    /// As [`Plan::check`], for columns that are returned as they are, each with its index and its type.
    ///
    /// # Errors
    /// One of the types does not hold a value, or a row cannot be read.
    pub fn check_listed(
        &self,
        profile: &Profile,
        listed: impl Iterator<Item = (usize, ColumnType)>,
    ) -> Result<Vec<Warning>, QueryError> {
        self.check_unread_rows(profile)?;
        let mut warnings = Vec::new();
        for (index, column_type) in listed {
            // An untyped column is sent as text, which holds every value.
            warnings.extend(self.columns[index].check(profile.shapes(index), column_type.logical.into(), &[])?);
        }
        Ok(warnings)
    }

    /// Whether it reads a field of JSON objects, which is null in a malformed one.
    #[must_use]
    pub fn reads_fields(&self) -> bool {
        self.specs().any(ColumnSpec::is_field)
    }

    /// Refuses the rows whose values cannot be read at all. A schema asks for null in place of bad values, and so
    /// settles malformed objects, but the values of a large collection are good.
    fn check_unread_rows(&self, profile: &Profile) -> Result<(), QueryError> {
        rolling_upgrade::refuse_unread_values(self, profile)?;
        let needed = || self.columns.iter().filter(|it| it.spec.reads_json() && !it.reference.is_only_tried);
        let such_as = |key: Option<&str>| key.map(|key| format!(", such as that of the key {}", quoted(key)));
        let values = |count: u64| if count == 1 { "1 value is".to_owned() } else { format!("{count} values are") };
        let is_undeclared_field = |it: &PlanColumn| it.spec.is_field() && !matches!(it.spec, ColumnSpec::Declared(..));
        if profile.not_json > 0 && needed().any(is_undeclared_field) {
            return Err(QueryError::Values(format!(
                "{} not valid JSON{}, so the fields there are unknown: correct the data, which `_value` shows, or ask \
                 for null with try_cast or a schema that declares the query's columns",
                values(profile.not_json),
                such_as(profile.malformed.place(|shape| shape == MALFORMED)).unwrap_or_default()
            )));
        }
        let reads_whole = needed().any(|it| !it.spec.is_field() || it.spec == ColumnSpec::Row);
        let is_needed =
            |shape| (shape == LARGE_HASH && needed().next().is_some()) || (shape == LARGE_ARRAY && reads_whole);
        match profile.summaries.count_if(is_needed) {
            0 => Ok(()),
            count => Err(QueryError::Values(format!(
                "{} too large a collection for queries{}: read it with Redis commands, and leave it out with a \
                 condition such as `_key <> 'KEY'`, or ask for null with try_cast",
                values(count),
                such_as(profile.summaries.place(is_needed)).unwrap_or_default()
            ))),
        }
    }
}
