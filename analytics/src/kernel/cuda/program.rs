//! Compiles a query to bytecode for the interpreter kernel (`interpreter.cu`), used when NVRTC is unavailable.
//!
//! ```text
//!   sum(x) where k < 5      column k │ constant 5 │ compare < │ filter │ rows │ column x │ sum of f64 into word 1
//! ```
//!
//! **Invariant.** The arithmetic, group layout, overflow locations and set of supported queries are the same as those
//! of [`super::source::KernelGenerator`].

use super::{
    keys::KeyLayout,
    layout::{GroupMemory, table_words},
    shape::{AggregateLayout, GroupLayout, Op, exponent_max},
};
use crate::{
    expr::{Arithmetic, Comparison, Expr, Query, SourceLocation},
    kernel::offload::Unsupported,
    value::{Value, ValueType},
};

/// Maximum stack depth; `KV_DEPTH` in `interpreter.cu`.
const DEPTH_MAX: usize = 8;

/// Opcodes. The numbers must match `interpreter.cu`.
#[derive(Clone, Copy, Debug)]
enum Step {
    Column = 0,
    Constant,
    Whole,
    Float,
    AbsoluteWhole,
    AbsoluteFloat,
    ToFloat,
    Compare,
    And,
    Or,
    Not,
    IsMissing,
    Text,
    Filter,
    Key,
    Rows,
    Count,
    SumWhole,
    SumFloat,
    End,
    Bins,
    Select,
    DatePart,
}

/// Operands of a key step whose column does not hold integers.
const TEXT_KEY: u64 = 1;
const FLOAT_KEY: u64 = 2;

/// The bytecode of a query.
pub struct Program<'a> {
    columns: &'a [usize],
    /// Two words per step, followed by the combine operation of each group word.
    pub words: Vec<u64>,
    /// Source locations of operators that may overflow.
    pub locations: Vec<SourceLocation>,
    /// Text tests, in the order of their tables.
    pub tests: Vec<Expr>,
    depth: usize,
}

