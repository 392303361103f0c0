//! SQL parsing with `sqlparser` in DuckDB's dialect, and parsing of a plain kernel [`Query`].
//!
//! **Invariant.** No input causes a panic: its length and nesting depth are bounded.

use super::{
    Aggregate, Expr, Query, QueryError, SourceLocation,
    aggregates::{self, Finish},
    translate::{Scope, Translator},
};
use crate::{limits::Limits, schema::Schema};
use sqlparser::{
    ast::{SelectItem, Spanned as _},
    dialect::DuckDbDialect,
    parser::{Parser, ParserError},
    tokenizer::{Location, Token, TokenWithSpan, Tokenizer},
};

/// Suffix of the error for SQL that the kernels cannot compute alone.
const NEEDS_STATEMENT: &str = "is not computed by the kernels alone: compile a `Statement`";

/// The text of a query, in its parts.
#[derive(Clone, Copy, Debug)]
pub struct Text<'a> {
    /// `count(), avg(dep_delay) as delay`
    pub aggregates: &'a str,
    /// `origin = 'JFK' and month <= 6`
    pub filter: Option<&'a str>,
    /// `carrier, month`
    pub groups: Option<&'a str>,
}

impl Query {
    /// Parses and type-checks a query that the kernels can compute alone; quantiles and distinct counts come from
    /// sketches. [`super::Statement`] supports the rest of SQL.
    ///
    /// # Errors
    /// If the query is invalid. The error names the clause, line and column.
    pub fn parse(text: Text<'_>, schema: &Schema, limits: &Limits) -> Result<Query, QueryError> {
        let scope = Scope::new(schema.len());
        let translator = |part| Translator { schema, part, scope: &scope, resolve: None };
        let filter = text.filter.map(|filter| parse_filter(filter, &translator("where"), limits)).transpose()?;
        let groups = match text.groups {
            Some(groups) => parse_groups(groups, &translator("group by"), limits)?,
            None => Vec::new(),
        };
        let items = parsed("aggregates", text.aggregates, limits, |parser| {
            parser.parse_comma_separated(Parser::parse_select_item)
        })?;
        let aggregates = items.iter().map(|item| aggregate(item, &translator("aggregates"), limits));
        Ok(Query { filter, groups, aggregates: aggregates.collect::<Result<_, _>>()? })
    }
}

fn parse_filter(text: &str, translator: &Translator<'_>, limits: &Limits) -> Result<Expr, QueryError> {
    let syntax = parsed("where", text, limits, |parser| parser.parse_expr())?;
    match translator.filter(&syntax)? {
        _ if translator.scope.has_columns() => {
            Err(translator.mismatch(format!("`{syntax}` {NEEDS_STATEMENT}"), &syntax))
        }
        filter => Ok(filter),
    }
}

fn parse_groups(text: &str, translator: &Translator<'_>, limits: &Limits) -> Result<Vec<usize>, QueryError> {
    let items = parsed("group by", text, limits, |parser| parser.parse_comma_separated(Parser::parse_expr))?;
    let mut groups = Vec::new();
    for item in &items {
        match translator.expr(item)? {
            Expr::Column { index, .. } if groups.contains(&index) => {
                return Err(translator.mismatch("this column is named twice".to_owned(), item));
            }
            Expr::Column { index, .. } if index < translator.schema.len() => groups.push(index),
            _ => return Err(translator.mismatch("groups are made by columns, not by expressions".to_owned(), item)),
        }
    }
    Ok(groups)
}

pub(super) fn source_location(part: &'static str, location: Location) -> SourceLocation {
    SourceLocation { part, line: location.line.max(1), column: location.column.max(1) }
}

/// Converts a parser location. The parser has none for the end of `text`, so that one is computed.
fn location_in(part: &'static str, text: &str, location: Location) -> SourceLocation {
    if location.line > 0 {
        return source_location(part, location);
    }
    let column = text.lines().last().map_or(0, |line| line.chars().count()) as u64 + 1;
    SourceLocation { part, line: text.lines().count().max(1) as u64, column }
}

