//! Computed columns: the expressions that no kernel implements, evaluated row by row.
//!
//! To the kernels a computed column is an ordinary column after those of the schema, so `sum(round(x))` and
//! `lower(name) = 'ua'` run on any executor.
//!
//! **Invariant.** A computed column refers only to earlier columns. Its arguments are evaluated on demand, so a `CASE`
//! arm that is not taken cannot fail.

use super::{Expr, QueryError, SourceLocation, builtins::Builtin};
use crate::{
    cell,
    chunk::Cell,
    expr::Input,
    number::whole,
    result::text_of,
    text::quoted,
    value::{Value, ValueType},
};
use std::{collections::BTreeSet, fmt, panic::RefUnwindSafe, sync::Arc};

/// The input column that holds the position of a row in its file.
pub const ROW_NUMBER: usize = usize::MAX;

/// Bytes of text in the arguments of one call. Nested calls can double a text at each level.
const ARGUMENT_BYTES_MAX: usize = 64 << 20;

#[derive(Clone, Debug)]
pub enum Operation {
    /// Pairs of condition and result, then an optional default.
    Case,
    /// The first argument that is not null.
    Coalesce,
    /// The largest or smallest argument that is not null.
    Extreme {
        is_max: bool,
    },
    /// The texts joined; nulls are left out, or make the result null.
    Concat {
        skips_nulls: bool,
    },
    Cast {
        is_try: bool,
    },
    /// A text that sorts as the second argument and carries the first: `arg_max` is the maximum of these.
    SortKey,
    Builtin(String, &'static Builtin),
    /// A function that the translation made. Unless it takes nulls, one makes its result null.
    Closure {
        function: Closure,
        takes_nulls: bool,
    },
}

type Function = dyn Fn(&[Value]) -> Result<Value, String> + Send + Sync + RefUnwindSafe;

#[derive(Clone)]
pub struct Closure(Arc<Function>);

impl fmt::Debug for Closure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Closure")
    }
}

impl Operation {
    pub fn of(
        function: impl Fn(&[Value]) -> Result<Value, String> + Send + Sync + RefUnwindSafe + 'static,
    ) -> Operation {
        Operation::Closure { function: Closure(Arc::new(function)), takes_nulls: false }
    }

    pub fn with_nulls(
        function: impl Fn(&[Value]) -> Result<Value, String> + Send + Sync + RefUnwindSafe + 'static,
    ) -> Operation {
        Operation::Closure { function: Closure(Arc::new(function)), takes_nulls: true }
    }
}

#[derive(Clone, Debug)]
pub struct Computed {
    pub operation: Operation,
    pub arguments: Vec<Expr>,
    pub kind: ValueType,
    pub place: SourceLocation,
}

/// Computed columns, numbered from `first`.
#[derive(Clone, Debug, Default)]
pub struct ComputedColumns {
    pub first: usize,
    pub list: Vec<Computed>,
}

impl ComputedColumns {
    /// The input column that a computed column depends on, if there is exactly one.
    pub fn sole_input(&self, index: usize) -> Option<usize> {
        let mut inputs = self.inputs(vec![index]);
        inputs.pop_first().filter(|input| inputs.is_empty() && *input != ROW_NUMBER)
    }

    /// The input columns that the `pending` columns are, or depend on.
    pub fn inputs(&self, mut pending: Vec<usize>) -> BTreeSet<usize> {
        let mut inputs = BTreeSet::new();
        while let Some(index) = pending.pop() {
            match index.checked_sub(self.first).and_then(|index| self.list.get(index)) {
                Some(computed) => computed.arguments.iter().for_each(|argument| argument.collect_columns(&mut pending)),
                None => drop(inputs.insert(index)),
            }
        }
        inputs
    }

    /// The value of any column in the row that `input` reads.
    pub fn value(&self, index: usize, input: Input<'_>) -> Result<Value, QueryError> {
        match index.checked_sub(self.first).and_then(|index| self.list.get(index)) {
            Some(computed) => computed.evaluate(&|index| self.value(index, input)),
            None => input(index),
        }
    }
}

impl Computed {
    pub fn evaluate(&self, column: Input<'_>) -> Result<Value, QueryError> {
        let values = || self.arguments.iter().map(|argument| argument.evaluate(column));
        match &self.operation {
            Operation::Case => {
                for arm in self.arguments.chunks(2) {
                    match arm {
                        [condition, _] if condition.evaluate(column)? != Value::Bool(true) => {}
                        [.., result] => return result.evaluate(column),
                        [] => {}
                    }
                }
                Ok(Value::Missing)
            }
            Operation::Coalesce => {
                values().find(|value| !matches!(value, Ok(Value::Missing))).unwrap_or(Ok(Value::Missing))
            }
            _ => self.apply(self.argument_values(column)?),
        }
    }

