//! The typing rules, for files and keyspaces alike: the type of a column, how its uses may read it, and the warnings.
//!
//! **Invariant.** Both are functions of the [`Shapes`] of one column. Whatever changes or drops a value warns.

use super::shapes::{Shape, Shapes};
use crate::{
    logical::{LogicalType, Readings},
    result::Warning,
    text::{escaped, quoted},
    value::ValueType,
};

/// The type of a column in one query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ColumnType {
    /// The type of its values.
    pub logical: LogicalType,
    /// How its uses may convert them.
    pub readings: Readings,
}

impl From<LogicalType> for ColumnType {
    fn from(logical: LogicalType) -> ColumnType {
        ColumnType { logical, readings: Readings::default() }
    }
}

impl From<ValueType> for ColumnType {
    fn from(kind: ValueType) -> ColumnType {
        LogicalType::from(kind).into()
    }
}

impl ColumnType {
    /// The type of a column that has no value but null.
    pub(crate) fn untyped(is_absent: bool) -> ColumnType {
        let readings = Readings { is_absent, is_untyped: true, ..Readings::default() };
        ColumnType { logical: LogicalType::I64, readings }
    }

    /// The type in which chunks hold the column.
    #[must_use]
    pub fn physical(self) -> ValueType {
        self.logical.physical()
    }

    /// The wire form: the word of the logical type, then the readings, as in `text;number=i64;sorts_as_number`.
    #[must_use]
    pub fn word(mut self) -> String {
        let mut parts = vec![self.logical.word()];
        if let Some(number) = self.readings.number {
            parts.push(format!("number={number}"));
        }
        if let Some(time) = self.readings.time {
            parts.push(format!("time={time}"));
        }
        for (name, is_set) in flags(&mut self.readings) {
            if *is_set {
                parts.push(name.to_owned());
            }
        }
        parts.join(";")
    }

    /// The inverse of [`ColumnType::word`].
    #[must_use]
    pub fn from_word(word: &str) -> Option<ColumnType> {
        let mut parts = word.split(';');
        let logical = LogicalType::from_word(parts.next()?)?;
        let mut readings = Readings::default();
        for part in parts {
            match part.split_once('=') {
                Some(("number", "i64")) => readings.number = Some(ValueType::I64),
                Some(("number", "f64")) => readings.number = Some(ValueType::F64),
                Some(("time", word @ ("date" | "timestamp" | "time" | "interval"))) => {
                    readings.time = LogicalType::from_word(word);
                }
                _ => *flags(&mut readings).into_iter().find(|(name, _)| *name == part)?.1 = true,
            }
        }
        Some(ColumnType { logical, readings })
    }
}

fn flags(readings: &mut Readings) -> [(&'static str, &mut bool); 7] {
    [
        ("absent", &mut readings.is_absent),
        ("untyped", &mut readings.is_untyped),
        ("sorts_as_number", &mut readings.sorts_as_number),
        ("numeric_extremes", &mut readings.has_numeric_extremes),
        ("sorts_as_time", &mut readings.sorts_as_time),
        ("bool", &mut readings.is_bool),
        ("documents", &mut readings.has_documents),
    ]
}

/// What a source says about the values of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Declaration {
    /// JSON values, each with a type of its own.
    Values,
    /// Cells of delimited text that have no type in common.
    Cells,
    /// Strings of a Parquet file. They are compared as text, but functions may read numbers and dates from them.
    Strings,
    /// A schema, an index or a file fixes the type.
    Fixed(LogicalType),
}

/// A column with what is known about its values.
#[derive(Clone, Copy, Debug)]
pub struct Evidence<'a> {
    pub name: &'a str,
    pub declaration: Declaration,
    pub shapes: &'a Shapes,
}

