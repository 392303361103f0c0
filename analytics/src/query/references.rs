//! References: the columns that a statement names and what it does with them, found before any type is known.

use super::{
    QueryError, SourceLocation, Statement,
    aggregates::is_aggregate,
    builtins,
    parse::source_location,
    statement::Term,
    syntax::{call_of, column_name, digits_of, operands, string_of},
    translate::nearest,
};
use crate::{keyspace::Usage, text::escaped, value::ValueType};
use sqlparser::ast::{BinaryOperator, Expr as Syntax, UnaryOperator, Value as Literal};

/// A column that a statement names.
#[derive(Clone, Debug)]
pub struct Reference {
    pub name: String,
    /// Its first occurrence.
    pub place: SourceLocation,
    /// The type that its use implies, if that is not a number.
    pub expected: Option<ValueType>,
    /// The most demanding of its uses.
    pub usage: Usage,
    /// Whether the result is sorted by it.
    pub is_sort_key: bool,
}

/// What an expression's context implies about it.
type Context = (Option<ValueType>, Usage);

const ANY: Context = (None, Usage::Label);
const NUMBER: Context = (None, Usage::Number);
const ORDER: Context = (None, Usage::Order);
const CONDITION: Context = (Some(ValueType::Bool), Usage::Condition);
const TEXT: Context = (Some(ValueType::Text), Usage::Label);
const TIME: Context = (Some(ValueType::Timestamp), Usage::Label);

/// The distinct columns of a statement, in the order of their first occurrence.
pub fn collect(statement: &Statement, columns_max: usize) -> Result<Vec<Reference>, QueryError> {
    let mut collector = Collector { statement, part: "", references: Vec::new(), columns_max };
    let mut walk = |term: &Term, context, sees_aliases| {
        collector.part = term.part;
        collector.walk(&term.syntax, context, sees_aliases)
    };
    statement.items.iter().try_for_each(|item| walk(&item.term, ANY, !statement.selects_rows))?;
    statement.filter.iter().try_for_each(|term| walk(term, CONDITION, false))?;
    statement.groups.iter().try_for_each(|term| walk(term, ANY, false))?;
    statement.having.iter().try_for_each(|term| walk(term, CONDITION, true))?;
    statement.order.iter().try_for_each(|key| walk(&key.term, ANY, !key.is_item || !statement.selects_rows))?;
    for name in statement.order.iter().filter_map(|key| column_name(&key.term.syntax)) {
        collector.references.iter_mut().for_each(|reference| reference.is_sort_key |= reference.name == name.value);
    }
    Ok(collector.references)
}

/// The error for a column that is not among `known`, with the nearest name if one is close.
pub fn unknown_column(name: &str, known: &[&str], place: &SourceLocation) -> QueryError {
    let hint = match nearest(name, known) {
        Some(nearest) => format!("; did you mean `{nearest}`?"),
        None => format!("; there are {}", known[..known.len().min(30)].join(", ")),
    };
    QueryError::UnknownColumn { name: name.to_owned(), hint: escaped(&hint, 2_000), place: place.clone() }
}

struct Collector<'a> {
    statement: &'a Statement,
    part: &'static str,
    references: Vec<Reference>,
    columns_max: usize,
}

impl Collector<'_> {
    fn walk(&mut self, syntax: &Syntax, context: Context, sees_aliases: bool) -> Result<(), QueryError> {
        let Some(name) = column_name(syntax) else {
            let operands = operands(syntax);
            let sees_aliases = sees_aliases && !is_aggregate(syntax);
            let contexts = contexts(syntax, &operands, context);
            return operands.iter().zip(contexts).try_for_each(|(it, context)| self.walk(it, context, sees_aliases));
        };
        if sees_aliases && self.statement.aliased(syntax).is_some() {
            return Ok(());
        }
        let (expected, usage) = context;
        if let Some(known) = self.references.iter_mut().find(|known| known.name == name.value) {
            // A timestamp may also be compared with text.
            known.expected =
                if expected == Some(ValueType::Timestamp) { expected } else { known.expected.or(expected) };
            known.usage = known.usage.max(usage);
        } else if self.references.len() < self.columns_max {
            let place = source_location(self.part, name.span.start);
            self.references.push(Reference { name: name.value, place, expected, usage, is_sort_key: false });
        } else {
            let limit = "columns_max";
            let limit_value = self.columns_max;
            return Err(QueryError::Limit { what: "the columns of a query", limit, limit_value });
        }
        Ok(())
    }
}

