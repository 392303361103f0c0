//! SQL parsing with `sqlparser` in DuckDB's dialect, and parsing of a plain kernel [`Query`].
//!
//! **Invariant.** No input causes a panic: its length and nesting depth are bounded.

use super::{
    Aggregate, Expr, Query, QueryError, SourceLocation, Statement,
    aggregates::{self, Finish},
    dialect::KvorumDialect,
    translate::{Context, Scope, Translator},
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
    /// Parses and type-checks a query that the kernels can compute alone. [`super::Statement`] supports the rest of
    /// SQL, such as exact quantiles and distinct counts.
    ///
    /// # Errors
    /// If the query is invalid. The error names the clause, line and column.
    pub fn parse(text: Text<'_>, schema: &Schema, limits: &Limits) -> Result<Query, QueryError> {
        let scope = Scope::new(schema.len());
        let statement = Statement::default();
        let context = Context::new(&statement, &[]);
        let translator = |part| Translator { context: &context, schema, part, scope: &scope, resolve: None };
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
        match translator.expr(item)?.expr {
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
        let limit = "query_bytes_max";
        let limit_value = limits.query_bytes_max;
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
    parsed_tokens(part, text, tokens(part, text, limits)?, limits, read)
}

pub(super) fn parsed_tokens<T>(
    part: &'static str,
    text: &str,
    tokens: Vec<TokenWithSpan>,
    limits: &Limits,
    read: impl FnOnce(&mut Parser<'_>) -> Result<T, ParserError>,
) -> Result<T, QueryError> {
    let mut parser =
        Parser::new(&KvorumDialect).with_recursion_limit(limits.depth_max).with_tokens_with_locations(tokens);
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
            let limit = "depth_max";
            let limit_value = limits.depth_max;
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
    let call = aggregates::translate(translator, syntax, limits)?;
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
mod tests {
    use super::*;
    use crate::{chunk::Builder, query::Function, store::cell_of, value::Value};
    use proptest::prelude::*;

    fn schema() -> Schema {
        Schema::parse("origin:text,dest:text,month:i64,delay:i64,speed:f64,late:bool,at:timestamp").unwrap()
    }

    fn parse(aggregates: &str, filter: Option<&str>, groups: Option<&str>) -> Result<Query, QueryError> {
        Query::parse(Text { aggregates, filter, groups }, &schema(), &Limits::default())
    }

    fn filter_of(filter: &str) -> Expr {
        parse("count()", Some(filter), None).unwrap_or_else(|error| panic!("{filter}: {error}")).filter.unwrap()
    }

    /// Evaluates `filter` on the row (JFK, BOS, 6, 10, 2.5, true, 2013-07-04T10:00:00Z), or on a row of missing values.
    fn value_in(filter: &str, is_present: bool) -> Value {
        let row = [
            Value::Text("JFK".into()),
            Value::Text("BOS".into()),
            Value::I64(6),
            Value::I64(10),
            Value::F64(2.5),
            Value::Bool(true),
            Value::Timestamp(crate::timestamp::parse("2013-07-04T10:00:00Z").unwrap()),
        ];
        let mut builder = Builder::new(schema().fields().iter().map(|field| field.kind));
        for (column, value) in row.iter().enumerate() {
            builder.push(column, if is_present { cell_of(value) } else { crate::chunk::Cell::Missing });
        }
        builder.end_row();
        filter_of(filter).value(&builder.seal(0), 0).unwrap()
    }

    #[test]
    fn expressions_follow_sql_semantics() {
        for (filter, expected, if_missing) in [
            ("origin = 'JFK' and month <= 6", Some(true), None),
            ("'JFK' <> origin", Some(false), None),
            ("origin > dest", Some(true), None),
            ("origin like '_F%' or month = 7", Some(true), None),
            ("origin ilike 'jfk'", Some(true), None),
            ("origin in ('LGA', 'JFK')", Some(true), None),
            ("month in (1, 2, 6)", Some(true), None),
            ("month not in (1, 2)", Some(true), None),
            ("month between 6 and 8", Some(true), None),
            ("not month between 7 and 8", Some(true), None),
            ("delay / 4 = 2.5", Some(true), None),
            ("delay // 4 = 2", Some(true), None),
            ("delay % 0 is null", Some(true), Some(true)),
            ("delay % 4 = 2", Some(true), None),
            ("-delay < -9", Some(true), None),
            ("abs(-delay) = 10", Some(true), None),
            ("speed * 2 = 5", Some(true), None),
            ("cast(speed as bigint) = 2", Some(true), None),
            ("late", Some(true), None),
            ("late = false", Some(false), None),
            ("at >= '2013-07-04'", Some(true), None),
            ("at < timestamp '2013-07-04 10:00:00'", Some(false), None),
            ("hour(at) = 10 and year(at) = 2013 and month(at) = 7 and day(at) = 4", Some(true), None),
            ("extract(month from at) = 7", Some(true), None),
            ("at - at = 0", Some(true), None),
            ("delay is null", Some(false), Some(true)),
            ("delay is not null or month = 1", Some(true), None),
            ("delay = null", None, None),
            ("false and delay = 1", Some(false), Some(false)),
            ("true or delay = 1", Some(true), Some(true)),
        ] {
            let as_value = |flag: Option<bool>| flag.map_or(Value::Missing, Value::Bool);
            assert_eq!(value_in(filter, true), as_value(expected), "{filter}");
            assert_eq!(value_in(filter, false), as_value(if_missing), "{filter}, all values missing");
        }
    }

    #[test]
    fn aggregates_are_named_and_typed() {
        let text = "count(), count(*), approx_count_distinct(dest) as places, sum(delay), avg(speed), \
                approx_quantile(delay, 0.9), approx_median(speed), top_k(dest, 3), histogram(delay, 0, 100, 10), \
                corr(delay, speed), stddev(delay), correlation(delay, speed, month), \
                min(at), max(origin), variance(speed)";
        let query = parse(text, None, Some("origin, month")).unwrap();
        assert_eq!(query.groups, [0, 2]);
        assert_eq!(query.aggregates.len(), 15);
        assert_eq!(query.aggregates[2].name, "places");
        assert_eq!(query.aggregates[3].name, "sum(delay)");
        assert_eq!(query.aggregates[7].function, Function::Top(3));
        assert_eq!(query.columns(), [0, 1, 2, 3, 4, 6]);
    }

    #[test]
    fn errors_name_the_problem_and_its_location() {
        for (aggregates, filter, groups, expected) in [
            (
                "sum(delai)",
                None,
                None,
                "aggregates, line 1, column 5: there is no column `delai`; did you mean `delay`?",
            ),
            ("count(", None, None, "aggregates, line 1, column 7: expected"),
            ("count() count()", None, None, "aggregates, line 1, column 14: `(` does not belong here"),
            ("frobnicate(delay)", None, None, "aggregates, line 1, column 1: there is no aggregate `frobnicate`"),
            ("sum(origin)", None, None, "aggregates, line 1, column 5: `sum` takes numbers, `origin` is text"),
            ("sum(delay, month)", None, None, "aggregates, line 1, column 1: `sum` takes 1 argument, not 2"),
            ("approx_quantile(delay, 2)", None, None, "a quantile is a number from 0 to 1"),
            ("histogram(delay, 5, 5, 2)", None, None, "a histogram reaches from a number up to a larger one"),
            ("histogram(delay, 0, 5, 9999999)", None, None, "exceed the limit bins_max (4096)"),
            ("delay", None, None, "`delay` is no aggregate"),
            ("count(distinct delay) filter (where late)", None, None, "is not computed by the kernels alone"),
            ("count()", Some("month"), None, "where, line 1, column 1: a filter is true or false, and `month` is i64"),
            ("count()", Some("origin = 5"), None, "`origin` is text and `5` is i64: they do not compare"),
            ("count()", Some("late and\n  month + origin > 5"), None, "where, line 2, column 11: `origin` is text"),
            ("count()", Some("at > 'yesterday'"), None, "where, line 1, column 6: `yesterday` is not a timestamp"),
            ("count()", Some("origin = 'JFK"), None, "where, line 1, column 10"),
            ("count()", Some(&format!("delay = {}", "9".repeat(39))), None, "does not fit in 64 bits"),
            ("sum(delay * 1.5)", None, None, "is not computed by the kernels alone"),
            ("count()", None, Some("month + 1"), "group by, line 1, column 1: groups are made by columns"),
            ("count()", None, Some("month, month"), "group by, line 1, column 8: this column is named twice"),
            ("count()", Some(&"(".repeat(500)), None, "the levels of an expression exceed the limit depth_max (50)"),
        ] {
            let error = parse(aggregates, filter, groups).unwrap_err().to_string();
            assert!(
                error.contains(expected),
                "{aggregates} | {filter:?} | {groups:?}\n  says    {error}\n  not     {expected}"
            );
        }
    }

    #[test]
    fn overflow_error_locates_the_operator() {
        let filter = filter_of("late and delay * 9223372036854775807 > 0");
        let mut builder = Builder::new(schema().fields().iter().map(|field| field.kind));
        for column in 0..schema().len() {
            builder
                .push(column, if column == 3 { crate::chunk::Cell::Pattern(2) } else { crate::chunk::Cell::Missing });
        }
        builder.end_row();
        let error = filter.value(&builder.seal(0), 0).unwrap_err();
        assert!(error.to_string().starts_with("where, line 1, column 10: a result exceeds 64 bits"), "{error}");
    }

    proptest! {
        #[test]
        fn fuzz_parse_never_panics(text in "[a-z0-9_ ().,'<>=*+%/-]{0,60}", any: String) {
            let _ = parse(&text, Some(&any), Some(&text));
            let _ = parse(&any, Some(&text), None);
        }
    }
}
