//! Compilation of a [`Statement`] against a schema into a [`Program`].

use super::{
    Aggregate, Expr, Function, Program, Query, QueryError, Statement,
    aggregates::{self, Call, is_aggregate},
    computed::{Operation, ROW_NUMBER},
    names::Resolver,
    program::{Output, SortKey},
    statement::{Item, Term},
    syntax::{bare, column_name, find, normalized, operands},
    translate::{Context, Scope, Translator},
    typed::{Translated, Typed},
};
use crate::{
    chunk::{Builder, Cell},
    kernel::{Kernel as _, Scalar, ScanError},
    limits::Limits,
    logical::{LogicalType, Readings},
    result::ResultSet,
    schema::Schema,
    text::quoted,
    value::{Value, ValueType},
};
use sqlparser::ast::{Expr as Syntax, Ident};
use std::{cell::RefCell, sync::Arc};

/// In expressions over groups, the inputs are the group's key and then its aggregates. Their number is known only at
/// the end, so computed columns are numbered from here.
const OUTPUT_COMPUTED_FIRST: usize = 1 << 30;

/// How to compile.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct CompileOptions {
    /// The column that identifies and orders the rows of a query without aggregates; `None` = their position.
    pub key_column: Option<usize>,
}

struct Compiler<'a> {
    statement: &'a Statement,
    context: &'a Context<'a>,
    schema: &'a Schema,
    options: CompileOptions,
    rows: Scope,
    outputs: Scope,
    /// The columns that make a group.
    keys: RefCell<Vec<usize>>,
    /// Each group expression with its normalized text and its place in the key.
    groups: Vec<(&'a Term, String, Typed)>,
    calls: RefCell<Vec<(Syntax, Call)>>,
}

impl Statement {
    /// Type-checks it against the columns that it will read.
    ///
    /// # Errors
    /// An unknown column or function, or operands that do not fit.
    pub fn compile(&self, schema: &Schema, options: CompileOptions) -> Result<Program, QueryError> {
        self.compile_with(schema, &[], options)
    }

    /// As [`Statement::compile`], with the other types that a use may read each column as.
    ///
    /// # Errors
    /// As [`Statement::compile`].
    pub fn compile_with(
        &self,
        schema: &Schema,
        readings: &[Readings],
        options: CompileOptions,
    ) -> Result<Program, QueryError> {
        let compiler = Compiler {
            statement: self,
            context: &Context::new(self, readings),
            schema,
            options,
            rows: Scope::new(schema.len()),
            outputs: Scope::new(OUTPUT_COMPUTED_FIRST),
            keys: RefCell::default(),
            groups: Vec::new(),
            calls: RefCell::default(),
        };
        compiler.compile()
    }

    /// The result of a statement that [reads no table](Statement::reads_no_table).
    ///
    /// # Errors
    /// It names a column, or an expression is invalid or fails.
    pub fn evaluate(&self) -> Result<ResultSet, QueryError> {
        let schema = Schema::of([("", ValueType::I64)]).expect("one column is a schema");
        let program = self.compile(&schema, CompileOptions::default())?;
        let mut row = Builder::new([ValueType::I64]);
        row.push(0, Cell::Missing);
        row.end_row();
        let chunk = program.prepare(&Arc::new(row.seal(0)))?;
        let scanned = Scalar.scan(program.query(), &[chunk], &Limits::default());
        match scanned {
            Ok((partial, _)) => program.finish(&partial),
            Err(ScanError::Query(error)) => Err(error),
            Err(ScanError::Unable(_)) => unreachable!("the scalar kernel supports every query"),
        }
    }
}

