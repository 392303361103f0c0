//! The typing rules, for files and keyspaces alike: the type of a column, and how its uses may read it.
//!
//! **Invariant.** Both are functions of the [`Shapes`] of one column.

use super::shapes::{Shape, Shapes};
use crate::{
    logical::{LogicalType, Readings},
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

    /// Whether a column of this type keeps it, and its readings, whichever other values join those of `shapes`.
    pub(super) fn absorbs(self, shapes: &Shapes) -> bool {
        let Readings { number, time, has_numeric_extremes, is_bool, .. } = self.readings;
        // These readings follow from a majority, which more values could overturn.
        let is_plain_text = self.logical == LogicalType::Text && !has_numeric_extremes && time.is_none() && !is_bool;
        let are_cells = shapes.has_only_cells();
        let is_absorbed = |shape| match (shape, self.logical) {
            (Shape::Null | Shape::Cell, _) => !self.readings.is_absent,
            _ if self.readings.is_untyped => false,
            (Shape::Integer, LogicalType::I64 | LogicalType::F64) | (Shape::Float, LogicalType::F64) => true,
            (Shape::IntegerText, LogicalType::I64 | LogicalType::F64) | (Shape::FloatText, LogicalType::F64) => {
                are_cells
            }
            (Shape::Boolean, LogicalType::Bool) | (Shape::Array | Shape::Object, LogicalType::Json) => true,
            (Shape::Date, LogicalType::Date) | (Shape::Date | Shape::Timestamp, LogicalType::Timestamp) => true,
            (Shape::IntegerText | Shape::IntegerCode, _) => is_plain_text && number.is_some(),
            (Shape::FloatText | Shape::FloatCode, _) => is_plain_text && number == Some(ValueType::F64),
            (Shape::Text | Shape::ArrayText | Shape::BooleanText | Shape::Time | Shape::Interval, _) => is_plain_text,
            _ => false,
        };
        // Dates that are few among all rows can be the majority of the selected ones.
        shapes.count_if(|shape| !is_absorbed(shape)) == 0 && shapes.other_dates() == 0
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
    /// A schema or a file fixes the type.
    Fixed(LogicalType),
}

/// A column with what is known about its values.
#[derive(Clone, Copy, Debug)]
pub struct Evidence<'a> {
    pub declaration: Declaration,
    pub shapes: &'a Shapes,
    /// The part of `shapes` whose majority tells what a column of text mostly holds.
    voters: &'a Shapes,
}

impl<'a> Evidence<'a> {
    pub fn new(declaration: Declaration, shapes: &'a Shapes) -> Evidence<'a> {
        Evidence { declaration, shapes, voters: shapes }
    }

    /// The same, if `shapes` includes `sample`. The sample then decides by its majority, since that is the same for
    /// every query.
    pub fn with_sample(self, sample: &'a Shapes) -> Evidence<'a> {
        if sample.count_if(Shape::is_scalar) > 0 { Evidence { voters: sample, ..self } } else { self }
    }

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

    /// Whether a number has no other way to be written than as a string: in delimited text, or if every string is a
    /// field of a hash.
    fn has_only_cells(&self) -> bool {
        self.declaration == Declaration::Cells || self.shapes.has_only_cells()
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
            (&[Shape::Date, Shape::Timestamp], LogicalType::Timestamp),
            (Shape::DOCUMENTS, LogicalType::Json),
        ];
        candidates.into_iter().find(|(shapes, _)| self.shapes.count(shapes) == values).map(|(_, logical)| logical)
    }

    /// Whether at least half of the scalars convert to `logical`.
    fn is_mostly(&self, logical: LogicalType) -> bool {
        let held = self.voters.count_if(|shape| holds(logical, shape));
        held > 0 && 2 * held >= self.voters.count_if(Shape::is_scalar)
    }

    fn readings(&self) -> Readings {
        let has = |shapes: &[Shape]| self.shapes.count(shapes) > 0;
        let may_reorder = self.declaration != Declaration::Strings;
        let mut readings = Readings::default();
        if self.voters.is_mostly_numeric() {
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
        // A query may select just the rows that have numbers.
        let has_other_reading = readings.time.is_some() || readings.is_bool;
        if self.declaration == Declaration::Values
            && !has_other_reading
            && (has(Shape::NUMBERS) || has(Shape::NUMERIC_TEXTS))
        {
            readings.number = Some(self.shapes.number_type());
        }
        readings
    }
}

/// Whether a value of this shape converts to `logical`.
pub(super) fn holds(logical: LogicalType, shape: Shape) -> bool {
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
