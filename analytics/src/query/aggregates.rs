//! Translation of aggregate calls into kernel aggregates, and of their states into values.
//!
//! Exact medians, quantiles, modes and distinct counts all derive from one state: the count of each value, which is
//! also the state of `top_k`.

use super::{
    Expr, Function, QueryError, SourceLocation,
    computed::{Operation, carried_by},
    decimal,
    functions::choice,
    ordered::{self, Join},
    syntax::{call_of, order_of},
    temporal,
    translate::Translator,
    typed::{Translated, Typed},
};
use crate::{
    aggregate::{FloatSum, State},
    limits::Limits,
    logical::{LogicalType, PRECISION_MAX, unscaled},
    value::{Value, ValueType},
};
use sqlparser::ast::{
    self, DuplicateTreatment, Expr as Syntax, FunctionArg, FunctionArgExpr, FunctionArguments, OrderBySort,
};
use std::{borrow::Cow, collections::BTreeMap};

const NAMES: &str = "count count_distinct count_if countif sum min max avg mean variance var_samp var_pop stddev \
    stddev_samp stddev_pop median quantile quantile_disc quantile_cont percentile_disc percentile_cont mode top_k \
    approx_count_distinct approx_quantile approx_median histogram corr correlation arg_max arg_min argmax argmin \
    max_by min_by bool_and bool_or any_value";

/// The kernel aggregate that counts every value.
pub const VALUE_COUNTS: Function = Function::Top(usize::MAX);

pub fn names() -> impl Iterator<Item = &'static str> {
    NAMES.split(' ')
}

pub fn is_aggregate(syntax: &Syntax) -> bool {
    let Syntax::Function(call) = syntax else { return false };
    let name = call.name.to_string();
    names().chain(ordered::NAMES.split(' ')).any(|known| known.eq_ignore_ascii_case(&name))
}

pub fn is_distinct(call: &ast::Function) -> bool {
    let FunctionArguments::List(list) = &call.args else { return false };
    list.duplicate_treatment == Some(DuplicateTreatment::Distinct)
}

/// Whether the call keeps every distinct value, and has an `approx_` version that does not.
pub fn has_sketch(syntax: &Syntax) -> bool {
    let Syntax::Function(call) = syntax else { return false };
    let name = call.name.to_string().to_lowercase();
    (name == "count" && is_distinct(call))
        || ["count_distinct", "median", "quantile", "percentile_"].iter().any(|start| name.starts_with(start))
}

/// How the state of a kernel aggregate becomes the value of a call.
#[derive(Clone, Debug, PartialEq)]
pub enum Finish {
    /// As [`State::finish`].
    Plain,
    PopulationVariance {
        is_root: bool,
    },
    DistinctCount,
    DistinctSum {
        is_average: bool,
    },
    /// The quantile with linear interpolation.
    Continuous(f64),
    /// The value at rank `ceil(q n)`.
    Discrete(f64),
    Mode,
    /// The value that the extreme sort key carries.
    Carried,
    /// The value of `first` or `last`.
    Entry,
    Joined(Join),
    /// The average of integers that have this scale, as a double.
    ScaledAverage(u8),
    /// A sum or an average of wide decimals, multiplied by `factor`. Two arguments are their [`decimal::halves`].
    WideSum {
        scale: u8,
        factor: i64,
    },
    /// The pairs of `top_k`, whose values have this type.
    Ranked(LogicalType),
}

/// A translated call.
#[derive(Clone, Debug)]
pub struct Call {
    pub function: Function,
    pub arguments: Vec<Expr>,
    pub finish: Finish,
    /// An expression that has the type of its value. Lists have none and count as text.
    pub result: Typed,
}

