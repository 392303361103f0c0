//! Typed expressions and their row-at-a-time evaluation. `query` compiles SQL to them, and the kernels run them.
//!
//! - Integer arithmetic is exact or an error. f64 arithmetic follows IEEE 754, and `/` is always f64.
//! - Arithmetic and comparisons with a missing value are missing. `and`, `or` and `not` use three-valued logic.
//! - Integer division and remainder by zero are missing.
//!
//! **Invariant.** Both operands of an operator have the same type, because translation inserts casts. [`Expr::value`]
//! is the reference for all faster evaluators.

mod error;
mod prune;
mod query;
mod text;

pub use error::{QueryError, SourceLocation};
pub(crate) use prune::cannot_overflow;
pub use prune::{PruneResult, verdict};
pub use query::{Aggregate, Function, Query};
pub use text::StringPredicate;

use crate::{
    chunk::Chunk,
    number::whole,
    value::{Value, ValueType},
};
use std::cmp::Ordering;

/// Reads a column of the current row.
pub type Input<'a> = &'a dyn Fn(usize) -> Result<Value, QueryError>;

/// An operator on numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arithmetic {
    /// `+`
    Add,
    /// `-`
    Subtract,
    /// `*`
    Multiply,
    /// `/`, on f64.
    Divide,
    /// `//`, on i64: rounds towards zero.
    DivideWhole,
    /// `%`: the sign is the dividend's.
    Remainder,
}

/// A comparison operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// `=`
    Equal,
    /// `<>`
    NotEqual,
    /// `<`
    Less,
    /// `<=`
    LessOrEqual,
    /// `>`
    Greater,
    /// `>=`
    GreaterOrEqual,
}

impl Comparison {
    /// Whether the comparison is true for operands that compare as `order`.
    #[must_use]
    #[inline(always)]
    pub fn holds(self, order: Ordering) -> bool {
        match self {
            Comparison::Equal => order == Ordering::Equal,
            Comparison::NotEqual => order != Ordering::Equal,
            Comparison::Less => order == Ordering::Less,
            Comparison::LessOrEqual => order != Ordering::Greater,
            Comparison::Greater => order == Ordering::Greater,
            Comparison::GreaterOrEqual => order != Ordering::Less,
        }
    }

    /// The operator with its operands exchanged.
    #[must_use]
    pub fn mirrored(self) -> Comparison {
        match self {
            Comparison::Equal | Comparison::NotEqual => self,
            Comparison::Less => Comparison::Greater,
            Comparison::LessOrEqual => Comparison::GreaterOrEqual,
            Comparison::Greater => Comparison::Less,
            Comparison::GreaterOrEqual => Comparison::LessOrEqual,
        }
    }
}

/// A part of a timestamp, UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DatePart {
    /// The year.
    Year,
    /// 1 to 12.
    Month,
    /// 1 to 31.
    Day,
    /// 0 to 23.
    Hour,
}

impl DatePart {
    /// The part of a timestamp, by the proleptic Gregorian calendar (days-from-civil after Hinnant).
    #[must_use]
    pub fn of(self, micros: i64) -> i64 {
        let days = micros.div_euclid(86_400_000_000);
        let rest = micros.rem_euclid(86_400_000_000);
        if self == DatePart::Hour {
            return rest / 3_600_000_000;
        }
        let (year, month, day) = crate::timestamp::civil(days);
        match self {
            DatePart::Year => year,
            DatePart::Month => month,
            DatePart::Day | DatePart::Hour => day,
        }
    }
}

