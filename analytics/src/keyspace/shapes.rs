//! Shapes: what the values of a column look like, as counts with one example each, and where that is.
//!
//! **Invariant.** Counts add up and the example is the smallest, so neither depends on how rows are split.

use crate::{
    chunk::{Column, Selection},
    logical::{LogicalType, parse_iso_interval},
    number::Number,
    result::text_of,
    timestamp,
    value::{Value, ValueType},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Characters of an example.
const EXAMPLE_CHARS_MAX: usize = 61;

/// A class of values. The names are part of the wire format of a profile.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Shape {
    /// A string that has none of the other shapes.
    Text,
    /// A string that begins like an array, as the arrays of a declared `json` column do.
    ArrayText,
    /// A string like `007`.
    IntegerCode,
    /// A string like `007.5`, or an integer beyond 64 bits.
    FloatCode,
    IntegerText,
    LargeIntegerText,
    FloatText,
    BooleanText,
    Date,
    Timestamp,
    /// A timestamp with digits below a microsecond.
    NanoTimestamp,
    Time,
    /// A duration like `PT300S`.
    Interval,
    Integer,
    /// An integer beyond 2^53.
    LargeInteger,
    Float,
    Boolean,
    Array,
    Object,
    /// A whole number like `7.0` in a declared i64 column.
    Whole,
    /// A value that does not convert to the declared type, or to any: `NaN`, or a string that is not Unicode.
    Misfit,
    Null,
    /// A value that lost digits when it was stored. It has one of the other shapes too.
    Rounded,
    /// A string that is a field of a hash, where numbers are strings too. It has one of the other shapes too.
    Cell,
    /// A value that hides another of the same dotted name. It has one of the other shapes too.
    Ambiguous,
    /// Only a node of the last release reports it, beside another shape. It is ignored.
    Retyped,
}

impl Shape {
    pub const NUMBERS: &[Shape] = &[Shape::Integer, Shape::LargeInteger, Shape::Float];
    pub const CODES: &[Shape] = &[Shape::IntegerCode, Shape::FloatCode];
    pub const NUMERIC_TEXTS: &[Shape] =
        &[Shape::IntegerCode, Shape::FloatCode, Shape::IntegerText, Shape::LargeIntegerText, Shape::FloatText];
    pub const INSTANTS: &[Shape] = &[Shape::Date, Shape::Timestamp, Shape::NanoTimestamp];
    pub const DOCUMENTS: &[Shape] = &[Shape::Array, Shape::Object];

    /// Whether it is a string, a number or a boolean.
    pub fn is_scalar(self) -> bool {
        self <= Shape::Boolean
    }

    pub fn of_text(text: &str) -> Shape {
        if let Some(number) = Number::parse(text) {
            return match (number.integer, number.is_code) {
                (Some(_), true) => Shape::IntegerCode,
                (None, true) => Shape::FloatCode,
                (Some(_), false) if number.is_large() => Shape::LargeIntegerText,
                (Some(_), false) => Shape::IntegerText,
                (None, false) => Shape::FloatText,
            };
        }
        let starts_with_digit = text.starts_with(|letter: char| letter.is_ascii_digit());
        if starts_with_digit && timestamp::parse(text).is_some() {
            match text.len() {
                10 => Shape::Date,
                _ if has_nanoseconds(text) => Shape::NanoTimestamp,
                _ => Shape::Timestamp,
            }
        } else if starts_with_digit && LogicalType::Time.parse(text).is_some() {
            Shape::Time
        } else if text.starts_with('[') {
            Shape::ArrayText
        } else if parse_iso_interval(text).is_some() {
            Shape::Interval
        } else if ["true", "false", "t", "f"].iter().any(|word| text.eq_ignore_ascii_case(word)) {
            Shape::BooleanText
        } else {
            Shape::Text
        }
    }

