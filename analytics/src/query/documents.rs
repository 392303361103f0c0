//! Translation of access to arrays and objects: subscripts, `->`, `->>`, `ANY`, and the functions on lists and JSON.
//!
//! A subscript counts from 1, as for DuckDB's lists, and gives an *element*, which takes the type that its use needs.
//! `->` counts from 0 and gives JSON.

use super::{
    Comparison, Expr, QueryError,
    computed::Operation,
    translate::Translator,
    typed::{Translated, Typed, integer_in},
};
use crate::{
    json::{self, Comparand},
    logical::LogicalType,
    number::Number,
    text::quoted,
    value::{Value, ValueType, text_in},
};
use sqlparser::ast::{AccessExpr, Expr as Syntax, Subscript};

/// The functions that this file translates.
pub const NAMES: &str = "json_extract json_extract_string json_array_length json_type json_keys json_valid to_json \
    array_length list_contains array_contains list_has array_has list_extract list_element array_to_string \
    string_split str_split string_to_array split list_sum list_avg list_min list_max";

/// Whether functions such as `len` read it as a document and not as text.
pub fn is_document(it: &Translator<'_>, operand: &Typed) -> bool {
    operand.logical == LogicalType::Json || it.readings(operand).has_documents
}

/// Text as JSON. In a column that has documents among other values, the others are null.
fn document(it: &Translator<'_>, operand: Typed, syntax: &Syntax) -> Translated {
    if operand.logical == LogicalType::Json || operand.is_null() {
        return Ok(operand);
    }
    if operand.logical != LogicalType::Text {
        let message = format!("`{syntax}` takes an array or an object, not {}", operand.logical);
        return Err(it.mismatch(message, syntax));
    }
    let is_mixed = it.readings(&operand).has_documents;
    let source = operand.source.filter(|_| is_mixed);
    if is_mixed {
        it.record(&operand, LogicalType::Json);
    }
    let parsed = it.map(vec![operand], LogicalType::Json, syntax, move |values| {
        let text = text_in(&values[0]);
        match LogicalType::Json.parse(text) {
            Some(json) if !is_mixed || text.starts_with(['[', '{']) => Ok(json),
            _ if is_mixed => Ok(Value::Missing),
            _ => Err(format!("{} is not JSON; try_cast(… as json) makes it null", quoted(text))),
        }
    });
    Ok(Typed { source, ..parsed? })
}

/// Reads the values of an operand as arrays.
#[derive(Clone, Copy)]
struct Arrays {
    /// Whether the operand is a column, whose other values the caller checks.
    is_column: bool,
}

impl Arrays {
    fn of(it: &Translator<'_>, operand: &Typed) -> Arrays {
        it.record(operand, LogicalType::Json);
        Arrays { is_column: operand.source.is_some() }
    }

    /// `None` stands for null.
    fn elements(self, value: &Value) -> Result<Option<Vec<&str>>, String> {
        let text = text_in(value);
        match json::elements(text) {
            None if !(self.is_column || value.is_missing() || text == "null") => {
                Err(format!("{} is not an array; `->` gives null for it", quoted(text)))
            }
            elements => Ok(elements),
        }
    }
}

/// `root[1].name`
pub fn access(it: &Translator<'_>, root: &Syntax, steps: &[AccessExpr], syntax: &Syntax) -> Translated {
    let mut value = it.expr(root)?;
    for step in steps {
        let index = match step {
            AccessExpr::Dot(Syntax::Identifier(name)) => Typed::of_text(&name.value),
            AccessExpr::Subscript(Subscript::Index { index }) => it.expr(index)?,
            _ => return Err(it.unknown(syntax)),
        };
        value = subscript(it, value, index, syntax)?;
    }
    Ok(value)
}

fn subscript(it: &Translator<'_>, operand: Typed, index: Typed, syntax: &Syntax) -> Translated {
    if operand.logical == LogicalType::Text && !is_document(it, &operand) {
        let message = format!("`{syntax}` takes an array or an object, not text: use substr, or cast it to json");
        return Err(it.mismatch(message, syntax));
    }
    let operand = document(it, operand, syntax)?;
    let element = match index.logical {
        LogicalType::Text => it.map(vec![operand, index], LogicalType::Json, syntax, |values| {
            Ok(json::element(json::field(text_in(&values[0]), text_in(&values[1]))))
        }),
        LogicalType::I64 => {
            let arrays = Arrays::of(it, &operand);
            it.map(vec![operand, index], LogicalType::Json, syntax, move |values| {
                let elements = arrays.elements(&values[0])?.unwrap_or_default();
                Ok(json::element(match integer_in(&values[1]) {
                    0 => None,
                    position => json::nth(&elements, position - i64::from(position > 0)),
                }))
            })
        }
        other => return Err(it.mismatch(format!("a subscript is an integer or a name, not {other}"), syntax)),
    };
    Ok(element?.loose(true))
}

