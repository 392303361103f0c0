//! References: the columns that a query names, found before any type is known.
//!
//! This pass also bounds the size of a query more tightly than the parser does, because a server must survive any
//! text: the parser does not limit chains such as `1 + 1 + …`, and `between` and `in` duplicate their operand.

use super::{
    Place, QueryError, Text,
    parse::parsed,
    translate::{dotted_name, nearest},
};
use crate::{limits::Limits, value::Kind};
use sqlparser::{
    ast::{
        BinaryOperator, Expr as Syntax, FunctionArg, FunctionArgExpr, FunctionArguments, Ident, SelectItem,
        UnaryOperator, Value as Literal,
    },
    dialect::DuckDbDialect,
    parser::Parser,
    tokenizer::{Token, Tokenizer},
};

/// Names and operators in one expression; bounds the depth of its tree.
const TERMS_MAX: usize = 512;

/// Steps that translating one expression may take.
const STEPS_MAX: u64 = 100_000;

/// A column that a query names.
#[derive(Clone, Debug)]
pub struct Reference {
    pub name: String,
    /// Its first occurrence.
    pub place: Place,
    /// The type that its use implies, if that is not a number.
    pub expected: Option<Kind>,
}

/// The distinct columns of a query, in the order of their first occurrence.
pub fn collect(text: Text<'_>, columns_max: usize) -> Result<Vec<Reference>, QueryError> {
    let limits = Limits::default();
    let mut collector = Collector { part: "aggregates", references: Vec::new(), columns_max };
    check_terms(text.aggregates, &limits)?;
    let items =
        parsed(collector.part, text.aggregates, &limits, |it| it.parse_comma_separated(Parser::parse_select_item))?;
    for item in &items {
        if let SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. } = item {
            collector.walk(expr, None)?;
        }
    }
    for (part, text, expected) in [("where", text.filter, Some(Kind::Bool)), ("group by", text.groups, None)] {
        let Some(text) = text else { continue };
        collector.part = part;
        check_terms(text, &limits)?;
        for expr in parsed(part, text, &limits, |parser| parser.parse_comma_separated(Parser::parse_expr))? {
            collector.walk(&expr, expected)?;
        }
    }
    Ok(collector.references)
}

/// The error for a column that is not among `known`, with the nearest name if one is close.
pub fn unknown_column(name: &str, known: &[&str], place: &Place) -> QueryError {
    let hint = match nearest(name, known) {
        Some(nearest) => format!("; did you mean `{nearest}`?"),
        None => format!("; there are {}", known[..known.len().min(30)].join(", ")),
    };
    // Names come from the data, and the message goes to a terminal.
    let hint = hint.chars().flat_map(|c| if c.is_control() { c.escape_default().collect() } else { vec![c] }).collect();
    QueryError::UnknownColumn { name: name.to_owned(), hint, place: place.clone() }
}

fn too_complex(limit: &'static str, limit_value: usize) -> QueryError {
    QueryError::Limit { what: "the terms of an expression", limit, limit_value }
}

fn check_terms(text: &str, limits: &Limits) -> Result<(), QueryError> {
    // The parser reports text that is too long or has no tokens.
    if text.len() <= TERMS_MAX || text.len() > limits.query_bytes_max {
        return Ok(());
    }
    let (mut depth, mut terms) = (0_usize, 0);
    for token in Tokenizer::new(&DuckDbDialect {}, text).tokenize().unwrap_or_default() {
        match token {
            Token::LParen => depth += 1,
            Token::RParen => depth = depth.saturating_sub(1),
            Token::Comma if depth == 0 => terms = 0,
            Token::Comma | Token::Whitespace(_) | Token::Number(..) | Token::SingleQuotedString(_) => {}
            _ => terms += 1,
        }
        if terms > TERMS_MAX {
            return Err(too_complex("terms_max", TERMS_MAX));
        }
    }
    Ok(())
}

struct Collector {
    part: &'static str,
    references: Vec<Reference>,
    columns_max: usize,
}

