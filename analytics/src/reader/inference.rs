//! Type inference for delimited text: decides from the profiles of all columns how each is read.
//!
//! **Invariant.** Where the cells of a column have two readings with different values, and no other column shows which
//! one the file uses, the column is an error that names the flag for each reading.

use super::{
    ColumnType, ReadError, Warning,
    dialect::is_unnamed,
    profile::{
        BOOL, COMMA, GIVEN_DATE, GROUPED, INTEGER_SHIFT, ISO, NULL_MARKERS, NUMBERS, PLAIN, Profile, Readings,
        parse_date,
    },
};
use crate::{
    logical::LogicalType,
    text::{quoted, schema_flag},
};

/// What the profiles say about one column.
pub struct Inference {
    pub column: ColumnType,
    /// Why its values are not certain, and the flags that settle that.
    pub ambiguity: Option<String>,
    /// What a query would change that an import keeps, and the flags that settle that.
    pub loss: Option<String>,
    pub warning: Option<Warning>,
}

/// What the columns without doubt show about the whole file.
struct Conventions {
    has_decimal_comma: bool,
    has_decimal_point: bool,
    date_formats: Readings,
}

impl Conventions {
    fn of(profiles: &[Profile]) -> Conventions {
        let certain_dates = profiles.iter().map(date_formats).filter(|formats| formats.count_ones() == 1);
        Conventions {
            has_decimal_comma: profiles.iter().any(|it| styles(it) == COMMA && it.has_comma),
            has_decimal_point: profiles.iter().any(|it| styles(it) != 0 && styles(it) & COMMA == 0),
            date_formats: certain_dates.fold(0, |all, format| all | format),
        }
    }
}

/// The ways to write numbers that fit a column.
fn styles(profile: &Profile) -> Readings {
    let is_date = profile.fits & GIVEN_DATE != 0;
    if profile.first.is_none() || is_date { 0 } else { (profile.fits | profile.fits >> INTEGER_SHIFT) & NUMBERS }
}

fn is_iso(profile: &Profile) -> bool {
    profile.fits & (ISO | GIVEN_DATE) == ISO
}

/// The formats that fit a column of dates that are not ISO 8601.
fn date_formats(profile: &Profile) -> Readings {
    if profile.first.is_none() || is_iso(profile) {
        return 0;
    }
    profile.date_formats(profile.fits).fold(0, |all, (format, _)| all | format)
}

/// # Errors
/// `--date-format` fits no column.
pub fn infer(profiles: &[Profile]) -> Result<Vec<Inference>, ReadError> {
    check_date_format(profiles)?;
    let file = Conventions::of(profiles);
    let mut inferences: Vec<Inference> = profiles.iter().map(|profile| infer_column(profile, &file)).collect();
    // For each marker, whether some column reads it as null.
    let mut is_null = [false; NULL_MARKERS.len()];
    for (profile, _) in profiles.iter().zip(&inferences).filter(|(_, it)| it.column.kind != LogicalType::Text) {
        for (is_null, line) in is_null.iter_mut().zip(profile.marker_lines) {
            *is_null |= line.is_some();
        }
    }
    for (profile, inference) in profiles.iter().zip(&mut inferences) {
        let is_open_text = inference.column.kind == LogicalType::Text && profile.declared.is_none();
        let shared = (0..NULL_MARKERS.len()).filter(|marker| is_open_text && is_null[*marker]);
        inference.warning = shared.into_iter().find_map(|marker| marker_warning(profile, marker));
    }
    Ok(inferences)
}

fn marker_warning(profile: &Profile, marker: usize) -> Option<Warning> {
    let line = profile.marker_lines[marker]?;
    let marker = NULL_MARKERS[marker];
    let message = format!(
        "{}: `{marker}` in line {line} stays text, though it is null in other columns; --null '{marker}' makes it null",
        quoted(&profile.name)
    );
    Some(Warning { column: Some(profile.name.clone()), message })
}

fn check_date_format(profiles: &[Profile]) -> Result<(), ReadError> {
    let filled = || profiles.iter().filter(|profile| profile.first.is_some());
    let Some(format) = filled().next().and_then(|profile| profile.options.date_format.as_ref()) else { return Ok(()) };
    if filled().any(|profile| profile.fits & GIVEN_DATE != 0) {
        return Ok(());
    }
    let begins_with_date =
        |it: &&Profile| it.first.as_ref().is_some_and(|cell| parse_date(&cell.text, format).is_some());
    let cause = match filled().find(begins_with_date).and_then(|it| Some((&it.name, it.misfit.as_ref()?))) {
        Some((name, cell)) => format!("{} has {cell}, which --null can make null", quoted(name)),
        None => "correct it, or leave it out".to_owned(),
    };
    Err(ReadError::Option(format!("--date-format {} fits no column: {cause}", quoted(format))))
}

