//! Reads the text of a `SELECT` or of its clauses into syntax trees, and refuses the forms that are out of scope.

use super::{
    Bindings, QueryError, Rules, SourceLocation, Table,
    bind::{Binder, is_placeholder},
    parse::{parsed_tokens, source_location, tokens},
    statement::{Item, QUERY, Term},
    syntax::string_of,
};
use crate::{limits::Limits, text::escaped};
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
    /// `None` under the released rules.
    pub current: Option<(&'a Bindings, Binder<'a>)>,
    /// Where the parts of the dotted names of a `SELECT` start.
    pub qualified: BTreeSet<Location>,
    terms_max: usize,
}

impl<'a> Reader<'a> {
    pub fn new(bindings: Option<&'a Bindings>, terms_max: usize) -> Reader<'a> {
        let current = bindings.map(|bindings| (bindings, Binder::new(bindings)));
        Reader { current, qualified: BTreeSet::new(), terms_max }
    }

    /// Whether names are resolved as from feature version 6.
    pub fn is_v6(&self) -> bool {
        self.current.as_ref().is_some_and(|(bindings, _)| !bindings.is_version_5)
    }

    pub fn rules(&self) -> Rules {
        if self.current.is_some() { Rules::V5 } else { Rules::V4 }
    }

    fn tokens(&mut self, part: &'static str, text: &str) -> Result<Vec<TokenWithSpan>, QueryError> {
        let tokens = tokens(part, text, &Limits::default())?;
        check_terms(&tokens, part, self.terms_max)?;
        Ok(match &mut self.current {
            Some((_, binder)) => binder.number(tokens),
            None => tokens,
        })
    }

    /// An expression with its parameters bound.
    pub fn term(&mut self, mut syntax: Syntax, part: &'static str) -> Result<Term, QueryError> {
        if let Some((_, binder)) = &mut self.current {
            binder.bind(&mut syntax, part)?;
        }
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
        parsed_tokens(part, text, tokens, &Limits::default(), self.rules(), read).map(Some)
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
        let rules = self.rules();
        let read = |tokens| {
            parsed_tokens(QUERY, text, tokens, &Limits::default(), rules, |parser| {
                let query = parser.parse_query()?;
                while parser.consume_token(&Token::SemiColon) {}
                Ok(*query)
            })
        };
        let mut query = read(tokens.clone())?;
        let first = first_table(&tokens);
        let first = first.as_ref();
        let (table, alias) = table_of(select_of(&query, rules, first)?, first)?;
        if let Some(alias) = alias {
            query = read(without_qualifier(tokens, &alias))?;
        }
        if let Some((_, binder)) = &mut self.current {
            binder.table = table.as_ref().map(|table| table.short_name().to_owned());
        }
        let select = select_of(&query, rules, first)?.clone();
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
                    first_table(tokens).as_ref(),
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

/// The refusal of a feature, with the Python that hands the rows to an engine that has it.
pub fn not_supported(what: &str, place: SourceLocation, table: Option<&Table>) -> QueryError {
    let load = |name: &str| {
        let name = escaped(name, 60);
        let variable = name.replace(|letter: char| !letter.is_alphanumeric(), "_");
        format!(
            "{variable} = kvorum.connect(\"HOST:PORT\").keyspace(\"{name}\").dataset()\n  duckdb.sql(\"SELECT … FROM {variable} …\")"
        )
    };
    let lines = match table {
        Some(Table::File(path)) => format!("import duckdb\n  duckdb.sql(\"SELECT … FROM '{}' …\")", escaped(path, 200)),
        Some(Table::Keyspace(name)) => load(name),
        None => load("orders"),
    };
    let message = format!(
        "{what} are not supported: a query reads one keyspace or file, row by row or in groups. DuckDB does it from \
         Python (for Polars, see docs/guide/queries.md):\n  {lines}"
    );
    QueryError::Syntax { message, place }
}

fn select_of<'q>(query: &'q ast::Query, rules: Rules, first: Option<&Table>) -> Result<&'q ast::Select, QueryError> {
    let refuse = |what| Err(not_supported(what, source_location(QUERY, query.span().start), first));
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
    let is_odd = |fetch: &ast::Fetch| rules == Rules::V4 || fetch.with_ties || fetch.percent || has_limit;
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
fn table_of(select: &ast::Select, first: Option<&Table>) -> Result<(Option<Table>, Option<String>), QueryError> {
    let Some(from) = select.from.first() else { return Ok((None, None)) };
    let refuse = |what| Err(not_supported(what, source_location(QUERY, from.span().start), first));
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

/// The first table that any `SELECT` of the text names, for the example in a refusal.
fn first_table(tokens: &[TokenWithSpan]) -> Option<Table> {
    // For each open parenthesis, whether it holds a `SELECT`; `extract(year from at)` does not.
    let mut levels = vec![false];
    let mut follows_from = false;
    for token in tokens.iter().map(|token| &token.token).filter(|token| !matches!(token, Token::Whitespace(_))) {
        match token {
            Token::SingleQuotedString(path) if follows_from => return Some(Table::File(path.clone())),
            // The path of `read_csv('rows.csv', …)` follows.
            Token::Word(word) if follows_from && word.value.to_lowercase().starts_with("read_") => continue,
            Token::LParen if follows_from => {
                levels.push(false);
                continue;
            }
            Token::Word(word) if follows_from && word.keyword != Keyword::SELECT => {
                return Some(Table::Keyspace(word.value.clone()));
            }
            Token::Word(word) if word.keyword == Keyword::SELECT => *levels.last_mut()? = true,
            Token::LParen => levels.push(false),
            Token::RParen => drop(levels.pop()),
            _ => {}
        }
        follows_from = matches!(token, Token::Word(word) if word.keyword == Keyword::FROM) && *levels.last()?;
    }
    None
}

fn table_named(name: &ast::ObjectName) -> Table {
    let parts: Vec<&Ident> = name.0.iter().filter_map(ast::ObjectNamePart::as_ident).collect();
    let name = parts.iter().map(|part| part.value.as_str()).collect::<Vec<_>>().join(".");
    let is_file = parts.iter().any(|part| part.quote_style == Some('\'')) || name.contains(['.', '/']);
    if is_file { Table::File(name) } else { Table::Keyspace(name) }
}
