//! Reads the text of a `SELECT` or of its clauses into syntax trees, and refuses the forms that are out of scope.

use super::{
    Bindings, QueryError, Table,
    bind::{Binder, is_placeholder},
    parse::{parsed_tokens, source_location, tokens},
    refusal::{not_supported, tables_in},
    statement::{Item, QUERY, Term},
    syntax::string_of,
};
use crate::limits::Limits;
use sqlparser::{
    ast::{
        self, Distinct, Expr as Syntax, FunctionArg, FunctionArgExpr, GroupByExpr, Ident, LimitClause, SelectItem,
        SetExpr, Spanned as _, TableFactor,
    },
    keywords::Keyword,
    parser::{Parser, ParserError},
    tokenizer::{Location, Token, TokenWithSpan},
};
use std::collections::BTreeSet;

/// Reads the parts of one statement.
pub struct Reader<'a> {
    /// The instant of `now()`.
    pub now: i64,
    pub binder: Binder<'a>,
    /// Where the parts of the dotted names of a `SELECT` start.
    pub qualified: BTreeSet<Location>,
    /// Those of a `SELECT` and its subqueries, for a refusal.
    pub tables: Vec<Table>,
    terms_max: usize,
}

impl<'a> Reader<'a> {
    pub fn new(bindings: &'a Bindings, terms_max: usize) -> Reader<'a> {
        let binder = Binder::new(bindings);
        Reader { now: bindings.now, binder, qualified: BTreeSet::new(), tables: Vec::new(), terms_max }
    }

    fn tokens(&mut self, part: &'static str, text: &str) -> Result<Vec<TokenWithSpan>, QueryError> {
        let tokens = tokens(part, text, &Limits::default())?;
        check_terms(&tokens, part, self.terms_max)?;
        Ok(self.binder.number(tokens))
    }

    /// An expression with its parameters bound.
    pub fn term(&mut self, mut syntax: Syntax, part: &'static str) -> Result<Term, QueryError> {
        self.binder.bind(&mut syntax, part)?;
        Ok(Term { syntax, part })
    }

    /// An expression to group or sort by.
    pub fn key(&mut self, syntax: Syntax, part: &'static str) -> Result<Term, QueryError> {
        if is_placeholder(&syntax) {
            return Err(
                Term { syntax, part }.refuse("a parameter is a value, and cannot name a column or its position")
            );
        }
        self.term(syntax, part)
    }

    pub fn item(&mut self, item: SelectItem, part: &'static str) -> Result<Item, QueryError> {
        let (syntax, alias) = match item {
            SelectItem::UnnamedExpr(syntax) => (syntax, None),
            SelectItem::ExprWithAlias { expr, alias } => (expr, Some(alias)),
            other => {
                let message = format!("`{other}` is not understood here: name the columns");
                return Err(QueryError::Syntax { message, place: source_location(part, other.span().start) });
            }
        };
        let term = if part == "group by" { self.key(syntax, part)? } else { self.term(syntax, part)? };
        Ok(Item { term, alias })
    }

    /// `None` if the text is empty.
    pub fn clause<T>(
        &mut self,
        part: &'static str,
        text: &str,
        read: impl FnOnce(&mut Parser<'_>) -> Result<T, ParserError>,
    ) -> Result<Option<T>, QueryError> {
        if text.trim().is_empty() {
            return Ok(None);
        }
        let tokens = self.tokens(part, text)?;
        parsed_tokens(part, text, tokens, &Limits::default(), read).map(Some)
    }

    pub fn condition(&mut self, part: &'static str, text: &str) -> Result<Option<Term>, QueryError> {
        let syntax = self.clause(part, text, |parser| parser.parse_expr())?;
        syntax.map(|syntax| self.term(syntax, part)).transpose()
    }

    pub fn items(&mut self, part: &'static str, text: &str) -> Result<Vec<Item>, QueryError> {
        let list = self.clause(part, text, |parser| parser.parse_comma_separated(Parser::parse_select_item))?;
        list.into_iter().flatten().map(|item| self.item(item, part)).collect()
    }

    /// The query, its `SELECT`, and its table. The parameters are not yet bound.
    pub fn select(&mut self, text: &str) -> Result<(ast::Query, ast::Select, Option<Table>), QueryError> {
        let tokens = self.tokens(QUERY, text)?;
        self.qualified = beside_periods(&tokens);
        let read = |tokens| {
            parsed_tokens(QUERY, text, tokens, &Limits::default(), |parser| {
                let query = parser.parse_query()?;
                while parser.consume_token(&Token::SemiColon) {}
                Ok(*query)
            })
        };
        let mut query = read(tokens.clone())?;
        self.tables = tables_in(&tokens);
        let (table, alias) = table_of(select_of(&query, &self.tables)?, &self.tables)?;
        if let Some(alias) = alias {
            query = read(without_qualifier(tokens, &alias))?;
        }
        self.binder.table = table.as_ref().map(|table| table.short_name().to_owned());
        let select = select_of(&query, &self.tables)?.clone();
        Ok((query, select, table))
    }
}

fn beside_periods(tokens: &[TokenWithSpan]) -> BTreeSet<Location> {
    let tokens: Vec<_> = tokens.iter().filter(|token| !matches!(token.token, Token::Whitespace(_))).collect();
    let dotted = tokens.windows(3).filter(|three| three[1].token == Token::Period);
    dotted.flat_map(|three| [three[0].span.start, three[2].span.start]).collect()
}

/// With one table, `f.carrier` is the column `carrier`. [`Reader::qualified`] keeps it apart from an alias.
fn without_qualifier(tokens: Vec<TokenWithSpan>, alias: &str) -> Vec<TokenWithSpan> {
    let is_alias = |token: &Token| matches!(token, Token::Word(word) if word.value.eq_ignore_ascii_case(alias));
    let mut kept: Vec<TokenWithSpan> = Vec::new();
    for token in tokens {
        match &kept[..] {
            [.., before, last] if token == Token::Period && is_alias(&last.token) && *before != Token::Period => {
                kept.pop();
            }
            _ => kept.push(token),
        }
    }
    kept
}

/// The parser does not limit chains such as `1 + 1 + …`, whose trees are as deep as they are long.
fn check_terms(tokens: &[TokenWithSpan], part: &'static str, terms_max: usize) -> Result<(), QueryError> {
    let mut depth = 0_usize;
    let mut terms = 0;
    for token in tokens {
        match &token.token {
            Token::LParen | Token::LBracket | Token::LBrace => depth += 1,
            Token::RParen => depth = depth.saturating_sub(1),
            Token::RBracket | Token::RBrace => (depth, terms) = (depth.saturating_sub(1), terms + 1),
            Token::Word(word) if matches!(word.keyword, Keyword::UNION | Keyword::INTERSECT) && part == QUERY => {
                return Err(not_supported(
                    "UNION, INTERSECT and EXCEPT",
                    source_location(part, token.span.start),
                    &tables_in(tokens),
                ));
            }
            Token::Word(word) if word.keyword == Keyword::SELECT => (depth, terms) = (depth + terms.min(1), terms + 1),
            Token::Comma if depth == 0 => terms = 0,
            Token::Comma | Token::Whitespace(_) | Token::Number(..) | Token::SingleQuotedString(_) => {}
            _ => terms += 1,
        }
        if terms > terms_max {
            let limit_value = terms_max;
            return Err(QueryError::Limit { what: "the terms of an expression", limit: "terms_max", limit_value });
        }
    }
    Ok(())
}

fn select_of<'q>(query: &'q ast::Query, tables: &[Table]) -> Result<&'q ast::Select, QueryError> {
    let refuse = |what| Err(not_supported(what, source_location(QUERY, query.span().start), tables));
    let select = match &*query.body {
        _ if query.with.is_some() => return refuse("WITH clauses and other subqueries"),
        SetExpr::Select(select) => select,
        SetExpr::Query(_) => return refuse("subqueries"),
        SetExpr::SetOperation { .. } => return refuse("UNION, INTERSECT and EXCEPT"),
        _ => return refuse("statements other than SELECT"),
    };
    let (GroupByExpr::All(modifiers) | GroupByExpr::Expressions(_, modifiers)) = &select.group_by;
    let limit_by =
        matches!(&query.limit_clause, Some(LimitClause::LimitOffset { limit_by, .. }) if !limit_by.is_empty());
    let is_exotic = [
        query.for_clause.is_some() || query.settings.is_some() || query.format_clause.is_some() || limit_by,
        !(query.locks.is_empty() && query.pipe_operators.is_empty() && select.lateral_views.is_empty()),
        !(select.cluster_by.is_empty() && select.distribute_by.is_empty() && select.sort_by.is_empty()),
        select.into.is_some() || select.exclude.is_some() || select.prewhere.is_some() || !select.connect_by.is_empty(),
        select.projection.is_empty(),
    ];
    let has_limit = matches!(query.limit_clause, Some(LimitClause::LimitOffset { limit: Some(_), .. }));
    let is_odd = |fetch: &ast::Fetch| fetch.with_ties || fetch.percent || has_limit;
    match () {
        () if select.top.is_some() || query.fetch.as_ref().is_some_and(is_odd) => refuse("TOP and FETCH (write LIMIT)"),
        () if select.qualify.is_some() || !select.named_window.is_empty() => refuse("window functions"),
        () if matches!(select.distinct, Some(Distinct::On(_))) => refuse("DISTINCT ON clauses"),
        () if !modifiers.is_empty() => refuse("ROLLUP, CUBE and grouping sets"),
        () if is_exotic.contains(&true) => {
            refuse("forms other than SELECT, FROM, WHERE, GROUP BY, HAVING, ORDER BY, LIMIT")
        }
        () => Ok(select),
    }
}