impl<'a> Compiler<'a> {
    fn over_rows(&self, part: &'static str) -> Translator<'_> {
        Translator { context: self.context, schema: self.schema, part, scope: &self.rows, resolve: None }
    }

    fn compile(mut self) -> Result<Program, QueryError> {
        let statement = self.statement;
        let names = Resolver { statement, exists: |name: &str| self.over_rows("").existing(name).is_some() };
        names.check_qualified()?;
        let groups = names.groups();
        let filter =
            statement.filter.as_ref().map(|term| self.over_rows(term.part).filter(&term.syntax)).transpose()?;
        if statement.selects_rows {
            let (index, kind) =
                self.options.key_column.map_or((ROW_NUMBER, ValueType::I64), |index| (index, ValueType::Text));
            self.key(Expr::Column { index, kind }.into(), &statement.items[0].term)?;
        }
        for term in groups {
            let key = self.key(self.over_rows(term.part).expr(&term.syntax)?, term)?;
            self.groups.push((term, self.normalized(&term.syntax), key));
        }
        let mut outputs = Vec::new();
        for item in &statement.items {
            let output = self.output(&item.term, true, |it, syntax| it.expr(syntax))?;
            let logical = if output.is_null() { None } else { Some(output.logical) };
            let is_element = output.logical == LogicalType::Json && output.is_loose;
            let Typed { expr, is_loose, source, .. } = output;
            outputs.push(Output { expr, logical, is_element, is_loose, source });
        }
        let having = statement
            .having
            .as_ref()
            .map(|term| self.output(term, true, |it, syntax| it.filter(syntax).map(Typed::from)));
        let having = having.transpose()?.map(|having| having.expr);
        let mut order = Vec::new();
        for key in &statement.order {
            let expr = self.output(&key.term, true, |it, syntax| it.sort_key(it.expr(syntax)?, false, syntax))?.expr;
            order.push(SortKey { expr, is_descending: key.is_descending, nulls_first: key.nulls_first });
        }
        let names = statement.items.iter().map(|item| self.name_of(item)).collect();
        let (aggregates, calls) = share_states(self.calls.into_inner());
        Ok(Program {
            query: Query { filter, groups: self.keys.into_inner(), aggregates },
            row_columns: self.rows.into_columns(),
            calls,
            output_columns: self.outputs.into_columns(),
            names,
            outputs,
            having,
            order,
            offset: statement.offset as usize,
            limit: statement.limit.map_or(usize::MAX, |limit| limit as usize),
            is_distinct: statement.is_distinct,
            selects_rows: statement.selects_rows,
            has_decimal_type: self.context.has_decimal_type.get(),
            conversions: self.context.conversions.take().into_iter().collect(),
        })
    }

    /// The column that a name stands for, also if the table's name qualifies it.
    fn column_named(&self, part: &'static str, name: &Ident) -> Option<usize> {
        let existing = self.over_rows(part).existing(&name.value);
        match self.statement.fallback(part, name).filter(|_| existing.is_none()) {
            Some(term) if name.value.contains('.') => self.column_named(part, &column_name(&term.syntax)?),
            Some(_) => None,
            None => self.schema.find(&name.value),
        }
    }

    /// A text that is equal for two spellings of a group expression.
    fn normalized(&self, syntax: &Syntax) -> String {
        let text = normalized(syntax);
        let Some(table) = self.statement.table_name() else { return text };
        let mut qualified = Vec::new();
        let mut pending = vec![syntax];
        while let Some(node) = pending.pop() {
            qualified.extend(column_name(node).filter(|name| self.over_rows("").existing(&name.value).is_none()));
            pending.extend(operands(node));
        }
        let prefix = format!("{}.", table.to_lowercase());
        qualified.iter().map(|name| name.value.to_lowercase()).fold(text, |text, name| {
            match name.strip_prefix(&prefix) {
                Some(column) => text.replace(&name, column),
                None => text,
            }
        })
    }

    fn name_of(&self, item: &Item) -> String {
        let column = column_name(bare(&item.term.syntax)).and_then(|name| self.column_named(item.term.part, &name));
        let column = column.map(|index| self.schema.fields()[index].name.clone());
        item.alias.as_ref().map(|alias| alias.value.clone()).or(column).unwrap_or_else(|| item.term.syntax.to_string())
    }

    /// The index of a column that holds `expr`.
    fn column_of(&self, expr: Expr, term: &Term) -> Result<usize, QueryError> {
        self.rows.spend(20)?;
        match expr {
            Expr::Column { index, .. } if index != ROW_NUMBER => Ok(index),
            expr => {
                let kind = expr.kind();
                Ok(self.over_rows(term.part).push_column(Operation::Coalesce, vec![expr], kind, &term.syntax))
            }
        }
    }

    /// Makes an expression part of the group key, and returns its place there.
    fn key(&self, key: Typed, term: &Term) -> Translated {
        let column = self.column_of(key.expr.clone(), term)?;
        let mut keys = self.keys.borrow_mut();
        let index = keys.iter().position(|key| *key == column).unwrap_or(keys.len());
        if index == keys.len() {
            keys.push(column);
        }
        Ok(group_input(&key, index))
    }

    /// An expression over the key and the aggregates of a group. Without aggregates every row is a group.
    fn output(&self, term: &Term, sees_aliases: bool, translate: Translate) -> Translated {
        if self.statement.selects_rows {
            return self.key(translate(&self.over_rows(term.part), &term.syntax)?, term);
        }
        let is_having = self.statement.having.as_ref().is_some_and(|having| std::ptr::eq(having, term));
        let resolve = |it: &Translator<'_>, syntax: &Syntax| {
            if is_having { self.resolve_in_having(it, syntax) } else { self.resolve(it, syntax, sees_aliases) }
        };
        let translator = Translator { scope: &self.outputs, resolve: Some(&resolve), ..self.over_rows(term.part) };
        translate(&translator, &term.syntax)
    }

