//! Translates the parser's syntax tree to a typed expression, inserting casts where types differ.
//!
//! ```text
//!   i64 ∘ f64 → f64 ∘ f64          timestamp ∘ 'text' → timestamp ∘ timestamp       a / b → f64 / f64
//!   text ∘ 'text' → one test per dictionary entry     what no kernel implements → a computed column
//! ```
//!
//! **Invariant.** Unsupported syntax is rejected with an error that names it and its location.

use super::{
    Arithmetic, Comparison, Expr, QueryError, SourceLocation, StringPredicate,
    computed::{Computed, ComputedColumns, Operation, cast},
    functions,
    parse::source_location,
    references::unknown_column,
    syntax::{call_of, column_name, digits_of, string_of},
};
use crate::{
    schema::Schema,
    timestamp,
    value::{Value, ValueType},
};
use sqlparser::{
    ast::{BinaryOperator, DataType, Expr as Syntax, Ident, Spanned as _, UnaryOperator, Value as Literal},
    tokenizer::Location,
};
use std::cell::{Cell, RefCell};

/// Limit on translation steps. `between`, `in` and aliases duplicate an operand and can nest, so the work can grow
/// exponentially.
const STEPS_MAX: usize = 200_000;

/// What the translations of one query share.
pub struct Scope {
    columns: RefCell<ComputedColumns>,
    steps: Cell<usize>,
}

impl Scope {
    /// Computed columns are numbered from `first`.
    pub fn new(first: usize) -> Scope {
        Scope { columns: RefCell::new(ComputedColumns { first, list: Vec::new() }), steps: Cell::new(0) }
    }

    pub fn has_columns(&self) -> bool {
        !self.columns.borrow().list.is_empty()
    }

    pub fn into_columns(self) -> ComputedColumns {
        self.columns.into_inner()
    }

    pub fn spend(&self, steps: usize) -> Result<(), QueryError> {
        self.steps.set(self.steps.get() + steps);
        match self.steps.get() <= STEPS_MAX {
            true => Ok(()),
            false => {
                Err(QueryError::Limit { what: "the terms of a query", limit: "steps_max", limit_value: STEPS_MAX })
            }
        }
    }
}

/// A hook that may translate a node first; `None` leaves it to the translator.
pub type Resolve<'a> = &'a dyn Fn(&Translator<'_>, &Syntax) -> Result<Option<Expr>, QueryError>;

/// Translates one part of a query.
pub struct Translator<'a> {
    pub schema: &'a Schema,
    pub part: &'static str,
    pub scope: &'a Scope,
    pub resolve: Option<Resolve<'a>>,
}