/// How the numbers of a column are written.
enum Style {
    Known(Readings),
    NoNumbers,
    Ambiguous,
}

fn style_of(profile: &Profile, file: &Conventions) -> Style {
    let styles = styles(profile);
    let with_point = Style::Known(if styles & PLAIN != 0 { PLAIN } else { GROUPED });
    // Spreadsheets put semicolons between cells where the comma is the decimal mark.
    let has_semicolons = profile.delimiter == b';';
    if styles == 0 {
        return Style::NoNumbers;
    }
    if profile.options.decimal_comma {
        return Style::Known(COMMA);
    }
    if styles & COMMA == 0 {
        return with_point;
    }
    if styles == COMMA {
        // `192.168.100.200` is an address, and a quoted `1,5` among commas is as likely a list.
        let may_be_text = profile.declared.is_none() && (!profile.has_comma || profile.delimiter == b',');
        return match (has_semicolons && file.has_decimal_comma, may_be_text) {
            (true, _) => Style::Known(COMMA),
            (false, true) => Style::NoNumbers,
            (false, false) => Style::Ambiguous,
        };
    }
    // The cells are like `1.200` or `1,200`, or have no separator.
    match (file.has_decimal_point, file.has_decimal_comma) {
        _ if profile.first_separated.is_none() => with_point,
        (true, false) => with_point,
        (false, true) if has_semicolons => Style::Known(COMMA),
        (false, false) if styles & PLAIN != 0 && !has_semicolons => with_point,
        _ => Style::Ambiguous,
    }
}

fn infer_column(profile: &Profile, file: &Conventions) -> Inference {
    let style = style_of(profile, file);
    let mut formats = date_formats(profile);
    if (formats & file.date_formats).count_ones() == 1 {
        formats &= file.date_formats;
    }
    let formats: Vec<&str> = profile.date_formats(formats).map(|(_, format)| format).collect();
    let is_date = !formats.is_empty() || is_iso(profile);
    let is_code = profile.first_code.is_some() || (profile.has_bare_exponent && !profile.has_fraction);
    let inferred = match style {
        _ if profile.first.is_none() => LogicalType::Text,
        // A timestamp would lose the digits below a microsecond.
        _ if is_date && profile.first_long.is_some() => LogicalType::Text,
        _ if is_date && profile.has_clock => LogicalType::Timestamp,
        _ if is_date => LogicalType::Date,
        _ if profile.fits & BOOL != 0 => LogicalType::Bool,
        _ if is_code => LogicalType::Text,
        Style::Known(style) if profile.fits & style << INTEGER_SHIFT != 0 => LogicalType::I64,
        Style::Known(_) | Style::Ambiguous if !profile.has_large => LogicalType::F64,
        _ => LogicalType::Text,
    };
    let kind = profile.declared.unwrap_or(inferred);
    let name = quoted(&profile.name);
    let as_text = schema_flag(&profile.name, "text");
    let ambiguity = match (&style, &profile.first_separated, &formats[..], &profile.first) {
        (Style::Ambiguous, Some(cell), ..) if kind != LogicalType::Text => Some(format!(
            "{name}: {cell} depends on the decimal mark: pass --decimal-point or --decimal-comma, or {as_text}"
        )),
        (.., [one, other, ..], Some(cell)) => Some(format!(
            "{name}: {cell} may be day first or month first: pass --date-format '{one}' or '{other}', or {as_text}"
        )),
        _ => None,
    };
    let is_empty = profile.first.is_none() && profile.marker_lines.iter().all(Option::is_none);
    let column = ColumnType {
        kind,
        style: if let Style::Known(style) = style { style } else { PLAIN },
        date_format: formats.first().filter(|_| kind != LogicalType::Text).map(|format| (*format).to_owned()),
        nulls: profile.options.nulls.clone(),
        is_declared: profile.declared.is_some(),
        is_padding: is_empty && is_unnamed(&profile.name),
    };
    Inference { loss: loss(profile, kind, file), column, ambiguity, warning: None }
}

fn loss(profile: &Profile, kind: LogicalType, file: &Conventions) -> Option<String> {
    let name = quoted(&profile.name);
    let flag = |word| schema_flag(&profile.name, word);
    match kind {
        _ if profile.declared.is_some() => None,
        LogicalType::F64 => Some(format!(
            "{name}: {} has more digits than f64: {} keeps them, and {} rounds",
            profile.first_long.as_ref()?,
            flag("decimal(38,SCALE)"),
            flag("f64")
        )),
        // A query that converts the text would take the point of `1.200` for the decimal mark.
        LogicalType::Text if profile.options.decimal_comma || file.has_decimal_comma => Some(format!(
            "{name}: {} is not read as a number because of {}: --null makes such cells null, and {} keeps all as text",
            profile.first_thousands.as_ref()?,
            profile.misfit.as_ref()?,
            flag("text")
        )),
        _ => None,
    }
}