    /// The meaning of a group expression, an aggregate or a name in an expression over groups.
    fn resolve(&self, it: &Translator<'_>, syntax: &Syntax, sees_aliases: bool) -> Result<Option<Typed>, QueryError> {
        if let Some(key) = self.group_of(it, syntax)? {
            return Ok(Some(key));
        }
        if is_aggregate(syntax) {
            return self.aggregate(it, syntax).map(Some);
        }
        let Some(name) = column_name(syntax) else { return Ok(None) };
        // What an alias stands for sees only the aliases before it.
        let item = self.statement.aliased(syntax);
        if let Some(item) = if sees_aliases { item } else { item.and(self.statement.earlier_item(it.part, &name)) } {
            // With `DISTINCT`, DuckDB sorts by the column of an arbitrary row.
            if self.statement.is_distinct && !item.has_aggregate() && it.existing(&name.value).is_some() {
                return Err(ambiguity(it, &name.value, syntax));
            }
            return self.output(item, false, |it, syntax| it.expr(syntax)).map(Some);
        }
        self.over_rows(it.part).expr(syntax)?;
        let message = format!("`{syntax}` is no aggregate and no group: group by it, or write one like max({syntax})");
        Err(it.mismatch(message, syntax))
    }

    /// In `HAVING`, an alias also goes before a column that is no group.
    fn resolve_in_having(&self, it: &Translator<'_>, syntax: &Syntax) -> Result<Option<Typed>, QueryError> {
        let Some(key) = self.group_of(it, syntax)? else {
            return match column_name(syntax).and(self.statement.item_named(syntax)) {
                Some(item) => self.output(&item.term, false, |it, syntax| it.expr(syntax)).map(Some),
                None if is_aggregate(syntax) => self.aggregate(it, syntax).map(Some),
                None if column_name(syntax).is_some() => self.resolve(it, syntax, true),
                None => Ok(None),
            };
        };
        // Standard SQL reads a repeated group expression as that group, but DuckDB applies it to the alias again.
        let ambiguous = |node: &Syntax| {
            let name = column_name(node)?;
            self.statement.item_named(node)?;
            it.existing(&name.value)?;
            matches!(self.group_of(it, node), Ok(None)).then_some(name.value)
        };
        if let Some(name) = find(syntax, &ambiguous) {
            return Err(ambiguity(it, &name, syntax));
        }
        Ok(Some(key))
    }