/// Translates a call of an aggregate.
pub fn translate(it: &Translator<'_>, syntax: &Syntax, limits: &Limits) -> Result<Call, QueryError> {
    let (Syntax::Function(call), Some((name, mut arguments))) = (syntax, call_of(syntax)) else {
        let message = format!("`{syntax}` is no aggregate: count(), sum(x), avg(x), quantile(x, 0.9), …");
        return Err(it.mismatch(message, syntax));
    };
    let is_distinct = is_distinct(call);
    let is_ordered = ordered::NAMES.split(' ').any(|known| known == name);
    if let FunctionArguments::List(list) = &call.args {
        let is_star = matches!(list.args[..], [FunctionArg::Unnamed(FunctionArgExpr::Wildcard)]) && !is_distinct;
        let has_clause = !list.clauses.is_empty() && (!is_ordered || order_of(call).is_empty());
        if has_clause || !(is_star || list.args.len() == arguments.len()) {
            return Err(it.mismatch(format!("`{name}` takes expressions as arguments, and no clause"), syntax));
        }
    }
    let takes_order = name.starts_with("percentile_") || name == "mode";
    match &call.within_group[..] {
        keys if (keys.is_empty() || is_ordered) && call.over.is_none() && call.null_treatment.is_none() => {}
        [order] if takes_order && order.options.sort != Some(OrderBySort::Desc) => arguments.insert(0, &order.expr),
        _ => return Err(it.mismatch(format!("`{name}` takes no window or order of this form"), syntax)),
    }
    let reader = Reader { it, limits, syntax, name: &name, arguments: &arguments };
    let mut translated = if is_ordered {
        ordered::translate(it, call, &name, &arguments, syntax)?
    } else if is_distinct {
        reader.distinct()?
    } else {
        reader.read()?
    };
    if let Some(filter) = &call.filter {
        let first = translated.arguments.first().cloned().unwrap_or(Expr::Constant(Value::I64(1)));
        // A row with a null argument does not count.
        let first = choice(it, vec![it.condition(filter)?], vec![first.into()], syntax)?;
        translated.arguments.splice(..translated.arguments.len().min(1), [first.expr]);
    }
    if !is_distinct && let Finish::WideSum { factor, .. } = &mut translated.finish {
        translated.arguments = match it.scope.multiple(&translated.arguments[0]) {
            Some(multiple) => {
                *factor = multiple.factor;
                vec![multiple.narrow]
            }
            None => decimal::halves(it, &translated.arguments[0], syntax)?,
        };
    }
    Ok(translated)
}

struct Reader<'a> {
    it: &'a Translator<'a>,
    limits: &'a Limits,
    syntax: &'a Syntax,
    name: &'a str,
    arguments: &'a [&'a Syntax],
}

/// A call whose value has the type `logical`.
fn plain(function: Function, arguments: Vec<Expr>, logical: LogicalType) -> Call {
    Call::new(function, arguments, Typed::new(Expr::Column { index: 0, kind: logical.physical() }, logical))
}

/// A call whose value has the type of its argument.
fn same_type(function: Function, argument: Typed) -> Call {
    Call::new(function, vec![argument.expr.clone()], argument)
}

