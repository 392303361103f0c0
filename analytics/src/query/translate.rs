//! Translates the parser's syntax tree to a typed expression, inserting casts where types differ.
//!
//! ```text
//!   i64 ∘ f64 → f64 ∘ f64          timestamp ∘ 'text' → timestamp ∘ timestamp       a / b → f64 / f64
//!   text ∘ 'text' → one test per dictionary entry     what no kernel implements → a computed column
//! ```
//!
//! **Invariant.** Unsupported syntax is rejected with an error that names it and its location.

use super::{
    Arithmetic, Comparison, Expr, QueryError, SourceLocation, Statement, casts,
    compare::{self, compare, unknown_truth},
    computed::{Computed, ComputedColumns, Operation},
    decimal::{self, Multiple},
    documents, functions,
    parse::source_location,
    patterns,
    references::unknown_column,
    syntax::{call_of, column_name, comparison_of, digits_of},
    temporal,
    typed::{Translated, Typed},
};
use crate::{
    logical::{LogicalType, Readings},
    schema::Schema,
    text::escaped,
    timestamp,
    value::{Value, ValueType},
};
use regex::Regex;
use sqlparser::{
    ast::{
        BinaryOperator, Expr as Syntax, Ident, InTarget, Spanned as _, TypedString, UnaryOperator, Value as Literal,
    },
    tokenizer::Location,
};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    panic::RefUnwindSafe,
};

/// Limit on translation steps. `between`, `in` and aliases duplicate an operand and can nest, so the work can grow
/// exponentially.
const STEPS_MAX: usize = 200_000;

/// Bytes of the constant texts that a translation makes. Each use of an alias makes its texts again.
const CONSTANT_BYTES_MAX: usize = 64 << 20;

/// What all translations of one statement share.
pub struct Context<'a> {
    pub statement: &'a Statement,
    /// For each column of the schema; may be empty.
    pub readings: &'a [Readings],
    pub conversions: RefCell<BTreeSet<(usize, LogicalType)>>,
    pub patterns: RefCell<Vec<Regex>>,
    /// Whether a value from within a document was read as a double so far.
    pub has_double_element: Cell<bool>,
    /// Whether a decimal column or a cast to decimal was translated so far.
    pub has_decimal_type: Cell<bool>,
}

impl<'a> Context<'a> {
    pub fn new(statement: &'a Statement, readings: &'a [Readings]) -> Context<'a> {
        Context {
            statement,
            readings,
            conversions: RefCell::default(),
            patterns: RefCell::default(),
            has_double_element: Cell::new(false),
            has_decimal_type: Cell::new(false),
        }
    }
}

/// The computed columns over rows, or those over groups.
pub struct Scope {
    columns: RefCell<ComputedColumns>,
    /// By the index of their column.
    multiples: RefCell<BTreeMap<usize, Multiple>>,
    steps: Cell<usize>,
    constant_bytes: Cell<usize>,
}

impl Scope {
    /// Computed columns are numbered from `first`.
    pub fn new(first: usize) -> Scope {
        let columns = RefCell::new(ComputedColumns { first, list: Vec::new() });
        Scope { columns, multiples: RefCell::default(), steps: Cell::new(0), constant_bytes: Cell::new(0) }
    }

    pub fn note_multiple(&self, column: &Expr, multiple: Multiple) {
        if let Expr::Column { index, .. } = column {
            self.multiples.borrow_mut().insert(*index, multiple);
        }
    }

