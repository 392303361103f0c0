//! Parameters: the values that `?`, `$1` and `$name` stand for, and the instant of `now()`.

use super::{QueryError, SourceLocation};
use crate::timestamp::{self, DAY_MICROS};
use serde_json::{Value as Json, json};
use std::collections::BTreeMap;

/// The value of one parameter.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Parameter {
    /// SQL null.
    Null,
    /// True or false.
    Bool(bool),
    /// An integer.
    I64(i64),
    /// A double.
    F64(f64),
    /// Text.
    Text(String),
    /// An exact number, in digits such as `-12.50`.
    Decimal(String),
    /// Microseconds since 1970-01-01T00:00:00Z.
    Timestamp(i64),
    /// Days since 1970-01-01.
    Date(i32),
    /// Microseconds since midnight.
    Time(i64),
    /// A duration in microseconds.
    Interval(i64),
    /// Values other than lists, for `x IN ?` and `x = ANY(?)`.
    List(Vec<Parameter>),
}

/// What a statement takes from its caller besides its text. Every node must get the same.
///
/// ```
/// use kvorum_analytics::query::{Bindings, Parameter, Statement};
///
/// let mut bindings = Bindings::at(1_704_067_200_000_000);
/// bindings.positional.push(Parameter::Text("O'Hara".into()));
/// Statement::parse("SELECT count(*) FROM users WHERE name = ? AND joined < now()", &[], &bindings)?;
/// # Ok::<(), kvorum_analytics::query::QueryError>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Bindings {
    /// The instant of `now()`, in microseconds since 1970-01-01T00:00:00Z.
    pub now: i64,
    /// The values of `?` in the order of the text, or of `$1`, `$2`, ….
    pub positional: Vec<Parameter>,
    /// The values of `$name`, by the name without its `$`.
    pub named: BTreeMap<String, Parameter>,
}

impl Bindings {
    /// Values of one statement; each item of a list counts.
    pub const PARAMETERS_MAX: usize = 10_000;

    /// Bytes of text in the values of one statement.
    pub const BYTES_MAX: usize = 1 << 20;

    /// No parameters, and `now()` at this many microseconds since 1970.
    #[must_use]
    pub fn at(now: i64) -> Bindings {
        Bindings { now, ..Bindings::default() }
    }
}

/// The size of the parameters of a statement. One that is used twice counts twice.
#[derive(Default)]
pub(super) struct Budget {
    values: usize,
    pub bytes: usize,
}

impl Budget {
    pub fn spend(&mut self, parameter: &Parameter) -> Result<(), QueryError> {
        match parameter {
            Parameter::List(items) if items.iter().any(|item| matches!(item, Parameter::List(_))) => {
                return Err(invalid("a list cannot hold lists"));
            }
            Parameter::List(items) => return items.iter().try_for_each(|item| self.spend(item)),
            Parameter::Text(text) | Parameter::Decimal(text) => self.bytes += text.len(),
            _ => self.bytes += 8,
        }
        self.values += 1;
        if self.values > Bindings::PARAMETERS_MAX {
            return Err(too_many());
        }
        if self.bytes > Bindings::BYTES_MAX {
            let what = "the bytes of the parameters";
            return Err(QueryError::Limit { what, limit: "parameter_bytes_max", limit_value: Bindings::BYTES_MAX });
        }
        Ok(())
    }
}

pub(super) fn too_many() -> QueryError {
    let what = "the values of the parameters";
    QueryError::Limit { what, limit: "parameters_max", limit_value: Bindings::PARAMETERS_MAX }
}

pub(super) fn invalid(message: &str) -> QueryError {
    let place = SourceLocation { part: "parameters", line: 1, column: 1 };
    QueryError::Mismatch { message: message.to_owned(), place }
}

/// Whether the text is digits with an optional sign and decimal point.
pub(super) fn is_decimal(text: &str) -> bool {
    let digits = text.strip_prefix('-').unwrap_or(text).replacen('.', "", 1);
    !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit())
}