impl Reader<'_> {
    fn refuse(&self, message: &str) -> QueryError {
        self.it.mismatch(message.to_owned(), self.syntax)
    }

    fn read(&self) -> Result<Call, QueryError> {
        use LogicalType::{F64, I64, Text};
        Ok(match self.name {
            "count" if self.arguments.is_empty() => plain(Function::Count, Vec::new(), I64),
            "count" => plain(Function::Count, vec![self.any(0, 1)?.expr], I64),
            "count_if" | "countif" => {
                let one = choice(self.it, vec![self.condition()?.expr], vec![Value::I64(1).into()], self.syntax)?;
                plain(Function::Count, vec![one.expr], I64)
            }
            "count_distinct" => self.distinct()?,
            "approx_count_distinct" => plain(Function::CountDistinct, vec![self.any(0, 1)?.expr], I64),
            "sum" => self.sum(Function::Sum, self.summand()?)?,
            "avg" | "mean" => self.sum(Function::Average, self.summand()?)?,
            "any_value" => same_type(Function::Min, self.any(0, 1)?),
            "min" => self.extreme(Function::Min)?,
            "max" => self.extreme(Function::Max)?,
            "bool_and" => same_type(Function::Min, self.condition()?),
            "bool_or" => same_type(Function::Max, self.condition()?),
            "variance" | "var_samp" | "var_pop" | "stddev" | "stddev_samp" | "stddev_pop" => {
                let is_root = self.name.starts_with("stddev");
                let finish =
                    if self.name.ends_with("_pop") { Finish::PopulationVariance { is_root } } else { Finish::Plain };
                Call { finish, ..plain(Function::Variance { is_root }, vec![self.float(0, 1)?], F64) }
            }
            "median" => self.quantile(Finish::Continuous, 1)?,
            "quantile_cont" | "percentile_cont" => self.quantile(Finish::Continuous, 2)?,
            "quantile" | "quantile_disc" | "percentile_disc" => self.quantile(Finish::Discrete, 2)?,
            "approx_median" => plain(Function::Quantile(0.5), vec![self.number(self.any(0, 1)?, 0)?.expr], F64),
            "approx_quantile" => {
                plain(Function::Quantile(self.rank()?), vec![self.number(self.any(0, 2)?, 0)?.expr], F64)
            }
            "mode" => Call { finish: Finish::Mode, ..same_type(VALUE_COUNTS, self.any(0, 1)?) },
            "arg_max" | "argmax" | "max_by" => self.carried(Function::Max, self.any(0, 2)?, self.any(1, 2)?)?,
            "arg_min" | "argmin" | "min_by" => self.carried(Function::Min, self.any(0, 2)?, self.any(1, 2)?)?,
            "top_k" => {
                let count = self.count(1, 2, "top_values_max", self.limits.top_values_max)?;
                let Typed { expr, logical, .. } = self.any(0, 2)?;
                let finish = if logical.is_physical() { Finish::Plain } else { Finish::Ranked(logical) };
                Call { finish, ..plain(Function::Top(count), vec![expr], Text) }
            }
            "histogram" => self.histogram()?,
            "corr" => {
                plain(Function::Correlation { is_matrix: false }, vec![self.float(0, 2)?, self.float(1, 2)?], F64)
            }
            "correlation" => self.correlation()?,
            other => {
                let known = names().collect::<Vec<_>>().join(", ");
                return Err(self.refuse(&format!("there is no aggregate `{other}`: {known}")));
            }
        })
    }

    fn distinct(&self) -> Result<Call, QueryError> {
        Ok(match self.name {
            "count" | "count_distinct" => Call {
                finish: Finish::DistinctCount,
                ..plain(VALUE_COUNTS, vec![self.any(0, 1)?.expr], LogicalType::I64)
            },
            "sum" | "avg" | "mean" => {
                let is_average = self.name != "sum";
                let summand = self.summand()?;
                if summand.is_decimal() && is_average {
                    // As doubles, different decimals may be equal.
                    let finish = Finish::WideSum { scale: decimal::scale_of(&summand), factor: 1 };
                    return Ok(Call { finish, ..plain(VALUE_COUNTS, vec![summand.expr], LogicalType::F64) });
                }
                let call = self.sum(if is_average { Function::Average } else { Function::Sum }, summand)?;
                match call.finish {
                    Finish::WideSum { .. } => Call { function: VALUE_COUNTS, ..call },
                    _ => Call { function: VALUE_COUNTS, finish: Finish::DistinctSum { is_average }, ..call },
                }
            }
            "min" | "max" => self.read()?,
            _ => return Err(self.refuse("only count, sum, avg, min, max, string_agg and list take `distinct`")),
        })
    }

    fn sum(&self, function: Function, summand: Typed) -> Result<Call, QueryError> {
        let is_average = function == Function::Average;
        Ok(match summand.logical {
            _ if summand.is_null() => same_type(function, summand),
            LogicalType::Interval => same_type(function, summand),
            logical if summand.is_temporal() && is_average => {
                let result = if summand.is_instant() { LogicalType::Timestamp } else { logical };
                plain(function, vec![temporal::micros(summand)], result)
            }
            LogicalType::Decimal { scale, .. } if !decimal::is_wide(&summand) && is_average => {
                Call { finish: Finish::ScaledAverage(scale), ..plain(function, vec![summand.expr], LogicalType::F64) }
            }
            LogicalType::Decimal { scale, .. } => {
                let finish =
                    if decimal::is_wide(&summand) { Finish::WideSum { scale, factor: 1 } } else { Finish::Plain };
                let logical = LogicalType::Decimal { precision: PRECISION_MAX, scale };
                if is_average {
                    Call { finish, ..plain(function, vec![summand.expr], LogicalType::F64) }
                } else {
                    Call { finish, ..same_type(function, Typed { logical, source: None, ..summand }) }
                }
            }
            _ => {
                let Typed { expr, logical, .. } = self.number(summand, 0)?;
                plain(function, vec![expr], if is_average { LogicalType::F64 } else { logical })
            }
        })
    }

    fn extreme(&self, function: Function) -> Result<Call, QueryError> {
        let argument = self.it.as_ordered(self.any(0, 1)?, true, self.syntax)?;
        if argument.logical == LogicalType::Json {
            return self.carried(function, argument, self.any(0, 1)?);
        }
        Ok(same_type(function, argument))
    }

    fn quantile(&self, finish: fn(f64) -> Finish, wanted: usize) -> Result<Call, QueryError> {
        let rank = if wanted == 1 { 0.5 } else { self.rank()? };
        let mut argument = self.it.as_quantity(self.any(0, wanted)?, self.syntax)?;
        let is_discrete = matches!(finish(rank), Finish::Discrete(_));
        let is_exact_decimal = argument.is_decimal() && is_discrete;
        if argument.is_instant() || is_exact_decimal || argument.is_null() {
            if argument.is_instant() && !is_discrete {
                argument.logical = LogicalType::Timestamp;
            }
            return Ok(Call { finish: finish(rank), ..same_type(VALUE_COUNTS, argument) });
        }
        let argument = decimal::checked_float(self.it, argument, self.syntax)?;
        let Typed { expr, logical, .. } = if argument.is_temporal() { argument } else { self.number(argument, 0)? };
        let keeps_type = !logical.is_physical() || self.name.ends_with("_disc");
        let call = plain(VALUE_COUNTS, vec![expr], if keeps_type { logical } else { LogicalType::F64 });
        Ok(Call { finish: finish(rank), ..call })
    }

    fn rank(&self) -> Result<f64, QueryError> {
        let rank = Some(self.constant(1, 2)?).filter(|rank| (0.0..=1.0).contains(rank));
        rank.ok_or_else(|| self.refuse("a quantile is a number from 0 to 1"))
    }

    /// The value in the row with the extreme order.
    fn carried(&self, extreme: Function, value: Typed, order: Typed) -> Result<Call, QueryError> {
        let arguments = vec![value.clone(), self.it.sort_key(order, true, self.syntax)?];
        let key = self.it.computed(Operation::SortKey, arguments, ValueType::Text, self.syntax)?;
        Ok(Call { finish: Finish::Carried, ..Call::new(extreme, vec![key], value) })
    }

    fn histogram(&self) -> Result<Call, QueryError> {
        let low = self.constant(1, 4)?;
        let high = self.constant(2, 4)?;
        let bins = self.count(3, 4, "bins_max", self.limits.bins_max)?;
        if !(low.is_finite() && high.is_finite() && low < high) {
            return Err(self.refuse("a histogram reaches from a number up to a larger one"));
        }
        Ok(plain(Function::Histogram { low, high, bins }, vec![self.float(0, 4)?], LogicalType::Text))
    }

    fn correlation(&self) -> Result<Call, QueryError> {
        let columns = self.arguments.len();
        if columns < 2 {
            return Err(self.refuse("a correlation is between two columns or more"));
        }
        if columns > self.limits.matrix_columns_max {
            let limit = "matrix_columns_max";
            let limit_value = self.limits.matrix_columns_max;
            return Err(QueryError::Limit { what: "the columns of a correlation", limit, limit_value });
        }
        let arguments = (0..columns).map(|place| self.float(place, columns)).collect::<Result<_, _>>()?;
        Ok(plain(Function::Correlation { is_matrix: true }, arguments, LogicalType::Text))
    }

    fn syntax_of(&self, place: usize, wanted: usize) -> Result<&Syntax, QueryError> {
        if self.arguments.len() != wanted {
            let plural = if wanted == 1 { "" } else { "s" };
            let got = self.arguments.len();
            return Err(self.refuse(&format!("`{}` takes {wanted} argument{plural}, not {got}", self.name)));
        }
        Ok(self.arguments[place])
    }

    fn any(&self, place: usize, wanted: usize) -> Translated {
        self.it.expr(self.syntax_of(place, wanted)?)
    }

    fn condition(&self) -> Translated {
        self.it.condition(self.syntax_of(0, 1)?).map(Typed::from)
    }

    /// The argument of `sum` or `avg`, where true counts as 1.
    fn summand(&self) -> Translated {
        let mut summand = self.it.as_quantity(self.any(0, 1)?, self.syntax)?;
        summand = self.it.as_bool(summand, self.syntax)?;
        if summand.logical == LogicalType::Bool { self.it.as_integer(summand, self.syntax) } else { Ok(summand) }
    }

    /// The argument at `place` as an i64 or an f64.
    fn number(&self, argument: Typed, place: usize) -> Translated {
        let syntax = self.arguments[place];
        match self.it.as_number(argument, syntax)? {
            exact if exact.is_decimal() => self.it.float(exact, syntax).map(Typed::from),
            number if number.is_number() => Ok(number),
            other => {
                Err(self.it.mismatch(format!("`{}` takes numbers, `{syntax}` is {}", self.name, other.logical), syntax))
            }
        }
    }

    fn float(&self, place: usize, wanted: usize) -> Result<Expr, QueryError> {
        self.it.float(self.number(self.any(place, wanted)?, place)?, self.syntax)
    }

    fn constant(&self, place: usize, wanted: usize) -> Result<f64, QueryError> {
        let syntax = self.syntax_of(place, wanted)?;
        let mut number = self.it.expr(syntax)?;
        if number.is_decimal() {
            number = self.it.float(number, syntax)?.into();
        }
        let number = number.expr.constant().filter(|_| number.logical.is_physical()).and_then(float_of);
        number.ok_or_else(|| self.it.mismatch(format!("`{syntax}` is not a constant number"), syntax))
    }

    fn count(&self, place: usize, wanted: usize, limit: &'static str, most: usize) -> Result<usize, QueryError> {
        let number = self.constant(place, wanted)?;
        if number < 1.0 || number.fract() != 0.0 {
            return Err(self.refuse(&format!("`{}` takes a whole number from 1", self.name)));
        }
        if number > most as f64 {
            return Err(QueryError::Limit { what: "the values asked for", limit, limit_value: most });
        }
        Ok(number as usize)
    }
}

