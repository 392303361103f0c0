//! Name resolution: settles the groups of a statement, and warns of ambiguous names, once the columns are known.
//!
//! A column goes before an alias, but only the rows tell which columns a keyspace has. So a name that could be either
//! is read as an optional column, and is resolved when the shards have agreed on which columns exist.

use super::{
    Rules, Statement,
    statement::Term,
    syntax::{bare, column_name, find, operands},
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
        if !statement.is_v6 {
            return statement.groups.iter().collect();
        }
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

    /// A warning for each name that DuckDB may read differently.
    pub fn warnings(&self) -> Vec<String> {
        let statement = self.statement;
        let mut warnings = Vec::new();
        if statement.rules() == Rules::V4 {
            return warnings;
        }
        warnings.extend(statement.changed_name.as_deref().map(upgrade_warning));
        for term in statement.terms() {
            let mut pending = vec![&term.syntax];
            while let Some(syntax) = pending.pop() {
                pending.extend(operands(syntax));
                warnings.extend(column_name(syntax).and_then(|name| self.warning(term, &name)));
            }
        }
        warnings
    }

    fn warning(&self, term: &Term, name: &Ident) -> Option<String> {
        let statement = self.statement;
        if !statement.is_v6
            && let Some(item) = statement.earlier_item(term.part, name)
        {
            let is_item = statement.items.iter().any(|other| std::ptr::eq(&raw const other.term, term));
            let may_be_group = statement.groups_by_all && is_item && item.has_aggregate() && !term.has_aggregate();
            let is_alias = !(self.exists)(&name.value);
            if may_be_group || (is_alias && statement.changes_in_v6(name)) {
                return Some(upgrade_warning(&name.value));
            }
        }
        let (table, column) = name.value.split_once('.')?;
        let is_of_table = statement.is_qualified(name) && statement.table_name()?.eq_ignore_ascii_case(table);
        if !(is_of_table && (self.exists)(&name.value) && (self.exists)(column)) {
            return None;
        }
        Some(format!(
            "{}: this is the nested field, not the column {}; put the whole name in double quotes to confirm that",
            quoted(&name.value),
            quoted(column)
        ))
    }
}

fn upgrade_warning(name: &str) -> String {
    format!(
        "{}: before feature version 6 this means the first alias of that name, even if a column or a later alias has \
         it too; rename the alias, or run `kvctl cluster upgrade finalize`",
        quoted(name)
    )
}
