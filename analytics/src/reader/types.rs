//! Column types of a file: decides from the profiles how each column is read, and converts its cells.
//!
//! **Invariant.** The JSON that [`ColumnType::write_json`] gives for a column has, in a query over a keyspace, the
//! values that [`ColumnType::read`] gives.

use super::{
    Warning,
    dialect::is_unnamed,
    profile::{
        BOOL, COMMA, FILE_WIDE_MARKERS, GIVEN_DATE, GROUPED, INTEGER_SHIFT, ISO, LETTERS, NULL_MARKERS, NUMBERS, PLAIN,
        Profile, Readings, parse_date, parse_number, plain_number,
    },
};
use crate::{
    chunk::Cell,
    logical::{DAY_MICROS, LogicalType, compact, decimal_json, format_iso_interval, parse_decimal},
    number::Number,
    text::quoted,
    timestamp,
    value::Value,
};
use serde::de::IgnoredAny;
use std::borrow::Cow;

/// How the cells of one column are read.
#[derive(Clone, Debug)]
pub struct ColumnType {
    pub(crate) kind: LogicalType,
    /// How numbers are written.
    style: Readings,
    /// How dates are written, if not as in ISO 8601.
    date_format: Option<String>,
    nulls: Vec<String>,
    is_declared: bool,
    /// Whether it has neither a name nor a value.
    pub(crate) is_padding: bool,
}

impl ColumnType {
    /// The stored value of a cell; `None` if it does not have the column's type.
    pub(crate) fn read<'a>(&self, cell: &'a str, scratch: &'a mut String) -> Option<Cell<'a>> {
        if self.nulls.iter().any(|null| null == cell) {
            return Some(Cell::Missing);
        }
        if let Some(micros) = self.date_format.as_ref().and_then(|format| parse_date(cell, format)) {
            let is_held = self.kind == LogicalType::Timestamp || micros % DAY_MICROS == 0;
            return is_held.then_some(Cell::Pattern(micros.cast_unsigned()));
        }
        match self.kind {
            LogicalType::I64 | LogicalType::F64 if self.style != PLAIN => {
                parse_number(cell, self.style)?.pattern(self.kind.physical()).map(Cell::Pattern)
            }
            LogicalType::Decimal { .. } if self.style != PLAIN => {
                match self.kind.parse(&plain_number(cell, self.style)?)? {
                    Value::Text(text) => {
                        *scratch = text.to_string();
                        Some(Cell::Text(scratch))
                    }
                    value => value.pattern().map(Cell::Pattern),
                }
            }
            LogicalType::Bool if matches!(cell, "t" | "f") => Some(Cell::Pattern(u64::from(cell == "t"))),
            kind => kind.read(cell, scratch),
        }
    }

    /// In a file with decimal commas, a number among text is rewritten: a query may still compute with it.
    pub(crate) fn normalized<'a>(&self, cell: &'a str) -> Cow<'a, str> {
        let applies =
            self.kind == LogicalType::Text && self.style == COMMA && !self.nulls.iter().any(|null| null == cell);
        let is_number = |plain: &String| Number::parse(plain).is_some_and(|number| !number.is_code);
        let plain = (applies && cell.contains(['.', ','])).then(|| plain_number(cell, COMMA)).flatten();
        plain.filter(is_number).map_or(cell.into(), Cow::Owned)
    }

    /// Whether a row leaves this cell out: it is empty, and so are its whole column and the column's name.
    #[must_use]
    pub fn omits(&self, cell: &str) -> bool {
        self.is_padding && cell.is_empty()
    }

    /// Appends a cell as a JSON value. One that does not have the column's type is text, so nothing is lost.
    pub fn write_json(&self, cell: &str, out: &mut Vec<u8>) {
        let cell = &*self.normalized(cell);
        let mut text = Cow::Borrowed(cell);
        let mut scratch = String::new();
        let literal = match self.kind {
            _ if cell.is_empty() || self.nulls.iter().any(|null| null == cell) => Some("null".into()),
            LogicalType::I64 | LogicalType::F64 => self.json_number(cell),
            LogicalType::Decimal { scale, .. } => {
                let plain = if self.style == PLAIN { Some(cell.to_owned()) } else { plain_number(cell, self.style) };
                plain.and_then(|plain| parse_decimal(&plain, scale)).map(|number| decimal_json(number, scale).into())
            }
            LogicalType::Json => self.read(cell, &mut scratch).map(|_| compact(cell)),
            LogicalType::Bool => {
                self.read(cell, &mut scratch).map(|flag| if flag == Cell::Pattern(1) { "true" } else { "false" }.into())
            }
            LogicalType::Timestamp | LogicalType::Date | LogicalType::Time | LogicalType::Interval => {
                text = match (self.kind, self.read(cell, &mut scratch)) {
                    (LogicalType::Timestamp, _) if self.date_format.is_none() => cell.trim().into(),
                    (LogicalType::Interval, Some(Cell::Pattern(micros))) => {
                        format_iso_interval(i128::from(micros.cast_signed()) * 1_000).into()
                    }
                    (kind, Some(Cell::Pattern(micros))) => {
                        kind.text(&Value::of_pattern(kind.physical(), micros)).into()
                    }
                    _ => cell.trim().into(),
                };
                None
            }
            // A query that reads the column as text writes such a number in the same way.
            LogicalType::Text => {
                let is_same = |it: &Number| !it.is_large() && it.float.is_finite() && it.canonical() == cell;
                Number::parse(cell).filter(|number| !self.is_declared && is_same(number)).map(|_| cell.into())
            }
        };
        match literal {
            Some(literal) => out.extend_from_slice(literal.as_bytes()),
            None => serde_json::to_writer(out, &text).expect("a vector takes any text"),
        }
    }

    /// The digits as they are written, where JSON allows that.
    fn json_number<'a>(&self, cell: &'a str) -> Option<Cow<'a, str>> {
        let plain: Cow<'_, str> =
            if self.style == PLAIN { cell.trim().into() } else { plain_number(cell, self.style)?.into() };
        let number = Number::parse(&plain).filter(|it| it.float.is_finite() && (self.is_declared || !it.is_code))?;
        let is_json = !number.is_code && plain != "-0" && serde_json::from_str::<IgnoredAny>(&plain).is_ok();
        Some(if is_json { plain } else { number.canonical().into() })
    }
}

