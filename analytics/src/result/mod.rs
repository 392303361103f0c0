//! Query result set and its output formats: text, JSON, CSV and Arrow IPC.
//!
//! **Invariant.** There is one row per group, sorted by group key. A missing value is empty in text and CSV, and null
//! in JSON and Arrow. Lists (`top_k`, `histogram`, `correlation`) are written as JSON in formats without lists.

mod arrow;
mod nested;

pub use crate::format::text_of;
pub use arrow::{ArrowError, arrow_array, arrow_type};
pub use nested::DocumentType;

use crate::{aggregate::Partial, expr::Query, format::json_of, logical::LogicalType, schema::Schema, value::Value};
use serde_json::{Map, Value as Json};
use std::io::Write;

/// A query result: named columns and rows of values.
#[derive(Clone, Debug)]
pub struct ResultSet {
    names: Vec<String>,
    rows: Vec<Vec<Value>>,
    /// One for each name.
    types: Vec<Option<LogicalType>>,
    /// One for each name: the type that its documents have at least.
    document_types: Vec<DocumentType>,
}

/// A physical type follows from the values, so it is no difference whether a result states it.
impl PartialEq for ResultSet {
    fn eq(&self, other: &ResultSet) -> bool {
        let meaning = |logical: &Option<LogicalType>| logical.filter(|logical| !logical.is_physical());
        self.names == other.names
            && self.rows == other.rows
            && self.types.iter().map(meaning).eq(other.types.iter().map(meaning))
    }
}

impl ResultSet {
    /// Finalizes the aggregates of every group.
    #[must_use]
    pub fn new(query: &Query, schema: &Schema, partial: &Partial) -> ResultSet {
        let groups = query.groups.iter().map(|column| schema.fields()[*column].name.clone());
        let names = groups.chain(query.aggregates.iter().map(|aggregate| aggregate.name.clone())).collect();
        let rows = (0..partial.len()).map(|group| {
            let finished = partial.states(group).zip(&query.aggregates);
            let finished = finished.map(|(state, aggregate)| state.finish(&aggregate.function));
            partial.key(group).chain(finished).collect()
        });
        ResultSet::of_rows(names, rows.collect())
    }

    /// Builds a result set from existing rows.
    ///
    /// # Panics
    /// If a row has more or fewer values than there are names.
    #[must_use]
    pub fn of_rows(names: Vec<String>, rows: Vec<Vec<Value>>) -> ResultSet {
        assert!(rows.iter().all(|row| row.len() == names.len()), "expected one value per column name");
        let types = vec![None; names.len()];
        let document_types = vec![DocumentType::default(); names.len()];
        ResultSet { names, rows, types, document_types }
    }

    /// The same rows with a logical type for each column. `None` shows the values as they are.
    ///
    /// # Panics
    /// If there are more or fewer types than names.
    #[must_use]
    pub fn with_types(self, types: Vec<Option<LogicalType>>) -> ResultSet {
        assert_eq!(types.len(), self.names.len(), "expected one type per column name");
        ResultSet { types, ..self }
    }

    /// Makes the Arrow type of a column of documents at least `kind`, whichever rows the result has.
    pub(crate) fn set_document_type(&mut self, column: usize, kind: DocumentType) {
        self.document_types[column] = kind;
    }

    /// For each column, the type that its documents have at least.
    #[must_use]
    pub fn document_types(&self) -> &[DocumentType] {
        &self.document_types
    }

    /// The logical type of each column. [`ResultSet::rows`] holds the stored values: 1250 for a decimal 12.50.
    #[must_use]
    pub fn types(&self) -> &[Option<LogicalType>] {
        &self.types
    }

    /// A value of the column at `index`, as in a table or in CSV.
    #[must_use]
    pub fn text(&self, index: usize, value: &Value) -> String {
        match self.types[index] {
            Some(logical) => logical.text(value),
            None => text_of(value),
        }
    }

