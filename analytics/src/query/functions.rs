//! Translation of function calls and of `CASE`.

use super::{
    Arithmetic, Comparison, DatePart, Expr, QueryError, aggregates,
    builtins::{self, Builtin},
    casts,
    compare::compare,
    computed::Operation,
    decimal::{self, Rounding},
    documents, ordered, patterns,
    syntax::string_of,
    temporal,
    translate::{Operand, Translator, nearest},
    typed::{Translated, Typed},
};
use crate::{
    logical::LogicalType,
    result::text_of,
    timestamp::DAY_MICROS,
    value::{Value, ValueType, text_in},
};
use sqlparser::ast::{BinaryOperator, CaseWhen, Expr as Syntax, FunctionArguments, Spanned as _};

/// Functions that are translated here and are not in the table of built-in functions.
const SPECIAL: &str = "abs year month day hour date_part coalesce ifnull nullif if greatest least concat concat_ws mod";

/// The names of all functions and aggregates.
fn known_names() -> impl Iterator<Item = &'static str> {
    let lists = [SPECIAL, documents::NAMES, patterns::NAMES, temporal::NAMES, ordered::NAMES];
    lists.into_iter().flat_map(|list| list.split(' ')).chain(builtins::names()).chain(aggregates::names())
}

/// Whether this node is no function call, and yet is computed row by row like one.
pub fn is_costly_syntax(syntax: &Syntax) -> bool {
    use BinaryOperator::{Arrow, LongArrow, PGRegexIMatch, PGRegexMatch, PGRegexNotIMatch, PGRegexNotMatch};
    let is_parsed_type = |data_type| {
        matches!(casts::target_of(data_type), Some(LogicalType::Time | LogicalType::Interval | LogicalType::Json))
    };
    match syntax {
        Syntax::CompoundFieldAccess { .. }
        | Syntax::Array(_)
        | Syntax::SimilarTo { .. }
        | Syntax::AnyOp { .. }
        | Syntax::AllOp { .. }
        | Syntax::Like { escape_char: Some(_), .. }
        | Syntax::ILike { escape_char: Some(_), .. }
        | Syntax::BinaryOp {
            op: Arrow | LongArrow | PGRegexMatch | PGRegexIMatch | PGRegexNotMatch | PGRegexNotIMatch,
            ..
        } => true,
        Syntax::Cast { data_type, .. } => is_parsed_type(data_type),
        Syntax::TypedString(typed) => is_parsed_type(&typed.data_type),
        _ => false,
    }
}

/// Translates a call of a scalar function.
pub fn call(it: &Translator<'_>, name: &str, arguments: &[&Syntax], syntax: &Syntax) -> Translated {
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
    match (name, arguments) {
        ("date_part" | "datepart", [unit, argument]) => match string_of(unit) {
            Some(unit) => of_operands(it, &unit.to_lowercase(), vec![time_operand(it, argument)?], &[argument], syntax),
            None => Err(it.mismatch(format!("`{name}` takes a constant part such as 'month'"), unit)),
        },
        ("date_add", [time, step]) => match temporal::shift(it, Arithmetic::Add, time, step, syntax)? {
            Some(moved) => Ok(moved),
            None => {
                let time = Operand { typed: time_operand(it, time)?, syntax: time };
                it.arithmetic(Arithmetic::Add, time, Operand { typed: it.expr(step)?, syntax: step }, syntax)
            }
        },
        ("time_bucket", [width, time]) => temporal::bucket(it, width, time, syntax),
        ("mod", [left, right]) => {
            let left = Operand { typed: it.expr(left)?, syntax: left };
            it.arithmetic(Arithmetic::Remainder, left, Operand { typed: it.expr(right)?, syntax: right }, syntax)
        }
        ("nullif", [value, other]) => {
            let is_equal = compare(it, Comparison::Equal, value, other, syntax)?;
            choice(it, vec![is_equal], vec![Typed::null(), it.expr(value)?], syntax)
        }
        ("if", [condition, one, other]) => choice(it, vec![it.condition(condition)?], it.all([*one, *other])?, syntax),
        _ => of_operands(it, name, it.all(arguments.iter().copied())?, arguments, syntax),
    }
}

fn time_operand(it: &Translator<'_>, syntax: &Syntax) -> Translated {
    checked_time(it, it.expr(syntax)?, syntax)
}

fn checked_time(it: &Translator<'_>, operand: Typed, syntax: &Syntax) -> Translated {
    match it.as_temporal(operand, LogicalType::Timestamp, syntax)? {
        time if time.is_temporal() || time.is_null() => Ok(time),
        other => Err(it.mismatch(format!("`{syntax}` is {}, not a timestamp", other.logical), syntax)),
    }
}

