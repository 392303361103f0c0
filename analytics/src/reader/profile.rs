//! Profile: the readings that fit every cell of a column so far, and the cells that ruled the others out.
//!
//! **Invariant.** Which readings fit depends on the set of cells, not on their order or number, so a loader may show
//! it each distinct cell once.

use super::{ReadError, ReadOptions};
use crate::{
    cell,
    keyspace::shapes::has_nanoseconds,
    logical::{DAY_MICROS, FLOAT_DIGITS, LogicalType, significant_digits},
    number::{Number, without_separators},
    text::quoted,
    timestamp,
    value::ValueType,
};
use std::{fmt, sync::Arc};

/// A set of readings, one bit each.
pub type Readings = u32;

/// `1234.5`
pub const PLAIN: Readings = 1;
/// `1,234.5`
pub const GROUPED: Readings = 1 << 1;
/// `1.234,5`
pub const COMMA: Readings = 1 << 2;
pub const NUMBERS: Readings = PLAIN | GROUPED | COMMA;
/// A way to write numbers, shifted by this, means that all are integers.
pub const INTEGER_SHIFT: u32 = 3;
const INTEGERS: Readings = NUMBERS << INTEGER_SHIFT;
pub const BOOL: Readings = 1 << 6;
pub const ISO: Readings = 1 << 7;
/// The format of `--date-format`.
pub const GIVEN_DATE: Readings = 1 << 8;
const FIRST_DATE: u32 = 9;
const DATES: Readings = ((1 << DATE_FORMATS.len()) - 1) << FIRST_DATE;

/// Each may be followed by a time.
const DATE_FORMATS: [&str; 11] = [
    "%Y-%m-%d",
    "%d/%m/%Y",
    "%m/%d/%Y",
    "%d-%m-%Y",
    "%m-%d-%Y",
    "%d.%m.%Y",
    "%Y/%m/%d",
    "%d %B %Y",
    "%d-%B-%Y",
    "%B %d, %Y",
    "%B %d %Y",
];
const UNPADDED_ISO: Readings = 1 << FIRST_DATE;

/// What programs write for null. In a column that is not text they are null, unless `--null` names others.
pub const NULL_MARKERS: [&str; 13] =
    ["NA", "\\N", "NULL", "null", "N/A", "n/a", "#N/A", "na", "Null", "None", "NaN", "nan", "-"];

/// A cell, for a message.
#[derive(Clone, Debug)]
pub struct Example {
    pub line: u64,
    pub text: String,
}

impl Example {
    fn new(line: u64, text: &str) -> Option<Example> {
        Some(Example { line, text: text.chars().take(60).collect() })
    }
}

impl fmt::Display for Example {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} in line {}", quoted(&self.text), self.line)
    }
}

#[derive(Clone, Debug, Default)]
pub struct Profile {
    pub name: String,
    pub options: Arc<ReadOptions>,
    pub delimiter: u8,
    pub declared: Option<LogicalType>,
    pub fits: Readings,
    /// The first number that would lose digits as one.
    pub first_code: Option<Example>,
    /// Whether a number has a comma.
    pub has_comma: bool,
    /// Whether a number has a point, a comma or an exponent with a sign.
    pub has_fraction: bool,
    /// Whether a cell is like `12E3`. Among whole numbers, that is a code.
    pub has_bare_exponent: bool,
    /// The first cell like `1.200` in a file that may have decimal commas, whatever the other cells are.
    pub first_thousands: Option<Example>,
    pub has_large: bool,
    /// Whether a date has a time of day.
    pub has_clock: bool,
    /// The first number or timestamp with more digits than its type keeps.
    pub first_long: Option<Example>,
    pub first: Option<Example>,
    /// The first cell that is not a plain number.
    pub first_text: Option<Example>,
    /// The first number with a point or a comma.
    pub first_separated: Option<Example>,
    /// The first cell that fits none of the readings that were left.
    pub misfit: Option<Example>,
    /// For each of [`NULL_MARKERS`], its first line.
    pub marker_lines: [Option<u64>; NULL_MARKERS.len()],
}

impl Profile {
    pub fn new(name: &str, options: Arc<ReadOptions>, delimiter: u8) -> Profile {
        let declared = options.schema.as_ref().and_then(|schema| Some(schema.logical(schema.find(name)?)));
        let numbers = match (options.decimal_comma, options.decimal_point) {
            (true, _) => COMMA,
            (_, true) => PLAIN | GROUPED,
            _ => NUMBERS,
        };
        let dates = if options.date_format.is_some() { GIVEN_DATE } else { DATES };
        let fits = match declared {
            None => numbers | numbers << INTEGER_SHIFT | BOOL | ISO | dates,
            Some(LogicalType::I64) => numbers << INTEGER_SHIFT,
            Some(LogicalType::F64 | LogicalType::Decimal { .. }) => numbers,
            Some(LogicalType::Bool) => BOOL,
            Some(LogicalType::Timestamp | LogicalType::Date) => ISO | dates,
            Some(_) => 0,
        };
        Profile { name: name.to_owned(), options, delimiter, declared, fits, ..Profile::default() }
    }