impl Evidence<'_> {
    /// The type of the column. If `is_only_computed`, every use needs a number, so it is converted once for all.
    pub fn column_type(&self, is_only_computed: bool) -> ColumnType {
        if let Declaration::Fixed(logical) = self.declaration {
            return logical.into();
        }
        let scalars = self.shapes.count_if(Shape::is_scalar);
        if scalars == 0 && (is_only_computed || self.shapes.count(Shape::DOCUMENTS) == 0) {
            return ColumnType::untyped(self.shapes.is_empty());
        }
        if let Some(logical) = self.common_type() {
            return logical.into();
        }
        let readings = self.readings();
        match readings.number {
            Some(number) if is_only_computed => number.into(),
            _ => ColumnType { logical: LogicalType::Text, readings },
        }
    }

    /// The type in rows that conditions selected. They may be just the dirty rows of a column of numbers, so text reads
    /// as numbers however few of its values are.
    pub fn selected_type(&self, is_only_computed: bool) -> ColumnType {
        let mut column = self.column_type(is_only_computed);
        let is_open_text = self.declaration == Declaration::Values && column.logical == LogicalType::Text;
        if is_open_text && column.readings.time.is_none() {
            column.readings.number = Some(self.shapes.number_type());
        }
        column
    }

    /// Whether a number has no other way to be written than as a string: in delimited text, or if every string is a
    /// field of a hash.
    fn has_only_cells(&self) -> bool {
        let cells = self.shapes.count(&[Shape::Cell]);
        let strings = self.shapes.count_if(|shape| shape < Shape::Integer);
        self.declaration == Declaration::Cells || (cells > 0 && cells == strings)
    }

    /// The type other than text that holds every value exactly.
    fn common_type(&self) -> Option<LogicalType> {
        if self.declaration != Declaration::Values {
            return None;
        }
        let values = self.shapes.count_if(|shape| shape <= Shape::Object);
        let mut integers: &[Shape] = &[Shape::Integer, Shape::LargeInteger];
        let mut floats: &[Shape] = &[Shape::Integer, Shape::Float];
        if self.has_only_cells() {
            integers = &[Shape::Integer, Shape::LargeInteger, Shape::IntegerText, Shape::LargeIntegerText];
            floats = &[Shape::Integer, Shape::Float, Shape::IntegerText, Shape::FloatText];
        }
        let candidates: [(&[Shape], LogicalType); 6] = [
            (integers, LogicalType::I64),
            (floats, LogicalType::F64),
            (&[Shape::Boolean], LogicalType::Bool),
            (&[Shape::Date], LogicalType::Date),
            (Shape::INSTANTS, LogicalType::Timestamp),
            (Shape::DOCUMENTS, LogicalType::Json),
        ];
        candidates.into_iter().find(|(shapes, _)| self.shapes.count(shapes) == values).map(|(_, logical)| logical)
    }

    /// Whether at least half of the scalars convert to `logical`.
    fn is_mostly(&self, logical: LogicalType) -> bool {
        let held = self.shapes.count_if(|shape| holds(logical, shape));
        held > 0 && 2 * held >= self.shapes.count_if(Shape::is_scalar)
    }

    fn readings(&self) -> Readings {
        let has = |shapes: &[Shape]| self.shapes.count(shapes) > 0;
        let may_reorder = self.declaration != Declaration::Strings;
        let mut readings = Readings::default();
        if self.shapes.is_mostly_numeric() {
            readings.number = Some(self.shapes.number_type());
            readings.has_numeric_extremes = may_reorder && !has(Shape::CODES);
            let has_numbers = has(Shape::NUMBERS) || self.has_only_cells();
            readings.sorts_as_number = readings.has_numeric_extremes && has_numbers;
        }
        if self.is_mostly(LogicalType::Timestamp) {
            let has_clock = has(&[Shape::Timestamp, Shape::NanoTimestamp]);
            readings.time = Some(if has_clock { LogicalType::Timestamp } else { LogicalType::Date });
        } else if self.is_mostly(LogicalType::Time) {
            readings.time = Some(LogicalType::Time);
        } else if self.is_mostly(LogicalType::Interval) {
            readings.time = Some(LogicalType::Interval);
        }
        // `9:30` may as well be a score or a duration, so it keeps the order of text.
        let has_order = readings.time.is_some_and(|time| time != LogicalType::Time);
        readings.sorts_as_time = may_reorder && has_order && !readings.has_numeric_extremes;
        readings.is_bool = self.is_mostly(LogicalType::Bool);
        readings.has_documents = has(Shape::DOCUMENTS);
        readings
    }

    /// What a query changes or drops that gives the column the type `column`, and whose uses read it as `conversions`.
    pub fn warnings(&self, column: ColumnType, conversions: &[LogicalType]) -> Vec<Warning> {
        let mut warnings = self.type_warnings(column, conversions);
        let what = "hidden by a later field of the same path, as `\"a.b\"` is by `b` within `a`; rename one of them";
        warnings.extend(self.counted(self.shapes.count(&[Shape::Ambiguous]), what));
        warnings
    }

    /// What the query would see differently without the index that alone declares the type of the column.
    pub fn index_warning(&self, is_ordered: bool) -> Option<Warning> {
        let Declaration::Fixed(logical) = self.declaration else { return None };
        let mut count = self.shapes.count(&[Shape::Retyped]);
        if count == 0 && is_ordered && logical == LogicalType::Text {
            // Strings can have an order of their own: timestamps, durations and numbers in quotes.
            let own = Evidence { declaration: Declaration::Values, ..*self }.readings();
            if own.has_numeric_extremes || (own.sorts_as_time && own.time != Some(LogicalType::Date)) {
                count = self.shapes.count_if(Shape::is_scalar);
            }
        }
        let fix = self.declare(&logical.word(), "confirms this one");
        let what = format!(
            "read as {logical} because of the index, which changes comparisons and order; create the index with \
             another type, or {fix}"
        );
        self.counted(count, &what)
    }

    /// A warning without an example; `None` if `count` is 0.
    fn counted(&self, count: u64, what: &str) -> Option<Warning> {
        if count == 0 {
            return None;
        }
        let values = if count == 1 { "value" } else { "values" };
        let message = format!("{}: {count} {values} {what}", quoted(self.name));
        Some(Warning { column: self.name.to_owned(), count, example: String::new(), message, dropped_as: None })
    }

    fn type_warnings(&self, column: ColumnType, conversions: &[LogicalType]) -> Vec<Warning> {
        let mut warnings = Warnings { evidence: self, list: Vec::new() };
        warnings.dropped(column.logical, |shape| shape == Shape::Misfit);
        if let Declaration::Fixed(logical) = self.declaration {
            warnings.of_fixed(logical, conversions);
            return warnings.list;
        }
        let is_text = column.logical == LogicalType::Text;
        if !is_text && column.logical != LogicalType::Json {
            warnings.of_conversion(column.logical);
        }
        let mut targets = conversions.to_vec();
        targets.sort_unstable();
        targets.dedup();
        for target in targets {
            match target {
                LogicalType::Json => warnings.of_documents(is_text),
                LogicalType::Text if is_text => warnings.of_text_order(),
                _ if is_text => warnings.of_conversion(target),
                _ => {}
            }
        }
        if is_text && warnings.list.is_empty() {
            let is_no_string = |shape| (Shape::Integer..=Shape::Object).contains(&shape);
            warnings.add(is_no_string, "of another type read as text", &self.declare("TYPE", "sets its type"));
        }
        warnings.list
    }

    fn declare(&self, word: &str, effect: &str) -> String {
        format!("a schema with `{}:{word}` {effect}", escaped(self.name, 60))
    }
}

