//! Statement: a parsed `SELECT`, before any column has a type.
//!
//! It comes from SQL text or from separate clauses. Positions and aliases in `GROUP BY` and `ORDER BY` are resolved
//! here, without a schema, so that they mean the same for a file and for a keyspace.

use super::{
    QueryError, SourceLocation, aggregates,
    parse::{parsed, parsed_tokens, source_location, tokens},
    references,
    syntax::{bare, call_of, column_name, digits_of, find, normalized, unsupported},
};
use crate::{limits::Limits, schema::COLUMNS_MAX};
use sqlparser::{
    ast::{
        self, BinaryOperator, Distinct, Expr as Syntax, GroupByExpr, Ident, LimitClause, OrderByKind, OrderByOptions,
        OrderBySort, SelectItem, SetExpr, Spanned as _, TableFactor,
    },
    keywords::Keyword,
    parser::{Parser, ParserError},
    tokenizer::{Token, TokenWithSpan},
};

/// The part of [`SourceLocation`] for errors in SQL text.
const QUERY: &str = "query";

/// A query in separate clauses. An empty text is an absent clause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Clauses<'a> {
    /// `count(), round(avg(dep_delay), 1) as delay`. Groups that it does not list are put in front of it.
    pub aggregates: &'a str,
    /// `origin = 'JFK' and month <= 6`
    pub filter: &'a str,
    /// `carrier, month(time_hour) as month`
    pub group_by: &'a str,
    /// `count() > 100`
    pub having: &'a str,
    /// `delay desc, 1`
    pub order_by: &'a str,
    /// Rows of the result at most.
    pub limit: Option<u64>,
}

/// What `FROM` names.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Table {
    /// A keyspace.
    Keyspace(String),
    /// A path; `-` is standard input.
    File(String),
}

/// What must be known of SQL text before [`Statement::parse`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Outline {
    /// `None` without `FROM`.
    pub table: Option<Table>,
    /// Whether it selects `*`.
    pub has_wildcard: bool,
}

/// An expression, and the part of the query that it was written in.
#[derive(Clone, Debug)]
pub(crate) struct Term {
    pub syntax: Syntax,
    pub part: &'static str,
}

/// A column of the result.
#[derive(Clone, Debug)]
pub(crate) struct Item {
    pub term: Term,
    pub alias: Option<String>,
}

#[derive(Clone, Debug)]
pub(crate) struct SortTerm {
    pub term: Term,
    /// Whether the term is that of an item, in which without aggregates no alias is visible.
    pub is_item: bool,
    pub is_descending: bool,
    pub nulls_first: bool,
}

/// A parsed query.
///
/// ```
/// use kvorum_analytics::query::{Statement, Table};
///
/// let text = "SELECT carrier, count(*) FROM demo GROUP BY 1 ORDER BY 2 DESC LIMIT 5";
/// assert_eq!(Statement::outline(text)?.table, Some(Table::Keyspace("demo".into())));
/// assert!(Statement::parse(text, &[]).is_ok());
/// # Ok::<(), kvorum_analytics::query::QueryError>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct Statement {
    table: Option<Table>,
    pub(crate) items: Vec<Item>,
    pub(crate) filter: Option<Term>,
    pub(crate) groups: Vec<Term>,
    pub(crate) having: Option<Term>,
    pub(crate) order: Vec<SortTerm>,
    pub(crate) limit: Option<u64>,
    pub(crate) offset: u64,
    pub(crate) is_distinct: bool,
    /// Whether it returns one result row for each matching row.
    pub(crate) selects_rows: bool,
    /// The length of its text.
    pub(crate) bytes: usize,
}

impl Statement {
    /// Names and operators in one expression of a query over a keyspace; bounds the depth of its tree.
    pub const TERMS_MAX: usize = 512;