    fn argument_values(&self, column: Input<'_>) -> Result<Vec<Value>, QueryError> {
        let mut values = Vec::with_capacity(self.arguments.len());
        let mut bytes = 0;
        for argument in &self.arguments {
            let value = argument.evaluate(column)?;
            if let Value::Text(text) = &value {
                bytes += text.len();
            }
            if bytes > ARGUMENT_BYTES_MAX {
                let what = "the bytes of the arguments of a function";
                return Err(QueryError::Limit { what, limit: "argument_bytes_max", limit_value: ARGUMENT_BYTES_MAX });
            }
            values.push(value);
        }
        Ok(values)
    }

    fn apply(&self, values: Vec<Value>) -> Result<Value, QueryError> {
        let fail = |message: String| QueryError::Mismatch { message, place: self.place.clone() };
        let has_null = values.iter().any(Value::is_missing);
        Ok(match &self.operation {
            Operation::Extreme { is_max } => {
                let present = values.into_iter().filter(|value| !value.is_missing());
                if *is_max { present.max() } else { present.min() }.unwrap_or(Value::Missing)
            }
            Operation::Concat { skips_nulls } if *skips_nulls || !has_null => {
                Value::Text(values.iter().map(text_of).collect::<String>().into())
            }
            Operation::Cast { is_try } if !has_null => match cast(&values[0], self.kind) {
                Some(value) => value,
                None if *is_try => Value::Missing,
                None => {
                    let value = quoted(&text_of(&values[0]));
                    let kind = self.kind;
                    return Err(fail(format!("{value} cannot be cast to {kind}; try_cast makes it null")));
                }
            },
            Operation::SortKey if !has_null => Value::Text(sort_key(&values[1], &values[0]).into()),
            Operation::Builtin(name, builtin) if !has_null => (builtin.apply)(&values).ok_or_else(|| {
                let shown: Vec<String> = values.iter().map(|value| quoted(&text_of(value))).collect();
                fail(format!("`{name}` is not defined for {}", shown.join(", ")))
            })?,
            Operation::Closure { function, takes_nulls } if *takes_nulls || !has_null => {
                function.0(&values).map_err(fail)?
            }
            _ => Value::Missing,
        })
    }
}

/// `None` if the value does not convert.
pub fn cast(value: &Value, kind: ValueType) -> Option<Value> {
    Some(match (value, kind) {
        (_, ValueType::Text) => Value::Text(text_of(value).into()),
        (Value::Text(text), ValueType::Bool) if matches!(&**text, "t" | "1" | "f" | "0") => {
            Value::Bool(matches!(&**text, "t" | "1"))
        }
        (Value::Text(text), _) => match cell::read(kind, text) {
            Some(Cell::Pattern(pattern)) => Value::of_pattern(kind, pattern),
            _ if kind == ValueType::I64 && text.contains(['.', 'e', 'E']) => {
                Value::I64(whole(text.trim().parse::<f64>().ok()?.round())?)
            }
            _ => return None,
        },
        (Value::Bool(flag), ValueType::I64) => Value::I64(i64::from(*flag)),
        (Value::Bool(flag), ValueType::F64) => Value::F64(f64::from(*flag)),
        (Value::I64(number), ValueType::Bool) => Value::Bool(*number != 0),
        (Value::F64(number), ValueType::Bool) => Value::Bool(*number != 0.0),
        (Value::F64(number), ValueType::I64) => Value::I64(whole(*number)?),
        _ => return None,
    })
}

/// Ends the sorted part of a sort key; NUL within it is escaped to sort above this.
const KEY_END: &str = "\0\0";

fn sort_key(order: &Value, carried: &Value) -> String {
    let sorted = match crate::json::ordered_bits(order) {
        Some(bits) => format!("{bits:016x}"),
        None => text_of(order).replace('\0', "\0\u{1}"),
    };
    sorted + KEY_END + &carried.pattern().map_or_else(|| text_of(carried), |bits| bits.to_string())
}

/// The value of type `kind` that a sort key carries.
pub fn carried_by(key: &str, kind: ValueType) -> Option<Value> {
    let (_, carried) = key.split_once(KEY_END)?;
    Some(if kind == ValueType::Text {
        Value::Text(carried.into())
    } else {
        Value::of_pattern(kind, carried.parse().ok()?)
    })
}