/// A call whose arguments are ordinary expressions.
#[inline(never)]
fn of_operands(
    it: &Translator<'_>,
    name: &str,
    operands: Vec<Typed>,
    arguments: &[&Syntax],
    syntax: &Syntax,
) -> Translated {
    let special = documents::call(it, name, &operands, syntax)
        .or_else(|| temporal::call(it, name, &operands, syntax))
        .or_else(|| patterns::call(it, name, &operands, syntax).transpose())
        .or_else(|| rounded(it, name, &operands, syntax));
    if let Some(special) = special {
        return special;
    }
    let part = |part| match checked_time(it, operands[0].clone(), arguments[0])? {
        null if null.is_null() => Ok(null),
        time if time.is_instant() => Ok(Expr::Part(part, Box::new(time.expr)).into()),
        other => Err(it.mismatch(format!("`{}` is {}, not a timestamp", arguments[0], other.logical), syntax)),
    };
    match (name, arguments) {
        ("abs", [argument]) => match it.as_quantity(operands[0].clone(), argument)? {
            null if null.is_null() => Ok(null),
            wide if decimal::is_wide(&wide) => decimal::wide_absolute(it, wide, syntax),
            inner if inner.is_number() || inner.logical == LogicalType::Interval => {
                let expr = Expr::Absolute(Box::new(inner.expr), it.place(syntax.span().start));
                Ok(Typed { expr, source: None, ..inner })
            }
            inner => Err(it.mismatch(format!("`{argument}` is {}, not a number", inner.logical), argument)),
        },
        ("year", [_]) => part(DatePart::Year),
        ("month", [_]) => part(DatePart::Month),
        ("day", [_]) => part(DatePart::Day),
        ("hour", [_]) => part(DatePart::Hour),
        ("now" | "today" | "current_date" | "current_timestamp", []) => {
            Err(it.mismatch(format!("a query has no clock for `{name}`: write the time, like '2024-01-31'"), syntax))
        }
        ("coalesce" | "ifnull", [_, ..]) => one_of(it, Operation::Coalesce, Vec::new(), operands, syntax),
        ("greatest" | "least", [_, ..]) => {
            let mut candidates = Vec::new();
            for operand in operands {
                // The text of JSON has no useful order.
                let is_json = operand.logical == LogicalType::Json;
                candidates.push(if is_json {
                    it.as_number(operand, syntax)?
                } else {
                    it.as_ordered(operand, true, syntax)?
                });
            }
            one_of(it, Operation::Extreme { is_max: name == "greatest" }, Vec::new(), candidates, syntax)
        }
        ("concat", [_, ..]) => concat(it, operands, true, syntax),
        ("concat_ws", [_, _, ..]) => {
            let texts = operands.into_iter().map(|operand| it.written(operand, syntax)).collect::<Result<_, _>>()?;
            let join = Operation::with_nulls(|values| {
                let texts: Vec<String> = values[1..].iter().filter(|value| !value.is_missing()).map(text_of).collect();
                builtins::check_growth("", texts.len() * text_in(&values[0]).len())?;
                Ok(if values[0].is_missing() {
                    Value::Missing
                } else {
                    Value::Text(texts.join(&text_of(&values[0])).into())
                })
            });
            it.computed(join, texts, ValueType::Text, syntax).map(Typed::from)
        }
        ("years" | "months" | "weeks" | "days" | "hours" | "minutes" | "seconds", [_]) => {
            of_operands(it, &name[..name.len() - 1], operands, arguments, syntax)
        }
        _ => builtin(it, name, operands, syntax),
    }
}

/// Exact rounding of a decimal; `None` for any other call.
fn rounded(it: &Translator<'_>, name: &str, operands: &[Typed], syntax: &Syntax) -> Option<Translated> {
    let (number, rest) = operands.split_first()?;
    // `coalesce(price, 0)` is an integer where no row has a price, and no built-in truncates one to some digits.
    let is_whole = number.is_null() || number.logical == LogicalType::I64;
    let truncates_whole = is_whole && name == "trunc" && !rest.is_empty();
    if !number.is_decimal() && !truncates_whole {
        return None;
    }
    let (scale, rounding) = match (name, rest) {
        ("round", []) => (0, Rounding::HalfAway),
        ("round" | "trunc", [Typed { expr: Expr::Constant(Value::I64(scale)), logical: LogicalType::I64, .. }]) => {
            let rounding = if name == "round" { Rounding::HalfAway } else { Rounding::TowardsZero };
            if *scale < 0 {
                return Some(decimal::round_whole(it, number.clone(), scale.unsigned_abs(), rounding, syntax));
            }
            (u8::try_from(*scale).unwrap_or(u8::MAX), rounding)
        }
        ("round", [digits]) => {
            let float = decimal::checked_float(it, number.clone(), syntax);
            return Some(float.and_then(|float| builtin(it, name, vec![float, digits.clone()], syntax)));
        }
        ("floor", []) => (0, Rounding::Down),
        ("ceil" | "ceiling", []) => (0, Rounding::Up),
        ("trunc", []) => (0, Rounding::TowardsZero),
        _ => return None,
    };
    Some(decimal::round(it, number.clone(), scale, rounding, syntax))
}

