//! Counts the missing and malformed cells of a column.
//!
//! **Invariant.** A malformed cell becomes a missing value and is counted in the report; nothing is guessed.

use crate::{logical::LogicalType, reader::LoadError, text::escaped};

/// Load statistics of one column.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ColumnReport {
    /// Cells without a value.
    pub missing: u64,
    /// Cells that do not parse as the column's type; they are stored as missing.
    pub malformed: u64,
    /// The line and text of the first malformed cell.
    pub first_malformed: Option<(u64, String)>,
}

impl ColumnReport {
    /// Fails if most of the values in `rows` rows are malformed: a few are dirty data, a majority means that the schema
    /// is wrong.
    pub(super) fn check(&self, name: &str, logical: LogicalType, rows: u64) -> Result<(), LoadError> {
        let values = rows - self.missing;
        let Some((line, text)) = self.first_malformed.as_ref().filter(|_| self.malformed * 2 > values) else {
            return Ok(());
        };
        let column = escaped(name, 60);
        let text = escaped(text, 60);
        let malformed = self.malformed;
        if !logical.is_physical() {
            let message = format!(
                "the schema says that `{column}` is {logical}, but {malformed} of {values} values are not: `{text}`"
            );
            return Err(LoadError::Row { line: *line, message });
        }
        Err(LoadError::Contradiction { column, kind: logical.physical(), malformed, values, text, line: *line })
    }
}