/// Whether a value of this shape converts to `logical`.
fn holds(logical: LogicalType, shape: Shape) -> bool {
    let is_number = Shape::NUMBERS.contains(&shape) || Shape::NUMERIC_TEXTS.contains(&shape);
    match logical {
        LogicalType::I64 => is_number && !matches!(shape, Shape::Float | Shape::FloatText | Shape::FloatCode),
        LogicalType::F64 | LogicalType::Decimal { .. } => is_number,
        LogicalType::Bool => matches!(shape, Shape::Boolean | Shape::BooleanText),
        LogicalType::Date => shape == Shape::Date,
        LogicalType::Timestamp => Shape::INSTANTS.contains(&shape),
        LogicalType::Time => shape == Shape::Time,
        LogicalType::Interval => matches!(shape, Shape::Interval | Shape::Time),
        LogicalType::Json => Shape::DOCUMENTS.contains(&shape),
        LogicalType::Text => true,
    }
}

/// The warnings about one column.
struct Warnings<'a> {
    evidence: &'a Evidence<'a>,
    list: Vec<Warning>,
}

impl Warnings<'_> {
    /// Warns of the values that pass `test`, if there are any.
    fn add(&mut self, test: impl Fn(Shape) -> bool, what: &str, fix: &str) -> Option<&mut Warning> {
        let Evidence { name, shapes, .. } = *self.evidence;
        let example = shapes.example(&test)?.to_owned();
        let count = shapes.count_if(&test);
        let values = if count == 1 { "value" } else { "values" };
        let shown = if example.is_empty() { "the empty string".to_owned() } else { quoted(&example) };
        let message = format!("{}: {count} {values} {what}, such as {shown}; {fix}", quoted(name));
        self.list.push(Warning { column: name.to_owned(), count, example, message, dropped_as: None });
        self.list.last_mut()
    }

    fn dropped(&mut self, logical: LogicalType, test: impl Fn(Shape) -> bool) {
        let fix = format!("correct the data, or {}", self.evidence.declare("text", "keeps every value"));
        if let Some(warning) = self.add(test, &format!("read as null instead of {logical}"), &fix) {
            warning.dropped_as = Some(logical);
        }
    }

    fn cut(&mut self, shape: Shape) {
        let fix = self.evidence.declare("text", "keeps every digit");
        self.add(|other| other == shape, "cut to microseconds", &fix);
    }

    fn of_fixed(&mut self, logical: LogicalType, conversions: &[LogicalType]) {
        self.cut(Shape::Rounded);
        if logical == LogicalType::Json && conversions.contains(&LogicalType::Json) {
            self.no_arrays(|shape| shape.is_scalar() && shape != Shape::ArrayText);
        }
    }

    fn of_conversion(&mut self, target: LogicalType) {
        let evidence = self.evidence;
        let known = self.list.len();
        self.dropped(target, |shape| shape <= Shape::Object && !holds(target, shape));
        let has_dropped = self.list.len() > known;
        if target == LogicalType::F64 {
            let is_long = |shape| matches!(shape, Shape::LargeInteger | Shape::LargeIntegerText | Shape::Rounded);
            self.add(is_long, "rounded to f64", &evidence.declare("decimal(38,SCALE)", "keeps every digit"));
        }
        if matches!(target, LogicalType::I64 | LogicalType::F64) {
            let has_codes = evidence.shapes.count(Shape::CODES) > 0;
            let fix = evidence.declare(&target.word(), "confirms that");
            if has_codes {
                self.add(|shape| Shape::CODES.contains(&shape), &format!("written as a code read as {target}"), &fix);
            } else if !has_dropped && !evidence.has_only_cells() {
                self.add(|shape| Shape::NUMERIC_TEXTS.contains(&shape), &format!("in quotes read as {target}"), &fix);
            }
        }
        if target == LogicalType::Timestamp {
            self.cut(Shape::NanoTimestamp);
            let has_clock = evidence.shapes.count(&[Shape::Timestamp, Shape::NanoTimestamp]) > 0;
            if has_clock && evidence.declaration == Declaration::Values {
                let fix = evidence.declare("timestamp", "confirms that");
                self.add(|shape| shape == Shape::Date, "without a time read as midnight UTC", &fix);
            }
        }
    }

    fn of_text_order(&mut self) {
        let evidence = self.evidence;
        if evidence.readings().has_numeric_extremes {
            let fix = evidence.declare("f64", "orders by size");
            self.add(|shape| holds(LogicalType::F64, shape), "ordered as text, not as numbers", &fix);
        }
    }

    /// Only the functions of arrays convert a `json` column; a text column is also converted to reach into objects.
    fn of_documents(&mut self, is_text: bool) {
        let shapes = self.evidence.shapes;
        if shapes.count(Shape::DOCUMENTS) == 0 {
            return;
        }
        self.dropped(LogicalType::Json, Shape::is_scalar);
        if !is_text || shapes.count(&[Shape::Array]) > 0 {
            self.no_arrays(|shape| shape == Shape::Object);
        }
    }

    fn no_arrays(&mut self, test: impl Fn(Shape) -> bool) {
        self.add(test, "read as null instead of an array", "only an array has elements: name a field, as in `a.b`");
    }
}
