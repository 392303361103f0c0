//! Statement: a parsed `SELECT`, before any column has a type.
//!
//! It comes from SQL text or from separate clauses. Positions and aliases in `GROUP BY` and `ORDER BY` are resolved
//! here, without a schema, so that they mean the same for a file and for a keyspace. Every clause finds an alias
//! through `Statement::items_named`. What depends on the columns is left to `names.rs`.

use super::{
    Bindings, QueryError, SourceLocation, aggregates,
    parse::source_location,
    references,
    refusal::not_supported,
    select::Reader,
    syntax::{bare, call_of, column_name, digits_of, find, normalized, operands, unsupported},
};
use crate::{limits::Limits, schema::COLUMNS_MAX};
use sqlparser::{
    ast::{
        self, BinaryOperator, Distinct, ExcludeSelectItem, Expr as Syntax, GroupByExpr, Ident, LimitClause,
        OrderByKind, OrderByOptions, OrderBySort, SelectItem, SelectItemQualifiedWildcardKind, Spanned as _,
        WildcardAdditionalOptions,
    },
    parser::Parser,
    tokenizer::Location,
};
use std::collections::{BTreeMap, BTreeSet};

/// The part of [`SourceLocation`] for errors in SQL text.
pub(super) const QUERY: &str = "query";

/// Nodes that the aliases of a statement may stand for.
const EXPANDED_NODES_MAX: usize = 200_000;

/// Levels of an expression once its aliases are expanded. An operator counts as one, and any other node as more.
const EXPANDED_DEPTH_MAX: usize = 640;
const NODE_LEVELS: usize = 8;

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
    /// As [`Statement::reads_no_table`].
    pub reads_no_table: bool,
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
    pub alias: Option<Ident>,
}

#[derive(Clone, Debug)]
pub(crate) struct SortTerm {
    pub term: Term,
    /// Whether the key was written as the position or the alias of an item.
    pub is_item: bool,
    pub is_descending: bool,
    pub nulls_first: bool,
}

/// A parsed query.
///
/// ```
/// use kvorum_analytics::query::{Bindings, Statement, Table};
///
/// let text = "SELECT carrier, count(*) FROM demo GROUP BY 1 ORDER BY 2 DESC LIMIT 5";
/// assert_eq!(Statement::outline(text)?.table, Some(Table::Keyspace("demo".into())));
/// assert!(Statement::parse(text, &[], &Bindings::default()).is_ok());
/// # Ok::<(), kvorum_analytics::query::QueryError>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct Statement {
    table: Option<Table>,
    /// The instant of `now()`; `None` for a [`Query`](super::Query) that is parsed on its own.
    pub(crate) now: Option<i64>,
    /// Where the names start that were written with a qualifier or a path.
    qualified: BTreeSet<Location>,
    /// The names that some use shows to be columns. They go before aliases even if no row that is read has them.
    pub(crate) required_columns: BTreeSet<String>,
    /// Whether it has `GROUP BY ALL`. Then `groups` has only the items that are groups whichever columns exist.
    pub(crate) groups_by_all: bool,
    pub(crate) items: Vec<Item>,
    pub(crate) filter: Option<Term>,
    pub(crate) groups: Vec<Term>,
    pub(crate) having: Option<Term>,
    pub(crate) order: Vec<SortTerm>,
    pub(crate) limit: Option<u64>,
    pub(crate) offset: u64,
    /// Whether it has the clause, even `OFFSET 0`.
    pub(crate) has_offset: bool,
    pub(crate) is_distinct: bool,
    /// Whether it returns one result row for each matching row.
    pub(crate) selects_rows: bool,
    /// The length of its text.
    pub(crate) bytes: usize,
}

impl Statement {
    /// Names and operators in one expression of a query over a keyspace; bounds the depth of its tree.
    pub const TERMS_MAX: usize = 512;