    pub fn multiple(&self, column: &Expr) -> Option<Multiple> {
        let Expr::Column { index, .. } = column else { return None };
        self.multiples.borrow().get(index).cloned()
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

    /// Counts a constant that was just made.
    fn spend_constant(&self, value: &Value) -> Result<(), QueryError> {
        if let Value::Text(text) = value {
            self.constant_bytes.set(self.constant_bytes.get() + text.len());
        }
        if self.constant_bytes.get() > CONSTANT_BYTES_MAX {
            let what = "the bytes of the constants of a query";
            return Err(QueryError::Limit { what, limit: "constant_bytes_max", limit_value: CONSTANT_BYTES_MAX });
        }
        Ok(())
    }
}

/// A hook that may translate a node first; `None` leaves it to the translator.
pub type Resolve<'a> = &'a dyn Fn(&Translator<'_>, &Syntax) -> Result<Option<Typed>, QueryError>;

/// Translates one part of a query.
pub struct Translator<'a> {
    pub context: &'a Context<'a>,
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

    pub fn unknown(&self, syntax: &Syntax) -> QueryError {
        self.mismatch(format!("`{syntax}` is not supported here"), syntax)
    }

    /// Whether it reads no computed column, group or aggregate.
    pub fn is_of_schema(&self, expr: &Expr) -> bool {
        let mut columns = Vec::new();
        expr.collect_columns(&mut columns);
        let first = self.scope.columns.borrow().first;
        first == self.schema.len() && columns.iter().all(|column| *column < first)
    }

    /// The name of the column whose values the operand has, if there is one.
    pub fn column_name(&self, operand: &Typed) -> Option<&str> {
        Some(self.schema.fields().get(operand.source?)?.name.as_str())
    }

    pub fn expr(&self, syntax: &Syntax) -> Translated {
        self.scope.spend(1)?;
        if let Some(resolved) = self.resolve.and_then(|resolve| resolve(self, syntax).transpose()) {
            return resolved;
        }
        // Chains of operators recurse deeply, so the other nodes are kept out of this stack frame.
        match syntax {
            Syntax::BinaryOp { left, op, right } => self.binary(op, left, right, syntax),
            _ => self.node(syntax),
        }
    }

    #[inline(never)]
    fn node(&self, syntax: &Syntax) -> Translated {
        match syntax {
            Syntax::Nested(inner) => self.expr(inner),
            Syntax::Value(value) => {
                let literal = self.literal(&value.value, syntax)?;
                if let Some(constant) = literal.expr.constant() {
                    self.scope.spend_constant(constant)?;
                }
                Ok(literal)
            }
            Syntax::TypedString(typed) => self.typed_literal(typed, syntax),
            Syntax::UnaryOp { op, expr } => self.unary(*op, expr, syntax),
            Syntax::Cast { expr, data_type, kind, format: None } => casts::cast(self, expr, data_type, kind, syntax),
            Syntax::Case { operand, conditions, else_result, .. } => {
                functions::case(self, operand.as_deref(), conditions, else_result.as_deref(), syntax)
            }
            Syntax::Interval(interval) => temporal::interval(self, interval, syntax),
            Syntax::Array(array) => documents::array(self, self.all(&array.elem)?, syntax),
            Syntax::CompoundFieldAccess { root, access_chain } => documents::access(self, root, access_chain, syntax),
            _ => match (column_name(syntax), call_of(syntax)) {
                (Some(name), _) => self.column(&name),
                (_, Some((name, arguments))) => functions::call(self, &name, &arguments, syntax),
                _ => self.test(syntax).map(Typed::from),
            },
        }
    }

    /// The conditions that have a syntax of their own.
    #[inline(never)]
    fn test(&self, syntax: &Syntax) -> Result<Expr, QueryError> {
        let (is_negated, test) = match syntax {
            Syntax::IsNull(inner) => (false, self.is_missing(inner)),
            Syntax::IsNotNull(inner) => (true, self.is_missing(inner)),
            Syntax::IsTrue(inner) => (false, self.is(inner, true, syntax)),
            Syntax::IsFalse(inner) => (false, self.is(inner, false, syntax)),
            Syntax::IsNotTrue(inner) => (true, self.is(inner, true, syntax)),
            Syntax::IsNotFalse(inner) => (true, self.is(inner, false, syntax)),
            Syntax::IsDistinctFrom(left, right) => (true, self.is_same(left, right, syntax)),
            Syntax::IsNotDistinctFrom(left, right) => (false, self.is_same(left, right, syntax)),
            Syntax::In { expr, target: InTarget::List(list), negated, global: false } => {
                (*negated, compare::in_list(self, expr, list, syntax))
            }
            Syntax::Between { expr, negated, low, high } => {
                let above = compare(self, Comparison::GreaterOrEqual, expr, low, syntax)?;
                let below = compare(self, Comparison::LessOrEqual, expr, high, syntax)?;
                (*negated, Ok(Expr::And(Box::new(above), Box::new(below))))
            }
            Syntax::Like { negated, any: false, expr, pattern, escape_char }
            | Syntax::ILike { negated, any: false, expr, pattern, escape_char } => {
                let ignores_case = matches!(syntax, Syntax::ILike { .. });
                (*negated, compare::like(self, expr, pattern, escape_char.as_deref(), ignores_case, syntax).map(truth))
            }
            Syntax::SimilarTo { negated, expr, pattern, escape_char: None } => {
                (*negated, patterns::matches(self, self.expr(expr)?, self.expr(pattern)?, "", true, syntax).map(truth))
            }
            Syntax::AnyOp { left, compare_op, right, .. } | Syntax::AllOp { left, compare_op, right } => {
                let operator = comparison_of(compare_op).ok_or_else(|| self.unknown(syntax))?;
                let is_all = matches!(syntax, Syntax::AllOp { .. });
                let test = documents::quantified(self, operator, is_all, self.expr(left)?, self.expr(right)?, syntax);
                (false, test.map(truth))
            }
            _ => return Err(self.unknown(syntax)),
        };
        Ok(negated_if(is_negated, test?))
    }

    pub fn all<'s>(&self, list: impl IntoIterator<Item = &'s Syntax>) -> Result<Vec<Typed>, QueryError> {
        list.into_iter().map(|syntax| self.expr(syntax)).collect()
    }

