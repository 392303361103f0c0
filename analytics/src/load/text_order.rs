//! Finds text columns whose cells are dates, amounts or numbers, so that comparing them as text would mislead.

use super::dataset::FileColumn;
use crate::{
    chunk::Selection,
    keyspace::{
        shapes::{Shape, looks_like_date},
        typing::Declaration,
    },
    number::{Number, without_separators},
    text::{quoted, schema_flag},
};
use std::sync::Arc;

/// Letters of a unit such as `kg` or `EUR`.
const UNIT_LETTERS_MAX: usize = 3;

/// The message for a query that compares the column as text. Codes of one width sort alike as text and as numbers.
pub fn problem(
    column: &FileColumn,
    deleted: &[Option<Arc<Selection>>],
    has_one_width: impl Fn() -> bool,
) -> Option<String> {
    let name = quoted(&column.name);
    let as_text = schema_flag(&column.name, "text");
    let shapes = column.shapes(deleted);
    let has_only_instants = shapes.count(Shape::INSTANTS) == shapes.count_if(Shape::is_scalar);
    let first_cell = match (&column.profile, column.declaration) {
        (Some(profile), Declaration::Cells) => profile.first.as_ref().map(|cell| cell.text.as_str()),
        (None, Declaration::Values) => None,
        _ => return None,
    };
    let first_date = first_cell.filter(|text| looks_like_date(text) && !has_only_instants);
    let other_date = shapes.example(|shape| shape == Shape::Text).filter(|_| shapes.has_mostly_other_dates());
    if let Some(date) = first_date.or(other_date) {
        let misfit = column.profile.as_ref().and_then(|profile| profile.misfit.as_ref());
        let cell = misfit.map_or_else(|| quoted(date), ToString::to_string);
        return Some(format!(
            "{name} would be compared as text, because {cell} is not read as a date: pass --date-format, --null for \
             cells without a date, or {as_text}"
        ));
    }
    let profile = column.profile.as_ref()?;
    let cell = match &profile.first_text {
        Some(cell) => Some(cell).filter(|cell| shapes.is_mostly_numeric() || is_amount(&cell.text)),
        None => profile.first_code.as_ref().filter(|_| !has_one_width()),
    }?;
    Some(format!(
        "{name} would be compared as text because of {cell}: cast it, use --decimal-comma or --null to read it as \
         numbers, or pass {as_text}"
    ))
}

/// A number in any style, with or without a currency or a unit: `$5`, `(1,200)`, `7,5 %`, `8 kg`.
fn is_amount(text: &str) -> bool {
    let is_unit = |word: &str| word.len() <= UNIT_LETTERS_MAX && word.bytes().all(|byte| byte.is_ascii_alphabetic());
    let text = text.rsplit_once(' ').filter(|(_, unit)| is_unit(unit)).map_or(text, |(number, _)| number);
    let number = text.trim_matches(['$', '€', '£', '¥', '%', '(', ')', '-', ' ', '\u{a0}']).replace(' ', "");
    ['.', ','].into_iter().filter_map(|mark| without_separators(&number, mark)).any(|it| Number::parse(&it).is_some())
}
