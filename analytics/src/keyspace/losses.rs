//! Losses: the values of a column that a query would change or drop, for files and keyspaces alike.
//!
//! **Invariant.** A loss refuses the query, unless a schema has asked for it. It is then a [`Warning`].

use super::{
    ColumnType,
    shapes::{Shape, Shapes},
    typing::{Declaration, holds},
};
use crate::{
    logical::LogicalType,
    query::QueryError,
    text::{escaped, quoted, schema_flag},
};
use std::fmt;

/// A schema has made a query change values, or read them as null.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Warning {
    /// The column.
    pub column: String,
    /// How many of the values that the query read.
    pub count: u64,
    /// The beginning of the smallest of them.
    pub example: String,
    /// One line with all of this.
    pub message: String,
    /// The type that could not hold them, if they count as null.
    pub dropped_as: Option<LogicalType>,
}

impl fmt::Display for Warning {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}

/// What would happen to some values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LossKind {
    /// They do not convert to this type.
    Dropped(LogicalType),
    /// They do not convert to any type.
    Unreadable,
    NoArray,
    Rounded,
    CutToMicros,
    /// They are numbers, and would be ordered as text.
    TextOrder,
    /// They are dates in another format than ISO 8601, and would be ordered as text.
    DateOrder,
    /// They hide another field of the same dotted name.
    Ambiguous,
}

/// Some values of one column that would be changed or dropped.
#[derive(Clone, Debug)]
pub struct Loss {
    pub kind: LossKind,
    column: String,
    count: u64,
    pub example: String,
    /// The key or the line of the example, if that is known.
    place: Option<String>,
}

/// What the places of examples are.
#[derive(Clone, Copy, Debug)]
pub enum Places {
    Keys,
    /// Each is written out, as in `line 7`.
    Lines,
}

/// How a query reads one column.
#[derive(Clone, Copy, Debug)]
pub struct ColumnUse<'a> {
    pub name: &'a str,
    pub declaration: Declaration,
    pub column_type: ColumnType,
    /// The types that its uses convert it to.
    pub conversions: &'a [LogicalType],
    /// Whether every use is a `try_cast`.
    pub is_only_tried: bool,
}

impl ColumnUse<'_> {
    /// The losses among the values of `shapes`.
    pub fn losses(&self, shapes: &Shapes) -> Vec<Loss> {
        let mut losses = Losses { column: self.name, shapes, list: Vec::new() };
        losses.add(LossKind::Ambiguous, |shape| shape == Shape::Ambiguous);
        let ColumnType { logical, readings } = self.column_type;
        let reads_arrays = self.conversions.contains(&LogicalType::Json);
        if matches!(self.declaration, Declaration::Fixed(_)) {
            losses.add(LossKind::Dropped(logical), |shape| shape == Shape::Misfit && !self.is_only_tried);
            losses.add(LossKind::CutToMicros, |shape| shape == Shape::Rounded);
            if logical == LogicalType::Json && reads_arrays {
                losses.add(LossKind::NoArray, |shape| shape.is_scalar() && shape != Shape::ArrayText);
            }
            return losses.list;
        }
        if !self.is_only_tried {
            losses.add(LossKind::Unreadable, |shape| shape == Shape::Misfit);
        }
        let is_text = logical == LogicalType::Text;
        if readings.is_untyped {
            losses.add(LossKind::Dropped(LogicalType::F64), |shape| shape <= Shape::Object);
        } else if !is_text {
            losses.of_conversion(logical);
        } else {
            losses.add(LossKind::Rounded, |shape| shape == Shape::Rounded);
        }
        for &target in self.conversions {
            match target {
                LogicalType::Json => losses.of_documents(is_text),
                LogicalType::Text if is_text => {
                    let is_number = |shape| holds(LogicalType::F64, shape);
                    let is_misplaced =
                        |shape| Shape::NUMBERS.contains(&shape) || (readings.has_numeric_extremes && is_number(shape));
                    losses.add(LossKind::TextOrder, is_misplaced);
                    if shapes.has_mostly_other_dates() {
                        losses.add(LossKind::DateOrder, |shape| shape == Shape::Text);
                    }
                }
                _ if is_text => losses.of_conversion(target),
                _ => {}
            }
        }
        losses.list
    }
}

struct Losses<'a> {
    column: &'a str,
    shapes: &'a Shapes,
    list: Vec<Loss>,
}

