//! Expressions with their logical types, and the implicit conversions that a use applies to its operand.
//!
//! Each conversion returns its operand unchanged if it does not apply; the caller then checks the type.
//!
//! **Invariant.** A conversion that can drop a value of a column is recorded, so that the caller can refuse the
//! query if it does. Any other fails by itself.

use super::{Expr, QueryError, decimal, translate::Translator};
use crate::{
    json,
    logical::{LogicalType, Readings},
    number::Number,
    text::quoted,
    value::{Value, ValueType, text_in},
};
use sqlparser::ast::Expr as Syntax;

pub type Translated = Result<Typed, QueryError>;

/// An expression and what its stored values mean.
#[derive(Clone, Debug)]
pub struct Typed {
    pub expr: Expr,
    pub logical: LogicalType,
    /// Whether the type yields to its use. A loose decimal comes from a constant or a cast, and is shown as a double.
    /// Loose JSON is an element of a document, and loose text the result of `->>`; either may be a number.
    pub is_loose: bool,
    /// The column of the schema whose values it has.
    pub source: Option<usize>,
}

impl From<Expr> for Typed {
    fn from(expr: Expr) -> Typed {
        let logical = expr.kind().into();
        Typed::new(expr, logical)
    }
}

impl From<Value> for Typed {
    fn from(value: Value) -> Typed {
        Expr::Constant(value).into()
    }
}

impl Typed {
    pub fn new(expr: Expr, logical: LogicalType) -> Typed {
        Typed { expr, logical, is_loose: false, source: None }
    }

    pub fn of_text(text: &str) -> Typed {
        Value::Text(text.into()).into()
    }

    pub fn null() -> Typed {
        Value::Missing.into()
    }

    #[must_use]
    pub fn loose(self, is_loose: bool) -> Typed {
        Typed { is_loose: is_loose && !self.is_null(), ..self }
    }

    /// The same values, read from another column.
    pub fn at(&self, index: usize) -> Typed {
        Typed { expr: Expr::Column { index, kind: self.expr.kind() }, ..*self }
    }

    /// Whether it is the constant null, which fits any type.
    pub fn is_null(&self) -> bool {
        self.expr.constant().is_some_and(Value::is_missing)
    }

    pub fn constant_text(&self) -> Option<&str> {
        match self.expr.constant() {
            Some(Value::Text(text)) if self.logical == LogicalType::Text => Some(text),
            _ => None,
        }
    }

    pub fn is_decimal(&self) -> bool {
        matches!(self.logical, LogicalType::Decimal { .. })
    }

    pub fn is_number(&self) -> bool {
        matches!(self.logical, LogicalType::I64 | LogicalType::F64) || self.is_decimal()
    }

    pub fn is_instant(&self) -> bool {
        matches!(self.logical, LogicalType::Date | LogicalType::Timestamp)
    }

    pub fn is_temporal(&self) -> bool {
        self.is_instant() || matches!(self.logical, LogicalType::Time | LogicalType::Interval)
    }

    /// Whether it comes from within a document, so that only its values tell its type.
    pub fn is_dynamic(&self) -> bool {
        match self.logical {
            LogicalType::Json => self.is_loose || self.source.is_none(),
            LogicalType::Text => self.is_loose,
            _ => false,
        }
    }
}

/// The value that a text has as `logical`.
pub fn parse(text: &str, logical: LogicalType) -> Option<Value> {
    match logical {
        LogicalType::I64 => Number::parse(text)?.integer.map(Value::I64),
        LogicalType::F64 => Some(Value::F64(Value::canonical(Number::parse(text)?.float))),
        LogicalType::Bool if text.eq_ignore_ascii_case("t") => Some(Value::Bool(true)),
        LogicalType::Bool if text.eq_ignore_ascii_case("f") => Some(Value::Bool(false)),
        _ => logical.parse(text),
    }
}