/// The table and its alias.
fn table_of(select: &ast::Select, tables: &[Table]) -> Result<(Option<Table>, Option<String>), QueryError> {
    let Some(from) = select.from.first() else { return Ok((None, None)) };
    let refuse = |what| Err(not_supported(what, source_location(QUERY, from.span().start), tables));
    let (table, alias) = match &from.relation {
        _ if select.from.len() > 1 || !from.joins.is_empty() => return refuse("joins"),
        TableFactor::NestedJoin { .. } => return refuse("joins"),
        TableFactor::Derived { .. } => return refuse("subqueries"),
        TableFactor::Table { name, alias, args, sample: None, version: None, with_hints, .. }
            if with_hints.is_empty() && alias.as_ref().is_none_or(|alias| alias.columns.is_empty()) =>
        {
            let table = args.as_ref().map_or_else(|| Some(table_named(name)), |args| file_read_by(name, &args.args));
            (table, alias.as_ref().map(|alias| alias.name.value.clone()))
        }
        _ => (None, None),
    };
    if table.is_none() {
        return refuse("table functions and samples (write a file as FROM 'rows.csv')");
    }
    Ok((table, alias))
}

/// The file of `read_csv('rows.csv')` and its kind, without options.
fn file_read_by(name: &ast::ObjectName, arguments: &[FunctionArg]) -> Option<Table> {
    let [FunctionArg::Unnamed(FunctionArgExpr::Expr(path))] = arguments else { return None };
    let name = name.to_string().to_lowercase();
    let is_reader = matches!(name.trim_end_matches("_auto"), "read_csv" | "read_json" | "read_ndjson" | "read_parquet");
    string_of(path).filter(|_| is_reader).map(|path| Table::File(path.to_owned()))
}

fn table_named(name: &ast::ObjectName) -> Table {
    let parts: Vec<&Ident> = name.0.iter().filter_map(ast::ObjectNamePart::as_ident).collect();
    let name = parts.iter().map(|part| part.value.as_str()).collect::<Vec<_>>().join(".");
    let is_file = parts.iter().any(|part| part.quote_style == Some('\'')) || name.contains(['.', '/']);
    if is_file { Table::File(name) } else { Table::Keyspace(name) }
}
