//! The warnings that accompany a result.

use crate::logical::LogicalType;
use std::fmt;

/// A query changed or dropped values of a column.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Warning {
    /// The column.
    pub column: String,
    /// How many of the values that the query read.
    pub count: u64,
    /// The beginning of the smallest of them.
    pub example: String,
    /// One line with all of this and the fix.
    pub message: String,
    /// The type that could not hold them, if they count as null.
    pub dropped_as: Option<LogicalType>,
}

impl Warning {
    /// One that concerns no column.
    pub(crate) fn of_statement(message: String) -> Warning {
        Warning { column: String::new(), count: 0, example: String::new(), message, dropped_as: None }
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}
