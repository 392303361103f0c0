//! Compilation of a [`Statement`] against a schema into a [`Program`].

use super::{
    Aggregate, Expr, Function, Program, Query, QueryError, Statement,
    aggregates::{self, Call, is_aggregate},
    computed::{Operation, ROW_NUMBER},
    program::SortKey,
    statement::{Item, Term},
    syntax::{bare, column_name, normalized},
    translate::{Scope, Translator},
};
use crate::{
    chunk::{Builder, Cell},
    kernel::{Kernel as _, Scalar, ScanError},
    limits::Limits,
    result::ResultSet,
    schema::Schema,
    value::{Value, ValueType},
};
use sqlparser::ast::Expr as Syntax;
use std::{cell::RefCell, sync::Arc};

/// In expressions over groups, the inputs are the group's key and then its aggregates. Their number is known only at
/// the end, so computed columns are numbered from here.
const OUTPUT_COMPUTED_FIRST: usize = 1 << 30;

/// How to compile.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct CompileOptions {
    /// Answer `median`, `quantile` and `count(distinct)` from sketches of bounded size.
    pub is_approximate: bool,
    /// The column that identifies and orders the rows of a query without aggregates; `None` = their position.
    pub key_column: Option<usize>,
}

struct Compiler<'a> {
    statement: &'a Statement,
    schema: &'a Schema,
    options: CompileOptions,
    rows: Scope,
    outputs: Scope,
    /// The columns that make a group.
    keys: RefCell<Vec<usize>>,
    /// Each group expression with its normalized text and its place in the key.
    groups: Vec<(&'a Syntax, String, Expr)>,
    calls: RefCell<Vec<(String, Call)>>,
}

impl Statement {
    /// Type-checks it against the columns that it will read.
    ///
    /// # Errors
    /// An unknown column or function, or operands that do not fit.
    pub fn compile(&self, schema: &Schema, options: CompileOptions) -> Result<Program, QueryError> {
        let rows = Scope::new(schema.len());
        let outputs = Scope::new(OUTPUT_COMPUTED_FIRST);
        let (keys, groups, calls) = Default::default();
        Compiler { statement: self, schema, options, rows, outputs, keys, groups, calls }.compile()
    }

    /// As [`Statement::compile`], with the other types that a use may read each column as.
    ///
    /// # Errors
    /// As [`Statement::compile`].
    pub fn compile_with(
        &self,
        schema: &Schema,
        _readings: &[crate::logical::Readings],
        options: CompileOptions,
    ) -> Result<Program, QueryError> {
        self.compile(schema, options)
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
        match Scalar.scan(program.query(), &[chunk], &Limits::default()) {
            Ok((partial, _)) => program.finish(&partial),
            Err(ScanError::Query(error)) => Err(error),
            Err(ScanError::Unable(_)) => unreachable!("the scalar kernel supports every query"),
        }
    }
}

