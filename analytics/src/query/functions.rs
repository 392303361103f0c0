//! Translation of function calls, `CASE`, casts and date arithmetic.

use super::{
    Arithmetic, Comparison, DatePart, Expr, QueryError, aggregates, builtins,
    computed::Operation,
    syntax::{is_date, string_of},
    translate::{Translator, as_float, is_null, is_number, nearest},
};
use crate::{
    timestamp::{DAY_MICROS, Unit},
    value::{Value, ValueType},
};
use sqlparser::ast::{
    CaseWhen, CastKind, DataType, ExactNumberInfo, Expr as Syntax, FunctionArguments, Interval, Spanned as _,
};

/// Functions that are translated here and are not in the table of built-in functions.
const SPECIAL: &str = "abs year month day hour date_part coalesce ifnull nullif if greatest least concat mod";

/// Translates a call of a scalar function.
pub fn call(it: &Translator<'_>, name: &str, arguments: &[&Syntax], syntax: &Syntax) -> Result<Expr, QueryError> {
    if aggregates::is_aggregate(syntax) {
        let message = format!("the aggregate `{name}` cannot be used here; a condition on groups belongs in having");
        return Err(it.mismatch(message, syntax));
    }
    if let Syntax::Function(call) = syntax {
        let is_plain = call.args == FunctionArguments::None
            || matches!(&call.args, FunctionArguments::List(list)
            if list.args.len() == arguments.len() && list.clauses.is_empty() && list.duplicate_treatment.is_none());
        let has_clauses = call.filter.is_some() || call.over.is_some() || call.null_treatment.is_some();
        if !is_plain || has_clauses || !call.within_group.is_empty() {
            return Err(it.unknown(syntax));
        }
    }
    let all = || arguments.iter().map(|argument| it.expr(argument)).collect::<Result<Vec<Expr>, QueryError>>();
    let unified = |operation| {
        let (operands, kind) = unify(it, all()?, syntax)?;
        it.computed(operation, operands, kind, syntax)
    };
    let part = |part, argument| match coerce(it, it.expr(argument)?, ValueType::Timestamp, argument)? {
        inner if inner.kind() == ValueType::Timestamp => Ok(Expr::Part(part, Box::new(inner))),
        inner => Err(it.mismatch(format!("`{argument}` is {}, not a timestamp", inner.kind()), argument)),
    };
    match (name, arguments) {
        ("abs", [argument]) => match it.expr(argument)? {
            inner if is_number(inner.kind()) => Ok(Expr::Absolute(Box::new(inner), it.place(syntax.span().start))),
            inner => Err(it.mismatch(format!("`{argument}` is {}, not a number", inner.kind()), argument)),
        },
        ("year", [argument]) => part(DatePart::Year, argument),
        ("month", [argument]) => part(DatePart::Month, argument),
        ("day", [argument]) => part(DatePart::Day, argument),
        ("hour", [argument]) => part(DatePart::Hour, argument),
        ("date_part" | "datepart", [unit, argument]) => match string_of(unit) {
            Some(unit) => date_part(it, &unit.to_lowercase(), argument, syntax),
            None => Err(it.mismatch(format!("`{name}` takes a constant part such as 'month'"), unit)),
        },
        ("now" | "today" | "current_date" | "current_timestamp", []) => {
            Err(it.mismatch(format!("a query has no clock for `{name}`: write the time, like '2024-01-31'"), syntax))
        }
        ("date_add", [time, step]) => {
            date_arithmetic(it, true, (time, step), syntax)?.ok_or_else(|| it.unknown(syntax))
        }
        ("mod", [left, right]) => it.arithmetic(Arithmetic::Remainder, left, right, syntax),
        ("coalesce" | "ifnull", [_, ..]) => unified(Operation::Coalesce),
        ("greatest" | "least", [_, ..]) => unified(Operation::Extreme { is_max: name == "greatest" }),
        ("concat", [_, ..]) => it.computed(Operation::Concat { skips_nulls: true }, all()?, ValueType::Text, syntax),
        ("nullif", [value, other]) => {
            let is_equal = it.compare(Comparison::Equal, value, other, syntax)?;
            choice(it, vec![is_equal], vec![Expr::Constant(Value::Missing), it.expr(value)?], syntax)
        }
        ("if", [condition, one, other]) => {
            choice(it, vec![it.condition(condition)?], vec![it.expr(one)?, it.expr(other)?], syntax)
        }
        _ => builtin(it, name, all()?, syntax),
    }
}

