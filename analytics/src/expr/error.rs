//! The errors of a query, and the positions in its text that they name.

use std::fmt;
use thiserror::Error;

/// A position in the text of a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceLocation {
    /// Which part: `aggregates`, `where`, `group by`, `having`, `order by`, or `query` for a whole statement.
    pub part: &'static str,
    /// Line, from 1.
    pub line: u64,
    /// Column, from 1.
    pub column: u64,
}

impl fmt::Display for SourceLocation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}, line {}, column {}", self.part, self.line, self.column)
    }
}

/// A query is invalid or failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum QueryError {
    /// A syntax error.
    #[error("{place}: {message}")]
    Syntax {
        /// What was expected.
        message: String,
        /// The position of the error.
        place: SourceLocation,
    },
    /// No such column.
    #[error("{place}: there is no column `{name}`{hint}")]
    UnknownColumn {
        /// The name.
        name: String,
        /// The available columns, or the closest name.
        hint: String,
        /// The position of the name.
        place: SourceLocation,
    },
    /// An operator or function does not accept these operand types.
    #[error("{place}: {message}")]
    Mismatch {
        /// The operator or function, and what it accepts.
        message: String,
        /// The position of the expression.
        place: SourceLocation,
    },
    /// The query would change or drop stored values. The text names one, and how to ask for that.
    #[error("{0}")]
    Values(String),
    /// A result does not fit into 64 bits.
    #[error("{place}: a result exceeds 64 bits; cast an operand to double if an approximate result will do")]
    Overflow {
        /// The operator.
        place: SourceLocation,
    },
    /// A limit is exceeded.
    #[error("{what} exceed the limit {limit} ({limit_value})")]
    Limit {
        /// What there are too many of.
        what: &'static str,
        /// The limit's name.
        limit: &'static str,
        /// Its value.
        limit_value: usize,
    },
}