impl Translator<'_> {
    pub fn place(&self, location: Location) -> SourceLocation {
        source_location(self.part, location)
    }

    pub fn mismatch(&self, message: String, syntax: &Syntax) -> QueryError {
        QueryError::Mismatch { message, place: self.place(syntax.span().start) }
    }

    pub fn expr(&self, syntax: &Syntax) -> Result<Expr, QueryError> {
        self.scope.spend(1)?;
        if let Some(resolved) = self.resolve.map(|resolve| resolve(self, syntax)).transpose()?.flatten() {
            return Ok(resolved);
        }
        // Chains of operators recurse deeply, so the other nodes are kept out of this stack frame.
        match syntax {
            Syntax::BinaryOp { left, op, right } => self.binary(op, left, right, syntax),
            _ => self.node(syntax),
        }
    }

    #[inline(never)]
    fn node(&self, syntax: &Syntax) -> Result<Expr, QueryError> {
        match syntax {
            Syntax::Nested(inner) => self.expr(inner),
            Syntax::Value(value) => self.literal(&value.value, syntax),
            Syntax::TypedString(typed) => match &typed.value.value {
                Literal::SingleQuotedString(text) if typed.data_type == DataType::Date => {
                    functions::builtin(self, "date", vec![self.timestamp_literal(text, syntax)?], syntax)
                }
                Literal::SingleQuotedString(text) => self.timestamp_literal(text, syntax),
                _ => Err(self.unknown(syntax)),
            },
            Syntax::UnaryOp { op, expr } => self.unary(*op, expr, syntax),
            Syntax::IsNull(inner) => Ok(Expr::IsMissing(Box::new(self.expr(inner)?))),
            Syntax::IsNotNull(inner) => Ok(not(Expr::IsMissing(Box::new(self.expr(inner)?)))),
            Syntax::Between { expr, negated, low, high } => {
                let above = self.compare(Comparison::GreaterOrEqual, expr, low, syntax)?;
                let below = self.compare(Comparison::LessOrEqual, expr, high, syntax)?;
                Ok(negated_if(*negated, Expr::And(Box::new(above), Box::new(below))))
            }
            Syntax::InList { expr, list, negated } => Ok(negated_if(*negated, self.in_list(expr, list, syntax)?)),
            Syntax::Like { negated, any: false, expr, pattern, escape_char: None } => {
                Ok(negated_if(*negated, self.like(expr, pattern, false)?))
            }
            Syntax::ILike { negated, any: false, expr, pattern, escape_char: None } => {
                Ok(negated_if(*negated, self.like(expr, pattern, true)?))
            }
            Syntax::IsTrue(inner) => self.is(inner, true, syntax),
            Syntax::IsFalse(inner) => self.is(inner, false, syntax),
            Syntax::IsNotTrue(inner) => self.is(inner, true, syntax).map(not),
            Syntax::IsNotFalse(inner) => self.is(inner, false, syntax).map(not),
            Syntax::IsDistinctFrom(left, right) => self.is_same(left, right, syntax).map(not),
            Syntax::IsNotDistinctFrom(left, right) => self.is_same(left, right, syntax),
            Syntax::Cast { expr, data_type, kind, format: None } => {
                functions::cast(self, (expr, data_type, kind), syntax)
            }
            Syntax::Case { operand, conditions, else_result, .. } => {
                functions::case(self, (operand.as_deref(), conditions, else_result.as_deref()), syntax)
            }
            _ => match (column_name(syntax), call_of(syntax)) {
                (Some(name), _) => self.column(&name),
                (_, Some((name, arguments))) => functions::call(self, &name, &arguments, syntax),
                _ => Err(self.unknown(syntax)),
            },
        }
    }

    /// An expression that must be true or false.
    pub fn condition(&self, syntax: &Syntax) -> Result<Expr, QueryError> {
        let expr = self.expr(syntax)?;
        self.must_be_bool(&expr, syntax).map(|()| expr)
    }

    pub fn filter(&self, syntax: &Syntax) -> Result<Expr, QueryError> {
        match self.expr(syntax)? {
            filter if filter.kind() == ValueType::Bool => Ok(filter),
            other => Err(self.mismatch(format!("a filter is true or false, this is {}", other.kind()), syntax)),
        }
    }

    /// Adds a computed column and returns its index.
    pub fn push_column(&self, operation: Operation, arguments: Vec<Expr>, kind: ValueType, syntax: &Syntax) -> usize {
        let mut columns = self.scope.columns.borrow_mut();
        columns.list.push(Computed { operation, arguments, kind, place: self.place(syntax.span().start) });
        columns.first + columns.list.len() - 1
    }

    /// A computed column, or its value if that is a constant.
    pub fn computed(
        &self,
        operation: Operation,
        arguments: Vec<Expr>,
        kind: ValueType,
        syntax: &Syntax,
    ) -> Result<Expr, QueryError> {
        // Each takes a bitmap in every chunk, and is far slower than a kernel operator.
        self.scope.spend(50)?;
        let mut columns = Vec::new();
        arguments.iter().for_each(|argument| argument.collect_columns(&mut columns));
        let index = self.push_column(operation, arguments, kind, syntax);
        let mut computed = self.scope.columns.borrow_mut();
        // A null constant has no type, and an error counts only in a row that needs the value.
        match columns.is_empty().then(|| computed.value(index, &|_| Ok(Value::Missing))) {
            Some(Ok(value)) if !value.is_missing() => {
                computed.list.pop();
                Ok(Expr::Constant(value))
            }
            _ => Ok(Expr::Column { index, kind }),
        }
    }

    /// True as 1, false as 0.
    pub fn as_integer(&self, flag: Expr, syntax: &Syntax) -> Result<Expr, QueryError> {
        self.computed(Operation::Cast { is_try: false }, vec![flag], ValueType::I64, syntax)
    }

    /// `inner is true` or `inner is false`, which are never null.
    fn is(&self, inner: &Syntax, wanted: bool, syntax: &Syntax) -> Result<Expr, QueryError> {
        let arguments = vec![negated_if(!wanted, self.condition(inner)?), Expr::Constant(Value::Bool(false))];
        self.computed(Operation::Coalesce, arguments, ValueType::Bool, syntax)
    }

    /// Equality in which null equals null.
    fn is_same(&self, left: &Syntax, right: &Syntax, syntax: &Syntax) -> Result<Expr, QueryError> {
        let [one, other] = [self.expr(left)?, self.expr(right)?].map(|side| Box::new(Expr::IsMissing(Box::new(side))));
        let arguments = vec![self.compare(Comparison::Equal, left, right, syntax)?, Expr::And(one, other)];
        self.computed(Operation::Coalesce, arguments, ValueType::Bool, syntax)
    }

    pub fn unknown(&self, syntax: &Syntax) -> QueryError {
        self.mismatch(format!("`{syntax}` is not supported here"), syntax)
    }

    fn column(&self, name: &Ident) -> Result<Expr, QueryError> {
        if let Some(index) = self.schema.find(&name.value) {
            return Ok(Expr::Column { index, kind: self.schema.fields()[index].kind });
        }
        let names: Vec<&str> = self.schema.fields().iter().map(|field| field.name.as_str()).collect();
        Err(unknown_column(&name.value, &names, &self.place(name.span.start)))
    }

    fn literal(&self, literal: &Literal, syntax: &Syntax) -> Result<Expr, QueryError> {
        let value = match literal {
            Literal::Number(text, _) => {
                number(text).ok_or_else(|| self.mismatch(format!("`{text}` does not fit in 64 bits"), syntax))?
            }
            Literal::SingleQuotedString(text) => Value::Text(text.as_str().into()),
            Literal::Boolean(flag) => Value::Bool(*flag),
            Literal::Null => Value::Missing,
            _ => return Err(self.unknown(syntax)),
        };
        Ok(Expr::Constant(value))
    }

    pub fn timestamp_literal(&self, text: &str, syntax: &Syntax) -> Result<Expr, QueryError> {
        let micros = timestamp::parse(text)
            .ok_or_else(|| self.mismatch(format!("`{text}` is not a timestamp like 2013-07-04T10:00:00Z"), syntax))?;
        Ok(Expr::Constant(Value::Timestamp(micros)))
    }

    fn unary(&self, operator: UnaryOperator, inner: &Syntax, syntax: &Syntax) -> Result<Expr, QueryError> {
        // The smallest i64 has no positive counterpart, so the sign is read together with the digits.
        if let (UnaryOperator::Minus, Some(text)) = (operator, digits_of(inner)) {
            let negative = number(&format!("-{text}"));
            let out_of_range = || self.mismatch(format!("`-{text}` does not fit in 64 bits"), syntax);
            return negative.map(Expr::Constant).ok_or_else(out_of_range);
        }
        let operand = self.expr(inner)?;
        match operator {
            UnaryOperator::Not => {
                self.must_be_bool(&operand, inner)?;
                Ok(not(operand))
            }
            UnaryOperator::Plus if is_number(operand.kind()) => Ok(operand),
            UnaryOperator::Minus if is_number(operand.kind()) => {
                let zero = if operand.kind() == ValueType::F64 { Value::F64(0.0) } else { Value::I64(0) };
                let place = self.place(syntax.span().start);
                let left = Box::new(Expr::Constant(zero));
                let right = Box::new(operand);
                Ok(Expr::Arithmetic { operator: Arithmetic::Subtract, left, right, place })
            }
            _ => Err(self.unknown(syntax)),
        }
    }

    fn must_be_bool(&self, expr: &Expr, syntax: &Syntax) -> Result<(), QueryError> {
        if expr.kind() == ValueType::Bool || is_null(expr) {
            return Ok(());
        }
        Err(self.mismatch(format!("`{syntax}` is {}, where true or false is needed", expr.kind()), syntax))
    }

    fn binary(
        &self,
        operator: &BinaryOperator,
        left: &Syntax,
        right: &Syntax,
        syntax: &Syntax,
    ) -> Result<Expr, QueryError> {
        let comparison = match operator {
            BinaryOperator::Eq => Some(Comparison::Equal),
            BinaryOperator::NotEq => Some(Comparison::NotEqual),
            BinaryOperator::Lt => Some(Comparison::Less),
            BinaryOperator::LtEq => Some(Comparison::LessOrEqual),
            BinaryOperator::Gt => Some(Comparison::Greater),
            BinaryOperator::GtEq => Some(Comparison::GreaterOrEqual),
            _ => None,
        };
        if let Some(comparison) = comparison {
            return self.compare(comparison, left, right, syntax);
        }
        let arithmetic = match operator {
            BinaryOperator::Plus => Arithmetic::Add,
            BinaryOperator::Minus => Arithmetic::Subtract,
            BinaryOperator::Multiply => Arithmetic::Multiply,
            BinaryOperator::Divide => Arithmetic::Divide,
            BinaryOperator::DuckIntegerDivide => Arithmetic::DivideWhole,
            BinaryOperator::Modulo => Arithmetic::Remainder,
            BinaryOperator::BitwiseXor | BinaryOperator::PGExp => {
                return Err(self.mismatch("there is no operator `^`: write pow(x, y)".to_owned(), syntax));
            }
            BinaryOperator::StringConcat => {
                let texts = vec![self.expr(left)?, self.expr(right)?];
                return self.computed(Operation::Concat { skips_nulls: false }, texts, ValueType::Text, syntax);
            }
            BinaryOperator::And | BinaryOperator::Or => {
                let one = Box::new(self.condition(left)?);
                let other = Box::new(self.condition(right)?);
                let is_and = *operator == BinaryOperator::And;
                return Ok(if is_and { Expr::And(one, other) } else { Expr::Or(one, other) });
            }
            _ => return Err(self.mismatch(format!("the operator `{operator}` is not supported here"), syntax)),
        };
        if matches!(arithmetic, Arithmetic::Add | Arithmetic::Subtract)
            && let Some(moved) = functions::date_arithmetic(self, arithmetic == Arithmetic::Add, (left, right), syntax)?
        {
            return Ok(moved);
        }
        self.arithmetic(arithmetic, left, right, syntax)
    }

    pub fn arithmetic(
        &self,
        operator: Arithmetic,
        left: &Syntax,
        right: &Syntax,
        syntax: &Syntax,
    ) -> Result<Expr, QueryError> {
        let mut one = self.expr(left)?;
        let mut other = self.expr(right)?;
        if (one.kind(), other.kind(), operator) == (ValueType::Timestamp, ValueType::Timestamp, Arithmetic::Subtract) {
            one = Expr::Micros(Box::new(one));
            other = Expr::Micros(Box::new(other));
        }
        if (one.kind(), other.kind()) == (ValueType::Timestamp, ValueType::I64) {
            let message = format!("`{left}` is timestamp, not a number: write `interval {right} day` to move it");
            return Err(self.mismatch(message, left));
        }
        for (operand, syntax) in [(&one, left), (&other, right)] {
            if !is_number(operand.kind()) {
                return Err(self.mismatch(format!("`{syntax}` is {}, not a number", operand.kind()), syntax));
            }
        }
        if operator == Arithmetic::Divide || one.kind() != other.kind() {
            one = as_float(one);
            other = as_float(other);
        }
        let place = self.place(syntax.span().start);
        Ok(Expr::Arithmetic { operator, left: Box::new(one), right: Box::new(other), place })
    }

    pub fn compare<'s>(
        &self,
        mut operator: Comparison,
        mut left: &'s Syntax,
        mut right: &'s Syntax,
        syntax: &Syntax,
    ) -> Result<Expr, QueryError> {
        let mut one = self.expr(left)?;
        let mut other = self.expr(right)?;
        if one.constant().is_some() && (other.constant().is_none() || one.kind() == ValueType::Text) {
            operator = operator.mirrored();
            std::mem::swap(&mut one, &mut other);
            std::mem::swap(&mut left, &mut right);
        }
        if is_null(&one) || is_null(&other) {
            return Ok(Expr::And(Box::new(Expr::Constant(Value::Missing)), Box::new(Expr::Constant(Value::Missing))));
        }
        if let (Some(text @ Value::Text(digits)), ValueType::I64 | ValueType::F64 | ValueType::Bool) =
            (other.constant(), one.kind())
        {
            let value = if one.kind() == ValueType::Bool { cast(text, ValueType::Bool) } else { number(digits.trim()) };
            other = value.map_or(other, Expr::Constant);
        }
        match (one.kind(), other.kind()) {
            (ValueType::Text, ValueType::Text) => return self.compare_texts(operator, &one, &other, syntax),
            (ValueType::Timestamp, ValueType::Text) => {
                if let Some(Value::Text(text)) = other.constant() {
                    other = self.timestamp_literal(text, right)?;
                }
            }
            (ValueType::Bool, ValueType::Bool) => match (operator, other.constant()) {
                (Comparison::Equal, Some(Value::Bool(flag))) => return Ok(negated_if(!flag, one)),
                (Comparison::NotEqual, Some(Value::Bool(flag))) => return Ok(negated_if(*flag, one)),
                _ => (one, other) = (self.as_integer(one, left)?, self.as_integer(other, right)?),
            },
            (left, right) if left != right && is_number(left) && is_number(right) => {
                one = as_float(one);
                other = as_float(other);
            }
            _ => {}
        }
        if one.kind() != other.kind() {
            let message = format!("`{left}` is {} and `{right}` is {}: they do not compare", one.kind(), other.kind());
            return Err(self.mismatch(message, syntax));
        }
        Ok(Expr::Compare { operator, left: Box::new(one), right: Box::new(other) })
    }

    fn compare_texts(
        &self,
        operator: Comparison,
        left: &Expr,
        right: &Expr,
        syntax: &Syntax,
    ) -> Result<Expr, QueryError> {
        match (left, right) {
            (Expr::Column { index, .. }, Expr::Constant(Value::Text(text))) => {
                Ok(Expr::Text { column: *index, test: StringPredicate::Compare(operator, text.to_string()) })
            }
            (Expr::Column { index: left, .. }, Expr::Column { index: right, .. }) => {
                Ok(Expr::TextCompare { operator, left: *left, right: *right })
            }
            (Expr::Constant(left), Expr::Constant(right)) => {
                Ok(Expr::Constant(Value::Bool(operator.holds(left.cmp(right)))))
            }
            _ => Err(self.unknown(syntax)),
        }
    }

    fn in_list(&self, expr: &Syntax, list: &[Syntax], syntax: &Syntax) -> Result<Expr, QueryError> {
        let texts: Option<Vec<String>> = list.iter().map(|item| string_of(item).map(str::to_owned)).collect();
        if let (Some(texts), Expr::Column { index, kind: ValueType::Text }) = (texts, self.expr(expr)?) {
            return Ok(Expr::Text { column: index, test: StringPredicate::In(texts) });
        }
        let mut tests = Vec::new();
        for item in list {
            tests.push(self.compare(Comparison::Equal, expr, item, syntax)?);
        }
        let either = |one, other| Expr::Or(Box::new(one), Box::new(other));
        balanced(tests, &either).ok_or_else(|| self.mismatch("an empty list".to_owned(), syntax))
    }

    fn like(&self, expr: &Syntax, pattern: &Syntax, ignores_case: bool) -> Result<Expr, QueryError> {
        match (self.expr(expr)?, self.expr(pattern)?) {
            (Expr::Column { index, kind: ValueType::Text }, Expr::Constant(Value::Text(pattern))) => Ok(Expr::Text {
                column: index,
                test: StringPredicate::Like { pattern: pattern.to_string(), ignores_case },
            }),
            (other, Expr::Constant(Value::Text(_))) => {
                Err(self.mismatch(format!("`like` takes a text column, `{expr}` is {}", other.kind()), expr))
            }
            _ => Err(self.mismatch(format!("`like` takes a constant pattern, not `{pattern}`"), pattern)),
        }
    }
}