/// The ways to write numbers that fit a column.
fn styles(profile: &Profile) -> Readings {
    let is_date = profile.fits & GIVEN_DATE != 0;
    if profile.first.is_none() || is_date { 0 } else { (profile.fits | profile.fits >> INTEGER_SHIFT) & NUMBERS }
}

/// The type of each column, and what the user should know about them.
pub fn resolve(profiles: &[Profile]) -> (Vec<ColumnType>, Vec<Warning>) {
    // A column such as `1,200` or `1.200` follows the columns that leave no doubt.
    let has_comma = profiles.iter().any(|it| styles(it) == COMMA && it.has_comma);
    let has_point = profiles.iter().any(|it| styles(it) != 0 && styles(it) & COMMA == 0);
    let mut types: Vec<ColumnType> = profiles.iter().map(|it| column_type(it, has_comma, has_point)).collect();
    let is_typed = |profile: &Profile, column: &ColumnType| {
        column.kind != LogicalType::Text || (styles(profile) != 0 && profile.declared.is_none())
    };
    let is_file_wide = |marker: usize| {
        let uses =
            |(profile, column): (&Profile, &ColumnType)| is_typed(profile, column) && profile.markers[marker].1 > 0;
        marker < FILE_WIDE_MARKERS && profiles.iter().zip(&types).any(uses)
    };
    let file_wide: Vec<bool> = (0..NULL_MARKERS.len()).map(is_file_wide).collect();
    let mut warnings = Vec::new();
    for (profile, column) in profiles.iter().zip(&mut types) {
        let mut warn = |message: String| {
            let message = format!("{}: {message}", quoted(&profile.name));
            warnings.push(Warning { column: Some(profile.name.clone()), message });
        };
        let is_typed = is_typed(profile, column);
        let detects_nulls = profile.options.nulls.is_empty();
        for (index, marker) in NULL_MARKERS.into_iter().enumerate().filter(|_| detects_nulls) {
            let is_float = profile.declared == Some(LogicalType::F64) && marker.eq_ignore_ascii_case("nan");
            let is_null = (is_typed && !is_float) || file_wide[index];
            let (line, count) = profile.markers[index];
            column.nulls.extend(is_null.then(|| marker.to_owned()));
            let cells = format!("{count} × `{marker}` (first in line {line})");
            match (is_null, marker) {
                _ if count == 0 => {}
                (true, "NA") if is_typed => {}
                (true, _) => warn(format!("{cells} read as null; --null TEXT names the nulls in place of detection")),
                (false, "NA" | "\\N") => warn(format!("{cells} read as text; --null '{marker}' makes them null")),
                (false, _) => {}
            }
        }
        match (&profile.first_long, column.kind) {
            (Some(cell), LogicalType::F64) if !column.is_declared => {
                warn(format!("{cell} is rounded to f64; --schema with the type decimal(38,SCALE) keeps every digit"));
            }
            (Some(cell), LogicalType::Timestamp) => {
                warn(format!("{cell} is cut to microseconds; --schema with the type text keeps every digit"));
            }
            _ => {}
        }
        conversion_warning(profile, column, has_comma).into_iter().for_each(warn);
    }
    let format = profiles.first().and_then(|profile| profile.options.date_format.as_ref());
    if let Some(format) = format.filter(|_| types.iter().all(|column| column.date_format.is_none())) {
        warnings.push(Warning { column: None, message: format!("--date-format {} fits no column", quoted(format)) });
    }
    (types, warnings)
}