    /// Whether the cell is null whatever the other cells are.
    #[inline]
    pub fn is_null(&self, cell: &str) -> bool {
        cell.is_empty() || self.options.nulls.iter().any(|null| null == cell)
    }

    /// Notes the cell if it is null in a column that is not text, and returns whether it is.
    #[inline]
    pub fn observe_marker(&mut self, cell: &str, line: u64) -> bool {
        let word = cell.trim_ascii();
        if word.is_empty() || !self.options.nulls.is_empty() {
            return self.is_null(word);
        }
        if word.len() > 4 || word.ends_with(|letter: char| letter.is_ascii_digit()) {
            return false;
        }
        let Some(index) = NULL_MARKERS.iter().position(|marker| *marker == word) else { return false };
        self.marker_lines[index].get_or_insert(line);
        true
    }

    /// Takes any cell of delimited text in.
    #[inline]
    pub fn observe(&mut self, cell: &str, line: u64) {
        if !self.is_null(cell) && !self.observe_marker(cell, line) {
            self.observe_value(cell, line);
        }
    }

    /// Takes in a cell that is neither null nor a marker.
    #[inline]
    pub fn observe_value(&mut self, cell: &str, line: u64) {
        let cell = cell.trim_ascii();
        let digits = cell.strip_prefix('-').unwrap_or(cell).as_bytes();
        let is_small_integer = matches!(digits, [b'0'] | [b'1'..=b'9', ..]) && digits.len() < 16;
        let is_settled = match self.fits & !(NUMBERS | INTEGERS) {
            0 if self.fits == 0 => self.first_text.is_some() && !self.may_have_thousands(cell),
            0 => is_small_integer && digits.iter().all(u8::is_ascii_digit) && self.first.is_some(),
            _ => false,
        };
        if let Some(logical) = self.declared.filter(|logical| !logical.is_physical() && self.misfit.is_none())
            && !self.has_type(cell, logical)
        {
            self.misfit = Example::new(line, cell);
        }
        if !is_settled {
            self.examine(cell, line);
        }
    }

    /// Whether some reading that is left gives the cell a type that has limits of its own.
    fn has_type(&self, cell: &str, logical: LogicalType) -> bool {
        let is_held = |text: &str| logical.parse(text).is_some();
        let is_number = |style| self.fits & style != 0 && plain_number(cell, style).is_some_and(|it| is_held(&it));
        let is_date = |(_, format)| parse_date(cell, format).is_some_and(|micros| micros % DAY_MICROS == 0);
        is_held(cell) || is_number(GROUPED) || is_number(COMMA) || self.date_formats(self.fits).any(is_date)
    }

    #[inline]
    fn may_have_thousands(&self, cell: &str) -> bool {
        let is_allowed = self.options.decimal_comma || self.delimiter == b';';
        is_allowed && self.first_thousands.is_none() && cell.contains('.')
    }