    fn of_pattern(kind: ValueType, pattern: u64) -> Shape {
        match kind {
            ValueType::I64 if pattern.cast_signed().unsigned_abs() > 1 << 53 => Shape::LargeInteger,
            ValueType::I64 => Shape::Integer,
            ValueType::F64 => Shape::Float,
            ValueType::Bool => Shape::Boolean,
            ValueType::Timestamp => Shape::Timestamp,
            ValueType::Text => Shape::Text,
        }
    }
}

/// Whether the fraction of a second has a digit other than 0 after the sixth.
pub fn has_nanoseconds(text: &str) -> bool {
    let fraction = text.split_once('.').map_or("", |(_, fraction)| fraction);
    fraction.bytes().take_while(u8::is_ascii_digit).skip(6).any(|digit| digit != b'0')
}

/// Three groups of digits as in `1/2/24` or `2024-01-02`, or a date with the name of its month.
pub fn looks_like_date(text: &str) -> bool {
    let date = text.split([' ', 'T']).next().unwrap_or(text);
    let is_numeric = date.bytes().all(|byte| byte.is_ascii_digit() || b"/-.".contains(&byte));
    let mut groups = date.split(['/', '-', '.']).map(str::len);
    if is_numeric && let [Some(first), Some(second), Some(third), None] = std::array::from_fn(|_| groups.next()) {
        return matches!([first, second, third], [1 | 2, 1 | 2, 2 | 4] | [4, 1 | 2, 1 | 2]);
    }
    let formats: &[&str] = match text.starts_with(|letter: char| letter.is_ascii_digit()) {
        true => &["%d %B %Y", "%d-%B-%Y"],
        false if text.contains(' ') => &["%B %d, %Y", "%B %d %Y"],
        false => &[],
    };
    formats.iter().any(|format| timestamp::parse_as(text, format).is_some())
}

/// What a value of [`Shape::Text`] shows about the order of its column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DateSign {
    Date,
    /// It has digits, and is no date.
    NoDate,
    /// It has another shape, or no digit. Blanks and placeholders such as `-` also stand among dates.
    Neutral,
}

impl DateSign {
    fn of(shape: Shape, text: &str) -> DateSign {
        if shape != Shape::Text || !text.bytes().any(|byte| byte.is_ascii_digit()) {
            DateSign::Neutral
        } else if looks_like_date(text) {
            DateSign::Date
        } else {
            DateSign::NoDate
        }
    }
}

/// The key or the line of a row of a chunk.
pub type PlaceOf<'a> = &'a dyn Fn(usize) -> String;

/// The values of one shape.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Tally {
    count: u64,
    /// How many of them are [`DateSign::Date`].
    #[serde(default, skip_serializing_if = "is_zero")]
    dates: u64,
    /// How many of them are [`DateSign::NoDate`].
    #[serde(default, skip_serializing_if = "is_zero")]
    no_dates: u64,
    /// Orders numbers. It is 0 for text, and -1 for text that looks like a date.
    rank: i64,
    example: String,
    /// The key or the line of the example; empty if that is not known.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    place: String,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// The values of one column, by shape.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shapes(BTreeMap<Shape, Tally>);

impl Shapes {
    pub const NONE: Shapes = Shapes(BTreeMap::new());

    /// Adds values without an example.
    pub fn add_count(&mut self, shape: Shape, count: u64) {
        if count > 0 {
            self.add_tally(shape, Tally { count, ..Tally::default() });
        }
    }

    /// Adds those of `rows` that are not deleted, with the place of the first.
    pub fn add_rows(
        &mut self,
        shape: Shape,
        rows: Option<&Selection>,
        deleted: Option<&Selection>,
        place_of: PlaceOf<'_>,
    ) {
        let is_live = |row: &usize| deleted.is_none_or(|deleted| !deleted.contains(*row));
        let mut live = rows.into_iter().flat_map(Selection::iter).filter(is_live);
        if let Some(first) = live.next() {
            let count = 1 + live.count() as u64;
            self.add_tally(shape, Tally { count, place: place_of(first), ..Tally::default() });
        }
    }