    /// Parses separate clauses, each expression with at most `terms_max` names and operators.
    ///
    /// # Errors
    /// A syntax error, an unsupported construct, or a query that is too large.
    pub fn of_clauses(clauses: Clauses<'_>, terms_max: usize) -> Result<Statement, QueryError> {
        let Clauses { aggregates, filter, group_by, having, order_by, limit } = clauses;
        let expression = |part, text| {
            let syntax = clause(part, text, terms_max, |parser| parser.parse_expr())?;
            Ok::<_, QueryError>(syntax.map(|syntax| Term { syntax, part }))
        };
        let items = |part, text| {
            let list = clause(part, text, terms_max, |it| it.parse_comma_separated(Parser::parse_select_item))?;
            list.into_iter().flatten().map(|item| item_of(item, part)).collect::<Result<Vec<Item>, QueryError>>()
        };
        let bytes = [aggregates, filter, group_by, having, order_by].iter().map(|text| text.len()).sum();
        let mut statement = Statement { items: items("aggregates", aggregates)?, limit, bytes, ..Statement::default() };
        if statement.items.is_empty() {
            let message = "expected an aggregate such as count(), found the end".to_owned();
            return Err(QueryError::Syntax {
                message,
                place: SourceLocation { part: "aggregates", line: 1, column: 1 },
            });
        }
        statement.filter = expression("where", filter)?;
        statement.having = expression("having", having)?;
        let mut leading = Vec::new();
        for Item { term, alias } in items("group by", group_by)? {
            let term = statement.group_term(term)?;
            let text = normalized(&term.syntax);
            let is_same = |other: &Term| normalized(&other.syntax) == text;
            if statement.groups.iter().any(|other| other.syntax == term.syntax) {
                return Err(term.refuse("this column is named twice"));
            }
            if alias.is_some() || !statement.items.iter().any(|item| is_same(&item.term)) {
                leading.push(Item { term: term.clone(), alias });
            }
            statement.groups.push(term);
        }
        statement.items.splice(0..0, leading);
        let order = clause("order by", order_by, terms_max, |it| it.parse_comma_separated(Parser::parse_order_by_expr));
        for key in order?.into_iter().flatten() {
            statement.push_order(Term { syntax: key.expr, part: "order by" }, &key.options)?;
        }
        statement.checked()
    }

    /// What SQL text reads from.
    ///
    /// # Errors
    /// As [`Statement::parse`].
    pub fn outline(text: &str) -> Result<Outline, QueryError> {
        let (_, select, table) = parse_select(text)?;
        let has_wildcard = select.projection.iter().any(|item| matches!(item, SelectItem::Wildcard(_)));
        Ok(Outline { table, has_wildcard })
    }