/// `operand -> path`, or `operand ->> path` if `is_text`.
pub fn extract(it: &Translator<'_>, operand: Typed, path: Typed, is_text: bool, syntax: &Syntax) -> Translated {
    if !matches!(path.logical, LogicalType::Text | LogicalType::I64) {
        return Err(it.mismatch(format!("a path is text or an integer, not {}", path.logical), syntax));
    }
    if let Some(path) = path.constant_text() {
        json::at_path("null", path).map_err(|message| it.mismatch(message, syntax))?;
    }
    let found = it.map(vec![document(it, operand, syntax)?, path], LogicalType::Json, syntax, |values| {
        let text = text_in(&values[0]);
        let found = match &values[1] {
            Value::I64(index) => json::elements(text).and_then(|elements| json::nth(&elements, *index)),
            path => json::at_path(text, text_in(path))?,
        };
        Ok(found.map_or(Value::Missing, |json| Value::Text(json.into())))
    })?;
    if is_text { Ok(it.unquoted(found, syntax)?.loose(true)) } else { Ok(found) }
}

/// `[1, x, 'a']`
pub fn array(it: &Translator<'_>, elements: Vec<Typed>, syntax: &Syntax) -> Translated {
    let types: Vec<LogicalType> = elements.iter().map(|element| element.logical).collect();
    let write = Operation::with_nulls(move |values| {
        Ok(json::array(values.iter().zip(&types).map(|(value, logical)| json::of_value(value, *logical))))
    });
    Ok(Typed::new(it.computed(write, elements, ValueType::Text, syntax)?, LogicalType::Json))
}

/// Any value as an element.
pub fn to_element(it: &Translator<'_>, operand: Typed, syntax: &Syntax) -> Translated {
    let logical = operand.logical;
    it.map(vec![operand], LogicalType::Json, syntax, move |values| {
        Ok(json::element(Some(&json::of_value(&values[0], logical))))
    })
}

/// What a document stands beside. Unless that is an element, a constant that is JSON counts as such.
pub fn beside(document: &Typed, other: Typed) -> Typed {
    match other.constant_text().and_then(|text| LogicalType::Json.parse(text)) {
        Some(json) if !document.is_loose => Typed::new(Expr::Constant(json), LogicalType::Json),
        _ => other,
    }
}

/// A value to compare elements with.
fn comparand(it: &Translator<'_>, value: Typed, syntax: &Syntax) -> Translated {
    super::decimal::checked_float(it, value, syntax)
}

/// `None` if the JSON is null. Values of different types are unequal, and have no order.
fn holds(json: &str, operator: Comparison, other: &Comparand<'_>) -> Result<Option<bool>, String> {
    let logical = other.logical;
    match (json::compare(json, other), operator) {
        _ if other.value.is_missing() || (json == "null" && logical != LogicalType::Json) => Ok(None),
        (Some(order), _) => Ok(Some(operator.holds(order))),
        (None, Comparison::Equal | Comparison::NotEqual) => Ok(Some(operator == Comparison::NotEqual)),
        (None, _) => Err(format!("{} is not {logical}; try_cast makes it null", quoted(json))),
    }
}

/// The comparison of JSON with any value.
pub fn compare(
    it: &Translator<'_>,
    operator: Comparison,
    document: Typed,
    other: Typed,
    syntax: &Syntax,
) -> Result<Expr, QueryError> {
    let other = comparand(it, beside(&document, other), syntax)?;
    let logical = other.logical;
    if let Some(column) = it.column_name(&document)
        && logical != LogicalType::Json
    {
        let fix = "use list_contains(…), a subscript or `->>`";
        return Err(
            it.mismatch(format!("an array or object of {} equals no single value: {fix}", quoted(column)), syntax)
        );
    }
    it.apply(vec![document, other], ValueType::Bool, syntax, move |values| {
        let other = Comparand::new(&values[1], logical);
        Ok(holds(text_in(&values[0]), operator, &other)?.map_or(Value::Missing, Value::Bool))
    })
}

