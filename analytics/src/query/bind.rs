//! Binding: replaces the placeholders of a syntax tree with literal nodes, and normalizes a few spellings.
//!
//! **Invariant.** The value of a parameter is never parsed as SQL, and stands only where a value can.

use super::{
    Bindings, Parameter, QueryError,
    parameters::{self, Budget},
    parse::source_location,
};
use crate::{schema::KEY_COLUMN, text::quoted, timestamp};
use sqlparser::{
    ast::{
        AccessExpr, Array, BinaryOperator, CastKind, DataType, Expr as Syntax, FunctionArg, FunctionArgExpr,
        FunctionArgumentClause, FunctionArguments, InTarget, Interval, Subscript, TimezoneInfo, TypedString,
        Value as Literal,
    },
    keywords::Keyword,
    tokenizer::{Span, Token, TokenWithSpan},
};
use std::collections::BTreeSet;

/// Binds the parts of one statement, in the order of their text.
pub struct Binder<'a> {
    bindings: &'a Bindings,
    /// The name by which the statement can qualify columns.
    pub table: Option<String>,
    question_marks: usize,
    has_numbers: bool,
    used: BTreeSet<String>,
    budget: Budget,
}

impl<'a> Binder<'a> {
    pub fn new(bindings: &'a Bindings) -> Binder<'a> {
        let used = BTreeSet::new();
        Binder { bindings, table: None, question_marks: 0, has_numbers: false, used, budget: Budget::default() }
    }

    /// Gives each `?` its number, and `IN ?` the parentheses that the parser requires.
    pub fn number(&mut self, tokens: Vec<TokenWithSpan>) -> Vec<TokenWithSpan> {
        let mut numbered = Vec::with_capacity(tokens.len());
        let mut follows_in = false;
        for mut token in tokens {
            let span = token.span;
            match &mut token.token {
                Token::Whitespace(_) => numbered.push(token),
                Token::Placeholder(name) => {
                    if name == "?" {
                        self.question_marks += 1;
                        *name = format!("${}", self.question_marks);
                    } else {
                        self.has_numbers |= name[1..].parse::<usize>().is_ok();
                    }
                    if std::mem::take(&mut follows_in) {
                        let around = |parenthesis| TokenWithSpan::new(parenthesis, span);
                        numbered.extend([around(Token::LParen), token, around(Token::RParen)]);
                    } else {
                        numbered.push(token);
                    }
                }
                other => {
                    follows_in = matches!(other, Token::Word(word) if word.keyword == Keyword::IN);
                    numbered.push(token);
                }
            }
        }
        numbered
    }

    /// Checks that every value was used, and returns their bytes.
    pub fn finish(self) -> Result<usize, QueryError> {
        if self.question_marks > 0 && self.has_numbers {
            return Err(parameters::invalid("a statement takes `?` or `$1`, not both"));
        }
        let positions = (1..=self.bindings.positional.len()).map(|position| position.to_string());
        match positions.chain(self.bindings.named.keys().cloned()).find(|name| !self.used.contains(name)) {
            Some(name) => {
                let name = quoted(&format!("${name}"));
                Err(parameters::invalid(&format!("a value was given for {name}, which the statement does not have")))
            }
            None => Ok(self.budget.bytes),
        }
    }

    pub fn bind(&mut self, syntax: &mut Syntax, part: &'static str) -> Result<(), QueryError> {
        for operand in operands_mut(syntax) {
            self.bind(operand, part)?;
        }
        self.rewrite(syntax, part)
    }

    #[inline(never)]
    fn rewrite(&mut self, syntax: &mut Syntax, part: &'static str) -> Result<(), QueryError> {
        match syntax {
            Syntax::Value(value) => {
                if let Literal::Placeholder(name) = &value.value {
                    *syntax = literal(self.value(name, part, value.span)?, value.span)?;
                }
            }
            Syntax::In { target: InTarget::List(list), .. } => {
                if let [Syntax::Array(array)] = &mut list[..] {
                    *list = std::mem::take(&mut array.elem);
                }
            }
            Syntax::AnyOp { left, compare_op: BinaryOperator::Eq, right, .. } => {
                if let Syntax::Array(array) = &mut **right {
                    *syntax = in_list(left, array, false);
                }
            }
            Syntax::AllOp { left, compare_op: BinaryOperator::NotEq, right } => {
                if let Syntax::Array(array) = &mut **right {
                    *syntax = in_list(left, array, true);
                }
            }
            Syntax::CompoundIdentifier(parts) => {
                if let [table, key] = &parts[..]
                    && key.value == KEY_COLUMN
                    && self.table.as_ref().is_some_and(|name| name.eq_ignore_ascii_case(&table.value))
                {
                    *syntax = Syntax::Identifier(key.clone());
                }
            }
            // In `user.tags[1]`, the column is `user.tags`.
            Syntax::CompoundFieldAccess { root, access_chain } => {
                if let Syntax::Identifier(first) = &**root {
                    let mut parts = vec![first.clone()];
                    while let Some(AccessExpr::Dot(Syntax::Identifier(next))) = access_chain.get(parts.len() - 1) {
                        parts.push(next.clone());
                    }
                    if parts.len() > 1 {
                        access_chain.drain(..parts.len() - 1);
                        **root = Syntax::CompoundIdentifier(parts);
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn value(&mut self, placeholder: &str, part: &'static str, span: Span) -> Result<&'a Parameter, QueryError> {
        let name = placeholder.get(1..).unwrap_or_default();
        let (value, name) = match name.parse::<usize>() {
            Ok(position) => (self.bindings.positional.get(position.wrapping_sub(1)), position.to_string()),
            Err(_) => (self.bindings.named.get(name), name.to_owned()),
        };
        let Some(value) = value else {
            let message = format!("no value was given for the parameter {}", quoted(placeholder));
            return Err(QueryError::Mismatch { message, place: source_location(part, span.start) });
        };
        self.budget.spend(value)?;
        self.used.insert(name);
        Ok(value)
    }
}

pub fn is_placeholder(syntax: &Syntax) -> bool {
    matches!(syntax, Syntax::Value(value) if matches!(value.value, Literal::Placeholder(_)))
}

fn literal(parameter: &Parameter, span: Span) -> Result<Syntax, QueryError> {
    let plain = |literal: Literal| Syntax::Value(literal.with_span(span));
    let number = |digits| plain(Literal::Number(digits, false));
    let string = |text| plain(Literal::SingleQuotedString(text));
    let typed = |data_type, text| {
        let value = Literal::SingleQuotedString(text).with_span(span);
        Syntax::TypedString(TypedString { data_type, value, uses_odbc_syntax: false })
    };
    Ok(match parameter {
        Parameter::Null => plain(Literal::Null),
        Parameter::Bool(flag) => plain(Literal::Boolean(*flag)),
        Parameter::I64(integer) => number(integer.to_string()),
        // An exponent makes it a double.
        Parameter::F64(float) if float.is_finite() => number(format!("{float:e}")),
        Parameter::F64(float) => {
            let expr = Box::new(string(float.to_string()));
            Syntax::Cast { kind: CastKind::Cast, expr, data_type: DataType::DoublePrecision, format: None }
        }
        Parameter::Text(text) => string(text.clone()),
        Parameter::Decimal(digits) if parameters::is_decimal(digits) => number(digits.clone()),
        Parameter::Decimal(digits) => {
            return Err(parameters::invalid(&format!("{} is no decimal like -12.50", quoted(digits))));
        }
        Parameter::Timestamp(micros) => {
            typed(DataType::Timestamp(None, TimezoneInfo::None), timestamp::format(*micros))
        }
        Parameter::Date(days) => typed(DataType::Date, parameters::date_text(*days)),
        Parameter::Time(micros) => typed(DataType::Time(None, TimezoneInfo::None), timestamp::format_time(*micros)),
        Parameter::Interval(micros) => Syntax::Interval(Interval {
            value: Box::new(string(format!("{micros} microseconds"))),
            leading_field: None,
            leading_precision: None,
            last_field: None,
            fractional_seconds_precision: None,
        }),
        Parameter::List(items) => {
            let elem = items.iter().map(|item| literal(item, span)).collect::<Result<_, _>>()?;
            Syntax::Array(Array { elem, named: false })
        }
    })
}

/// The test whether `tested` is among the elements of `array`, which it takes.
fn in_list(tested: &Syntax, array: &mut Array, negated: bool) -> Syntax {
    let target = InTarget::List(std::mem::take(&mut array.elem));
    Syntax::In { expr: Box::new(tested.clone()), target, negated, global: false }
}

/// As [`super::syntax::operands`].
#[inline(never)]
fn operands_mut(syntax: &mut Syntax) -> Vec<&mut Syntax> {
    match syntax {
        Syntax::Nested(expr)
        | Syntax::IsNull(expr)
        | Syntax::IsNotNull(expr)
        | Syntax::IsTrue(expr)
        | Syntax::IsNotTrue(expr)
        | Syntax::IsFalse(expr)
        | Syntax::IsNotFalse(expr)
        | Syntax::UnaryOp { expr, .. }
        | Syntax::Extract { expr, .. }
        | Syntax::Ceil { expr, .. }
        | Syntax::Floor { expr, .. }
        | Syntax::Cast { expr, .. } => vec![expr],
        Syntax::BinaryOp { left, right, .. }
        | Syntax::AnyOp { left, right, .. }
        | Syntax::AllOp { left, right, .. }
        | Syntax::IsDistinctFrom(left, right)
        | Syntax::IsNotDistinctFrom(left, right)
        | Syntax::Position { expr: left, r#in: right }
        | Syntax::SimilarTo { expr: left, pattern: right, .. }
        | Syntax::Like { expr: left, pattern: right, .. }
        | Syntax::ILike { expr: left, pattern: right, .. } => vec![left, right],
        Syntax::Between { expr, low, high, .. } => vec![expr, low, high],
        Syntax::In { expr, target: InTarget::List(list), .. } => [&mut **expr].into_iter().chain(list).collect(),
        Syntax::Array(array) => array.elem.iter_mut().collect(),
        Syntax::Interval(interval) => vec![&mut interval.value],
        Syntax::Substring { expr, substring_from, substring_for, .. } => {
            [&mut **expr].into_iter().chain(substring_from.as_deref_mut()).chain(substring_for.as_deref_mut()).collect()
        }
        Syntax::Trim { expr, trim_what, trim_characters, .. } => {
            let characters = trim_characters.iter_mut().flatten();
            [&mut **expr].into_iter().chain(trim_what.as_deref_mut()).chain(characters).collect()
        }
        Syntax::Case { operand, conditions, else_result, .. } => {
            let arms = conditions.iter_mut().flat_map(|arm| [&mut arm.condition, &mut arm.result]);
            operand.as_deref_mut().into_iter().chain(arms).chain(else_result.as_deref_mut()).collect()
        }
        Syntax::CompoundFieldAccess { root, access_chain } => {
            let mut operands = vec![&mut **root];
            for step in access_chain {
                if let AccessExpr::Subscript(Subscript::Index { index }) = step {
                    operands.push(index);
                }
            }
            operands
        }
        Syntax::Function(call) => {
            let mut operands: Vec<&mut Syntax> = call.within_group.iter_mut().map(|key| &mut key.expr).collect();
            operands.extend(call.filter.as_deref_mut());
            if let FunctionArguments::List(list) = &mut call.args {
                for argument in &mut list.args {
                    if let FunctionArg::Unnamed(FunctionArgExpr::Expr(expr)) = argument {
                        operands.push(expr);
                    }
                }
                for clause in &mut list.clauses {
                    if let FunctionArgumentClause::OrderBy(keys) = clause {
                        operands.extend(keys.iter_mut().map(|key| &mut key.expr));
                    }
                }
            }
            operands
        }
        _ => Vec::new(),
    }
}