    /// Parses one `SELECT`, in which `*` stands for `columns`.
    ///
    /// # Errors
    /// A syntax error, an unsupported construct such as a join, or a query that is too large.
    pub fn parse(text: &str, columns: &[String]) -> Result<Statement, QueryError> {
        let (query, select, table) = parse_select(text)?;
        let term = |syntax| Term { syntax, part: QUERY };
        let filter = select.selection.map(term);
        let having = select.having.map(term);
        let mut statement = Statement { table, filter, having, bytes: text.len(), ..Statement::default() };
        for item in select.projection {
            match item {
                SelectItem::Wildcard(options) if options.to_string().is_empty() && !columns.is_empty() => {
                    let name = |name| term(Syntax::Identifier(Ident::with_quote('"', name)));
                    statement.items.extend(columns.iter().map(|column| Item { term: name(column), alias: None }));
                    statement.bytes += columns.iter().map(|column| column.len() + 1).sum::<usize>();
                    check_bytes(statement.bytes)?;
                }
                item => statement.items.push(item_of(item, QUERY)?),
            }
        }
        statement.is_distinct = select.distinct == Some(Distinct::Distinct);
        statement.groups = match select.group_by {
            GroupByExpr::All(_) => statement.plain_terms(),
            GroupByExpr::Expressions(list, _) => {
                list.into_iter().map(|syntax| statement.group_term(term(syntax))).collect::<Result<_, _>>()?
            }
        };
        match query.order_by.map(|order| order.kind) {
            Some(OrderByKind::Expressions(keys)) => {
                keys.into_iter().try_for_each(|key| statement.push_order(term(key.expr), &key.options))?;
            }
            Some(OrderByKind::All(options)) => {
                let position = |index: usize| term(Syntax::value(ast::Value::Number(index.to_string(), false)));
                (1..=statement.items.len()).try_for_each(|index| statement.push_order(position(index), &options))?;
            }
            None => {}
        }
        let (limit, offset) = match query.limit_clause {
            Some(LimitClause::LimitOffset { limit, offset, .. }) => (limit, offset.map(|offset| offset.value)),
            Some(LimitClause::OffsetCommaLimit { offset, limit }) => (Some(limit), Some(offset)),
            None => (None, None),
        };
        let count = |syntax: Syntax| {
            let count = digits_of(&syntax).and_then(|digits| digits.parse().ok());
            count.ok_or_else(|| term(syntax).refuse("LIMIT and OFFSET take a whole number from 0"))
        };
        statement.limit = limit.map(count).transpose()?;
        statement.offset = offset.map(count).transpose()?.unwrap_or(0);
        let is_grouped = !statement.groups.is_empty() || statement.having.is_some();
        if !is_grouped && !statement.terms().any(Term::has_aggregate) {
            statement.selects_rows = !statement.is_distinct;
            statement.groups = if statement.is_distinct { statement.plain_terms() } else { Vec::new() };
        }
        statement.checked()
    }

    /// What `FROM` names.
    #[must_use]
    pub fn table(&self) -> Option<&Table> {
        self.table.as_ref()
    }

    /// The names of the columns that it reads.
    ///
    /// # Errors
    /// They are more than a schema may have.
    pub fn columns(&self) -> Result<Vec<String>, QueryError> {
        Ok(references::collect(self, COLUMNS_MAX)?.into_iter().map(|reference| reference.name).collect())
    }

    fn has_node(&self, test: impl Fn(&Syntax) -> bool) -> bool {
        self.terms().any(|term| find(&term.syntax, &|node| test(node).then_some(())).is_some())
    }

    /// Whether it has an aggregate that a sketch can stand in for.
    pub(crate) fn is_approximable(&self) -> bool {
        self.has_node(aggregates::has_sketch)
    }

    /// Whether memory or time grow with the rows of one kernel call far more than for sums, so that calls should be
    /// small: anything but operators and the simplest functions.
    pub(crate) fn grows_with_rows(&self) -> bool {
        const SIMPLE: [&str; 10] = ["count", "sum", "avg", "min", "max", "abs", "year", "month", "day", "hour"];
        let is_slow = |node: &Syntax| match node {
            Syntax::Case { .. } | Syntax::Interval(_) | Syntax::BinaryOp { op: BinaryOperator::StringConcat, .. } => {
                true
            }
            Syntax::Function(call) if call.filter.is_some() || aggregates::is_distinct(call) => true,
            _ => call_of(node).is_some_and(|(name, _)| !SIMPLE.contains(&name.as_str())),
        };
        self.selects_rows
            || self.groups.iter().any(|term| column_name(&term.syntax).is_none())
            || self.has_node(is_slow)
    }

    /// Every expression.
    pub(crate) fn terms(&self) -> impl Iterator<Item = &Term> {
        let listed = self.items.iter().map(|item| &item.term).chain(self.order.iter().map(|key| &key.term));
        listed.chain(&self.filter).chain(&self.groups).chain(&self.having)
    }

    fn plain_terms(&self) -> Vec<Term> {
        self.items.iter().map(|item| item.term.clone()).filter(|term| !term.has_aggregate()).collect()
    }

    fn checked(self) -> Result<Statement, QueryError> {
        for term in self.terms() {
            if let Some((what, node)) = find(&term.syntax, &|node| Some((unsupported(node)?, node))) {
                return Err(not_supported(what, source_location(term.part, node.span().start)));
            }
        }
        Ok(self)
    }