    fn examine(&mut self, cell: &str, line: u64) {
        if self.may_have_thousands(cell) && parse_number(cell, COMMA).is_some_and(|number| !number.is_code) {
            self.first_thousands = Example::new(line, cell);
        }
        self.first = self.first.take().or_else(|| Example::new(line, cell));
        let plain = Number::parse(cell);
        let mut fits = 0;
        if plain.is_none() && self.first_text.is_none() {
            self.first_text = Example::new(line, cell);
        }
        let has_comma = cell.contains(',');
        let has_separator = has_comma || cell.contains('.');
        for style in [PLAIN, GROUPED, COMMA].into_iter().filter(|it| self.fits & (it | it << INTEGER_SHIFT) != 0) {
            let is_plain = style == PLAIN || plain.is_some() && (style == GROUPED || !cell.contains('.'));
            let Some(number) = (if is_plain { plain } else { parse_number(cell, style) }) else { continue };
            if number.is_code && self.first_code.is_none() {
                self.first_code = Example::new(line, cell);
            }
            self.has_comma |= has_comma;
            self.has_large |= number.is_large();
            fits |= if number.integer.is_some() { style | style << INTEGER_SHIFT } else { style };
            if self.first_separated.is_none() && has_separator {
                self.first_separated = Example::new(line, cell);
            }
        }
        if fits != 0 && !self.has_fraction {
            let exponent = cell.split_once(['e', 'E']).map(|(_, exponent)| exponent);
            self.has_fraction = has_separator || exponent.is_some_and(|exponent| exponent.starts_with(['+', '-']));
            self.has_bare_exponent |= exponent.is_some();
        }
        for (reading, kind) in [(BOOL, ValueType::Bool), (ISO, ValueType::Timestamp)] {
            fits |= Readings::from(self.fits & reading != 0 && cell::read(kind, cell).is_some()) * reading;
        }
        // An ISO timestamp fits no other known format, but may appear among dates like 2024-1-6.
        let dates = if fits & ISO != 0 { self.fits & GIVEN_DATE } else { self.fits };
        fits |= if fits & ISO != 0 { UNPADDED_ISO } else { 0 };
        let mut has_clock = false;
        for (reading, format) in self.date_formats(dates) {
            if let Some(micros) = parse_date(cell, format) {
                fits |= reading;
                has_clock |= micros % DAY_MICROS != 0;
            }
        }
        self.has_clock |= has_clock || (fits != 0 && cell.contains(':'));
        // PostgreSQL writes booleans like this, but so are grades and codes, so only a declared column reads them.
        if self.declared == Some(LogicalType::Bool) && matches!(cell, "t" | "f") {
            fits |= BOOL;
        }
        let is_long = match plain {
            Some(number) => cell.len() > FLOAT_DIGITS + 3 && self.first_long.is_none() && is_rounded(cell, number),
            None => {
                fits & (ISO | GIVEN_DATE | DATES) != 0
                    && cell.split_once(':').is_some_and(|(_, time)| has_nanoseconds(time))
            }
        };
        if is_long && self.first_long.is_none() {
            self.first_long = Example::new(line, cell);
        }
        self.narrow(fits, cell, line);
    }

    /// Rules out the readings beside `fits`. A declared column keeps its last ones: what misfits there is null.
    #[inline]
    fn narrow(&mut self, fits: Readings, cell: &str, line: u64) {
        if self.fits & fits == 0 && self.fits != 0 && self.misfit.is_none() {
            self.misfit = Example::new(line, cell);
        }
        if self.fits & fits != 0 || self.declared.is_none() {
            self.fits &= fits;
        }
    }

    /// The date formats among `readings`.
    pub fn date_formats(&self, readings: Readings) -> impl Iterator<Item = (Readings, &str)> {
        let given = self.options.date_format.as_deref().map(|format| (GIVEN_DATE, format));
        let known = (FIRST_DATE..).zip(DATE_FORMATS).map(|(bit, format)| (1 << bit, format));
        given.into_iter().chain(known).filter(move |(reading, _)| readings & reading != 0)
    }
}

/// Whether an f64 drops digits of the cell. It does not if the cell is an f64 in many digits, as NumPy writes them.
fn is_rounded(cell: &str, number: Number) -> bool {
    let count = significant_digits(cell);
    let digits =
        |text: &str| text.bytes().filter(u8::is_ascii_digit).skip_while(|it| *it == b'0').take(count).collect();
    let is_same = |text: String| Vec::<u8>::eq(&digits(&text), &digits(cell));
    count > FLOAT_DIGITS + 2 && !is_same(format!("{:.*e}", count.min(100) - 1, number.float))
}

/// The cell as `1234.5`, if it is written in `style`.
pub fn plain_number(cell: &str, style: Readings) -> Option<String> {
    without_separators(cell, if style == COMMA { ',' } else { '.' })
}

pub fn parse_number(cell: &str, style: Readings) -> Option<Number> {
    if style == PLAIN { Number::parse(cell) } else { Number::parse(&plain_number(cell, style)?) }
}

/// `%Y` also reads `24`, as a year long ago, which no file means.
pub fn parse_date(cell: &str, format: &str) -> Option<i64> {
    timestamp::parse_as(cell.trim(), format).filter(|micros| *micros >= timestamp::days(1000, 1, 1) * 86_400_000_000)
}

/// Checks the text of `--date-format`, which may also be written like `DD/MM/YYYY`.
pub fn checked_date_format(text: &str) -> Result<String, ReadError> {
    let format = match text.contains('%') {
        true => text.to_owned(),
        false => [
            ("HH:MM", "%H:%M"),
            (":SS", ":%S"),
            ("YYYY", "%Y"),
            ("YY", "%y"),
            ("MMM", "%b"),
            ("MM", "%m"),
            ("DD", "%d"),
        ]
        .iter()
        .fold(text.to_uppercase(), |format, (word, code)| format.replace(word, code)),
    };
    match format.contains('%') && chrono::format::StrftimeItems::new(&format).parse().is_ok() {
        true => Ok(format),
        false => Err(ReadError::Option(format!("--date-format: {} is no format like %d/%m/%Y", quoted(text)))),
    }
}