pub fn integer_in(value: &Value) -> i64 {
    if let Value::I64(number) | Value::Timestamp(number) = value { *number } else { 0 }
}

impl Translator<'_> {
    pub fn readings(&self, operand: &Typed) -> Readings {
        let readings = operand.source.and_then(|column| self.context.readings.get(column));
        readings
            .filter(|_| matches!(operand.logical, LogicalType::Text | LogicalType::Json))
            .copied()
            .unwrap_or_default()
    }

    /// Notes that a use reads the operand's column, if it has one, as `logical`.
    pub fn record(&self, operand: &Typed, logical: LogicalType) {
        if let Some(column) = operand.source {
            self.context.conversions.borrow_mut().insert((column, logical));
        }
    }

    /// A text column as another type; values that it cannot hold are null.
    fn read_column(&self, column: Typed, logical: LogicalType, syntax: &Syntax) -> Translated {
        self.record(&column, logical);
        let is_json = column.logical == LogicalType::Json;
        self.map(vec![column], logical, syntax, move |values| {
            let text = text_in(&values[0]);
            let value = if is_json { parse(&json::text(text), logical) } else { parse(text, logical) };
            Ok(value.unwrap_or(Value::Missing))
        })
    }

    /// A value from within a document as another type; one that it cannot hold fails the query.
    pub fn read_dynamic(&self, operand: Typed, logical: LogicalType, syntax: &Syntax) -> Translated {
        if logical == LogicalType::F64 {
            self.context.has_double_element.set(true);
        }
        let text = self.unquoted(operand, syntax)?;
        self.map(vec![text], logical, syntax, move |values| {
            let text = text_in(&values[0]);
            if logical == LogicalType::F64 && Number::parse(text).is_some_and(Number::is_large) {
                return Err(format!("{} would lose digits as a double: cast it to bigint", quoted(text)));
            }
            parse(text, logical).ok_or_else(|| format!("{} is not {logical}; try_cast makes it null", quoted(text)))
        })
    }

    /// JSON as text: a string without its quotes, and SQL null for JSON's.
    pub fn unquoted(&self, operand: Typed, syntax: &Syntax) -> Translated {
        if operand.logical != LogicalType::Json {
            return Ok(operand);
        }
        self.map(vec![operand], LogicalType::Text, syntax, |values| {
            Ok(match text_in(&values[0]) {
                "null" => Value::Missing,
                raw => Value::Text(json::text(raw).into()),
            })
        })
    }

    pub fn as_number(&self, operand: Typed, syntax: &Syntax) -> Translated {
        if let Some(kind) = self.readings(&operand).number {
            return self.read_column(operand, kind.into(), syntax);
        }
        if operand.is_dynamic() {
            return self.read_dynamic(operand, LogicalType::F64, syntax);
        }
        if operand.logical == LogicalType::Interval {
            let message = format!(
                "`{syntax}` takes an interval for a number: compare it with one such as `interval 1 hour`, or write \
                 epoch(…) for its seconds"
            );
            return Err(self.mismatch(message, syntax));
        }
        Ok(operand)
    }

    /// A date, timestamp, time or interval. Text without a type of its own becomes `wanted`.
    pub fn as_temporal(&self, operand: Typed, wanted: LogicalType, syntax: &Syntax) -> Translated {
        let wanted = if wanted == LogicalType::Date { LogicalType::Timestamp } else { wanted };
        if let Some(text) = operand.constant_text() {
            return self.temporal_literal(text, wanted, syntax);
        }
        match self.readings(&operand).time {
            Some(logical) => self.read_column(operand, logical, syntax),
            None if operand.is_dynamic() => self.read_dynamic(operand, wanted, syntax),
            None => Ok(operand),
        }
    }

    /// A number, unless it is temporal or reads only as that.
    pub fn as_quantity(&self, operand: Typed, syntax: &Syntax) -> Translated {
        let readings = self.readings(&operand);
        match readings.time {
            Some(logical) if readings.number.is_none() => self.read_column(operand, logical, syntax),
            _ if operand.is_temporal() => Ok(operand),
            _ => self.as_number(operand, syntax),
        }
    }

    pub fn as_bool(&self, operand: Typed, syntax: &Syntax) -> Translated {
        if self.readings(&operand).is_bool {
            return self.read_column(operand, LogicalType::Bool, syntax);
        }
        if operand.is_dynamic() {
            return self.read_dynamic(operand, LogicalType::Bool, syntax);
        }
        Ok(operand)
    }

    /// The operand of a text function: an element is unquoted, a document is its JSON, and a date is `2024-01-31`.
    pub fn as_text(&self, operand: Typed, syntax: &Syntax) -> Translated {
        match operand.logical {
            LogicalType::Json | LogicalType::Date => self.written(operand, syntax),
            _ => Ok(operand),
        }
    }

    /// A value of a type that is not physical, as it is written.
    pub fn written(&self, operand: Typed, syntax: &Syntax) -> Translated {
        match operand.logical {
            LogicalType::Json if operand.is_loose => self.unquoted(operand, syntax),
            LogicalType::Json => Ok(operand.expr.into()),
            logical if logical.is_physical() => Ok(operand),
            logical => self.map(vec![operand], LogicalType::Text, syntax, move |values| {
                Ok(Value::Text(logical.text(&values[0]).into()))
            }),
        }
    }

    /// Text as the type of `other`, beside which it stands.
    pub fn as_type_of(&self, operand: Typed, other: &Typed, syntax: &Syntax) -> Translated {
        match other.logical {
            _ if operand.logical != LogicalType::Text || other.is_null() => Ok(operand),
            LogicalType::Bool => self.as_bool(operand, syntax),
            _ if other.is_number() => self.as_number(operand, syntax),
            wanted if other.is_temporal() => self.as_temporal(operand, wanted, syntax),
            _ => Ok(operand),
        }
    }

    /// A text column as what it sorts as: in `min` and its kind if `is_extreme`, and otherwise in `ORDER BY`.
    pub fn as_ordered(&self, operand: Typed, is_extreme: bool, syntax: &Syntax) -> Translated {
        let readings = self.readings(&operand);
        let is_numeric = if is_extreme { readings.has_numeric_extremes } else { readings.sorts_as_number };
        // Numbers in quotes have two orders, which is recorded as for any text.
        if is_numeric && !readings.sorts_as_number {
            self.record(&operand, LogicalType::Text);
        }
        match (readings.number, readings.time) {
            (Some(kind), _) if is_numeric => self.read_column(operand, kind.into(), syntax),
            (_, Some(logical)) if readings.sorts_as_time => self.read_column(operand, logical, syntax),
            _ => {
                if operand.logical == LogicalType::Text {
                    self.record(&operand, LogicalType::Text);
                }
                Ok(operand)
            }
        }
    }

    /// An expression whose stored values sort as the operand does.
    pub fn sort_key(&self, operand: Typed, is_extreme: bool, syntax: &Syntax) -> Translated {
        let operand = self.as_ordered(operand, is_extreme, syntax)?;
        if operand.logical != LogicalType::Json {
            return Ok(operand);
        }
        self.map(vec![operand], LogicalType::Text, syntax, |values| {
            Ok(Value::Text(json::sort_key(text_in(&values[0])).into()))
        })
    }

    /// A number as a double.
    pub fn float(&self, number: Typed, syntax: &Syntax) -> Result<Expr, QueryError> {
        if number.is_decimal() {
            return decimal::to_float(self, number, syntax);
        }
        Ok(match number.expr {
            Expr::Constant(Value::I64(number)) => Expr::Constant(Value::F64(number as f64)),
            expr if expr.kind() == ValueType::F64 => expr,
            expr => Expr::ToFloat(Box::new(expr)),
        })
    }
}
