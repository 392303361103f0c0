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
use crate::{text::escaped, value::ValueType};
use sqlparser::ast::{BinaryOperator, CastKind, Expr as Syntax, InTarget, UnaryOperator, Value as Literal};

/// What a query does with a column, from the least to the most demanding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Usage {
    /// Groups by it, counts it, shows it, or treats it as text.
    Label,
    /// Tests it as true or false.
    Condition,
    /// Takes its minimum or maximum.
    Order,
    /// Computes with it, or compares it with a number.
    Number,
}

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
    /// Whether the name has another meaning if no row has the column: an alias, or `table.column`.
    pub is_optional: bool,
    /// Whether every use is a `try_cast`, which asks for null in place of what cannot be read.
    pub is_only_tried: bool,
    /// Whether every use plainly needs a number.
    pub is_only_computed: bool,
    /// `table.name`, if the query reads the column only in place of that.
    pub in_place_of: Option<String>,
}

impl Reference {
    /// A column that is only shown.
    pub fn label(name: &str, place: SourceLocation) -> Reference {
        Reference {
            name: name.to_owned(),
            place,
            expected: None,
            usage: Usage::Label,
            is_sort_key: false,
            is_optional: false,
            is_only_tried: false,
            is_only_computed: false,
            in_place_of: None,
        }
    }

    /// Whether the query reads the column, given the columns that no row has.
    pub fn is_needed(&self, is_absent: impl Fn(&str) -> bool) -> bool {
        self.in_place_of.as_deref().is_none_or(is_absent)
    }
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
    let mut collector =
        Collector { statement, part: "", references: Vec::new(), columns_max, reads_aliases: false, is_tried: false };
    let mut walk = |term: &Term, context, sees_aliases| {
        collector.part = term.part;
        collector.walk(&term.syntax, context, false, sees_aliases)
    };
    statement.items.iter().try_for_each(|item| walk(&item.term, ANY, true))?;
    statement.filter.iter().try_for_each(|term| walk(term, CONDITION, false))?;
    statement.groups.iter().try_for_each(|term| walk(term, ANY, false))?;
    statement.having.iter().try_for_each(|term| walk(term, CONDITION, true))?;
    statement.order.iter().try_for_each(|key| walk(&key.term, ANY, true))?;
    // In `GROUP BY ALL` and in the order of a `DISTINCT`, it matters whether a column has the name of an alias.
    collector.reads_aliases = true;
    let items = statement.items.iter().filter(|_| statement.groups_by_all).map(|item| &item.term);
    let keys = statement.order.iter().filter(|key| statement.is_distinct && !key.is_item).map(|key| &key.term);
    for term in items.chain(keys).filter(|term| !term.has_aggregate()) {
        collector.part = term.part;
        collector.walk(&term.syntax, ANY, false, true)?;
    }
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
    /// Whether the name of a visible alias is collected too, as an optional column.
    reads_aliases: bool,
    /// Whether the node that is walked is the operand of a `try_cast`.
    is_tried: bool,
}

impl Collector<'_> {
    fn walk(
        &mut self,
        syntax: &Syntax,
        context: Context,
        is_computed: bool,
        sees_aliases: bool,
    ) -> Result<(), QueryError> {
        let Some(name) = column_name(syntax) else {
            let operands = operands(syntax);
            let sees_aliases = sees_aliases && !is_aggregate(syntax);
            let mut contexts = contexts(syntax, &operands, context).into_iter();
            let computed = computed_operands(syntax, &operands, is_computed);
            let is_tried = match syntax {
                Syntax::Nested(_) => self.is_tried,
                _ => matches!(syntax, Syntax::Cast { kind: CastKind::TryCast | CastKind::SafeCast, .. }),
            };
            for (index, operand) in operands.iter().enumerate() {
                self.is_tried = is_tried;
                self.walk(operand, contexts.next().unwrap_or(ANY), index < computed, sees_aliases)?;
            }
            self.is_tried = false;
            return Ok(());
        };
        let has_alias = sees_aliases && self.statement.aliased(syntax).is_some();
        if has_alias && !self.reads_aliases {
            return Ok(());
        }
        let (expected, usage) = context;
        let fallback = self.statement.fallback(self.part, &name);
        let place = source_location(self.part, name.span.start);
        let label = Reference::label(&name.value, place);
        let reference =
            Reference { expected, usage, is_only_computed: is_computed, is_only_tried: self.is_tried, ..label };
        self.add(Reference { is_optional: has_alias || fallback.is_some(), ..reference.clone() })?;
        // The columns of an alias are those of its item, which are collected there.
        let is_alias = self.statement.earlier_item(self.part, &name).is_some();
        match fallback.filter(|_| !is_alias).and_then(|term| column_name(&term.syntax)) {
            Some(column) => self.add(Reference { name: column.value, in_place_of: Some(name.value), ..reference }),
            None => Ok(()),
        }
    }

    fn add(&mut self, reference: Reference) -> Result<(), QueryError> {
        if let Some(known) = self.references.iter_mut().find(|known| known.name == reference.name) {
            // A timestamp may also be compared with text.
            if reference.expected == Some(ValueType::Timestamp) || known.expected.is_none() {
                known.expected = reference.expected;
            }
            known.usage = known.usage.max(reference.usage);
            known.is_only_tried &= reference.is_only_tried;
            known.is_optional &= reference.is_optional;
            known.is_only_computed &= reference.is_only_computed;
            if known.in_place_of != reference.in_place_of {
                known.in_place_of = None;
            }
        } else if self.references.len() < self.columns_max {
            self.references.push(reference);
        } else {
            let limit = "columns_max";
            let limit_value = self.columns_max;
            return Err(QueryError::Limit { what: "the columns of a query", limit, limit_value });
        }
        Ok(())
    }
}

/// How many of the first operands of `syntax` plainly need a number. The others are converted use by use, which is
/// slower but always right.
fn computed_operands(syntax: &Syntax, operands: &[&Syntax], is_computed: bool) -> usize {
    use BinaryOperator::{Divide, Eq, Gt, GtEq, Lt, LtEq, Minus, Modulo, Multiply, NotEq, Plus};
    const COMPUTING: [&str; 8] = ["sum", "avg", "mean", "stddev", "variance", "median", "abs", "round"];
    let numbers = operands.iter().filter(|operand| literal_context(operand) == Some(NUMBER)).count();
    let are_all_computed = match syntax {
        Syntax::Nested(_) => is_computed,
        Syntax::BinaryOp { op: Plus | Minus | Multiply | Divide | Modulo, .. } => true,
        Syntax::BinaryOp { op: Eq | NotEq | Lt | LtEq | Gt | GtEq, .. }
        | Syntax::Between { .. }
        | Syntax::In { target: InTarget::List(_), .. } => numbers + 1 >= operands.len(),
        _ => return usize::from(call_of(syntax).is_some_and(|(name, _)| COMPUTING.contains(&name.as_str()))),
    };
    if are_all_computed { operands.len() } else { 0 }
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
        | Syntax::In { target: InTarget::List(_), .. }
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
