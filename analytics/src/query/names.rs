//! Name resolution: settles the groups of a statement, and refuses ambiguous names, once the columns are known.
//!
//! A column goes before an alias, but only the rows tell which columns a keyspace has. So a name that could be either
//! is read as an optional column, and is resolved when the shards have agreed on which columns exist.

use super::{
    QueryError, Statement,
    statement::Term,
    syntax::{bare, column_name, find},
};
use crate::text::quoted;
use sqlparser::ast::Ident;

/// Resolves the names of a statement against the columns that exist.
pub struct Resolver<'a, F> {
    pub statement: &'a Statement,
    /// Whether some row has the column.
    pub exists: F,
}

impl<'a, F: Fn(&str) -> bool> Resolver<'a, F> {
    /// The expressions that make a group.
    pub fn groups(&self) -> Vec<&'a Term> {
        let statement = self.statement;
        if statement.groups_by_all {
            return statement.items.iter().map(|item| &item.term).filter(|term| !self.is_aggregated(term)).collect();
        }
        let mut groups = Vec::new();
        for term in &statement.groups {
            let item = column_name(bare(&term.syntax)).and_then(|name| self.item_of(term.part, &name));
            groups.push(item.filter(|item| !item.has_aggregate()).unwrap_or(term));
        }
        groups
    }

    /// The item that `name` stands for, unless it is a column.
    fn item_of(&self, part: &'static str, name: &Ident) -> Option<&'a Term> {
        if (self.exists)(&name.value) || self.statement.required_columns.contains(&name.value) {
            return None;
        }
        self.statement.earlier_item(part, name)
    }

    /// Whether `term` has an aggregate, directly or through aliases.
    fn is_aggregated(&self, term: &Term) -> bool {
        let aggregated = |node| self.item_of(term.part, &column_name(node)?).filter(|item| self.is_aggregated(item));
        term.has_aggregate() || find(&term.syntax, &aggregated).is_some()
    }

    /// Refuses `table.name` if it is both a column of the table and a field within a column called `table`.
    pub fn check_qualified(&self) -> Result<(), QueryError> {
        for term in self.statement.terms() {
            if let Some(message) = find(&term.syntax, &|syntax| self.ambiguity(&column_name(syntax)?)) {
                return Err(term.refuse(&message));
            }
        }
        Ok(())
    }

    fn ambiguity(&self, name: &Ident) -> Option<String> {
        let statement = self.statement;
        let (table, column) = name.value.split_once('.')?;
        let is_of_table = statement.is_qualified(name) && statement.table_name()?.eq_ignore_ascii_case(table);
        if !(is_of_table && (self.exists)(&name.value) && (self.exists)(column)) {
            return None;
        }
        Some(format!(
            "{} can be a nested field or the column {}: put the whole name in double quotes for the field, or leave \
             out the table",
            quoted(&name.value),
            quoted(column)
        ))
    }
}