/// A typed expression.
#[derive(Clone, Debug, PartialEq)]
pub enum Expr {
    /// The value of a column.
    Column {
        /// The column's index in the schema.
        index: usize,
        /// The column's type.
        kind: ValueType,
    },
    /// The same value in every row.
    Constant(Value),
    /// `left ∘ right`, both i64 or both f64.
    Arithmetic {
        /// The operator.
        operator: Arithmetic,
        /// Left operand.
        left: Box<Expr>,
        /// Right operand.
        right: Box<Expr>,
        /// The location to report on overflow.
        place: SourceLocation,
    },
    /// The absolute value.
    Absolute(Box<Expr>, SourceLocation),
    /// An i64 or a timestamp as f64, rounded to nearest.
    ToFloat(Box<Expr>),
    /// An f64 as i64, rounded half to even. NaN and out-of-range values overflow.
    ToWhole(Box<Expr>, SourceLocation),
    /// A timestamp as its microseconds.
    Micros(Box<Expr>),
    /// A part of a timestamp.
    Part(DatePart, Box<Expr>),
    /// A comparison of two i64, two f64 or two timestamps.
    Compare {
        /// The operator.
        operator: Comparison,
        /// Left operand.
        left: Box<Expr>,
        /// Right operand.
        right: Box<Expr>,
    },
    /// A test of a text column against constants.
    Text {
        /// The column's index in the schema.
        column: usize,
        /// The predicate.
        test: StringPredicate,
    },
    /// A comparison of two text columns.
    TextCompare {
        /// The operator.
        operator: Comparison,
        /// Left column.
        left: usize,
        /// Right column.
        right: usize,
    },
    /// Logical AND.
    And(Box<Expr>, Box<Expr>),
    /// Logical OR.
    Or(Box<Expr>, Box<Expr>),
    /// Logical NOT.
    Not(Box<Expr>),
    /// Whether a value is missing; never missing itself.
    IsMissing(Box<Expr>),
}

impl Expr {
    /// The result type.
    #[must_use]
    pub fn kind(&self) -> ValueType {
        match self {
            Expr::Column { kind, .. } => *kind,
            Expr::Constant(value) => match value {
                Value::F64(_) => ValueType::F64,
                Value::Bool(_) => ValueType::Bool,
                Value::Timestamp(_) => ValueType::Timestamp,
                Value::Text(_) => ValueType::Text,
                Value::I64(_) | Value::Wide(_) | Value::List(_) | Value::Missing => ValueType::I64,
            },
            Expr::Arithmetic { left, .. } => left.kind(),
            Expr::Absolute(inner, _) => inner.kind(),
            Expr::ToFloat(_) => ValueType::F64,
            Expr::ToWhole(..) | Expr::Micros(_) | Expr::Part(..) => ValueType::I64,
            Expr::Compare { .. }
            | Expr::Text { .. }
            | Expr::TextCompare { .. }
            | Expr::And(..)
            | Expr::Or(..)
            | Expr::Not(_)
            | Expr::IsMissing(_) => ValueType::Bool,
        }
    }

    /// The direct subexpressions.
    #[must_use]
    pub fn operands(&self) -> Vec<&Expr> {
        match self {
            Expr::Column { .. } | Expr::Constant(_) | Expr::Text { .. } | Expr::TextCompare { .. } => Vec::new(),
            Expr::Arithmetic { left, right, .. } | Expr::Compare { left, right, .. } => vec![left, right],
            Expr::And(left, right) | Expr::Or(left, right) => vec![left, right],
            Expr::Absolute(inner, _) | Expr::ToWhole(inner, _) => vec![inner],
            Expr::ToFloat(inner) | Expr::Micros(inner) | Expr::Part(_, inner) => vec![inner],
            Expr::Not(inner) | Expr::IsMissing(inner) => vec![inner],
        }
    }

    /// Whether it overflows for some values.
    pub(crate) fn can_fail(&self) -> bool {
        matches!(self, Expr::Arithmetic { .. } | Expr::Absolute(..) | Expr::ToWhole(..))
            || self.operands().into_iter().any(Expr::can_fail)
    }

    /// Appends the columns that the expression reads to `columns`.
    pub fn collect_columns(&self, columns: &mut Vec<usize>) {
        match self {
            Expr::Column { index, .. } => columns.push(*index),
            Expr::Text { column, .. } => columns.push(*column),
            Expr::TextCompare { left, right, .. } => columns.extend([*left, *right]),
            _ => self.operands().into_iter().for_each(|operand| operand.collect_columns(columns)),
        }
    }

    /// The value, if the expression is a constant.
    #[must_use]
    pub fn constant(&self) -> Option<&Value> {
        if let Expr::Constant(value) = self { Some(value) } else { None }
    }

    /// Evaluates the expression for one row.
    ///
    /// # Errors
    /// If an integer overflows 64 bits.
    pub fn value(&self, chunk: &Chunk, row: usize) -> Result<Value, QueryError> {
        self.evaluate(&|column| Ok(chunk.columns()[column].get(row)))
    }