/// The texts of the operands joined; nulls are left out, or make the result null.
pub fn concat(it: &Translator<'_>, operands: Vec<Typed>, skips_nulls: bool, syntax: &Syntax) -> Translated {
    if operands.len() > 1 && operands.iter().all(|operand| operand.logical == LogicalType::Json && !operand.is_loose) {
        return Err(
            it.mismatch("arrays cannot be joined; to join their texts, cast them to varchar".to_owned(), syntax)
        );
    }
    let texts = operands.into_iter().map(|operand| it.written(operand, syntax)).collect::<Result<_, _>>()?;
    it.computed(Operation::Concat { skips_nulls }, texts, ValueType::Text, syntax).map(Typed::from)
}

/// Whether a parameter of `kind` takes the operand. With `is_last_resort`, an element may be an integer.
fn fits(it: &Translator<'_>, operand: &Typed, kind: ValueType, is_last_resort: bool) -> bool {
    let readings = it.readings(operand);
    let is_integer = matches!(operand.logical, LogicalType::I64 | LogicalType::Interval);
    operand.is_null()
        || match kind {
            ValueType::I64 => is_integer || readings.number == Some(kind) || (is_last_resort && operand.is_dynamic()),
            ValueType::F64 => is_integer || operand.is_number() || readings.number.is_some() || operand.is_dynamic(),
            ValueType::Bool => operand.logical == LogicalType::Bool,
            ValueType::Text => matches!(operand.logical, LogicalType::Text | LogicalType::Json | LogicalType::Date),
            ValueType::Timestamp => {
                let is_read = matches!(readings.time, Some(LogicalType::Date | LogicalType::Timestamp));
                operand.is_instant() || is_read || operand.constant_text().is_some() || operand.is_dynamic()
            }
        }
}

fn coerce(it: &Translator<'_>, operand: Typed, kind: ValueType, syntax: &Syntax) -> Translated {
    match kind {
        ValueType::I64 if operand.is_dynamic() => it.read_dynamic(operand, LogicalType::I64, syntax),
        ValueType::I64 => it.as_number(operand, syntax),
        ValueType::F64 => it.float(it.as_number(operand, syntax)?, syntax).map(Typed::from),
        ValueType::Bool => Ok(operand),
        ValueType::Text => it.as_text(operand, syntax),
        ValueType::Timestamp => it.as_temporal(operand, LogicalType::Timestamp, syntax),
    }
}

/// The first signature of a built-in function that takes these operands.
pub fn builtin(it: &Translator<'_>, name: &str, operands: Vec<Typed>, syntax: &Syntax) -> Translated {
    let signatures: Vec<&'static Builtin> = builtins::named(name).collect();
    let taking = |is_last_resort| {
        signatures.iter().copied().find(|builtin| {
            let mut pairs = operands.iter().zip(builtin.parameters);
            builtin.parameters.len() == operands.len()
                && pairs.all(|(operand, kind)| fits(it, operand, *kind, is_last_resort))
        })
    };
    if let Some(builtin) = taking(false).or_else(|| taking(true)) {
        if operands.iter().any(Typed::is_null) {
            return Ok(Typed::null());
        }
        let operands =
            operands.into_iter().zip(builtin.parameters).map(|(operand, kind)| coerce(it, operand, *kind, syntax));
        let operation = Operation::Builtin(name.to_owned(), builtin);
        let expr = it.computed(operation, operands.collect::<Result<_, _>>()?, builtin.result, syntax)?;
        let is_date = matches!(name, "date" | "make_date" | "last_day");
        return Ok(if is_date { Typed::new(expr, LogicalType::Date) } else { expr.into() });
    }
    let list = |words: Vec<String>| format!("({})", words.join(", "));
    let known: Vec<&str> = known_names().collect();
    let message = match nearest(name, &known) {
        _ if !signatures.is_empty() => {
            let taken = signatures.iter().map(|it| list(it.parameters.iter().map(ToString::to_string).collect()));
            let given = list(operands.iter().map(|operand| operand.logical.word()).collect());
            let mut message = format!("`{name}` takes {}, not {given}", taken.collect::<Vec<_>>().join(" or "));
            // The values that a lookup finds can give a column another type than its user expects.
            if let [operand] = &operands[..]
                && let Some(column) = it.column_name(operand)
            {
                message += &format!(": cast the column `{column}`, or declare its type");
            }
            message
        }
        Some(same) if same == name => {
            format!("`{name}` does not take {}", list(operands.iter().map(|operand| operand.logical.word()).collect()))
        }
        Some(nearest) => format!("there is no function or aggregate `{name}`; did you mean `{nearest}`?"),
        None => format!("there is no function or aggregate `{name}`; docs/guide/analytics.md lists them"),
    };
    Err(it.mismatch(message, syntax))
}