fn date_part(it: &Translator<'_>, part: &str, argument: &Syntax, syntax: &Syntax) -> Result<Expr, QueryError> {
    let inner = coerce(it, it.expr(argument)?, ValueType::Timestamp, argument)?;
    let parts =
        [("year", DatePart::Year), ("month", DatePart::Month), ("day", DatePart::Day), ("hour", DatePart::Hour)];
    match parts.into_iter().find(|(name, _)| *name == part) {
        _ if inner.kind() != ValueType::Timestamp => {
            Err(it.mismatch(format!("`{argument}` is {}, not a timestamp", inner.kind()), argument))
        }
        Some((_, part)) => Ok(Expr::Part(part, Box::new(inner))),
        None => builtin(it, part, vec![inner], syntax),
    }
}

/// The first signature of a built-in function that takes these operands.
pub fn builtin(it: &Translator<'_>, name: &str, operands: Vec<Expr>, syntax: &Syntax) -> Result<Expr, QueryError> {
    let fits = |(operand, kind): (&Expr, &ValueType)| match (operand.kind(), *kind) {
        (ValueType::I64, ValueType::F64) => true,
        (ValueType::Text, ValueType::Timestamp) => operand.constant().is_some(),
        (given, wanted) => given == wanted || is_null(operand),
    };
    let takes = |kinds: &[ValueType]| kinds.len() == operands.len() && operands.iter().zip(kinds).all(fits);
    if let Some(builtin) = builtins::named(name).find(|builtin| takes(builtin.parameters)) {
        let operands = operands.into_iter().zip(builtin.parameters).map(|(expr, kind)| coerce(it, expr, *kind, syntax));
        let operands = operands.collect::<Result<_, _>>()?;
        return it.computed(Operation::Builtin(name.to_owned(), builtin), operands, builtin.result, syntax);
    }
    let list =
        |kinds: &[ValueType]| format!("({})", kinds.iter().map(|kind| kind.word()).collect::<Vec<_>>().join(", "));
    let signatures: Vec<String> = builtins::named(name).map(|builtin| list(builtin.parameters)).collect();
    let known: Vec<&str> = builtins::names().chain(SPECIAL.split(' ')).chain(aggregates::names()).collect();
    let message = match nearest(name, &known) {
        _ if !signatures.is_empty() => {
            let given = list(&operands.iter().map(Expr::kind).collect::<Vec<_>>());
            format!("`{name}` takes {}, not {given}", signatures.join(" or "))
        }
        Some(same) if same == name => format!("`{name}` does not take {} arguments", operands.len()),
        Some(nearest) => format!("there is no function or aggregate `{name}`; did you mean `{nearest}`?"),
        None => format!("there is no function or aggregate `{name}`; docs/guide/analytics.md lists them"),
    };
    Err(it.mismatch(message, syntax))
}

/// Applies the implicit conversions: integers to floats, and constant text to a timestamp.
fn coerce(it: &Translator<'_>, expr: Expr, kind: ValueType, syntax: &Syntax) -> Result<Expr, QueryError> {
    match (&expr, kind) {
        (Expr::Constant(Value::Text(text)), ValueType::Timestamp) => it.timestamp_literal(text, syntax),
        (_, ValueType::F64) if expr.kind() == ValueType::I64 => Ok(as_float(expr)),
        _ => Ok(expr),
    }
}