    pub fn forget_places(&mut self) {
        for tally in self.0.values_mut() {
            tally.place.clear();
        }
    }

    fn add_tally(&mut self, shape: Shape, tally: Tally) {
        let Some(known) = self.0.get_mut(&shape) else {
            self.0.insert(shape, tally);
            return;
        };
        let count = known.count.saturating_add(tally.count);
        let dates = known.dates.saturating_add(tally.dates);
        let no_dates = known.no_dates.saturating_add(tally.no_dates);
        if (tally.rank, &tally.example) < (known.rank, &known.example) {
            *known = tally;
        }
        known.count = count;
        known.dates = dates;
        known.no_dates = no_dates;
    }

    pub fn add(&mut self, other: &Shapes) {
        for (shape, tally) in &other.0 {
            self.add_tally(*shape, tally.clone());
        }
    }

    pub fn count(&self, shapes: &[Shape]) -> u64 {
        self.count_if(|shape| shapes.contains(&shape))
    }

    pub fn count_if(&self, test: impl Fn(Shape) -> bool) -> u64 {
        self.0.iter().filter(|(shape, _)| test(**shape)).map(|(_, tally)| tally.count).sum()
    }

    /// How many strings look like dates, and are not ISO 8601.
    pub fn other_dates(&self) -> u64 {
        self.0.get(&Shape::Text).map_or(0, |tally| tally.dates)
    }

    /// Whether those are at least half of the plain strings that have a digit.
    pub fn has_mostly_other_dates(&self) -> bool {
        self.0.get(&Shape::Text).is_some_and(|tally| tally.dates > 0 && tally.dates >= tally.no_dates)
    }

    /// The smallest value of the first shape that passes `test`. Among plain strings, dates come first.
    pub fn example(&self, test: impl Fn(Shape) -> bool) -> Option<&str> {
        self.0.iter().find(|(shape, _)| test(**shape)).map(|(_, tally)| tally.example.as_str())
    }

    /// Where that [example](Shapes::example) is.
    pub fn place(&self, test: impl Fn(Shape) -> bool) -> Option<&str> {
        let (_, tally) = self.0.iter().find(|(shape, _)| test(**shape))?;
        Some(tally.place.as_str()).filter(|place| !place.is_empty())
    }

    /// Whether no row has the column.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether there are strings, and each is a field of a hash.
    pub fn has_only_cells(&self) -> bool {
        let cells = self.count(&[Shape::Cell]);
        cells > 0 && cells == self.count_if(|shape| shape < Shape::Integer)
    }

    /// The type that holds the numbers among the values, including those in quotes.
    pub fn number_type(&self) -> ValueType {
        let floats = self.count(&[Shape::Float, Shape::FloatText, Shape::FloatCode]);
        if floats > 0 { ValueType::F64 } else { ValueType::I64 }
    }

    /// Whether at least half of the scalars read as numbers.
    pub fn is_mostly_numeric(&self) -> bool {
        let numbers = self.count(Shape::NUMBERS) + self.count(Shape::NUMERIC_TEXTS);
        numbers > 0 && 2 * numbers >= self.count_if(Shape::is_scalar)
    }
}

/// The rows of a column that have one shape.
#[derive(Debug)]
pub struct Class {
    shape: Shape,
    sign: DateSign,
    column: Column,
    rows: Selection,
    /// The row of the smallest value.
    smallest: usize,
}

/// Orders the patterns of one column as its values. The codes of a dictionary ascend with its texts.
fn rank(kind: ValueType, pattern: u64) -> i64 {
    let signed = pattern.cast_signed();
    if kind == ValueType::F64 && signed < 0 { signed ^ i64::MAX } else { signed }
}

