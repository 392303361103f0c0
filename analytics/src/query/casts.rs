//! Translation of `CAST`, `TRY_CAST` and `::`.

use super::{
    Expr, QueryError,
    computed::Operation,
    decimal, documents,
    functions::builtin,
    translate::Translator,
    typed::{Translated, Typed, integer_in},
};
use crate::{
    logical::{
        LogicalType::{self, Bool, Date, Decimal, F64, I64, Interval, Json, Text, Time, Timestamp},
        PRECISION_MAX,
    },
    text::quoted,
    timestamp::{self, DAY_MICROS},
    value::{Value, text_in},
};
use sqlparser::ast::{CastKind, DataType, ExactNumberInfo, Expr as Syntax, Spanned as _};

/// The type that a name stands for. A decimal gives a double here, because [`digits_of`] reads its precision.
pub fn target_of(data_type: &DataType) -> Option<LogicalType> {
    let name = data_type.to_string().to_lowercase();
    Some(match name.split(['(', ' ']).next().unwrap_or_default() {
        "bigint" | "int" | "integer" | "smallint" | "tinyint" | "int8" | "int4" | "int64" | "i64" => I64,
        "double" | "float" | "real" | "float8" | "float4" | "decimal" | "numeric" | "f64" => F64,
        "varchar" | "text" | "string" | "char" => Text,
        "boolean" | "bool" => Bool,
        "timestamp" | "timestamptz" | "datetime" => Timestamp,
        "date" => Date,
        "time" => Time,
        "interval" => Interval,
        "json" => Json,
        _ => return None,
    })
}

/// The precision and scale of a decimal type.
fn digits_of(data_type: &DataType) -> Option<(u64, i64)> {
    let (DataType::Decimal(digits) | DataType::Numeric(digits)) = data_type else { return None };
    Some(match *digits {
        ExactNumberInfo::None => (18, 3),
        ExactNumberInfo::Precision(precision) => (precision, 0),
        ExactNumberInfo::PrecisionAndScale(precision, scale) => (precision, scale),
    })
}

pub fn cast(it: &Translator<'_>, expr: &Syntax, data_type: &DataType, kind: &CastKind, syntax: &Syntax) -> Translated {
    let operand = it.expr(expr)?;
    let is_try = matches!(kind, CastKind::TryCast | CastKind::SafeCast);
    let cast = Cast { it, is_try, syntax };
    let source = operand.logical;
    let refuse = || it.mismatch(format!("there is no cast from {source} to {data_type}"), syntax);
    let target = target_of(data_type).ok_or_else(refuse)?;
    let Some((precision, scale)) = digits_of(data_type) else {
        return cast.convert(operand, target)?.ok_or_else(refuse);
    };
    let exact = u8::try_from(precision).ok().zip(u8::try_from(scale).ok());
    let exact = exact.and_then(|(precision, scale)| LogicalType::decimal(precision, scale));
    it.context.has_decimal_type.set(true);
    let Some(exact) = exact else {
        let message = format!(
            "there is no type {data_type}: a decimal has 1 to {PRECISION_MAX} digits, with those after the point; cast \
             to double for a wider range"
        );
        return Err(it.mismatch(message, syntax));
    };
    cast.convert(operand, exact)?.ok_or_else(refuse)
}

struct Cast<'a> {
    it: &'a Translator<'a>,
    is_try: bool,
    syntax: &'a Syntax,
}

impl Cast<'_> {
    /// `None` if there is no such cast.
    fn convert(&self, operand: Typed, target: LogicalType) -> Result<Option<Typed>, QueryError> {
        let Cast { it, is_try, syntax } = *self;
        let through = |operand: Translated| self.convert(operand?, target);
        let converted = match (operand.logical, target) {
            _ if operand.is_null() => {
                let null = it.computed(Operation::Coalesce, vec![operand], target.physical(), syntax)?;
                Typed::new(null, target).loose(matches!(target, Decimal { .. }))
            }
            (Json, Decimal { .. } | I64 | F64 | Bool | Date | Timestamp | Time | Interval) => {
                return through(it.unquoted(operand, syntax));
            }
            (Interval, I64 | F64 | Decimal { .. }) => return through(Ok(operand.expr.into())),
            (Bool, Decimal { .. }) => return through(it.as_integer(operand, syntax)),
            (I64 | F64 | Text | Decimal { .. }, Decimal { .. }) | (Decimal { .. }, I64) => {
                decimal::cast(it, operand, target, is_try, syntax)?
            }
            (from, to) if from == to => Typed::new(operand.expr, to),
            (Date, Timestamp) => operand.expr.into(),
            (_, Date) => match self.convert(operand, Timestamp)? {
                Some(time) => builtin(it, "date", vec![time], syntax)?,
                None => return Ok(None),
            },
            (from, Text) if !from.is_physical() => it.written(operand, syntax)?,
            (I64 | Decimal { .. }, F64) => it.float(Typed { source: None, ..operand }.loose(true), syntax)?.into(),
            (Decimal { .. }, Bool) => return through(it.float(operand, syntax).map(Typed::from)),
            (F64, I64) if !is_try => Expr::ToWhole(Box::new(operand.expr), it.place(syntax.span().start)).into(),
            (Timestamp, Time) => it.map(vec![operand], Time, syntax, |values| {
                Ok(Value::I64(integer_in(&values[0]).rem_euclid(DAY_MICROS)))
            })?,
            (Text, Time | Interval | Json) => it.map(vec![operand], target, syntax, move |values| {
                let text = text_in(&values[0]);
                let other_form = || match target {
                    Interval => timestamp::parse_interval(text).map(Value::I64),
                    Time => timestamp::parse(text).map(|micros| Value::I64(micros.rem_euclid(DAY_MICROS))),
                    _ => None,
                };
                let value = target.parse(text).or_else(other_form).or(is_try.then_some(Value::Missing));
                value.ok_or_else(|| format!("{} cannot be cast to {target}; try_cast makes it null", quoted(text)))
            })?,
            (_, Json) => documents::to_element(it, operand, syntax)?,
            (Text, _) | (_, Text) | (I64 | F64 | Bool, I64 | F64 | Bool) => {
                it.computed(Operation::Cast { is_try }, vec![operand], target.physical(), syntax)?.into()
            }
            _ => return Ok(None),
        };
        Ok(Some(converted))
    }
}