    /// The item that an identifier names by its alias.
    fn item_named(&self, syntax: &Syntax) -> Option<&Item> {
        let name = column_name(bare(syntax))?;
        self.items.iter().find(|item| item.alias.as_ref().is_some_and(|alias| alias.eq_ignore_ascii_case(&name.value)))
    }

    /// The same within an expression, where a column goes before an alias. Without a schema, the column is known to
    /// exist only if the item itself uses it, as in `x // 10 as x`.
    pub(crate) fn aliased(&self, syntax: &Syntax) -> Option<&Term> {
        let term = &self.item_named(syntax)?.term;
        let name = column_name(bare(syntax))?;
        let is_itself = |node| column_name(node).filter(|other| other.value.eq_ignore_ascii_case(&name.value));
        (term.has_aggregate() || find(&term.syntax, &is_itself).is_none()).then_some(term)
    }

    /// The item at the position that `term` is, if it is a number.
    fn item_at(&self, term: &Term) -> Result<Option<&Term>, QueryError> {
        let Some(digits) = digits_of(&term.syntax) else { return Ok(None) };
        let item = digits.parse::<usize>().ok().and_then(|position| self.items.get(position.checked_sub(1)?));
        let count = self.items.len();
        let problem =
            || term.refuse(&format!("there is no column at position {digits}: the positions are 1 to {count}"));
        item.map(|item| Some(&item.term)).ok_or_else(problem)
    }

    fn group_term(&mut self, term: Term) -> Result<Term, QueryError> {
        let named = self.item_at(&term)?.or_else(|| self.aliased(&term.syntax).filter(|it| !it.has_aggregate()));
        match named.cloned() {
            Some(named) if named.has_aggregate() => Err(term.refuse("groups cannot be made by an aggregate")),
            Some(named) => self.copied(named),
            None => Ok(term),
        }
    }

    /// Counts a copy of an item against the size limit.
    fn copied(&mut self, term: Term) -> Result<Term, QueryError> {
        self.bytes += term.syntax.to_string().len();
        check_bytes(self.bytes).map(|()| term)
    }

    fn push_order(&mut self, term: Term, options: &OrderByOptions) -> Result<(), QueryError> {
        if matches!(options.sort, Some(OrderBySort::Using(_))) {
            return Err(term.refuse("an order is ASC or DESC"));
        }
        let item = self.item_at(&term)?.or_else(|| Some(&self.item_named(&term.syntax)?.term)).cloned();
        let is_item = item.is_some();
        let term = item.map_or(Ok(term), |item| self.copied(item))?;
        let is_descending = options.sort == Some(OrderBySort::Desc);
        let nulls_first = options.nulls_first == Some(true);
        self.order.push(SortTerm { term, is_item, is_descending, nulls_first });
        Ok(())
    }
}

impl Term {
    pub fn has_aggregate(&self) -> bool {
        find(&self.syntax, &|node| aggregates::is_aggregate(node).then_some(())).is_some()
    }

    fn refuse(&self, message: &str) -> QueryError {
        QueryError::Mismatch {
            message: message.to_owned(),
            place: source_location(self.part, self.syntax.span().start),
        }
    }
}

/// Bounds a statement after positions, aliases and `*` were replaced by what they stand for.
fn check_bytes(bytes: usize) -> Result<(), QueryError> {
    let limit_value = 8 * Limits::default().query_bytes_max;
    match bytes <= limit_value {
        true => Ok(()),
        false => Err(QueryError::Limit { what: "the bytes of an expanded query", limit: "bytes_max", limit_value }),
    }
}