/// Converts alternatives to one type.
fn unify(it: &Translator<'_>, operands: Vec<Expr>, syntax: &Syntax) -> Result<(Vec<Expr>, ValueType), QueryError> {
    let kinds = || operands.iter().filter(|expr| !is_null(expr)).map(Expr::kind);
    let wider = kinds().find(|kind| matches!(kind, ValueType::F64 | ValueType::Timestamp));
    let kind = wider.or(kinds().next()).unwrap_or(ValueType::I64);
    let convert = |expr: Expr| match if is_null(&expr) { expr } else { coerce(it, expr, kind, syntax)? } {
        expr if is_null(&expr) || expr.kind() == kind => Ok(expr),
        expr => Err(it.mismatch(format!("`{syntax}` mixes {kind} and {}: cast one of them", expr.kind()), syntax)),
    };
    Ok((operands.into_iter().map(convert).collect::<Result<_, _>>()?, kind))
}

/// The result of the first condition that holds; one more result is the default.
pub fn choice(
    it: &Translator<'_>,
    conditions: Vec<Expr>,
    results: Vec<Expr>,
    syntax: &Syntax,
) -> Result<Expr, QueryError> {
    let (results, kind) = unify(it, results, syntax)?;
    let mut conditions = conditions.into_iter();
    let arms = results.into_iter().flat_map(|result| conditions.next().into_iter().chain([result])).collect();
    it.computed(Operation::Case, arms, kind, syntax)
}

pub fn case(
    it: &Translator<'_>,
    (operand, arms, default): (Option<&Syntax>, &[CaseWhen], Option<&Syntax>),
    syntax: &Syntax,
) -> Result<Expr, QueryError> {
    let conditions = arms.iter().map(|arm| match operand {
        Some(operand) => it.compare(Comparison::Equal, operand, &arm.condition, &arm.condition),
        None => it.condition(&arm.condition),
    });
    let results = arms.iter().map(|arm| &arm.result).chain(default).map(|result| it.expr(result));
    choice(it, conditions.collect::<Result<_, _>>()?, results.collect::<Result<_, _>>()?, syntax)
}

pub fn cast(
    it: &Translator<'_>,
    (expr, data_type, cast_kind): (&Syntax, &DataType, &CastKind),
    syntax: &Syntax,
) -> Result<Expr, QueryError> {
    let inner = it.expr(expr)?;
    let name = data_type.to_string().to_lowercase();
    let refuse = || it.mismatch(format!("there is no cast from {} to {data_type}", inner.kind()), syntax);
    let kind = match name.split(['(', ' ']).next().unwrap_or_default() {
        "bigint" | "int" | "integer" | "smallint" | "tinyint" | "int8" | "int4" | "int64" | "i64" => ValueType::I64,
        "double" | "float" | "real" | "float8" | "float4" | "decimal" | "numeric" | "f64" => ValueType::F64,
        "varchar" | "text" | "string" | "char" => ValueType::Text,
        "boolean" | "bool" => ValueType::Bool,
        "timestamp" | "timestamptz" | "datetime" | "date" => ValueType::Timestamp,
        _ => return Err(refuse()),
    };
    let is_try = matches!(cast_kind, CastKind::TryCast | CastKind::SafeCast);
    let converted = match (inner.kind(), kind) {
        _ if is_null(&inner) => it.computed(Operation::Coalesce, vec![inner], kind, syntax)?,
        (from, to) if from == to => inner,
        (ValueType::I64, ValueType::F64) => as_float(inner),
        (ValueType::F64, ValueType::I64) if !is_try => Expr::ToWhole(Box::new(inner), it.place(syntax.span().start)),
        (ValueType::Timestamp, ValueType::Text) if is_date(expr) => {
            builtin(it, "strftime", vec![inner, text("%F")], syntax)?
        }
        (ValueType::Timestamp, to) if to != ValueType::Text => return Err(refuse()),
        (from, ValueType::Timestamp) if from != ValueType::Text => return Err(refuse()),
        _ => it.computed(Operation::Cast { is_try }, vec![inner], kind, syntax)?,
    };
    match data_type {
        DataType::Date => builtin(it, "date", vec![converted], syntax),
        DataType::Decimal(digits) | DataType::Numeric(digits) => {
            let scale = match digits {
                ExactNumberInfo::None => 3,
                ExactNumberInfo::Precision(_) => 0,
                ExactNumberInfo::PrecisionAndScale(_, scale) => *scale,
            };
            builtin(it, "round", vec![converted, Expr::Constant(Value::I64(scale))], syntax)
        }
        _ => Ok(converted),
    }
}