/// Converts alternatives to one type.
fn unify(it: &Translator<'_>, operands: Vec<Typed>, syntax: &Syntax) -> Result<Vec<Typed>, QueryError> {
    let each = |operands: Vec<Typed>, convert: &dyn Fn(Typed) -> Translated| {
        operands.into_iter().map(|it| if it.is_null() { Ok(it) } else { convert(it) }).collect::<Result<Vec<_>, _>>()
    };
    if let Some(document) = operands.iter().find(|operand| operand.logical == LogicalType::Json).cloned() {
        return each(operands, &|operand| match documents::beside(&document, operand) {
            json if json.logical == LogicalType::Json => Ok(json),
            other => Ok(documents::to_element(it, other, syntax)?.loose(document.is_loose)),
        });
    }
    let typed = operands.iter().find(|operand| !operand.is_null() && operand.logical != LogicalType::Text).cloned();
    let Some(typed) = typed else { return Ok(operands) };
    let mut operands = each(operands, &|operand| {
        let is_text = operand.constant_text().is_some();
        let operand = it.as_type_of(operand, &typed, syntax)?;
        let is_midnight = matches!(operand.expr, Expr::Constant(Value::Timestamp(micros)) if micros % DAY_MICROS == 0);
        Ok(if is_text && is_midnight { Typed::new(operand.expr, typed.logical) } else { operand })
    })?;
    let has = |operands: &[Typed], test: fn(&Typed) -> bool| operands.iter().any(|it| !it.is_null() && test(it));
    if has(&operands, Typed::is_number) {
        operands = each(operands, &|operand| it.as_number(operand, syntax))?;
    }
    if has(&operands, Typed::is_decimal)
        && let Some(exact) = decimal::unify(it, &operands, syntax)?
    {
        return Ok(exact);
    }
    let has_fraction = has(&operands, |it| it.is_decimal() || it.logical == LogicalType::F64);
    let has_timestamp = has(&operands, |it| it.logical == LogicalType::Timestamp);
    each(operands, &|operand| match operand.logical {
        LogicalType::Date if has_timestamp => Ok(operand.expr.into()),
        _ if has_fraction && operand.is_number() => it.float(operand, syntax).map(Typed::from),
        _ => Ok(operand),
    })
}

/// A column whose value is one of `results`. Each of `conditions` goes before its result.
fn one_of(
    it: &Translator<'_>,
    operation: Operation,
    conditions: Vec<Expr>,
    results: Vec<Typed>,
    syntax: &Syntax,
) -> Translated {
    let results = unify(it, results, syntax)?;
    let mut present = results.iter().filter(|result| !result.is_null());
    let first = present.next().cloned().unwrap_or_else(Typed::null);
    if let Some(other) = present.find(|other| other.logical != first.logical) {
        let message = format!("`{syntax}` mixes {} and {}: cast one of them", first.logical, other.logical);
        return Err(it.mismatch(message, syntax));
    }
    if first.is_null() {
        return Ok(first);
    }
    // With no other value than those of one column, it can be read as that column can.
    let source = first.source.filter(|_| results.iter().all(|it| it.is_null() || it.source == first.source));
    let is_loose = results.iter().any(|result| result.is_loose);
    let mut conditions = conditions.into_iter().map(Typed::from);
    let arms = results.into_iter().flat_map(|result| conditions.next().into_iter().chain([result])).collect();
    Ok(Typed {
        expr: it.computed(operation, arms, first.expr.kind(), syntax)?,
        logical: first.logical,
        is_loose,
        source,
    })
}

/// The result of the first condition that holds; one more result is the default.
pub fn choice(it: &Translator<'_>, conditions: Vec<Expr>, results: Vec<Typed>, syntax: &Syntax) -> Translated {
    one_of(it, Operation::Case, conditions, results, syntax)
}

pub fn case(
    it: &Translator<'_>,
    operand: Option<&Syntax>,
    arms: &[CaseWhen],
    default: Option<&Syntax>,
    syntax: &Syntax,
) -> Translated {
    let conditions = arms.iter().map(|arm| match operand {
        Some(operand) => compare(it, Comparison::Equal, operand, &arm.condition, &arm.condition),
        None => it.condition(&arm.condition),
    });
    let conditions = conditions.collect::<Result<_, _>>()?;
    choice(it, conditions, it.all(arms.iter().map(|arm| &arm.result).chain(default))?, syntax)
}