fn clause<T>(
    part: &'static str,
    text: &str,
    terms_max: usize,
    read: impl FnOnce(&mut Parser<'_>) -> Result<T, ParserError>,
) -> Result<Option<T>, QueryError> {
    if text.trim().is_empty() {
        return Ok(None);
    }
    check_terms(&tokens(part, text, &Limits::default())?, part, terms_max)?;
    parsed(part, text, &Limits::default(), read).map(Some)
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
                return Err(not_supported("UNION, INTERSECT and EXCEPT", source_location(part, token.span.start)));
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

fn not_supported(what: &str, place: SourceLocation) -> QueryError {
    let message = format!("{what} are not supported: a query reads one keyspace or file, row by row or in groups");
    QueryError::Syntax { message, place }
}

fn item_of(item: SelectItem, part: &'static str) -> Result<Item, QueryError> {
    match item {
        SelectItem::UnnamedExpr(syntax) => Ok(Item { term: Term { syntax, part }, alias: None }),
        SelectItem::ExprWithAlias { expr, alias } => {
            Ok(Item { term: Term { syntax: expr, part }, alias: Some(alias.value) })
        }
        other => {
            let message = format!("`{other}` is not understood here: name the columns");
            Err(QueryError::Syntax { message, place: source_location(part, other.span().start) })
        }
    }
}

/// The query without its body, its `SELECT`, and its table.
fn parse_select(text: &str) -> Result<(ast::Query, ast::Select, Option<Table>), QueryError> {
    let limits = Limits::default();
    let mut tokens = tokens(QUERY, text, &limits)?;
    check_terms(&tokens, QUERY, Statement::TERMS_MAX)?;
    let read = |tokens| {
        parsed_tokens(QUERY, (text, tokens), &limits, |parser| {
            let query = parser.parse_query()?;
            while parser.consume_token(&Token::SemiColon) {}
            Ok(*query)
        })
    };
    let mut query = read(tokens.clone())?;
    let (table, alias) = table_of(select_of(&query)?)?;
    if let Some(alias) = alias {
        // With one table, `f.carrier` is `carrier`.
        let is_alias = |token: &Token| matches!(token, Token::Word(word) if word.value.eq_ignore_ascii_case(&alias));
        let mut kept: Vec<TokenWithSpan> = Vec::new();
        for token in tokens.drain(..) {
            match &kept[..] {
                [.., before, last] if token == Token::Period && is_alias(&last.token) && *before != Token::Period => {
                    kept.pop();
                }
                _ => kept.push(token),
            }
        }
        query = read(kept)?;
    }
    let select = select_of(&query)?.clone();
    Ok((query, select, table))
}

fn select_of(query: &ast::Query) -> Result<&ast::Select, QueryError> {
    let refuse = |what| Err(not_supported(what, source_location(QUERY, query.span().start)));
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
    match () {
        () if select.top.is_some() || query.fetch.is_some() => refuse("TOP and FETCH (write LIMIT)"),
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
fn table_of(select: &ast::Select) -> Result<(Option<Table>, Option<String>), QueryError> {
    let Some(from) = select.from.first() else { return Ok((None, None)) };
    let refuse = |what| Err(not_supported(what, source_location(QUERY, from.span().start)));
    let (name, alias) = match &from.relation {
        _ if select.from.len() > 1 || !from.joins.is_empty() => return refuse("joins"),
        TableFactor::NestedJoin { .. } => return refuse("joins"),
        TableFactor::Derived { .. } => return refuse("subqueries"),
        TableFactor::Table { name, alias, args: None, sample: None, version: None, with_hints, .. }
            if with_hints.is_empty() && alias.as_ref().is_none_or(|alias| alias.columns.is_empty()) =>
        {
            (name, alias.as_ref().map(|alias| alias.name.value.clone()))
        }
        _ => return refuse("table functions and samples (write a file as FROM 'rows.csv')"),
    };
    let parts: Vec<&Ident> = name.0.iter().filter_map(ast::ObjectNamePart::as_ident).collect();
    let name = parts.iter().map(|part| part.value.as_str()).collect::<Vec<_>>().join(".");
    let is_file = parts.iter().any(|part| part.quote_style == Some('\'')) || name.contains(['.', '/']);
    Ok((Some(if is_file { Table::File(name) } else { Table::Keyspace(name) }), alias))
}
