//! Prints the result of a query as a table, JSON, CSV or Arrow.

use super::{usage, warn};
use crate::{
    args::{Execution, Globals, OutputFormat, ResultFormat},
    output::{Output, Stdout, escaped},
};
use comfy_table::{CellAlignment, Table, presets};
use kvorum_analytics::{LogicalType, result::ResultSet, value::Value};
use std::{collections::BTreeSet, io::IsTerminal as _};

pub fn print(globals: &Globals, output: &Output, flags: &Execution, answer: &ResultSet) -> anyhow::Result<()> {
    match (flags.form, globals.output) {
        (Some(ResultFormat::Csv), _) => {
            let (bytes, marked) = csv(answer, flags.keep_formulas, std::io::stdout().is_terminal())?;
            output.raw(&bytes)?;
            if marked > 0 {
                let cells = if marked == 1 { "cell has" } else { "cells have" };
                warn(&format!(
                    "{marked} {cells} got a leading apostrophe, so that a spreadsheet runs no formula: --keep-formulas \
                     writes text as it is"
                ));
            }
            Ok(())
        }
        (Some(ResultFormat::Arrow), _) if std::io::stdout().is_terminal() => {
            Err(usage("--as arrow is binary: redirect it to a file or a program"))
        }
        (Some(ResultFormat::Arrow), _) => {
            let mut bytes = Vec::new();
            answer.write_arrow(&mut bytes)?;
            output.raw(&bytes)
        }
        (None, OutputFormat::Json) => {
            let mut names = BTreeSet::new();
            match answer.names().iter().find(|name| !names.insert(*name)) {
                Some(name) => Err(usage(format!(
                    "two columns are named `{}`, and a JSON object holds only one: rename one with `as`",
                    escaped(name.as_bytes())
                ))),
                None => output.json(&answer.json()),
            }
        }
        (None, OutputFormat::Table | OutputFormat::Raw) => {
            let mut stdout = Stdout::new();
            stdout.line(&table(answer))?;
            stdout.flush()
        }
    }
}

/// The CSV, and how many cells got a leading apostrophe because a spreadsheet would run them as a formula. A terminal
/// gets no control characters.
fn csv(answer: &ResultSet, keeps_formulas: bool, is_terminal: bool) -> anyhow::Result<(Vec<u8>, u64)> {
    let mut marked = 0;
    let mut inert = |text: &str| {
        let is_formula = text.starts_with(['\t', '\r', '\n']) || text.trim_start().starts_with(['=', '+', '-', '@']);
        let is_number = text.parse::<f64>().is_ok_and(f64::is_finite);
        let is_marked = is_formula && !is_number && !keeps_formulas;
        marked += u64::from(is_marked);
        let text = if is_marked { format!("'{text}") } else { text.to_owned() };
        if is_terminal { escaped(text.as_bytes()) } else { text }
    };
    let mut writer = csv::Writer::from_writer(Vec::new());
    writer.write_record(answer.names().iter().map(|name| inert(name)))?;
    for row in answer.rows() {
        let cell = |(index, value): (usize, &Value)| match value {
            Value::Text(_) | Value::List(_) => inert(&answer.text(index, value)),
            _ => answer.text(index, value),
        };
        writer.write_record(row.iter().enumerate().map(cell))?;
    }
    Ok((writer.into_inner()?, marked))
}

/// Numbers to the right, under names.
pub fn table(answer: &ResultSet) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    let safe = |text: String| if text.contains(char::is_control) { escaped(text.as_bytes()) } else { text };
    table.set_header(answer.names().iter().cloned().map(safe));
    for row in answer.rows() {
        let cell = |(index, value): (usize, &Value)| {
            if value.is_missing() { "-".to_owned() } else { safe(answer.text(index, value)) }
        };
        table.add_row(row.iter().enumerate().map(cell));
    }
    for (index, column) in table.column_iter_mut().enumerate() {
        let is_number = |row: &Vec<Value>| matches!(row[index], Value::I64(_) | Value::Wide(_) | Value::F64(_));
        let is_decimal = matches!(answer.types().get(index), Some(Some(LogicalType::Decimal { .. })));
        if is_decimal || answer.rows().iter().any(is_number) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.trim_fmt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_value_is_a_dash_and_numbers_stand_to_the_right() {
        let names = vec!["carrier".to_owned(), "n".to_owned()];
        let rows = vec![vec![Value::Text("UA".into()), Value::I64(5)], vec![Value::Missing, Value::I64(1_000)]];
        let text = table(&ResultSet::of_rows(names, rows));
        let lines: Vec<&str> = text.lines().map(str::trim).collect();
        assert_eq!(lines.len(), 3);
        assert!(lines[1].starts_with("UA") && lines[1].ends_with("   5"), "{text}");
        assert!(lines[2].starts_with('-') && lines[2].ends_with("1000"), "{text}");
    }
}