impl Losses<'_> {
    /// Adds the values that pass `test`, if there are any.
    fn add(&mut self, kind: LossKind, test: impl Fn(Shape) -> bool) {
        let Some(example) = self.shapes.example(&test) else { return };
        self.list.push(Loss {
            kind,
            column: self.column.to_owned(),
            count: if kind == LossKind::DateOrder { self.shapes.other_dates() } else { self.shapes.count_if(&test) },
            example: example.to_owned(),
            place: self.shapes.place(&test).map(str::to_owned),
        });
    }

    fn of_conversion(&mut self, target: LogicalType) {
        self.add(LossKind::Dropped(target), |shape| shape <= Shape::Object && !holds(target, shape));
        if target == LogicalType::F64 {
            let long = [Shape::LargeInteger, Shape::LargeIntegerText, Shape::FloatCode, Shape::Rounded];
            self.add(LossKind::Rounded, |shape| long.contains(&shape));
        }
        if target == LogicalType::Timestamp {
            self.add(LossKind::CutToMicros, |shape| shape == Shape::NanoTimestamp);
        }
    }

    /// Only the functions of arrays convert a `json` column; a text column is also converted to reach into objects.
    fn of_documents(&mut self, is_text: bool) {
        self.add(LossKind::Dropped(LogicalType::Json), Shape::is_scalar);
        if !is_text || self.shapes.count(&[Shape::Array]) > 0 {
            self.add(LossKind::NoArray, |shape| shape == Shape::Object);
        }
    }
}

impl Loss {
    /// Whether the schema asks for it, given whether that declares the column.
    pub fn is_asked_for(&self, is_in_schema: bool) -> bool {
        is_in_schema && self.kind != LossKind::Ambiguous
    }

    /// Says how many values `what`, and names one.
    fn statement(&self, what: &str, places: Places) -> String {
        let values = if self.count == 1 { "value" } else { "values" };
        let example = match self.example.as_str() {
            "" if self.kind == LossKind::Ambiguous => "that".to_owned(),
            "" => "the empty string".to_owned(),
            example => quoted(example),
        };
        let place = match (&self.place, places) {
            (Some(key), Places::Keys) => format!(" in the key {}", quoted(key)),
            (Some(line), Places::Lines) => format!(" in {line}"),
            (None, _) => String::new(),
        };
        format!("{}: {} {values} {what}, such as {example}{place}", quoted(&self.column), self.count)
    }

    /// Names the loss, and how to avoid it or to ask for it.
    pub fn refusal(&self, places: Places) -> String {
        let schema = |word: &str| match places {
            Places::Keys => format!("a schema with `{}:{word}`", escaped(&self.column, 60)),
            Places::Lines => schema_flag(&self.column, word),
        };
        let (what, fix) = match self.kind {
            LossKind::Dropped(LogicalType::Json) => (
                "cannot be read as an array or an object".to_owned(),
                format!("correct the data, or ask for null with {}", schema("json")),
            ),
            LossKind::Dropped(logical) => (
                format!("cannot be read as {logical}"),
                format!("correct the data, or ask for null with try_cast or {}", schema(&logical.word())),
            ),
            LossKind::Unreadable => (
                "cannot be read".to_owned(),
                format!("correct the data, or ask for null with try_cast or {}", schema("TYPE")),
            ),
            LossKind::NoArray => (
                "cannot be read as an array".to_owned(),
                format!("name a field of an object as in `a.b`, or ask for null with {}", schema("json")),
            ),
            LossKind::Rounded => (
                "would lose digits as f64".to_owned(),
                format!("keep them with {}, or ask for doubles with {}", schema("decimal(38,SCALE)"), schema("f64")),
            ),
            LossKind::CutToMicros => (
                "would be cut to microseconds".to_owned(),
                format!("keep the digits with {}, or ask for the cut with {}", schema("text"), schema("timestamp")),
            ),
            LossKind::TextOrder => (
                "could be ordered as a number or as text".to_owned(),
                format!("choose with a cast, {} or {}", schema("f64"), schema("text")),
            ),
            LossKind::DateOrder => (
                "could be ordered as a date or as text".to_owned(),
                format!("choose with strptime or {}", schema("text")),
            ),
            LossKind::Ambiguous => (
                "would hide an earlier field of the same path, as `b` within `a` hides `\"a.b\"`".to_owned(),
                "rename one of them, or read it from `_value` with `->>`".to_owned(),
            ),
        };
        format!("{}: {fix}", self.statement(&what, places))
    }

    /// For a loss that a schema has asked for. It names no place, so that it is the same for every source.
    pub fn warning(self) -> Warning {
        let (what, dropped_as) = match self.kind {
            LossKind::Dropped(logical) => (format!("read as null instead of {logical}"), Some(logical)),
            LossKind::NoArray => ("read as null instead of an array".to_owned(), None),
            _ => ("cut to microseconds".to_owned(), None),
        };
        let loss = Loss { place: None, ..self };
        let message = format!("{}, as the schema asks", loss.statement(&what, Places::Keys));
        Warning { column: loss.column, count: loss.count, example: loss.example, message, dropped_as }
    }
}

/// The warnings of the losses in a keyspace that a schema has asked for.
///
/// # Errors
/// The first of the other losses.
pub fn settle(losses: Vec<Loss>, is_in_schema: bool) -> Result<Vec<Warning>, QueryError> {
    match losses.iter().find(|loss| !loss.is_asked_for(is_in_schema)) {
        Some(loss) => Err(QueryError::Values(loss.refusal(Places::Keys))),
        None => Ok(losses.into_iter().map(Loss::warning).collect()),
    }
}