pub(super) fn tokens(part: &'static str, text: &str, limits: &Limits) -> Result<Vec<TokenWithSpan>, QueryError> {
    if text.len() > limits.query_bytes_max {
        let (limit, limit_value) = ("query_bytes_max", limits.query_bytes_max);
        return Err(QueryError::Limit { what: "the bytes of a query", limit, limit_value });
    }
    let tokens = Tokenizer::new(&DuckDbDialect {}, text).tokenize_with_location();
    tokens
        .map_err(|error| QueryError::Syntax { message: error.message, place: location_in(part, text, error.location) })
}

/// Runs `read` on `text` and requires it to consume all of it.
pub(super) fn parsed<T>(
    part: &'static str,
    text: &str,
    limits: &Limits,
    read: impl FnOnce(&mut Parser<'_>) -> Result<T, ParserError>,
) -> Result<T, QueryError> {
    parsed_tokens(part, (text, tokens(part, text, limits)?), limits, read)
}

pub(super) fn parsed_tokens<T>(
    part: &'static str,
    (text, tokens): (&str, Vec<TokenWithSpan>),
    limits: &Limits,
    read: impl FnOnce(&mut Parser<'_>) -> Result<T, ParserError>,
) -> Result<T, QueryError> {
    let dialect = DuckDbDialect {};
    let mut parser = Parser::new(&dialect).with_recursion_limit(limits.depth_max).with_tokens_with_locations(tokens);
    let outcome = read(&mut parser);
    let next = parser.peek_token();
    let place = || location_in(part, text, next.span.start);
    match outcome {
        Ok(syntax) if next.token == Token::EOF => Ok(syntax),
        Ok(_) => Err(QueryError::Syntax { message: format!("`{}` does not belong here", next.token), place: place() }),
        Err(error) => Err(syntax_error(error, place(), part, limits)),
    }
}

/// Converts a parser error, extracting the location that the parser embeds in its message.
fn syntax_error(error: ParserError, fallback: SourceLocation, part: &'static str, limits: &Limits) -> QueryError {
    let message = match error {
        ParserError::TokenizerError(message) | ParserError::ParserError(message) => message,
        ParserError::RecursionLimitExceeded => {
            let (limit, limit_value) = ("depth_max", limits.depth_max);
            return QueryError::Limit { what: "the levels of an expression", limit, limit_value };
        }
    };
    let (what, place) = message.split_once(" at Line: ").unwrap_or((&message, ""));
    let (line, column) = place.split_once(", Column: ").unwrap_or(("", ""));
    let place = match (line.parse(), column.trim().parse()) {
        (Ok(line), Ok(column)) => SourceLocation { part, line, column },
        _ => fallback,
    };
    let message = what.replacen("Expected: ", "expected ", 1).replace("found: EOF", "found the end");
    QueryError::Syntax { message, place }
}

fn aggregate(item: &SelectItem, translator: &Translator<'_>, limits: &Limits) -> Result<Aggregate, QueryError> {
    let (syntax, alias) = match item {
        SelectItem::UnnamedExpr(syntax) => (syntax, None),
        SelectItem::ExprWithAlias { expr, alias } => (expr, Some(alias.value.clone())),
        other => {
            let place = translator.place(other.span().start);
            return Err(QueryError::Syntax { message: format!("`{other}` is not an aggregate"), place });
        }
    };
    let call = aggregates::translate(translator, syntax, limits, false)?;
    if call.finish != Finish::Plain || translator.scope.has_columns() {
        return Err(translator.mismatch(format!("`{syntax}` {NEEDS_STATEMENT}"), syntax));
    }
    Ok(Aggregate {
        function: call.function,
        arguments: call.arguments,
        name: alias.unwrap_or_else(|| syntax.to_string()),
    })
}

#[cfg(test)]
#[path = "parse_tests.rs"]
mod tests;