    /// Evaluates the expression for the row whose columns `input` reads.
    pub(crate) fn evaluate(&self, input: Input<'_>) -> Result<Value, QueryError> {
        Ok(match self {
            Expr::Column { index, .. } => input(*index)?,
            Expr::Constant(value) => value.clone(),
            Expr::Arithmetic { operator, left, right, place } => {
                arithmetic(*operator, &left.evaluate(input)?, &right.evaluate(input)?, place)?
            }
            Expr::Absolute(inner, place) => match inner.evaluate(input)? {
                Value::I64(number) => Value::I64(number.checked_abs().ok_or_else(|| overflow(place))?),
                Value::F64(number) => Value::F64(number.abs()),
                Value::Wide(number) => Value::Wide(number.saturating_abs()),
                other => other,
            },
            Expr::ToFloat(inner) => match inner.evaluate(input)? {
                Value::I64(number) | Value::Timestamp(number) => Value::F64(number as f64),
                Value::Wide(number) => Value::F64(number as f64),
                other => other,
            },
            Expr::ToWhole(inner, place) => match inner.evaluate(input)? {
                Value::F64(number) => Value::I64(whole(number).ok_or_else(|| overflow(place))?),
                other => other,
            },
            Expr::Micros(inner) => match inner.evaluate(input)? {
                Value::Timestamp(micros) => Value::I64(micros),
                other => other,
            },
            Expr::Part(part, inner) => match inner.evaluate(input)? {
                Value::Timestamp(micros) => Value::I64(part.of(micros)),
                other => other,
            },
            Expr::Compare { operator, left, right } => {
                compare(*operator, &left.evaluate(input)?, &right.evaluate(input)?)
            }
            Expr::Text { column, test } => match input(*column)? {
                Value::Text(text) => Value::Bool(test.holds(&text)),
                _ => Value::Missing,
            },
            Expr::TextCompare { operator, left, right } => compare(*operator, &input(*left)?, &input(*right)?),
            Expr::And(left, right) => and(&left.evaluate(input)?, &right.evaluate(input)?),
            Expr::Or(left, right) => not(&and(&not(&left.evaluate(input)?), &not(&right.evaluate(input)?))),
            Expr::Not(inner) => not(&inner.evaluate(input)?),
            Expr::IsMissing(inner) => Value::Bool(inner.evaluate(input)?.is_missing()),
        })
    }
}

fn overflow(place: &SourceLocation) -> QueryError {
    QueryError::Overflow { place: place.clone() }
}

fn arithmetic(operator: Arithmetic, left: &Value, right: &Value, place: &SourceLocation) -> Result<Value, QueryError> {
    Ok(match (left, right) {
        (Value::I64(left), Value::I64(right)) => {
            let left = *left;
            let right = *right;
            let exact = match operator {
                Arithmetic::Add => left.checked_add(right),
                Arithmetic::Subtract => left.checked_sub(right),
                Arithmetic::Multiply => left.checked_mul(right),
                Arithmetic::DivideWhole | Arithmetic::Remainder if right == 0 => return Ok(Value::Missing),
                Arithmetic::DivideWhole | Arithmetic::Divide => left.checked_div(right),
                // `i64::MIN % -1` overflows only in the implied division; the remainder is 0.
                Arithmetic::Remainder => Some(left.wrapping_rem(right)),
            };
            Value::I64(exact.ok_or_else(|| overflow(place))?)
        }
        (Value::Wide(_), _) | (_, Value::Wide(_)) => return Err(overflow(place)),
        (Value::F64(left), Value::F64(right)) => Value::F64(match operator {
            Arithmetic::Add => left + right,
            Arithmetic::Subtract => left - right,
            Arithmetic::Multiply => left * right,
            Arithmetic::Divide => left / right,
            Arithmetic::DivideWhole => (left / right).trunc(),
            Arithmetic::Remainder => left % right,
        }),
        _ => Value::Missing,
    })
}

fn compare(operator: Comparison, left: &Value, right: &Value) -> Value {
    if left.is_missing() || right.is_missing() { Value::Missing } else { Value::Bool(operator.holds(left.cmp(right))) }
}

fn and(left: &Value, right: &Value) -> Value {
    match (left, right) {
        (Value::Bool(false), _) | (_, Value::Bool(false)) => Value::Bool(false),
        (Value::Bool(true), Value::Bool(true)) => Value::Bool(true),
        _ => Value::Missing,
    }
}

fn not(value: &Value) -> Value {
    if let Value::Bool(flag) = value { Value::Bool(!flag) } else { Value::Missing }
}