impl<'a> Program<'a> {
    /// Compiles a query. The error names what is unsupported.
    pub fn new(
        query: &Query,
        shape: &GroupLayout,
        columns: &'a [usize],
        keys: &KeyLayout,
    ) -> Result<Program<'a>, Unsupported> {
        let words = Vec::new();
        let locations = Vec::new();
        let tests = Vec::new();
        let mut program = Program { columns, words, locations, tests, depth: 0 };
        if let Some(filter) = &query.filter {
            program.expr(filter)?;
            program.pop(Step::Filter, 0, 0, 0);
        }
        if GroupMemory::new(keys, shape) == GroupMemory::Bitmap {
            program.step(Step::Select, 0, 0, 0);
            return Ok(program);
        }
        program.keys(keys)?;
        for (aggregate, (part, at)) in query.aggregates.iter().zip(&shape.parts) {
            if *part != AggregateLayout::Rows {
                program.expr(&aggregate.arguments[0])?;
                program.part(*part, *at as u64, aggregate.arguments[0].kind() == ValueType::F64);
            }
        }
        program.words.extend(shape.ops.iter().map(|op| match op {
            Op::Add => 0,
            Op::Min => 1,
            Op::Max => 2,
        }));
        Ok(program)
    }

    /// The kernel's constants, given that the bytecode is at `address`.
    pub fn constants(&self, address: u64, shape: &GroupLayout, keys: &KeyLayout) -> Vec<u64> {
        let steps = (self.words.len() - shape.words()) / 2;
        let stride = table_words(self.columns.len(), self.tests.len(), keys.columns.len());
        let columns = self.columns.len();
        let is_per_thread = GroupMemory::new(keys, shape) == GroupMemory::Thread;
        vec![address, steps as u64, stride as u64, columns as u64, shape.words() as u64, u64::from(is_per_thread)]
    }

    /// Sums each word of the key on the stack, then finds the group and counts the row.
    fn keys(&mut self, keys: &KeyLayout) -> Result<(), Unsupported> {
        // Translation tables are the last words of a chunk's table entry, so they are indexed from its end.
        let mut from_end = keys.columns.len() as u64;
        for word in keys.words() {
            self.push(Step::Constant, 1, 0, u64::from(keys.dense.is_none()))?;
            for key in word {
                let column = self.place(key.index);
                match key.kind {
                    ValueType::Text => self.step(Step::Key, column, TEXT_KEY, from_end),
                    ValueType::F64 => self.step(Step::Key, column, FLOAT_KEY, key.min.cast_unsigned()),
                    _ => self.step(Step::Key, column, 0, key.min.cast_unsigned()),
                }
                self.words.extend([key.missing, key.stride]);
                from_end -= 1;
            }
        }
        self.step(Step::Rows, keys.hashed_words as u64, 0, 0);
        self.depth = 0;
        Ok(())
    }

    fn step(&mut self, step: Step, small: u64, other: u64, large: u64) {
        self.words.extend([step as u64 | small << 8 | other << 32, large]);
    }

    fn push(&mut self, step: Step, small: u64, other: u64, large: u64) -> Result<(), Unsupported> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(Unsupported::Feature("such a deeply nested expression".to_owned()));
        }
        self.step(step, small, other, large);
        Ok(())
    }

    fn pop(&mut self, step: Step, small: u64, other: u64, large: u64) {
        self.depth -= 1;
        self.step(step, small, other, large);
    }

    /// A column's index in the chunk table.
    fn place(&self, column: usize) -> u64 {
        self.columns.iter().position(|other| *other == column).expect("every column that is read is listed") as u64
    }

    /// Records the source location of a possible overflow and returns its index.
    fn add_location(&mut self, place: &SourceLocation) -> u64 {
        self.locations.push(place.clone());
        self.locations.len() as u64 - 1
    }

    fn expr(&mut self, expr: &Expr) -> Result<(), Unsupported> {
        match expr {
            Expr::Column { index, .. } => {
                let column = self.place(*index);
                self.push(Step::Column, column, 0, 0)?;
            }
            Expr::Constant(value) => {
                let bits = match value {
                    Value::Missing => 0,
                    value => value.pattern().ok_or_else(|| Unsupported::Feature("this constant".to_owned()))?,
                };
                self.push(Step::Constant, u64::from(!value.is_missing()), 0, bits)?;
            }
            Expr::Arithmetic { operator, left, right, place } => {
                self.expr(left)?;
                self.expr(right)?;
                let sign = match operator {
                    Arithmetic::Add => 0,
                    Arithmetic::Subtract => 1,
                    Arithmetic::Multiply => 2,
                    Arithmetic::Divide => 3,
                    Arithmetic::DivideWhole => 4,
                    Arithmetic::Remainder => 5,
                };
                if left.kind() == ValueType::F64 {
                    self.pop(Step::Float, sign, 0, 0);
                } else {
                    let place = self.add_location(place);
                    self.pop(Step::Whole, sign, 0, place);
                }
            }
            Expr::Absolute(inner, place) => {
                self.expr(inner)?;
                if inner.kind() == ValueType::F64 {
                    self.step(Step::AbsoluteFloat, 0, 0, 0);
                } else {
                    let place = self.add_location(place);
                    self.step(Step::AbsoluteWhole, 0, 0, place);
                }
            }
            Expr::ToFloat(inner) => {
                self.expr(inner)?;
                self.step(Step::ToFloat, 0, 0, 0);
            }
            Expr::Part(part, inner) => {
                self.expr(inner)?;
                self.step(Step::DatePart, *part as u64, 0, 0);
            }
            Expr::Micros(inner) => self.expr(inner)?,
            Expr::TextCompare { .. } | Expr::ToWhole(..) => {
                return Err(Unsupported::Feature("this expression".to_owned()));
            }
            condition => self.condition(condition)?,
        }
        Ok(())
    }

    fn condition(&mut self, expr: &Expr) -> Result<(), Unsupported> {
        match expr {
            Expr::Compare { operator, left, right } => {
                self.expr(left)?;
                self.expr(right)?;
                let sign = match operator {
                    Comparison::Equal => 0,
                    Comparison::NotEqual => 1,
                    Comparison::Less => 2,
                    Comparison::LessOrEqual => 3,
                    Comparison::Greater => 4,
                    Comparison::GreaterOrEqual => 5,
                };
                self.pop(Step::Compare, sign, u64::from(left.kind() == ValueType::F64), 0);
            }
            Expr::And(left, right) | Expr::Or(left, right) => {
                self.expr(left)?;
                self.expr(right)?;
                self.pop(if matches!(expr, Expr::And(..)) { Step::And } else { Step::Or }, 0, 0, 0);
            }
            Expr::Not(inner) => {
                self.expr(inner)?;
                self.step(Step::Not, 0, 0, 0);
            }
            Expr::IsMissing(inner) => {
                self.expr(inner)?;
                self.step(Step::IsMissing, 0, 0, 0);
            }
            Expr::Text { column, .. } => {
                let place = self.place(*column);
                self.tests.push(expr.clone());
                self.push(Step::Text, place, 0, self.tests.len() as u64 - 1)?;
            }
            other => return Err(Unsupported::Feature(format!("{other:?}"))),
        }
        Ok(())
    }

    fn part(&mut self, part: AggregateLayout, at: u64, is_float: bool) {
        match part {
            AggregateLayout::Rows => {}
            AggregateLayout::Count => self.pop(Step::Count, at, 0, 0),
            AggregateLayout::Integer => self.pop(Step::SumWhole, at, 0, 0),
            AggregateLayout::Float { scale, .. } => self.pop(Step::SumFloat, at, exponent_max(scale), 0),
            AggregateLayout::Extreme { .. } => self.pop(Step::End, at, u64::from(is_float), 0),
            AggregateLayout::Bins { low, high, bins } => {
                self.pop(Step::Bins, at, bins as u64, low.to_bits());
                self.words.extend([high.to_bits(), 0]);
            }
        }
    }
}