fn column_type(profile: &Profile, has_comma: bool, has_point: bool) -> ColumnType {
    let is_given = profile.options.decimal_comma;
    let is_comma_file = is_given || (has_comma && profile.delimiter == b';');
    // Points alone, as in an IP address, do not show a decimal comma.
    let styles = styles(profile) & if profile.has_comma || has_comma || is_given { NUMBERS } else { !COMMA };
    let is_ambiguous = styles & PLAIN == 0 && (has_comma || (profile.delimiter == b';' && !has_point));
    let is_comma = match styles {
        0 => is_comma_file && profile.declared.is_none() && profile.first_comma_style.is_some(),
        COMMA => true,
        _ => (is_comma_file || is_ambiguous) && styles & COMMA != 0 && profile.first_separated.is_some(),
    };
    let style = match () {
        () if is_comma => COMMA,
        () if styles & PLAIN == 0 && styles != 0 => GROUPED,
        () => PLAIN,
    };
    let formats: Vec<&str> = profile.date_formats(profile.fits).map(|(_, format)| format).collect();
    let is_iso = profile.fits & (ISO | GIVEN_DATE) == ISO;
    let date_format = (formats.len() == 1 && !is_iso && profile.first.is_some()).then(|| formats[0].to_owned());
    let inferred = match () {
        () if profile.first.is_none() => LogicalType::Text,
        () if (date_format.is_some() || is_iso) && profile.has_clock => LogicalType::Timestamp,
        () if date_format.is_some() || is_iso => LogicalType::Date,
        () if profile.fits & LETTERS != 0 && profile.letters == [true; 2] => LogicalType::Bool,
        () if styles == 0 && profile.fits & BOOL == 0 => LogicalType::Text,
        () if styles != 0 && profile.first_code.is_some() => LogicalType::Text,
        () if profile.fits & style << INTEGER_SHIFT != 0 => LogicalType::I64,
        () if styles != 0 && !profile.has_large => LogicalType::F64,
        () if profile.fits & BOOL != 0 => LogicalType::Bool,
        () => LogicalType::Text,
    };
    let is_empty = profile.first.is_none() && profile.markers.iter().all(|(_, count)| *count == 0);
    ColumnType {
        kind: profile.declared.unwrap_or(inferred),
        style,
        date_format,
        nulls: profile.options.nulls.clone(),
        is_declared: profile.declared.is_some(),
        is_padding: is_empty && is_unnamed(&profile.name),
    }
}

/// A reading that was detected and changes how a value is written, or a date that is not read as one.
fn conversion_warning(profile: &Profile, column: &ColumnType, has_comma: bool) -> Option<String> {
    let first = profile.first.as_ref()?;
    let as_text =
        format!("--schema {} keeps it as written", quoted(&format!("{}:text", profile.name)).replace('`', "'"));
    let formats: Vec<&str> = profile.date_formats(profile.fits).map(|(_, format)| format).collect();
    match (column.kind, &column.date_format) {
        (LogicalType::I64 | LogicalType::F64 | LogicalType::Decimal { .. }, _)
            if column.style != PLAIN && !profile.options.decimal_comma =>
        {
            let example = profile.first_separated.as_ref()?;
            let other = if column.style == COMMA { "" } else { "--decimal-comma reads a comma as the point, and " };
            Some(format!("{example} is read as {}; {other}{as_text}", plain_number(&example.text, column.style)?))
        }
        (LogicalType::F64, _) if has_comma && column.style == PLAIN && profile.fits & COMMA != 0 => Some(format!(
            "{} is read with a decimal point, though the file has decimal commas; --decimal-comma reads it as thousands",
            profile.first_separated.as_ref()?
        )),
        (LogicalType::Text, _) if column.style == COMMA && !profile.options.decimal_comma => {
            let example = profile.first_comma_style.as_ref()?;
            Some(format!("{example} is read as {}; {as_text}", plain_number(&example.text, COMMA)?))
        }
        (LogicalType::Timestamp | LogicalType::Date, Some(format)) if profile.options.date_format.is_none() => {
            Some(format!("{first} is read as a date in the format {format}; {as_text}"))
        }
        (LogicalType::Text | LogicalType::Timestamp | LogicalType::Date, None)
            if formats.len() > 1 && profile.fits & ISO == 0 =>
        {
            Some(format!(
                "{first} may be day first or month first, so it is compared as text: pass --date-format '{}' or '{}'",
                formats[0], formats[1]
            ))
        }
        (LogicalType::Text, _) if profile.declared.is_none() && looks_like_date(&first.text) => Some(format!(
            "{} is not read as a date, so the column is compared as text; --date-format names the format, \
             and --null TEXT makes such cells null",
            profile.misfit.as_ref()?
        )),
        _ => None,
    }
}

/// Three groups of digits as in `1/2/24` or `2024-01-02`, or a date with the name of its month.
fn looks_like_date(text: &str) -> bool {
    let date = text.split([' ', 'T']).next().unwrap_or(text);
    let is_numeric = date.bytes().all(|byte| byte.is_ascii_digit() || b"/-.".contains(&byte));
    let lengths: Vec<usize> = date.split(['/', '-', '.']).map(str::len).collect();
    (is_numeric && matches!(lengths[..], [1 | 2, 1 | 2, 2 | 4] | [4, 1 | 2, 1 | 2]))
        || ["%d %B %Y", "%d-%B-%Y", "%B %d, %Y"].iter().any(|format| timestamp::parse_as(text, format).is_some())
}