/// `value operator ANY(list)`, or `ALL` if `is_all`. As in DuckDB, a null list is an empty one.
pub fn quantified(
    it: &Translator<'_>,
    operator: Comparison,
    is_all: bool,
    value: Typed,
    list: Typed,
    syntax: &Syntax,
) -> Translated {
    let value = comparand(it, value, syntax)?;
    let list = document(it, list, syntax)?;
    let logical = value.logical;
    let arrays = Arrays::of(it, &list);
    let test = Operation::with_nulls(move |values| {
        let value = Comparand::new(&values[0], logical);
        let mut outcome = Value::Bool(is_all);
        for element in arrays.elements(&values[1])?.unwrap_or_default() {
            match holds(element, operator.mirrored(), &value)? {
                Some(holds) if holds != is_all => return Ok(Value::Bool(holds)),
                Some(_) => {}
                None => outcome = Value::Missing,
            }
        }
        Ok(outcome)
    });
    it.computed(test, vec![value, list], ValueType::Bool, syntax).map(Typed::from)
}

/// The elements of an array, or the characters of a string that stands within or among documents.
fn length(it: &Translator<'_>, operand: Typed, syntax: &Syntax) -> Translated {
    let operand = document(it, operand, syntax)?;
    let arrays = Arrays::of(it, &operand);
    let is_element = operand.is_loose;
    it.map(vec![operand], LogicalType::I64, syntax, move |values| {
        let text = text_in(&values[0]);
        if is_element && text.starts_with('"') {
            return Ok(Value::I64(json::text(text).chars().count() as i64));
        }
        Ok(arrays.elements(&values[0])?.map_or(Value::Missing, |elements| Value::I64(elements.len() as i64)))
    })
}

/// Whether an array has an element. With `searches_text`, any other JSON is searched as text.
fn contains(it: &Translator<'_>, list: Typed, value: Typed, searches_text: bool, syntax: &Syntax) -> Translated {
    let value = comparand(it, value, syntax)?;
    let list = document(it, list, syntax)?;
    let logical = value.logical;
    let searches_text = searches_text && logical == LogicalType::Text;
    let arrays = if searches_text { Arrays { is_column: false } } else { Arrays::of(it, &list) };
    it.map(vec![list, value], LogicalType::Bool, syntax, move |values| {
        let text = text_in(&values[0]);
        if searches_text && !text.starts_with('[') {
            return Ok(Value::Bool(json::text(text).contains(text_in(&values[1]))));
        }
        let value = Comparand::new(&values[1], logical);
        let is_equal = |element| holds(element, Comparison::Equal, &value) == Ok(Some(true));
        Ok(arrays
            .elements(&values[0])?
            .map_or(Value::Missing, |elements| Value::Bool(elements.into_iter().any(is_equal))))
    })
}

fn type_name(json: &str) -> &'static str {
    match json.as_bytes().first() {
        Some(b'[') => "ARRAY",
        Some(b'{') => "OBJECT",
        Some(b'"') => "VARCHAR",
        Some(b't' | b'f') => "BOOLEAN",
        Some(b'n') => "NULL",
        _ if json.parse::<u64>().is_ok() => "UBIGINT",
        _ if json.parse::<i64>().is_ok() => "BIGINT",
        _ => "DOUBLE",
    }
}

/// `json_type`, `json_keys` or `json_array_length`.
fn describe(it: &Translator<'_>, name: &str, operand: Typed, syntax: &Syntax) -> Translated {
    let (logical, of): (_, fn(&str) -> Value) = match name {
        "json_type" => (LogicalType::Text, |json| Value::Text(type_name(json).into())),
        "json_keys" => (LogicalType::Json, |json| {
            json::array(json::fields(json).unwrap_or_default().iter().map(|(name, _)| json::string(name)))
        }),
        _ => (LogicalType::I64, |json| Value::I64(json::elements(json).unwrap_or_default().len() as i64)),
    };
    it.map(vec![document(it, operand, syntax)?], logical, syntax, move |values| Ok(of(text_in(&values[0]))))
}

fn join(it: &Translator<'_>, list: Typed, separator: &str, syntax: &Syntax) -> Translated {
    let list = document(it, list, syntax)?;
    let arrays = Arrays::of(it, &list);
    let separator = separator.to_owned();
    it.map(vec![list], LogicalType::Text, syntax, move |values| {
        let Some(elements) = arrays.elements(&values[0])? else { return Ok(Value::Missing) };
        super::builtins::check_growth(text_in(&values[0]), elements.len() * separator.len().saturating_sub(3))?;
        let texts: Vec<_> = elements.into_iter().filter(|element| *element != "null").map(json::text).collect();
        Ok(Value::Text(texts.join(separator.as_str()).into()))
    })
}