    /// Parses separate clauses, each expression with at most `terms_max` names and operators. Question marks count in
    /// the order of the fields of [`Clauses`].
    ///
    /// # Errors
    /// As [`Statement::parse`].
    pub fn of_clauses(clauses: Clauses<'_>, terms_max: usize, bindings: &Bindings) -> Result<Statement, QueryError> {
        let mut reader = Reader::new(bindings, terms_max);
        let Clauses { aggregates, filter, group_by, having, order_by, limit } = clauses;
        let bytes = [aggregates, filter, group_by, having, order_by].iter().map(|text| text.len()).sum();
        let items = reader.items("aggregates", aggregates)?;
        let mut statement = Statement { items, limit, bytes, ..Statement::default() };
        if statement.items.is_empty() {
            let message = "expected an aggregate such as count(), found the end".to_owned();
            return Err(QueryError::Syntax {
                message,
                place: SourceLocation { part: "aggregates", line: 1, column: 1 },
            });
        }
        statement.filter = reader.condition("where", filter)?;
        let groups = reader.items("group by", group_by)?;
        statement.having = reader.condition("having", having)?;
        let mut leading = Vec::new();
        for Item { term, alias } in groups {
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
        let order = reader.clause("order by", order_by, |it| it.parse_comma_separated(Parser::parse_order_by_expr))?;
        for key in order.into_iter().flatten() {
            statement.push_order(reader.key(key.expr, "order by")?, &key.options)?;
        }
        statement.checked(reader)
    }

    /// What a `SELECT` or a `DESCRIBE` reads from.
    ///
    /// # Errors
    /// As [`Statement::parse`].
    pub fn outline(text: &str) -> Result<Outline, QueryError> {
        let described = super::described_select(text);
        let text = described.as_deref().unwrap_or(text);
        let bindings = Bindings::default();
        let (query, select, table) = Reader::new(&bindings, Statement::TERMS_MAX).select(text)?;
        let is_wildcard =
            |item: &SelectItem| matches!(item, SelectItem::Wildcard(_) | SelectItem::QualifiedWildcard(..));
        let has_wildcard = select.projection.iter().any(is_wildcard);
        let mut expressions: Vec<&Syntax> = select.selection.iter().chain(&select.having).collect();
        let mut aliases = Vec::new();
        for item in &select.projection {
            match item {
                SelectItem::UnnamedExpr(expr) => expressions.push(expr),
                SelectItem::ExprWithAlias { expr, alias } => {
                    expressions.push(expr);
                    aliases.push(alias);
                }
                _ => {}
            }
        }
        if let GroupByExpr::Expressions(list, _) = &select.group_by {
            expressions.extend(list);
        }
        if let Some(OrderByKind::Expressions(keys)) = query.order_by.as_ref().map(|order| &order.kind) {
            expressions.extend(keys.iter().map(|key| &key.expr));
        }
        let reads_no_table = table.is_none() && !has_wildcard && !expressions.iter().any(|it| needs_rows(it, &aliases));
        Ok(Outline { table, has_wildcard, reads_no_table })
    }

    /// Parses one `SELECT`, in which `*` stands for `columns`.
    ///
    /// # Errors
    /// A syntax error, an unsupported construct such as a join, or a query that is too large. Also if a parameter has
    /// no value, a value has no parameter, or the values are too large.
    pub fn parse(text: &str, columns: &[String], bindings: &Bindings) -> Result<Statement, QueryError> {
        let mut reader = Reader::new(bindings, Statement::TERMS_MAX);
        let (query, select, table) = reader.select(text)?;
        let term = |syntax| Term { syntax, part: QUERY };
        let mut statement = Statement { table, bytes: text.len(), ..Statement::default() };
        statement.qualified = std::mem::take(&mut reader.qualified);
        statement.filter = select.selection.map(|syntax| reader.term(syntax, QUERY)).transpose()?;
        statement.having = select.having.map(|syntax| reader.term(syntax, QUERY)).transpose()?;
        for item in select.projection {
            let Some(names) = statement.expand(&item, columns) else {
                statement.items.push(reader.item(item, QUERY)?);
                continue;
            };
            for name in names {
                statement
                    .items
                    .push(Item { term: term(Syntax::Identifier(Ident::with_quote('"', name))), alias: None });
                statement.bytes += name.len() + 1;
            }
            check_bytes(statement.bytes)?;
        }
        statement.is_distinct = select.distinct == Some(Distinct::Distinct);
        statement.groups_by_all = matches!(select.group_by, GroupByExpr::All(_));
        statement.groups = match select.group_by {
            GroupByExpr::All(_) => statement.plain_terms(),
            GroupByExpr::Expressions(list, _) => {
                let written = list.into_iter().map(|syntax| reader.key(syntax, QUERY));
                statement.group_terms(written.collect::<Result<_, _>>()?)?
            }
        };
        match query.order_by.map(|order| order.kind) {
            Some(OrderByKind::Expressions(keys)) => {
                keys.into_iter()
                    .try_for_each(|key| statement.push_order(reader.key(key.expr, QUERY)?, &key.options))?;
            }
            Some(OrderByKind::All(options)) => {
                let position = |index: usize| term(Syntax::value(ast::Value::Number(index.to_string(), false)));
                (1..=statement.items.len()).try_for_each(|index| statement.push_order(position(index), &options))?;
            }
            None => {}
        }
        let fetched =
            query.fetch.map(|fetch| fetch.quantity.unwrap_or(Syntax::value(ast::Value::Number("1".into(), false))));
        let (limit, offset) = match query.limit_clause {
            Some(LimitClause::LimitOffset { limit, offset, .. }) => (limit, offset.map(|offset| offset.value)),
            Some(LimitClause::OffsetCommaLimit { offset, limit }) => (Some(limit), Some(offset)),
            None => (None, None),
        };
        let mut count = |syntax| {
            let term = reader.term(syntax, QUERY)?;
            let count = digits_of(&term.syntax).and_then(|digits| digits.parse().ok());
            count.ok_or_else(|| term.refuse("LIMIT and OFFSET take a whole number from 0"))
        };
        statement.limit = limit.or(fetched).map(&mut count).transpose()?;
        statement.has_offset = offset.is_some();
        statement.offset = offset.map(&mut count).transpose()?.unwrap_or(0);
        let is_grouped = !statement.groups.is_empty() || statement.having.is_some();
        if !is_grouped && !statement.terms().any(Term::has_aggregate) {
            statement.selects_rows = !statement.is_distinct;
            statement.groups = if statement.is_distinct { statement.plain_terms() } else { Vec::new() };
        }
        statement.checked(reader)
    }

    /// The columns that `*`, `table.*` or `* EXCLUDE (…)` stands for.
    fn expand<'c>(&self, item: &SelectItem, columns: &'c [String]) -> Option<Vec<&'c String>> {
        let options = match item {
            SelectItem::Wildcard(options) => options,
            SelectItem::QualifiedWildcard(SelectItemQualifiedWildcardKind::ObjectName(name), options) => {
                let [name] = &name.0[..] else { return None };
                self.table_name()?.eq_ignore_ascii_case(&name.as_ident()?.value).then_some(options)?
            }
            _ => return None,
        };
        let excluded = match &options.opt_exclude {
            None => &[],
            Some(ExcludeSelectItem::Single(name)) => std::slice::from_ref(name),
            Some(ExcludeSelectItem::Multiple(names)) => &names[..],
        };
        let mut kept: Vec<&String> = columns.iter().collect();
        for name in excluded {
            let parts: Vec<&str> = name.0.iter().filter_map(|part| Some(&*part.as_ident()?.value)).collect();
            let prefix = parts.join(".").to_lowercase() + ".";
            let count = kept.len();
            // The fields of an object go with it.
            kept.retain(|column| !format!("{}.", column.to_lowercase()).starts_with(&prefix));
            if kept.len() == count {
                return None;
            }
        }
        let is_plain = WildcardAdditionalOptions { opt_exclude: None, ..options.clone() }.to_string().is_empty();
        (is_plain && !kept.is_empty()).then_some(kept)
    }

    /// Whether it is one row of constants, like `SELECT 1 + 1`, which [`Statement::evaluate`] computes. A statement
    /// without `FROM` that aggregates or names a column reads the default keyspace.
    #[must_use]
    pub fn reads_no_table(&self) -> bool {
        let aliases: Vec<&Ident> = self.items.iter().filter_map(|item| item.alias.as_ref()).collect();
        let has_rows = || self.terms().any(|term| needs_rows(&term.syntax, &aliases));
        self.table.is_none() && !self.is_of_clauses() && !has_rows()
    }

    fn is_of_clauses(&self) -> bool {
        self.items.iter().any(|item| item.term.part != QUERY)
    }

    /// The name that can qualify a column: that of the keyspace, or of the file without folder and extensions.
    pub(crate) fn table_name(&self) -> Option<&str> {
        self.table.as_ref().map(Table::short_name)
    }

    /// What a name in `part` means if no row has a column of that name: the item that it is an alias of, or the column
    /// that it qualifies with the table's name.
    pub(crate) fn fallback(&self, part: &'static str, name: &Ident) -> Option<Term> {
        if self.required_columns.contains(&name.value) {
            return None;
        }
        if let Some(item) = self.earlier_item(part, name).filter(|item| !item.has_aggregate()) {
            return Some(item.clone());
        }
        let (table, column) = name.value.split_once('.')?;
        // `*` stands for names as they are.
        let is_qualified = self.table_name()?.eq_ignore_ascii_case(table) && name.span.start.line > 0;
        let syntax = Syntax::Identifier(Ident { value: column.to_owned(), ..name.clone() });
        is_qualified.then_some(Term { syntax, part })
    }

    /// The item whose alias is `name` and is written before it. So aliases cannot form a cycle.
    pub(crate) fn earlier_item(&self, part: &'static str, name: &Ident) -> Option<&Term> {
        let is_meant = |item: &&Item| {
            let Some(alias) = &item.alias else { return false };
            if part == item.term.part { alias.span.start < name.span.start } else { part == "where" }
        };
        self.items_named(name).into_iter().find(is_meant).map(|item| &item.term)
    }

    /// The items that `name` may be the alias of, in order of preference. A qualified name is never an alias, and of
    /// two equal aliases the later counts.
    fn items_named(&self, name: &Ident) -> Vec<&Item> {
        if self.is_qualified(name) {
            return Vec::new();
        }
        let has_name = |item: &&Item| item.alias.as_ref().is_some_and(|it| it.value.eq_ignore_ascii_case(&name.value));
        self.items.iter().rev().filter(has_name).collect()
    }

    /// Whether `name` was written with a qualifier or a path.
    pub(crate) fn is_qualified(&self, name: &Ident) -> bool {
        self.qualified.contains(&name.span.start)
    }

    /// Bounds the work and the depth of whatever follows aliases.
    fn check_aliases(&self) -> Result<(), QueryError> {
        let limit = |what, limit, limit_value| Err(QueryError::Limit { what, limit, limit_value });
        let mut pending: Vec<_> = self.terms().map(|term| (&term.syntax, term.part, 0, false)).collect();
        let mut nodes = 0;
        while let Some((syntax, part, depth, is_expanded)) = pending.pop() {
            nodes += usize::from(is_expanded);
            if nodes > EXPANDED_NODES_MAX {
                return limit("the terms of a query", "steps_max", EXPANDED_NODES_MAX);
            }
            if is_expanded && depth > EXPANDED_DEPTH_MAX {
                return limit("the levels of an expression with its aliases", "alias_depth_max", EXPANDED_DEPTH_MAX);
            }
            // A chain of operators takes little stack for each level.
            let depth = depth + if matches!(syntax, Syntax::BinaryOp { .. }) { 1 } else { NODE_LEVELS };
            match column_name(syntax).and_then(|name| self.earlier_item(part, &name)) {
                Some(item) => pending.push((&item.syntax, item.part, depth, true)),
                None => pending.extend(operands(syntax).into_iter().map(|operand| (operand, part, depth, is_expanded))),
            }
        }
        Ok(())
    }

    /// The conditions that `WHERE` joins with `AND`.
    pub(crate) fn conjuncts(&self) -> Vec<&Syntax> {
        let mut pending: Vec<&Syntax> = self.filter.iter().map(|term| &term.syntax).collect();
        let mut conjuncts = Vec::new();
        while let Some(syntax) = pending.pop() {
            match bare(syntax) {
                Syntax::BinaryOp { left, op: BinaryOperator::And, right } => pending.extend([&**right, &**left]),
                other => conjuncts.push(other),
            }
        }
        conjuncts
    }

    /// Whether each item is a plain column, and there is at most one sort key.
    pub(crate) fn only_lists_columns(&self) -> bool {
        self.order.len() <= 1 && self.items.iter().all(|item| column_name(&item.term.syntax).is_some())
    }

    /// Whether an item is just this column.
    pub(crate) fn lists(&self, column: &str) -> bool {
        self.items.iter().any(|item| column_name(&item.term.syntax).is_some_and(|name| name.value == column))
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

    /// Whether it has an exact quantile or distinct count, which keeps every distinct value.
    pub(crate) fn is_approximable(&self) -> bool {
        self.has_node(aggregates::has_sketch)
    }

    /// What makes it need less memory.
    #[must_use]
    pub fn memory_advice(&self) -> &'static str {
        if self.is_approximable() {
            "an exact distinct count, median or quantile keeps every value, so ask for an estimate with \
             approx_count_distinct, approx_median or approx_quantile"
        } else {
            "filter, or use fewer groups or aggregates or a smaller LIMIT"
        }
    }

    /// Whether it has an aggregate that keeps every value and has no sketch.
    pub(crate) fn joins_values(&self) -> bool {
        self.has_node(|node| call_of(node).is_some_and(|(name, _)| super::ordered::joins_values(&name)))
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
            _ if super::functions::is_costly_syntax(node) => true,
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

    /// The items that neither have an aggregate nor name one by its alias.
    fn plain_terms(&self) -> Vec<Term> {
        let mut plain = Vec::new();
        let mut aggregated: Vec<&str> = Vec::new();
        for Item { term, alias } in &self.items {
            let is_aggregated = |node| {
                let name = column_name(node)?;
                aggregated.iter().find(|alias| alias.eq_ignore_ascii_case(&name.value))?;
                self.item_named(node)
            };
            if !term.has_aggregate() && find(&term.syntax, &is_aggregated).is_none() {
                plain.push(term.clone());
            } else if let Some(alias) = alias {
                aggregated.push(&alias.value);
            }
        }
        plain
    }

    fn checked(mut self, reader: Reader<'_>) -> Result<Statement, QueryError> {
        for term in self.terms() {
            if let Some((what, node)) = find(&term.syntax, &|node| Some((unsupported(node)?, node))) {
                return Err(not_supported(what, source_location(term.part, node.span().start), &reader.tables));
            }
        }
        self.now = Some(reader.now);
        self.bytes += reader.binder.finish()?;
        self.check_aliases()?;
        if self.items.iter().any(|item| item.alias.is_some()) {
            // The plan refuses too many columns, by a limit of its own.
            let columns = references::collect(&self, COLUMNS_MAX).unwrap_or_default();
            let required = columns.into_iter().filter(|it| !it.is_optional && it.in_place_of.is_none());
            self.required_columns = required.map(|it| it.name).collect();
        }
        Ok(self)
    }

    /// The item that an identifier names by its alias.
    pub(crate) fn item_named(&self, syntax: &Syntax) -> Option<&Item> {
        let name = column_name(bare(syntax))?;
        self.items_named(&name).first().copied()
    }

    /// The same within an expression, where a column goes before an alias. Without a schema, the column is known to
    /// exist only if the item itself uses it, as in `x // 10 as x`.
    pub(crate) fn aliased(&self, syntax: &Syntax) -> Option<&Term> {
        // Without groups, [`Statement::fallback`] decides by the columns that exist.
        if self.selects_rows {
            return None;
        }
        let term = &self.item_named(syntax)?.term;
        let name = column_name(bare(syntax))?;
        (term.has_aggregate() || !term.mentions(&name)).then_some(term)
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

    /// Resolves `GROUP BY`, where a column goes before an alias, although it is not yet known which columns exist.
    ///
    /// A name can mean a column only if the other groups determine the item of that alias: else the item would be
    /// neither a group nor an aggregate. Just then the name stays, and `names.rs` decides by the rows.
    fn group_terms(&mut self, written: Vec<Term>) -> Result<Vec<Term>, QueryError> {
        let mut groups = Vec::new();
        let mut counts = BTreeMap::<String, usize>::new();
        for term in &written {
            let group = self.group_term(term.clone())?;
            *counts.entry(normalized(&group.syntax)).or_default() += 1;
            groups.push(group);
        }
        for (group, term) in groups.iter_mut().zip(written) {
            if self.aliased(&term.syntax).is_some() {
                *counts.entry(normalized(&group.syntax)).or_default() -= 1;
                if is_determined(&group.syntax, &counts) {
                    *group = term;
                }
                *counts.entry(normalized(&group.syntax)).or_default() += 1;
            }
        }
        Ok(groups)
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

impl Table {
    pub(super) fn short_name(&self) -> &str {
        match self {
            Table::Keyspace(name) => name,
            Table::File(path) => path.rsplit('/').next().and_then(|name| name.split('.').next()).unwrap_or(path),
        }
    }
}

/// Whether an expression has an aggregate, or a name other than an earlier alias.
fn needs_rows(syntax: &Syntax, aliases: &[&Ident]) -> bool {
    let is_alias = |name: &Ident| {
        aliases.iter().any(|alias| alias.span.start < name.span.start && alias.value.eq_ignore_ascii_case(&name.value))
    };
    let reads = |node| aggregates::is_aggregate(node) || column_name(node).is_some_and(|name| !is_alias(&name));
    find(syntax, &|node| reads(node).then_some(())).is_some()
}

/// Whether an expression has one value in each group. `groups` counts the normalized texts of the group expressions.
fn is_determined(syntax: &Syntax, groups: &BTreeMap<String, usize>) -> bool {
    if groups.get(&normalized(syntax)).is_some_and(|count| *count > 0) {
        return true;
    }
    column_name(syntax).is_none() && operands(syntax).into_iter().all(|operand| is_determined(operand, groups))
}

impl Term {
    fn mentions(&self, name: &Ident) -> bool {
        let is_same = |node| column_name(node).filter(|other| other.value.eq_ignore_ascii_case(&name.value));
        find(&self.syntax, &is_same).is_some()
    }

    pub fn has_aggregate(&self) -> bool {
        find(&self.syntax, &|node| aggregates::is_aggregate(node).then_some(())).is_some()
    }

    pub fn refuse(&self, message: &str) -> QueryError {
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
