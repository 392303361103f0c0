//! Interval analysis of a sum's argument, which tells a kernel whether its fast summation is accurate.
//!
//! The bounds come from column statistics, so they also cover rows that are deleted or filtered out.

use crate::{
    chunk::Chunk,
    expr::{Arithmetic, Expr},
    value::Value,
};
use std::sync::Arc;

/// The largest ratio of two magnitudes that counts as narrow. A billion uniformly random values stay below it.
const RATIO_MAX: f64 = (1_u64 << 36) as f64;

/// Bounds on the values of an expression, other than zero and NaN.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Magnitudes {
    pub min: f64,
    pub max: f64,
    has_negative: bool,
    has_positive: bool,
}

impl Magnitudes {
    const EMPTY: Magnitudes = Magnitudes { min: f64::INFINITY, max: 0.0, has_negative: false, has_positive: false };
    const UNKNOWN: Magnitudes = Magnitudes { min: 0.0, max: f64::INFINITY, has_negative: true, has_positive: true };

    pub fn of(expr: &Expr, chunks: &[&Arc<Chunk>]) -> Magnitudes {
        match expr {
            Expr::Column { index, .. } => {
                let mut all = Magnitudes::EMPTY;
                for chunk in chunks {
                    let column = &chunk.columns()[*index];
                    all = all.union(Magnitudes::of_value(&column.zone().min));
                    all = all.union(Magnitudes::of_value(&column.zone().max));
                    all.min = all.min.min(column.magnitude_min());
                }
                all
            }
            Expr::Constant(value) => Magnitudes::of_value(value),
            Expr::ToFloat(inner) => Magnitudes::of(inner, chunks),
            Expr::Arithmetic { operator, left, right, .. } => {
                Magnitudes::of_operation(*operator, Magnitudes::of(left, chunks), Magnitudes::of(right, chunks))
            }
            _ => Magnitudes::UNKNOWN,
        }
    }

    fn of_value(value: &Value) -> Magnitudes {
        let number = match value {
            Value::F64(number) => *number,
            Value::I64(number) => *number as f64,
            Value::Missing => 0.0,
            _ => return Magnitudes::UNKNOWN,
        };
        if number == 0.0 {
            return Magnitudes::EMPTY;
        }
        Magnitudes { min: number.abs(), max: number.abs(), has_negative: number < 0.0, has_positive: number > 0.0 }
    }

    fn of_operation(operator: Arithmetic, left: Magnitudes, right: Magnitudes) -> Magnitudes {
        let both = left.union(right);
        match operator {
            _ if both.has_negative => Magnitudes::UNKNOWN,
            Arithmetic::Add => Magnitudes { max: left.max + right.max, ..both },
            Arithmetic::Multiply => Magnitudes { min: left.min * right.min, max: left.max * right.max, ..both },
            Arithmetic::Divide => Magnitudes { min: left.min / right.max, max: left.max / right.min, ..both },
            _ => Magnitudes::UNKNOWN,
        }
    }

    fn union(self, other: Magnitudes) -> Magnitudes {
        Magnitudes {
            min: self.min.min(other.min),
            max: self.max.max(other.max),
            has_negative: self.has_negative || other.has_negative,
            has_positive: self.has_positive || other.has_positive,
        }
    }

    /// Whether both signs may occur.
    pub fn can_cancel(self) -> bool {
        self.has_negative && self.has_positive
    }

    /// Whether there is no outlier. One would absorb the other values, which matter if another shard cancels it.
    pub fn is_narrow(self) -> bool {
        self.max / RATIO_MAX <= self.min
    }
}