    /// A value of the column at `index`, in JSON.
    #[must_use]
    pub fn json_value(&self, index: usize, value: &Value) -> Json {
        match self.types[index] {
            Some(logical) => logical.json(value),
            None => json_of(value),
        }
    }

    /// The name of the type of the column at `index`. Without a logical type, its first value decides.
    #[must_use]
    pub fn type_word(&self, index: usize) -> String {
        if let Some(Some(logical)) = self.types.get(index) {
            return logical.word();
        }
        let word = match self.rows.iter().map(|row| &row[index]).find(|value| !value.is_missing()) {
            Some(Value::I64(_) | Value::Wide(_)) => "i64",
            Some(Value::F64(_)) => "f64",
            Some(Value::Bool(_)) => "bool",
            Some(Value::Timestamp(_)) => "timestamp",
            Some(Value::Text(_)) => "text",
            Some(Value::List(_)) => "list",
            Some(Value::Missing) | None => "null",
        };
        word.to_owned()
    }

    /// The answer of `DESCRIBE`: the name and the type of each column.
    #[must_use]
    pub fn description(&self) -> ResultSet {
        let mut rows = Vec::new();
        for (index, name) in self.names.iter().enumerate() {
            rows.push(vec![Value::Text(name.as_str().into()), Value::Text(self.type_word(index).into())]);
        }
        let names = vec!["column_name".to_owned(), "column_type".to_owned()];
        ResultSet::of_rows(names, rows).with_types(vec![Some(LogicalType::Text); 2])
    }

    /// The names of the columns.
    #[must_use]
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// The rows.
    #[must_use]
    pub fn rows(&self) -> &[Vec<Value>] {
        &self.rows
    }

    /// The rows as an array of JSON objects. Numbers that JSON parsers would round are written as strings.
    #[must_use]
    pub fn json(&self) -> Json {
        let object = |row: &Vec<Value>| {
            let values = row.iter().enumerate().map(|(index, value)| self.json_value(index, value));
            let fields: Map<String, Json> = self.names.iter().cloned().zip(values).collect();
            Json::Object(fields)
        };
        self.rows.iter().map(object).collect()
    }

    /// Writes CSV with the names in the first line.
    ///
    /// # Errors
    /// If writing fails.
    pub fn write_csv(&self, out: impl Write) -> Result<(), csv::Error> {
        let mut writer = csv::Writer::from_writer(out);
        writer.write_record(&self.names)?;
        for row in &self.rows {
            writer.write_record(row.iter().enumerate().map(|(index, value)| self.text(index, value)))?;
        }
        writer.flush()?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_result() -> ResultSet {
        let names = ["name", "n", "wide", "x", "list"].map(str::to_owned).to_vec();
        let list = Value::List(vec![Value::Text("a,b".into()), Value::I64(3)]);
        let full = vec![Value::Text("JFK".into()), Value::I64(-1), Value::Wide(1 << 70), Value::F64(0.1), list];
        let gaps = vec![Value::Missing, Value::Missing, Value::Missing, Value::F64(f64::NAN), Value::Missing];
        ResultSet::of_rows(names, vec![full, gaps])
    }

    #[test]
    fn json_keeps_every_digit() {
        let text = sample_result().json().to_string();
        assert!(text.contains(r#""wide":"1180591620717411303424""#) && text.contains(r#""x":0.1"#), "{text}");
        assert!(text.contains(r#""list":["a,b",3]"#) && text.contains(r#""x":"NaN""#), "{text}");
        assert!(text.contains(r#""name":null"#), "{text}");
    }

    #[test]
    fn csv_output_is_quoted_correctly() {
        let mut bytes = Vec::new();
        sample_result().write_csv(&mut bytes).unwrap();
        let text = String::from_utf8(bytes).unwrap();
        assert_eq!(text, "name,n,wide,x,list\nJFK,-1,1180591620717411303424,0.1,\"[\"\"a,b\"\",3]\"\n,,,NaN,\n");
    }
}