/// `list_sum`, `list_avg`, `list_min` or `list_max`, over the elements that are not null.
fn reduce(it: &Translator<'_>, name: &str, list: Typed, syntax: &Syntax) -> Translated {
    let list = document(it, list, syntax)?;
    let arrays = Arrays::of(it, &list);
    let name = name.to_owned();
    let reduced = it.map(vec![list], LogicalType::Json, syntax, move |values| {
        let mut elements = arrays.elements(&values[0])?.unwrap_or_default();
        elements.retain(|element| *element != "null");
        let key = |element: &&str| json::sort_key(element);
        match &*name {
            "list_min" => return Ok(json::element(elements.into_iter().min_by_key(key))),
            "list_max" => return Ok(json::element(elements.into_iter().max_by_key(key))),
            _ if elements.is_empty() => return Ok(Value::Missing),
            _ => {}
        }
        let number =
            |element: &&str| Number::parse(element).ok_or_else(|| format!("{} is not a number", quoted(element)));
        let numbers = elements.iter().map(number).collect::<Result<Vec<Number>, _>>()?;
        let exact: Option<i128> = numbers.iter().map(|number| number.integer.map(i128::from)).sum();
        let sum = exact.map_or_else(|| numbers.iter().map(|number| number.float).sum(), |sum| sum as f64);
        let text = match exact {
            _ if name == "list_avg" => json::of_value(&Value::F64(sum / numbers.len() as f64), LogicalType::F64),
            Some(sum) => sum.to_string(),
            None => json::of_value(&Value::F64(sum), LogicalType::F64),
        };
        Ok(json::element(Some(&text)))
    });
    Ok(reduced?.loose(true))
}

fn split(it: &Translator<'_>, operands: [Typed; 2], syntax: &Syntax) -> Translated {
    let texts = operands.into_iter().map(|operand| it.text_operand(operand, syntax)).collect::<Result<_, _>>()?;
    it.map(texts, LogicalType::Json, syntax, |values| {
        let [text, separator] = [text_in(&values[0]), text_in(&values[1])];
        let is_by_letter = separator.is_empty() && !text.is_empty();
        Ok(json::array(text.split(separator).filter(|part| !(is_by_letter && part.is_empty())).map(json::string)))
    })
}

/// A call of a function on documents; `None` for any other.
pub fn call(it: &Translator<'_>, name: &str, operands: &[Typed], syntax: &Syntax) -> Option<Translated> {
    let first = operands.first()?.clone();
    Some(match (name, &operands[1..]) {
        ("len" | "length", []) if is_document(it, &first) => length(it, first, syntax),
        ("array_length", []) => length(it, first, syntax),
        ("contains", [value]) if first.logical == LogicalType::Json => contains(it, first, value.clone(), true, syntax),
        ("list_contains" | "array_contains" | "list_has" | "array_has", [value]) => {
            contains(it, first, value.clone(), false, syntax)
        }
        ("list_extract" | "list_element", [index]) => subscript(it, first, index.clone(), syntax),
        ("json_extract" | "json_extract_string", [path]) => {
            extract(it, first, path.clone(), name == "json_extract_string", syntax)
        }
        ("json_type" | "json_keys" | "json_array_length", []) => describe(it, name, first, syntax),
        ("json_type" | "json_keys" | "json_array_length", [path]) => {
            extract(it, first, path.clone(), false, syntax).and_then(|found| describe(it, name, found, syntax))
        }
        ("json_valid", []) if first.expr.kind() == ValueType::Text || first.is_null() => {
            it.map(vec![first], LogicalType::Bool, syntax, |values| {
                Ok(Value::Bool(LogicalType::Json.parse(text_in(&values[0])).is_some()))
            })
        }
        ("list_sum" | "list_avg" | "list_min" | "list_max", []) => reduce(it, name, first, syntax),
        ("to_json", []) => to_element(it, first, syntax),
        ("array_to_string", [separator]) => match separator.constant_text() {
            Some(separator) => join(it, first, separator, syntax),
            None => Err(it.mismatch("`array_to_string` takes a constant separator".to_owned(), syntax)),
        },
        ("string_split" | "str_split" | "string_to_array" | "split", [separator]) => {
            split(it, [first, separator.clone()], syntax)
        }
        _ => return None,
    })
}