/// Joins tests in a tree of logarithmic depth, so that a long list is not a deep expression.
fn balanced(mut tests: Vec<Expr>, join: &dyn Fn(Expr, Expr) -> Expr) -> Option<Expr> {
    if tests.len() > 1 {
        let right = tests.split_off(tests.len() / 2);
        return Some(join(balanced(tests, join)?, balanced(right, join)?));
    }
    tests.pop()
}

/// Whether it is the constant null, which fits any type.
pub fn is_null(expr: &Expr) -> bool {
    expr.constant().is_some_and(Value::is_missing)
}

pub fn is_number(kind: ValueType) -> bool {
    matches!(kind, ValueType::I64 | ValueType::F64)
}

pub fn as_float(expr: Expr) -> Expr {
    match expr {
        Expr::Constant(Value::I64(number)) => Expr::Constant(Value::F64(number as f64)),
        expr if expr.kind() == ValueType::F64 => expr,
        expr => Expr::ToFloat(Box::new(expr)),
    }
}

fn not(expr: Expr) -> Expr {
    Expr::Not(Box::new(expr))
}

fn negated_if(is_negated: bool, expr: Expr) -> Expr {
    if is_negated { not(expr) } else { expr }
}

fn number(text: &str) -> Option<Value> {
    if text.contains(['.', 'e', 'E']) {
        return text.parse().ok().map(|number: f64| Value::F64(Value::canonical(number)));
    }
    text.parse().ok().map(Value::I64)
}

/// The known name with the smallest edit distance to `name`, if it is close enough to suggest.
pub fn nearest<'a>(name: &str, known: &[&'a str]) -> Option<&'a str> {
    let lowercase = |text: &str| text.to_ascii_lowercase().into_bytes();
    let distance = |other: &str| strsim::generic_levenshtein(&lowercase(name), &lowercase(other));
    let best = known
        .iter()
        .filter(|other| other.len().abs_diff(name.len()) <= 2)
        .map(|other| (distance(other), *other))
        .min()?;
    (best.0 <= 2.min(name.len() / 2)).then_some(best.1)
}