fn text(text: &str) -> Expr {
    Expr::Constant(Value::Text(text.into()))
}

/// `left + right` or `left - right` where an interval or a date takes part; `None` for other operands.
pub fn date_arithmetic(
    it: &Translator<'_>,
    is_sum: bool,
    (left, right): (&Syntax, &Syntax),
    syntax: &Syntax,
) -> Result<Option<Expr>, QueryError> {
    let combine = |operator, left, right| {
        let place = it.place(syntax.span().start);
        Expr::Arithmetic { operator, left: Box::new(left), right: Box::new(right), place }
    };
    let (time, steps) = match (left, right) {
        (time, Syntax::Interval(interval)) => (time, steps_of(it, interval, right)?),
        (Syntax::Interval(interval), time) if is_sum => (time, steps_of(it, interval, left)?),
        _ if !is_sum && is_date(left) && is_date(right) => {
            let [one, other] = [it.expr(left)?, it.expr(right)?].map(|date| Expr::Micros(Box::new(date)));
            let micros = combine(Arithmetic::Subtract, one, other);
            return Ok(Some(combine(Arithmetic::DivideWhole, micros, Expr::Constant(Value::I64(DAY_MICROS)))));
        }
        _ if is_date(left) => match it.expr(right)? {
            days if days.kind() == ValueType::I64 => (left, vec![(days, "day".to_owned())]),
            _ => return Ok(None),
        },
        _ => return Ok(None),
    };
    let mut moved = coerce(it, it.expr(time)?, ValueType::Timestamp, time)?;
    if moved.kind() != ValueType::Timestamp {
        return Err(it.mismatch(format!("`{time}` is {}, not a timestamp", moved.kind()), time));
    }
    for (count, unit) in steps {
        let count = if is_sum { count } else { combine(Arithmetic::Subtract, Expr::Constant(Value::I64(0)), count) };
        moved = builtin(it, "add_interval", vec![moved, count, text(&unit)], syntax)?;
    }
    Ok(Some(moved))
}

/// The counts and units of `interval 7 day` or `interval '1 day 2 hours'`.
fn steps_of(it: &Translator<'_>, interval: &Interval, syntax: &Syntax) -> Result<Vec<(Expr, String)>, QueryError> {
    let unit = interval.leading_field.as_ref().map(ToString::to_string).unwrap_or_default();
    let steps: Option<Vec<(Expr, String)>> = match string_of(&interval.value) {
        Some(text) => {
            let words: Vec<&str> = text.split_whitespace().chain(unit.split_whitespace()).collect();
            let step =
                |pair: &[&str]| Some((Expr::Constant(Value::I64(pair[0].parse().ok()?)), (*pair.get(1)?).into()));
            words.chunks(2).map(step).collect()
        }
        None => Some(vec![(it.expr(&interval.value)?, unit)]),
    };
    let is_step = |(count, unit): &(Expr, String)| count.kind() == ValueType::I64 && Unit::named(unit).is_some();
    let is_valid = |steps: &Vec<_>| (1..=10).contains(&steps.len()) && steps.iter().all(is_step);
    let steps = steps.filter(|steps| interval.last_field.is_none() && is_valid(steps));
    steps.ok_or_else(|| it.mismatch(format!("`{syntax}` is no whole number of units, like interval 7 day"), syntax))
}

/// Whether the released rules refuse this node, whatever the types of its operands.
pub fn is_current_only(syntax: &Syntax) -> bool {
    matches!(syntax, Syntax::CompoundFieldAccess { .. } | Syntax::SimilarTo { .. } | Syntax::AnyOp { .. })
}