    /// An expression that must be true or false.
    pub fn condition(&self, syntax: &Syntax) -> Result<Expr, QueryError> {
        self.expr(syntax).and_then(|operand| self.checked_condition(operand, syntax))
    }

    fn checked_condition(&self, operand: Typed, syntax: &Syntax) -> Result<Expr, QueryError> {
        match self.as_bool(operand, syntax)? {
            null if null.is_null() => Ok(unknown_truth()),
            condition if condition.logical == LogicalType::Bool => Ok(condition.expr),
            other => {
                Err(self.mismatch(format!("`{syntax}` is {}, where true or false is needed", other.logical), syntax))
            }
        }
    }

    pub fn filter(&self, syntax: &Syntax) -> Result<Expr, QueryError> {
        match self.as_bool(self.expr(syntax)?, syntax)? {
            filter if filter.logical == LogicalType::Bool => Ok(filter.expr),
            null if null.is_null() => Ok(Expr::Constant(Value::Bool(false))),
            other => {
                let message = format!("a filter is true or false, and `{syntax}` is {}", other.logical);
                Err(self.mismatch(message, syntax))
            }
        }
    }

    /// An operand that must be text.
    pub fn text_operand(&self, operand: Typed, syntax: &Syntax) -> Translated {
        match self.as_text(operand, syntax)? {
            text if text.logical == LogicalType::Text || text.is_null() => Ok(text),
            other => {
                Err(self.mismatch(format!("`{syntax}` takes text, not {}: cast it to varchar", other.logical), syntax))
            }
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
        arguments: Vec<Typed>,
        kind: ValueType,
        syntax: &Syntax,
    ) -> Result<Expr, QueryError> {
        // Each takes a bitmap in every chunk, and is far slower than a kernel operator.
        self.scope.spend(50)?;
        let is_written =
            kind == ValueType::Text && matches!(operation, Operation::Cast { .. } | Operation::Concat { .. });
        let has_double = arguments.iter().any(|argument| argument.logical == LogicalType::F64);
        if is_written && has_double && self.context.has_double_element.get() {
            let message = "an element of an array is a double in arithmetic, so its text would have a fraction: cast \
                           it first, as in `scores[1]::bigint` or `scores[1]::double`";
            return Err(self.mismatch(message.to_owned(), syntax));
        }
        let arguments: Vec<Expr> = arguments.into_iter().map(|argument| argument.expr).collect();
        let mut columns = Vec::new();
        arguments.iter().for_each(|argument| argument.collect_columns(&mut columns));
        let index = self.push_column(operation, arguments, kind, syntax);
        let mut computed = self.scope.columns.borrow_mut();
        // A null constant has no type, and an error counts only in a row that needs the value.
        match columns.is_empty().then(|| computed.value(index, &|_| Ok(Value::Missing))) {
            Some(Ok(value)) if !value.is_missing() => {
                computed.list.pop();
                self.scope.spend_constant(&value)?;
                Ok(Expr::Constant(value))
            }
            _ => Ok(Expr::Column { index, kind }),
        }
    }

    /// A column that `function` computes from arguments that are not null. Its error is a message.
    pub fn apply(
        &self,
        arguments: Vec<Typed>,
        kind: ValueType,
        syntax: &Syntax,
        function: impl Fn(&[Value]) -> Result<Value, String> + Send + Sync + RefUnwindSafe + 'static,
    ) -> Result<Expr, QueryError> {
        self.computed(Operation::of(function), arguments, kind, syntax)
    }

    /// As [`Translator::apply`], with a logical type. It is the constant null if an argument is.
    pub fn map(
        &self,
        arguments: Vec<Typed>,
        logical: LogicalType,
        syntax: &Syntax,
        function: impl Fn(&[Value]) -> Result<Value, String> + Send + Sync + RefUnwindSafe + 'static,
    ) -> Translated {
        if arguments.iter().any(Typed::is_null) {
            return Ok(Typed::null());
        }
        Ok(Typed::new(self.apply(arguments, logical.physical(), syntax, function)?, logical))
    }

    /// An operator of the kernels. Constants are folded.
    pub fn operate(&self, operator: Arithmetic, left: Expr, right: Expr, syntax: &Syntax) -> Expr {
        let is_constant = left.constant().is_some() && right.constant().is_some();
        let place = self.place(syntax.span().start);
        let expr = Expr::Arithmetic { operator, left: Box::new(left), right: Box::new(right), place };
        match is_constant.then(|| expr.evaluate(&|_| Ok(Value::Missing))) {
            Some(Ok(Value::F64(number))) => Expr::Constant(Value::F64(Value::canonical(number))),
            Some(Ok(integer @ Value::I64(_))) => Expr::Constant(integer),
            _ => expr,
        }
    }

    /// True as 1, false as 0.
    pub fn as_integer(&self, flag: Typed, syntax: &Syntax) -> Translated {
        self.computed(Operation::Cast { is_try: false }, vec![flag], ValueType::I64, syntax).map(Typed::from)
    }

    fn is_missing(&self, inner: &Syntax) -> Result<Expr, QueryError> {
        Ok(match self.expr(inner)?.expr {
            Expr::Constant(value) => Expr::Constant(Value::Bool(value.is_missing())),
            expr => Expr::IsMissing(Box::new(expr)),
        })
    }

    /// `inner is true` or `inner is false`, which are never null.
    fn is(&self, inner: &Syntax, wanted: bool, syntax: &Syntax) -> Result<Expr, QueryError> {
        let arguments = vec![negated_if(!wanted, self.condition(inner)?).into(), Value::Bool(false).into()];
        self.computed(Operation::Coalesce, arguments, ValueType::Bool, syntax)
    }

    /// Equality in which null equals null.
    fn is_same(&self, left: &Syntax, right: &Syntax, syntax: &Syntax) -> Result<Expr, QueryError> {
        let are_null = Expr::And(Box::new(self.is_missing(left)?), Box::new(self.is_missing(right)?));
        let arguments = vec![compare(self, Comparison::Equal, left, right, syntax)?.into(), are_null.into()];
        self.computed(Operation::Coalesce, arguments, ValueType::Bool, syntax)
    }

    /// The column of this name, if some row has it.
    pub fn existing(&self, name: &str) -> Option<usize> {
        self.schema.find(name).filter(|index| !self.context.readings.get(*index).is_some_and(|it| it.is_absent))
    }

    fn column(&self, name: &Ident) -> Translated {
        if self.existing(&name.value).is_none()
            && let Some(term) = self.context.statement.fallback(self.part, name)
        {
            return Translator { part: term.part, ..*self }.expr(&term.syntax);
        }
        let Some(index) = self.schema.find(&name.value) else {
            let names: Vec<&str> = self.schema.fields().iter().map(|field| field.name.as_str()).collect();
            return Err(unknown_column(&name.value, &names, &self.place(name.span.start)));
        };
        let column = Expr::Column { index, kind: self.schema.fields()[index].kind };
        if matches!(self.schema.logical(index), LogicalType::Decimal { .. }) {
            self.context.has_decimal_type.set(true);
        }
        Ok(match self.context.readings.get(index) {
            Some(readings) if readings.is_untyped => Typed::null(),
            _ => Typed { source: Some(index), ..Typed::new(column, self.schema.logical(index)) },
        })
    }

    /// The constant that digits are. It is exact unless it has an exponent.
    pub fn number(&self, digits: &str) -> Option<Typed> {
        let digits = digits.replace('_', "");
        if let Ok(integer) = digits.parse() {
            return Some(Value::I64(integer).into());
        }
        let exact = if digits.contains(['e', 'E']) { None } else { decimal::literal(&digits) };
        let float = digits.parse().ok().filter(|_| digits.contains(['.', 'e', 'E']));
        exact.or(float.map(|float| Value::F64(Value::canonical(float)).into()))
    }

    fn number_literal(&self, digits: &str, syntax: &Syntax) -> Translated {
        self.number(digits).ok_or_else(|| self.mismatch(format!("`{digits}` does not fit in 64 bits"), syntax))
    }

    fn literal(&self, literal: &Literal, syntax: &Syntax) -> Translated {
        match literal {
            Literal::Number(digits, _) => self.number_literal(digits, syntax),
            Literal::SingleQuotedString(text) => Ok(Typed::of_text(text)),
            Literal::Boolean(flag) => Ok(Value::Bool(*flag).into()),
            Literal::Null => Ok(Typed::null()),
            _ => Err(self.unknown(syntax)),
        }
    }

    fn typed_literal(&self, typed: &TypedString, syntax: &Syntax) -> Translated {
        let Literal::SingleQuotedString(text) = &typed.value.value else { return Err(self.unknown(syntax)) };
        match casts::target_of(&typed.data_type) {
            Some(LogicalType::Date) => {
                let time = self.temporal_literal(text, LogicalType::Timestamp, syntax)?;
                functions::builtin(self, "date", vec![time], syntax)
            }
            Some(LogicalType::Time) => self.temporal_literal(text, LogicalType::Time, syntax),
            _ => self.temporal_literal(text, LogicalType::Timestamp, syntax),
        }
    }

    /// The timestamp, time or interval that a text stands for.
    pub fn temporal_literal(&self, text: &str, logical: LogicalType, syntax: &Syntax) -> Translated {
        let (value, example) = match logical {
            LogicalType::Time => (logical.parse(text), "a time like 09:30:00"),
            LogicalType::Interval => {
                (timestamp::parse_interval(text).map(Value::I64), "an interval like 2 days 3 hours")
            }
            _ => (timestamp::parse(text).map(Value::Timestamp), "a timestamp like 2013-07-04T10:00:00Z"),
        };
        let value = value.ok_or_else(|| self.mismatch(format!("`{}` is not {example}", escaped(text, 200)), syntax))?;
        Ok(Typed::new(Expr::Constant(value), logical))
    }

    fn unary(&self, operator: UnaryOperator, inner: &Syntax, syntax: &Syntax) -> Translated {
        // The smallest i64 has no positive counterpart, so the sign is read together with the digits.
        if let (UnaryOperator::Minus, Some(digits)) = (operator, digits_of(inner).filter(|it| !it.starts_with('-'))) {
            return self.number_literal(&format!("-{digits}"), syntax);
        }
        if operator == UnaryOperator::Not {
            return Ok(negated_if(true, self.condition(inner)?).into());
        }
        let operand = self.as_quantity(self.expr(inner)?, inner)?;
        let zero = match operand.logical {
            LogicalType::F64 => Value::F64(0.0).into(),
            LogicalType::Interval => Typed::new(Expr::Constant(Value::I64(0)), LogicalType::Interval),
            _ if operand.is_number() => Value::I64(0).into(),
            _ => return Err(self.unknown(syntax)),
        };
        match operator {
            UnaryOperator::Plus => Ok(operand),
            UnaryOperator::Minus => {
                let zero = Operand { typed: zero, syntax: inner };
                self.arithmetic(Arithmetic::Subtract, zero, Operand { typed: operand, syntax: inner }, syntax)
            }
            _ => Err(self.unknown(syntax)),
        }
    }

    fn binary(&self, operator: &BinaryOperator, left: &Syntax, right: &Syntax, syntax: &Syntax) -> Translated {
        if let Some(comparison) = comparison_of(operator) {
            return compare(self, comparison, left, right, syntax).map(Typed::from);
        }
        if let Some(sign @ (Arithmetic::Add | Arithmetic::Subtract)) = arithmetic_of(operator)
            && let Some(moved) = temporal::shift(self, sign, left, right, syntax).transpose()
        {
            return moved;
        }
        let one = Operand { typed: self.expr(left)?, syntax: left };
        let other = Operand { typed: self.expr(right)?, syntax: right };
        self.combine(operator, one, other, syntax)
    }

    #[inline(never)]
    fn combine(&self, operator: &BinaryOperator, left: Operand<'_>, right: Operand<'_>, syntax: &Syntax) -> Translated {
        use BinaryOperator::{PGRegexIMatch, PGRegexMatch, PGRegexNotIMatch, PGRegexNotMatch};
        if let Some(arithmetic) = arithmetic_of(operator) {
            return self.arithmetic(arithmetic, left, right, syntax);
        }
        let Operand { typed: one, syntax: left } = left;
        let Operand { typed: other, syntax: right } = right;
        match operator {
            BinaryOperator::And | BinaryOperator::Or => {
                let one = Box::new(self.checked_condition(one, left)?);
                let other = Box::new(self.checked_condition(other, right)?);
                Ok(if *operator == BinaryOperator::And { Expr::And(one, other) } else { Expr::Or(one, other) }.into())
            }
            BinaryOperator::StringConcat => functions::concat(self, vec![one, other], false, syntax),
            BinaryOperator::BitwiseXor | BinaryOperator::PGExp => {
                Err(self.mismatch("there is no operator `^`: write pow(x, y)".to_owned(), syntax))
            }
            BinaryOperator::Arrow | BinaryOperator::LongArrow => {
                documents::extract(self, one, other, *operator == BinaryOperator::LongArrow, syntax)
            }
            PGRegexMatch | PGRegexIMatch | PGRegexNotMatch | PGRegexNotIMatch => {
                let options = if matches!(operator, PGRegexIMatch | PGRegexNotIMatch) { "i" } else { "" };
                let test = truth(patterns::matches(self, one, other, options, false, syntax)?);
                Ok(negated_if(matches!(operator, PGRegexNotMatch | PGRegexNotIMatch), test).into())
            }
            _ => Err(self.mismatch(format!("the operator `{operator}` is not supported here"), syntax)),
        }
    }

    pub fn arithmetic(
        &self,
        operator: Arithmetic,
        left: Operand<'_>,
        right: Operand<'_>,
        syntax: &Syntax,
    ) -> Translated {
        let Operand { typed: one, syntax: left } = left;
        let Operand { typed: other, syntax: right } = right;
        if one.is_null() || other.is_null() {
            return Ok(Typed::null());
        }
        // An element is read as a double, and so is the decimal beside it.
        let is_in_doubles = operator != Arithmetic::Divide && (one.is_dynamic() || other.is_dynamic());
        let checked =
            |operand, side| if is_in_doubles { decimal::checked_float(self, operand, side) } else { Ok(operand) };
        let one = checked(one, left)?;
        let other = checked(other, right)?;
        // Text that is subtracted from an instant, or an instant from it, is one too.
        let quantity = |operand: Typed, beside: &Typed, side| {
            let is_open = operand.is_dynamic() || operand.constant_text().is_some();
            if is_open && beside.is_instant() && operator == Arithmetic::Subtract {
                let is_date = operand.constant_text().is_some_and(|text| text.len() == 10);
                let instant = self.as_temporal(operand, LogicalType::Timestamp, side)?;
                return Ok(if is_date { Typed::new(instant.expr, LogicalType::Date) } else { instant });
            }
            self.as_quantity(operand, side)
        };
        let one = quantity(one, &other, left)?;
        let other = quantity(other, &one, right)?;
        if let Some(temporal) = temporal::arithmetic(self, operator, &one, &other, syntax)? {
            return Ok(temporal);
        }
        if (one.logical, other.logical) == (LogicalType::Timestamp, LogicalType::I64) {
            let message = format!("`{left}` is timestamp, not a number: write `interval {right} day` to move it");
            return Err(self.mismatch(message, left));
        }
        let mut one = self.as_number(one, left)?;
        let mut other = self.as_number(other, right)?;
        for (operand, syntax) in [(&one, left), (&other, right)] {
            if !operand.is_number() {
                return Err(self.mismatch(format!("`{syntax}` is {}, not a number", operand.logical), syntax));
            }
        }
        let has_decimal = one.is_decimal() || other.is_decimal();
        if has_decimal && let Some(exact) = decimal::arithmetic(self, operator, &one, &other, syntax)? {
            return Ok(exact);
        }
        if has_decimal || operator == Arithmetic::Divide || one.logical != other.logical {
            one = self.float(one, left)?.into();
            other = self.float(other, right)?.into();
        }
        Ok(self.operate(operator, one.expr, other.expr, syntax).into())
    }
}

/// One side of a binary operator, with its source for error messages.
pub struct Operand<'a> {
    pub typed: Typed,
    pub syntax: &'a Syntax,
}

fn arithmetic_of(operator: &BinaryOperator) -> Option<Arithmetic> {
    match operator {
        BinaryOperator::Plus => Some(Arithmetic::Add),
        BinaryOperator::Minus => Some(Arithmetic::Subtract),
        BinaryOperator::Multiply => Some(Arithmetic::Multiply),
        BinaryOperator::Divide => Some(Arithmetic::Divide),
        BinaryOperator::DuckIntegerDivide => Some(Arithmetic::DivideWhole),
        BinaryOperator::Modulo => Some(Arithmetic::Remainder),
        _ => None,
    }
}

/// A condition, also if it is the constant null.
fn truth(condition: Typed) -> Expr {
    if condition.is_null() { unknown_truth() } else { condition.expr }
}

pub fn negated_if(is_negated: bool, expr: Expr) -> Expr {
    if is_negated { Expr::Not(Box::new(expr)) } else { expr }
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