    fn group_of(&self, it: &Translator<'_>, syntax: &Syntax) -> Result<Option<Typed>, QueryError> {
        let column = |part, syntax| self.column_named(part, &column_name(syntax)?);
        if let Some(index) = column(it.part, syntax) {
            let same = self.groups.iter().find(|(term, ..)| column(term.part, bare(&term.syntax)) == Some(index));
            return Ok(same.map(|group| group.2.clone()));
        }
        let is_alike =
            |group: &&(&Term, _, _)| std::mem::discriminant(bare(&group.0.syntax)) == std::mem::discriminant(syntax);
        let mut alike = self.groups.iter().filter(is_alike).peekable();
        if alike.peek().is_none() {
            return Ok(None);
        }
        let text = self.normalized(syntax);
        it.scope.spend(text.len() / 32)?;
        Ok(alike.find(|group| group.1 == text).map(|group| group.2.clone()))
    }

    fn aggregate(&self, it: &Translator<'_>, syntax: &Syntax) -> Translated {
        it.scope.spend(syntax.to_string().len() / 32)?;
        // Two different strings can be printed alike, so the trees are compared.
        let known = self.calls.borrow().iter().position(|(known, _)| known == syntax);
        let index = match known {
            Some(index) => index,
            None => {
                let rows = self.over_rows(it.part);
                let mut call = aggregates::translate(&rows, syntax, &Limits::default())?;
                // The kernels read text and null only from columns.
                let is_constant =
                    |argument: &&mut Expr| matches!(argument.constant(), Some(Value::Missing | Value::Text(_)));
                for argument in call.arguments.iter_mut().filter(is_constant) {
                    let kind = argument.kind();
                    let index = rows.push_column(Operation::Coalesce, vec![argument.clone()], kind, syntax);
                    *argument = Expr::Column { index, kind };
                }
                self.calls.borrow_mut().push((syntax.clone(), call));
                self.calls.borrow().len() - 1
            }
        };
        Ok(group_input(&self.calls.borrow()[index].1.result, self.keys.borrow().len() + index))
    }
}

fn ambiguity(it: &Translator<'_>, name: &str, syntax: &Syntax) -> QueryError {
    it.mismatch(format!("{} can be the column or the alias here: rename the alias", quoted(name)), syntax)
}

/// An input of the expressions over groups. A null stays a constant, so that it still fits any type.
fn group_input(value: &Typed, index: usize) -> Typed {
    if value.is_null() { Typed::null() } else { value.at(index) }
}

type Translate = for<'t> fn(&Translator<'t>, &Syntax) -> Translated;

/// The kernel aggregates of the calls, and for each call its text and the index of its aggregate.
fn share_states(calls: Vec<(Syntax, Call)>) -> (Vec<Aggregate>, Vec<(String, Call, usize)>) {
    let mut aggregates: Vec<Aggregate> = Vec::new();
    let mut shared = Vec::new();
    for (syntax, call) in calls {
        let name = syntax.to_string();
        if call.is_split() {
            let first = aggregates.len();
            for argument in &call.arguments {
                let function = call.function.clone();
                aggregates.push(Aggregate { function, arguments: vec![argument.clone()], name: name.clone() });
            }
            shared.push((name, call, first));
            continue;
        }
        let same = aggregates.iter().position(|it| it.function == call.function && it.arguments == call.arguments);
        let index = same.unwrap_or(aggregates.len());
        if same.is_none() {
            let function = call.function.clone();
            let arguments = call.arguments.clone();
            aggregates.push(Aggregate { function, arguments, name: name.clone() });
        }
        shared.push((name, call, index));
    }
    if aggregates.is_empty() {
        aggregates.push(Aggregate { function: Function::Count, arguments: Vec::new(), name: String::new() });
    }
    (aggregates, shared)
}