/// Splits the values of a column by shape. `shape_of_text` classifies the entries of a dictionary.
pub fn classify(column: &Column, shape_of_text: impl Fn(&str) -> Shape) -> Vec<Class> {
    let kind = column.kind();
    let class_of_text = |text: &str| {
        let shape = shape_of_text(text);
        (shape, DateSign::of(shape, text))
    };
    let entries: Option<Vec<_>> = column.dictionary().map(|(texts, _)| texts.iter().map(class_of_text).collect());
    let mut found: Vec<((Shape, DateSign), Selection, i64, usize)> = Vec::new();
    for (row, pattern) in column.present_patterns() {
        let key = match &entries {
            Some(entries) => entries[pattern as usize],
            None => (Shape::of_pattern(kind, pattern), DateSign::Neutral),
        };
        let rank = rank(kind, pattern);
        let index = found.iter().position(|class| class.0 == key).unwrap_or_else(|| {
            found.push((key, Selection::none(column.rows()), rank, row));
            found.len() - 1
        });
        let (_, rows, lowest, smallest) = &mut found[index];
        rows.insert(row);
        if rank < *lowest {
            *lowest = rank;
            *smallest = row;
        }
    }
    found
        .into_iter()
        .map(|((shape, sign), rows, _, smallest)| Class { shape, sign, column: column.clone(), rows, smallest })
        .collect()
}

impl Class {
    /// Adds the rows that are not deleted to `shapes`.
    pub fn tally(&self, deleted: Option<&Selection>, place_of: PlaceOf<'_>, shapes: &mut Shapes) {
        let count = self.live_words(deleted).map(|word| u64::from(word.count_ones())).sum();
        if count == 0 {
            return;
        }
        let kind = self.column.kind();
        let row = self.smallest_live(deleted);
        let pattern = self.column.pattern(row);
        let is_date = self.sign == DateSign::Date;
        let (rank, example) = match self.column.dictionary() {
            // A mirror does not keep every document, so none is quoted.
            Some(_) if self.shape == Shape::Array => (0, "[…]".to_owned()),
            Some(_) if self.shape == Shape::Object => (0, "{…}".to_owned()),
            Some((texts, _)) => (-i64::from(is_date), beginning(texts.get(pattern as usize)).to_owned()),
            None => (rank(kind, pattern), text_of(&Value::of_pattern(kind, pattern))),
        };
        let dates = if is_date { count } else { 0 };
        let no_dates = if self.sign == DateSign::NoDate { count } else { 0 };
        shapes.add_tally(self.shape, Tally { count, dates, no_dates, rank, example, place: place_of(row) });
    }

    fn live_words<'a>(&'a self, deleted: Option<&'a Selection>) -> impl Iterator<Item = u64> + 'a {
        let gone = move |index: usize| deleted.map_or(0, |deleted| deleted.words()[index]);
        self.rows.words().iter().enumerate().map(move |(index, word)| word & !gone(index))
    }

    fn smallest_live(&self, deleted: Option<&Selection>) -> usize {
        if deleted.is_none_or(|deleted| !deleted.contains(self.smallest)) {
            return self.smallest;
        }
        let rank_of = |row: usize| rank(self.column.kind(), self.column.pattern(row));
        let lowest = rank_of(self.smallest);
        let mut best: Option<(i64, usize)> = None;
        for (index, mut word) in self.live_words(deleted).enumerate() {
            while word != 0 {
                let row = index * 64 + word.trailing_zeros() as usize;
                word &= word - 1;
                let rank = rank_of(row);
                if rank == lowest {
                    return row;
                }
                if best.is_none_or(|best| rank < best.0) {
                    best = Some((rank, row));
                }
            }
        }
        best.map_or(self.smallest, |(_, row)| row)
    }
}

/// As much of a text as an example shows.
pub fn beginning(text: &str) -> &str {
    text.char_indices().nth(EXAMPLE_CHARS_MAX).map_or(text, |(end, _)| &text[..end])
}