impl<'a> Compiler<'a> {
    fn over_rows(&self, part: &'static str) -> Translator<'_> {
        Translator { schema: self.schema, part, scope: &self.rows, resolve: None }
    }

    fn compile(mut self) -> Result<Program, QueryError> {
        let statement = self.statement;
        let filter =
            statement.filter.as_ref().map(|term| self.over_rows(term.part).filter(&term.syntax)).transpose()?;
        if statement.selects_rows {
            let (index, kind) =
                self.options.key_column.map_or((ROW_NUMBER, ValueType::I64), |index| (index, ValueType::Text));
            self.key(Expr::Column { index, kind }, &statement.items[0].term)?;
        }
        for term in &statement.groups {
            let key = self.key(self.over_rows(term.part).expr(&term.syntax)?, term)?;
            self.groups.push((bare(&term.syntax), normalized(&term.syntax), key));
        }
        let outputs = statement
            .items
            .iter()
            .map(|item| self.output(&item.term, !statement.selects_rows, |it, syntax| it.expr(syntax)));
        let outputs = outputs.collect::<Result<_, _>>()?;
        let having = statement
            .having
            .as_ref()
            .map(|term| self.output(term, true, |it, syntax| it.filter(syntax)))
            .transpose()?;
        let order = statement.order.iter().map(|key| {
            let expr = self.output(&key.term, !key.is_item || !statement.selects_rows, |it, syntax| it.expr(syntax))?;
            Ok(SortKey { expr, is_descending: key.is_descending, nulls_first: key.nulls_first })
        });
        let order = order.collect::<Result<_, QueryError>>()?;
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
        })
    }

    fn name_of(&self, item: &Item) -> String {
        let column = column_name(bare(&item.term.syntax)).and_then(|name| self.schema.find(&name.value));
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

    /// Makes `expr` part of the group key, and returns its place there.
    fn key(&self, expr: Expr, term: &Term) -> Result<Expr, QueryError> {
        let kind = expr.kind();
        let column = self.column_of(expr, term)?;
        let mut keys = self.keys.borrow_mut();
        let index = keys.iter().position(|key| *key == column).unwrap_or(keys.len());
        if index == keys.len() {
            keys.push(column);
        }
        Ok(Expr::Column { index, kind })
    }

    /// An expression over the key and the aggregates of a group. Without aggregates every row is a group.
    fn output(&self, term: &Term, sees_aliases: bool, translate: Translate) -> Result<Expr, QueryError> {
        if self.statement.selects_rows {
            let resolve = |_: &Translator<'_>, syntax: &Syntax| {
                let aliased = self.statement.aliased(syntax).filter(|_| sees_aliases);
                aliased.map(|item| self.over_rows(item.part).expr(&item.syntax)).transpose()
            };
            let translator = Translator { resolve: Some(&resolve), ..self.over_rows(term.part) };
            return self.key(translate(&translator, &term.syntax)?, term);
        }
        let resolve = |it: &Translator<'_>, syntax: &Syntax| self.resolve(it, syntax, sees_aliases);
        let translator = Translator { scope: &self.outputs, resolve: Some(&resolve), ..self.over_rows(term.part) };
        translate(&translator, &term.syntax)
    }

    /// The meaning of a group expression, an aggregate or a name in an expression over groups.
    fn resolve(&self, it: &Translator<'_>, syntax: &Syntax, sees_aliases: bool) -> Result<Option<Expr>, QueryError> {
        if let Some(key) = self.group_of(it, syntax)? {
            return Ok(Some(key));
        }
        if is_aggregate(syntax) {
            return self.aggregate(it, syntax).map(Some);
        }
        if column_name(syntax).is_none() {
            return Ok(None);
        }
        if let Some(item) = self.statement.aliased(syntax).filter(|_| sees_aliases) {
            return self.output(item, false, |it, syntax| it.expr(syntax)).map(Some);
        }
        self.over_rows(it.part).expr(syntax)?;
        let message = format!("`{syntax}` is no aggregate and no group: group by it, or write one like max({syntax})");
        Err(it.mismatch(message, syntax))
    }

    fn group_of(&self, it: &Translator<'_>, syntax: &Syntax) -> Result<Option<Expr>, QueryError> {
        let column = |syntax| column_name(syntax).map(|name| self.schema.find(&name.value));
        if let Some(index) = column(syntax) {
            return Ok(self.groups.iter().find(|group| column(group.0) == Some(index)).map(|group| group.2.clone()));
        }
        let is_alike = |group: &&(&Syntax, _, _)| std::mem::discriminant(group.0) == std::mem::discriminant(syntax);
        let mut alike = self.groups.iter().filter(is_alike).peekable();
        if alike.peek().is_none() {
            return Ok(None);
        }
        let text = normalized(syntax);
        it.scope.spend(text.len() / 32)?;
        Ok(alike.find(|group| group.1 == text).map(|group| group.2.clone()))
    }

    fn aggregate(&self, it: &Translator<'_>, syntax: &Syntax) -> Result<Expr, QueryError> {
        let text = syntax.to_string();
        it.scope.spend(text.len() / 32)?;
        let known = self.calls.borrow().iter().position(|(known, _)| *known == text);
        let index = match known {
            Some(index) => index,
            None => {
                let rows = self.over_rows(it.part);
                let mut call = aggregates::translate(&rows, syntax, &Limits::default(), !self.options.is_approximate)?;
                // The kernels read text only from columns.
                for argument in call.arguments.iter_mut().filter(|it| matches!(it, Expr::Constant(Value::Text(_)))) {
                    let index = rows.push_column(Operation::Coalesce, vec![argument.clone()], ValueType::Text, syntax);
                    *argument = Expr::Column { index, kind: ValueType::Text };
                }
                self.calls.borrow_mut().push((text, call));
                self.calls.borrow().len() - 1
            }
        };
        Ok(Expr::Column { index: self.keys.borrow().len() + index, kind: self.calls.borrow()[index].1.kind })
    }
}

type Translate = for<'t> fn(&Translator<'t>, &Syntax) -> Result<Expr, QueryError>;

/// The kernel aggregates of the calls, and for each call its text and the index of its aggregate.
fn share_states(calls: Vec<(String, Call)>) -> (Vec<Aggregate>, Vec<(String, Call, usize)>) {
    let mut aggregates: Vec<Aggregate> = Vec::new();
    let mut shared = Vec::new();
    for (name, call) in calls {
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