/// The context of each operand of `syntax`, whose own context is `outer`.
fn contexts(syntax: &Syntax, operands: &[&Syntax], outer: Context) -> Vec<Context> {
    use BinaryOperator::{And, Eq, Gt, GtEq, Lt, LtEq, NotEq, Or, StringConcat};
    let like_literals = |among: &[&Syntax], default| among.iter().find_map(|it| literal_context(it)).unwrap_or(default);
    let context = match syntax {
        Syntax::Nested(_) => outer,
        Syntax::UnaryOp { op: UnaryOperator::Not, .. } | Syntax::BinaryOp { op: And | Or, .. } => CONDITION,
        Syntax::IsTrue(_) | Syntax::IsNotTrue(_) | Syntax::IsFalse(_) | Syntax::IsNotFalse(_) => CONDITION,
        Syntax::Like { .. } | Syntax::ILike { .. } => TEXT,
        Syntax::BinaryOp { op: StringConcat, .. } => ANY,
        Syntax::BinaryOp { op: Eq | NotEq | Lt | LtEq | Gt | GtEq, .. }
        | Syntax::Between { .. }
        | Syntax::InList { .. }
        | Syntax::IsDistinctFrom(..)
        | Syntax::IsNotDistinctFrom(..) => {
            let are_columns = operands.iter().all(|operand| column_name(operand).is_some());
            like_literals(operands, if are_columns { NUMBER } else { ORDER })
        }
        Syntax::BinaryOp { .. } if operands.iter().any(|it| matches!(it, Syntax::Interval(_))) => TIME,
        Syntax::BinaryOp { .. } | Syntax::UnaryOp { .. } | Syntax::Interval(_) => NUMBER,
        Syntax::Case { operand, conditions, else_result, .. } => {
            let tests: Vec<&Syntax> = conditions.iter().map(|arm| &arm.condition).collect();
            let results: Vec<&Syntax> =
                conditions.iter().map(|arm| &arm.result).chain(else_result.as_deref()).collect();
            let test = if operand.is_some() { like_literals(&tests, ANY) } else { CONDITION };
            let result = like_literals(&results, outer);
            let arms = conditions.iter().flat_map(|_| [test, result]);
            return operand.iter().map(|_| test).chain(arms).chain([result]).collect();
        }
        _ => match call_of(syntax) {
            Some((name, arguments)) => {
                return call_contexts(syntax, &name, &arguments, like_literals(&arguments, outer));
            }
            None => ANY,
        },
    };
    vec![context; operands.len()]
}

/// `alike` is the context of arguments that are alternatives for the result.
fn call_contexts(syntax: &Syntax, name: &str, arguments: &[&Syntax], alike: Context) -> Vec<Context> {
    let signature = builtins::named(name).find(|builtin| builtin.parameters.len() == arguments.len());
    let context = |index: usize| match (name, index) {
        ("if", 0) | ("count_if" | "countif" | "bool_and" | "bool_or", _) => CONDITION,
        ("if" | "coalesce" | "ifnull" | "nullif", _) => alike,
        ("greatest" | "least", _) => (alike.0, alike.1.max(Usage::Order)),
        ("min" | "max", _) | ("arg_max" | "arg_min" | "argmax" | "argmin" | "max_by" | "min_by", 1) => ORDER,
        ("arg_max" | "arg_min" | "argmax" | "argmin" | "max_by" | "min_by" | "any_value" | "concat", _) => ANY,
        ("count" | "count_distinct" | "approx_count_distinct" | "mode" | "top_k", _) => ANY,
        ("year" | "month" | "day" | "hour" | "date_part" | "datepart", _) => TIME,
        _ => match signature.and_then(|builtin| builtin.parameters.get(index)) {
            Some(ValueType::Text) => TEXT,
            Some(ValueType::Timestamp) => TIME,
            _ => NUMBER,
        },
    };
    let ordered = if let Syntax::Function(call) = syntax { call.within_group.len() } else { 0 };
    (0..arguments.len() + ordered).map(context).chain([CONDITION]).collect()
}

fn literal_context(syntax: &Syntax) -> Option<Context> {
    match syntax {
        Syntax::TypedString(_) => Some(TIME),
        Syntax::Value(value) if matches!(value.value, Literal::Boolean(_)) => Some(CONDITION),
        Syntax::UnaryOp { op: UnaryOperator::Minus, .. } => Some(NUMBER),
        _ => string_of(syntax).map(|_| TEXT).or(digits_of(syntax).map(|_| NUMBER)),
    }
}