fn float_of(value: &Value) -> Option<f64> {
    match value {
        Value::I64(number) => Some(*number as f64),
        Value::F64(number) => Some(*number),
        _ => None,
    }
}

impl Call {
    pub fn new(function: Function, arguments: Vec<Expr>, result: Typed) -> Call {
        Call { function, arguments, finish: Finish::Plain, result }
    }

    /// Whether each of its arguments has a kernel aggregate of its own.
    pub fn is_split(&self) -> bool {
        matches!(self.finish, Finish::WideSum { .. })
    }

    /// `None` beyond 38 digits.
    fn wide_sum(&self, states: &[Cow<'_, State>], scale: u8, factor: i64) -> Option<Value> {
        let own: Vec<&State> = states[..self.arguments.len()].iter().map(|state| &**state).collect();
        let (count, sum) = match own.as_slice() {
            [State::Whole { count, sum }] => (*count, sum.checked_mul(factor.into())?),
            [State::Whole { count, sum: low }, State::Whole { sum: high, .. }] => {
                (*count, high.checked_mul(1 << 64)?.checked_add(*low)?)
            }
            [State::Top(counts)] => {
                (counts.len() as u64, counts.keys().filter_map(unscaled).try_fold(0, i128::checked_add)?)
            }
            _ => return None,
        };
        if count == 0 {
            Some(Value::Missing)
        } else if self.result.logical == LogicalType::F64 {
            Some(Value::F64(sum as f64 / (count as f64 * 10_f64.powi(scale.into()))))
        } else {
            decimal::stored(sum, ValueType::Text)
        }
    }

    /// Its value for one group. `states` begins with its own.
    pub fn value(&self, states: &[Cow<'_, State>]) -> Result<Value, QueryError> {
        let state = &*states[0];
        let kind = self.result.expr.kind();
        let value = match (&self.finish, state) {
            (Finish::Joined(join), State::Top(entries)) => return join.of(entries),
            (&Finish::WideSum { scale, factor }, _) => {
                let place = SourceLocation { part: "aggregates", line: 1, column: 1 };
                let overflow = || QueryError::Mismatch { message: decimal::OVERFLOW.to_owned(), place };
                return self.wide_sum(states, scale, factor).ok_or_else(overflow);
            }
            (Finish::Entry, State::Extreme { best: Value::Text(entry), .. }) => ordered::value_of(entry, kind),
            (&Finish::ScaledAverage(scale), State::Whole { count: count @ 1.., sum }) => {
                Some(Value::F64(*sum as f64 / (*count as f64 * 10_f64.powi(scale.into()))))
            }
            (&Finish::Ranked(logical), _) => Some(written_pairs(state.finish(&self.function), logical)),
            (&Finish::PopulationVariance { is_root }, State::Moments(moments)) => {
                moments.population_variance().map(|it| Value::F64(if is_root { it.sqrt() } else { it }))
            }
            (Finish::Carried, State::Extreme { best: Value::Text(key), .. }) => carried_by(key, kind),
            (Finish::DistinctCount, State::Top(counts)) => Some(Value::I64(counts.len() as i64)),
            (&Finish::DistinctSum { is_average }, State::Top(counts)) => Some(distinct_sum(counts, is_average)),
            // Of equally frequent values the smallest.
            (Finish::Mode, State::Top(counts)) => counts.iter().rev().max_by_key(|it| it.1).map(|it| it.0.clone()),
            (&Finish::Continuous(rank), State::Top(counts)) => interpolated(counts, rank),
            (&Finish::Discrete(rank), State::Top(counts)) => {
                // As `ceil(rank × n)`, but 0.07 × 100 must not round up to 8.
                let total = counts.values().sum::<u64>() as f64;
                let position = (total - (total - rank * total).floor()).max(1.0) as u64 - 1;
                nth(counts, position).map(|value| match kind {
                    ValueType::F64 => float_of(value).map_or(Value::Missing, Value::F64),
                    _ => value.clone(),
                })
            }
            _ => Some(state.finish(&self.function)),
        };
        Ok(match value.unwrap_or(Value::Missing) {
            // An average or a quantile of times is a whole number of microseconds.
            Value::F64(micros) if self.result.is_temporal() => {
                Value::of_pattern(kind, (micros.round() as i64).cast_unsigned())
            }
            value => value,
        })
    }
}

/// A list has no logical type, so its values are written out.
fn written_pairs(mut ranked: Value, logical: LogicalType) -> Value {
    let Value::List(pairs) = &mut ranked else { return ranked };
    for pair in pairs {
        let Value::List(pair) = pair else { continue };
        pair[0] = match logical.json(&pair[0]) {
            serde_json::Value::String(text) => Value::Text(text.into()),
            serde_json::Value::Number(number) => {
                number.as_i64().map(Value::I64).or(number.as_f64().map(Value::F64)).unwrap_or(Value::Missing)
            }
            other => Value::Text(other.to_string().into()),
        };
    }
    ranked
}

/// The value at a position in ascending order, counted from 0.
fn nth(counts: &BTreeMap<Value, u64>, position: u64) -> Option<&Value> {
    let mut seen = 0;
    let is_reached = |(_, count): &(&Value, &u64)| {
        seen += **count;
        seen > position
    };
    counts.iter().find(is_reached).map(|(value, _)| value)
}

fn interpolated(counts: &BTreeMap<Value, u64>, rank: f64) -> Option<Value> {
    let position = counts.values().sum::<u64>().checked_sub(1)? as f64 * rank;
    let low = nth(counts, position as u64)?;
    let high = nth(counts, position.ceil() as u64)?;
    let share = position.fract();
    if let (Value::Timestamp(low), Value::Timestamp(high)) = (low, high) {
        return Some(Value::Timestamp(low.saturating_add((high.abs_diff(*low) as f64 * share).round() as i64)));
    }
    let low = float_of(low)?;
    let high = float_of(high)?;
    Some(Value::F64(if low == high { low } else { low * (1.0 - share) + high * share }))
}

fn distinct_sum(counts: &BTreeMap<Value, u64>, is_average: bool) -> Value {
    let mut state = match counts.keys().next() {
        Some(Value::F64(_)) => State::Float(FloatSum::default()),
        _ => State::Whole { count: 0, sum: 0 },
    };
    for value in counts.keys() {
        match (&mut state, value) {
            (State::Float(sum), Value::F64(number)) => sum.add(*number),
            (State::Whole { count, sum }, Value::I64(number)) => {
                (*count, *sum) = (*count + 1, *sum + i128::from(*number))
            }
            _ => {}
        }
    }
    state.finish(if is_average { &Function::Average } else { &Function::Sum })
}