impl Parameter {
    /// Reads a JSON scalar, an array of them, or an object that names a type: `{"date": "2024-01-31"}`. The types are
    /// `timestamp`, `date`, `time`, `interval`, `decimal` and `double`.
    ///
    /// # Errors
    /// It is none of these, or a list is too long.
    pub fn from_json(json: &Json) -> Result<Parameter, QueryError> {
        Ok(match json {
            Json::Null => Parameter::Null,
            Json::Bool(flag) => Parameter::Bool(*flag),
            Json::String(text) => Parameter::Text(text.clone()),
            Json::Number(number) => match number.as_i64() {
                Some(integer) => Parameter::I64(integer),
                None if number.is_u64() => Parameter::Decimal(number.to_string()),
                None => Parameter::F64(number.as_f64().unwrap_or(f64::NAN)),
            },
            Json::Array(items) if items.len() > Bindings::PARAMETERS_MAX => return Err(too_many()),
            Json::Array(items) if items.iter().any(Json::is_array) => return Err(invalid("a list cannot hold lists")),
            Json::Array(items) => Parameter::List(items.iter().map(Parameter::from_json).collect::<Result<_, _>>()?),
            Json::Object(members) => match members.iter().next() {
                Some((kind, Json::String(text))) if members.len() == 1 => Parameter::of_text(kind, text)?,
                _ => return Err(unknown_object()),
            },
        })
    }

    fn of_text(kind: &str, text: &str) -> Result<Parameter, QueryError> {
        let (parameter, example) = match kind {
            "timestamp" => (timestamp::parse(text).map(Parameter::Timestamp), "2024-01-31T09:30:00Z"),
            "date" => {
                let midnight = timestamp::parse(text).filter(|micros| micros % DAY_MICROS == 0);
                (midnight.map(|micros| Parameter::Date((micros / DAY_MICROS) as i32)), "2024-01-31")
            }
            "time" => (timestamp::parse_time(text).map(Parameter::Time), "09:30:00"),
            "interval" => (timestamp::parse_interval(text).map(Parameter::Interval), "2 days 3 hours"),
            "decimal" => (is_decimal(text).then(|| Parameter::Decimal(text.to_owned())), "-12.50"),
            "double" => (text.parse().ok().map(Parameter::F64), "1.5"),
            _ => return Err(unknown_object()),
        };
        parameter.ok_or_else(|| invalid(&format!("{} is no {kind} like {example}", crate::text::quoted(text))))
    }

    /// The inverse of [`Parameter::from_json`].
    #[must_use]
    pub fn to_json(&self) -> Json {
        match self {
            Parameter::Null => Json::Null,
            Parameter::Bool(flag) => json!(flag),
            Parameter::I64(number) => json!(number),
            Parameter::F64(number) if number.is_finite() => json!(number),
            Parameter::F64(number) => json!({ "double": number.to_string() }),
            Parameter::Text(text) => json!(text),
            Parameter::Decimal(digits) => json!({ "decimal": digits }),
            Parameter::Timestamp(micros) => json!({ "timestamp": timestamp::format(*micros) }),
            Parameter::Date(days) => json!({ "date": date_text(*days) }),
            Parameter::Time(micros) => json!({ "time": timestamp::format_time(*micros) }),
            Parameter::Interval(micros) => json!({ "interval": format!("{micros} microseconds") }),
            Parameter::List(items) => items.iter().map(Parameter::to_json).collect(),
        }
    }
}

pub(super) fn date_text(days: i32) -> String {
    timestamp::format_date(i64::from(days).saturating_mul(DAY_MICROS))
}

fn unknown_object() -> QueryError {
    invalid(
        "an object must name one type and its text, like {\"date\": \"2024-01-31\"}: the types are timestamp, date, \
         time, interval, decimal and double",
    )
}