impl Collector {
    /// Returns an upper bound on the steps of translating `expr`. Syntax that translation refuses is skipped.
    fn walk(&mut self, expr: &Syntax, expected: Option<Kind>) -> Result<u64, QueryError> {
        let steps = match expr {
            Syntax::Identifier(name) => self.note(name, expected)?,
            Syntax::CompoundIdentifier(parts) => self.note(&dotted_name(parts), expected)?,
            Syntax::Nested(inner) => self.walk(inner, expected)?,
            Syntax::UnaryOp { op, expr } => self.walk(expr, (*op == UnaryOperator::Not).then_some(Kind::Bool))?,
            Syntax::IsNull(expr) | Syntax::IsNotNull(expr) | Syntax::Cast { expr, .. } => self.walk(expr, None)?,
            Syntax::Extract { expr, .. } => self.walk(expr, Some(Kind::Timestamp))?,
            Syntax::BinaryOp { left, op: BinaryOperator::And | BinaryOperator::Or, right } => {
                self.walk(left, Some(Kind::Bool))? + self.walk(right, Some(Kind::Bool))?
            }
            Syntax::BinaryOp { left, op, right } => {
                use BinaryOperator::{Eq, Gt, GtEq, Lt, LtEq, NotEq};
                let steps = self.walk(left, literal_kind(right))? + self.walk(right, literal_kind(left))?;
                // A comparison with the constant on the left is translated again, mirrored.
                if matches!(op, Eq | NotEq | Lt | LtEq | Gt | GtEq) { 2 * steps } else { steps }
            }
            Syntax::Between { expr, low, high, .. } => {
                2 * (2 * self.walk(expr, literal_kind(low))? + self.walk(low, None)? + self.walk(high, None)?)
            }
            Syntax::InList { expr, list, .. } => {
                let operand = self.walk(expr, list.first().and_then(literal_kind))?;
                let items = list.iter().map(|item| Ok(2 * (operand + self.walk(item, None)?)));
                operand + items.sum::<Result<u64, QueryError>>()?
            }
            Syntax::Like { expr, pattern, .. } | Syntax::ILike { expr, pattern, .. } => {
                self.walk(expr, Some(Kind::Text))? + self.walk(pattern, None)?
            }
            Syntax::Function(call) => {
                let is_date_part = ["year", "month", "day", "hour"].contains(&&*call.name.to_string().to_lowercase());
                let arguments = if let FunctionArguments::List(list) = &call.args { &list.args[..] } else { &[] };
                let mut steps = 0;
                for argument in arguments {
                    if let FunctionArg::Unnamed(FunctionArgExpr::Expr(argument)) = argument {
                        steps += self.walk(argument, is_date_part.then_some(Kind::Timestamp))?;
                    }
                }
                steps
            }
            _ => 0,
        };
        if steps >= STEPS_MAX { Err(too_complex("steps_max", STEPS_MAX as usize)) } else { Ok(steps + 1) }
    }

    fn note(&mut self, name: &Ident, expected: Option<Kind>) -> Result<u64, QueryError> {
        if let Some(known) = self.references.iter_mut().find(|known| known.name == name.value) {
            // A timestamp may also be compared with text.
            known.expected = if expected == Some(Kind::Timestamp) { expected } else { known.expected.or(expected) };
        } else if self.references.len() < self.columns_max {
            let start = name.span.start;
            let place = Place { part: self.part, line: start.line.max(1), column: start.column.max(1) };
            self.references.push(Reference { name: name.value.clone(), place, expected });
        } else {
            let (limit, limit_value) = ("columns_max", self.columns_max);
            return Err(QueryError::Limit { what: "the columns of a query", limit, limit_value });
        }
        Ok(0)
    }
}

fn literal_kind(expr: &Syntax) -> Option<Kind> {
    match expr {
        Syntax::TypedString(_) => Some(Kind::Timestamp),
        Syntax::Value(value) if matches!(value.value, Literal::SingleQuotedString(_)) => Some(Kind::Text),
        Syntax::Value(value) if matches!(value.value, Literal::Boolean(_)) => Some(Kind::Bool),
        _ => None,
    }
}
