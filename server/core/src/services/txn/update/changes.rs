//! The changes of one update: their JSON form, and what they make of a value. Pure.

use super::{
    document::{Members, Node},
    path::Path,
};
use kvorum_api::{Refused, limits::UPDATE_PATHS_MAX};
use rust_decimal::Decimal;
use serde::Deserialize;
use serde_json::value::RawValue;
use std::cmp::Ordering;

const INEXACT: &str = "has a number that does not fit in 28 digits";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Form<'a> {
    #[serde(rename = "if", default, borrow)]
    tests: Members<'a>,
    #[serde(default, borrow)]
    set: Members<'a>,
    #[serde(default)]
    remove: Vec<String>,
    #[serde(default, borrow)]
    add: Members<'a>,
}

/// Why an update makes no value.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Rejection {
    Condition,
    /// The value does not have the shape that a path needs.
    WrongType(String),
    OverLimit(Refused),
}

/// They are applied in the order of these fields.
pub(super) struct Changes<'a> {
    tests: Vec<(Path, Vec<Test<'a>>)>,
    set: Vec<(Path, &'a RawValue)>,
    remove: Vec<Path>,
    add: Vec<(Path, Addition)>,
}

enum Test<'a> {
    Exists(bool),
    /// The function gets `None` for a field that is absent, or has another type than the operand.
    Compare(fn(Option<Ordering>) -> bool, Scalar<'a>),
}

enum Scalar<'a> {
    Number(Decimal),
    String(String),
    /// `true`, `false` or `null`.
    Word(&'a str),
}

struct Addition {
    by: Decimal,
    min: Decimal,
    max: Decimal,
}

impl<'a> Changes<'a> {
    pub(super) fn parse(text: &'a str) -> Result<Self, String> {
        let text = text.trim_start_matches('\u{feff}');
        let fix =
            r#"write an object such as {"if": {"stock": {">=": 1}}, "set": {"sold": true}, "add": {"stock": -1}}"#;
        if !text.trim_start().starts_with('{') {
            return Err(fix.to_owned());
        }
        let form: Form<'a> = serde_json::from_str(text)
            .map_err(|error| format!("{}: {fix}", error.to_string().escape_debug().take(200).collect::<String>()))?;
        let writes = form.set.0.len() + form.remove.len() + form.add.0.len();
        if writes == 0 {
            return Err("changes nothing: give set, remove or add".to_owned());
        }
        if writes + form.tests.0.len() > UPDATE_PATHS_MAX {
            return Err(format!("has more than {UPDATE_PATHS_MAX} paths: set a whole object instead"));
        }
        let remove: Vec<Path> = form.remove.into_iter().map(Path::parse).collect::<Result<_, _>>()?;
        if remove.iter().any(|path| path.levels.is_empty()) {
            return Err("removes the whole value: delete the key instead".to_owned());
        }
        let tests = by_path(form.tests, tests)?;
        Ok(Changes { tests, set: by_path(form.set, Ok)?, remove, add: by_path(form.add, addition)? })
    }

    /// The new value; `None` if the key stays absent.
    pub(super) fn apply(&self, value: Option<&[u8]>) -> Result<Option<String>, Rejection> {
        let not_json = |_| Rejection::WrongType("the key's value is not JSON: put one that is".to_owned());
        let value: Option<&RawValue> = value.map(serde_json::from_slice).transpose().map_err(not_json)?;
        let mut root = value.map_or(Node::Absent, Node::of);
        for (path, tests) in &self.tests {
            let field = root.find(&path.levels).map_err(wrong_type(path))?;
            if !holds(tests, field.as_deref()).map_err(wrong_type(path))? {
                return Err(Rejection::Condition);
            }
        }
        for (path, value) in &self.set {
            *root.make(&path.levels).map_err(wrong_type(path))? = Node::of(value);
        }
        for path in &self.remove {
            root.remove(&path.levels).map_err(wrong_type(path))?;
        }
        for (path, Addition { by, min, max }) in &self.add {
            let field = root.make(&path.levels).map_err(wrong_type(path))?;
            let sum = sum(field, *by).map_err(wrong_type(path))?;
            if sum < *min || sum > *max {
                return Err(Rejection::Condition);
            }
            *field = Node::Computed(sum.to_string());
        }
        Ok(root.text().map(String::from))
    }
}

fn wrong_type(path: &Path) -> impl Fn(&str) -> Rejection {
    move |problem| Rejection::WrongType(format!("the path {path} {problem}"))
}

fn by_path<'a, T>(
    members: Members<'a>,
    read: fn(&'a RawValue) -> Result<T, &'static str>,
) -> Result<Vec<(Path, T)>, String> {
    let mut parsed: Vec<(Path, T)> = Vec::new();
    for (path, value) in members.0 {
        let path = Path::parse(path)?;
        if parsed.iter().any(|(other, _)| other.levels == path.levels) {
            return Err(format!("the path {path} is given twice: keep one"));
        }
        let value = read(value).map_err(|problem| format!("the path {path} {problem}"))?;
        parsed.push((path, value));
    }
    Ok(parsed)
}

/// An object of operators, or else what the field must equal.
fn tests(value: &RawValue) -> Result<Vec<Test<'_>>, &'static str> {
    let operators = "needs a condition with some of =, !=, <, <=, >, >= and exists, or a value to equal";
    let is_equal = |order: Option<Ordering>| order == Some(Ordering::Equal);
    let Ok(Members(members)) = serde_json::from_str(value.get()) else {
        return Ok(vec![Test::Compare(is_equal, Scalar::parse(value.get())?)]);
    };
    let mut tests = Vec::new();
    for (operator, operand) in members {
        let accepts: fn(Option<Ordering>) -> bool = match operator.as_str() {
            "exists" => {
                tests.push(Test::Exists(operand.get().parse().map_err(|_| "needs true or false for exists")?));
                continue;
            }
            "=" => is_equal,
            "!=" => |order| order != Some(Ordering::Equal),
            "<" => |order| order.is_some_and(Ordering::is_lt),
            "<=" => |order| order.is_some_and(Ordering::is_le),
            ">" => |order| order.is_some_and(Ordering::is_gt),
            ">=" => |order| order.is_some_and(Ordering::is_ge),
            _ => return Err(operators),
        };
        tests.push(Test::Compare(accepts, Scalar::parse(operand.get())?));
    }
    if tests.is_empty() { Err(operators) } else { Ok(tests) }
}

/// The field is parsed once, and only if something is compared with it.
fn holds(tests: &[Test<'_>], field: Option<&Node<'_>>) -> Result<bool, &'static str> {
    let compares = tests.iter().any(|test| matches!(test, Test::Compare(..)));
    let scalar = field.and_then(Node::scalar).filter(|_| compares).map(Scalar::parse).transpose()?;
    Ok(tests.iter().all(|test| match test {
        Test::Exists(exists) => field.is_some() == *exists,
        Test::Compare(accepts, operand) => accepts(scalar.as_ref().and_then(|scalar| scalar.compare(operand))),
    }))
}

/// A number, or an object with `by` and the bounds of the sum.
fn addition(value: &RawValue) -> Result<Addition, &'static str> {
    let form = "needs a number to add, or an object with the numbers by, min and max";
    let number = |value: &RawValue| number(value.get())?.ok_or(form);
    let mut by = None;
    let mut min = None;
    let mut max = None;
    match serde_json::from_str(value.get()) {
        Err(_) => by = Some(number(value)?),
        Ok(Members(members)) => {
            for (name, value) in members {
                let slot = match name.as_str() {
                    "by" => &mut by,
                    "min" => &mut min,
                    "max" => &mut max,
                    _ => return Err(form),
                };
                if slot.replace(number(value)?).is_some() {
                    return Err(form);
                }
            }
        }
    }
    let addition = Addition { by: by.ok_or(form)?, min: min.unwrap_or(Decimal::MIN), max: max.unwrap_or(Decimal::MAX) };
    if addition.min > addition.max { Err("has a min above its max: swap them") } else { Ok(addition) }
}

/// An absent field counts as 0.
fn sum(field: &Node<'_>, by: Decimal) -> Result<Decimal, &'static str> {
    if let Node::Absent = field {
        return Ok(by);
    }
    let old = field.scalar().map(number).transpose()?.flatten().ok_or("holds no number to add to")?;
    // The library rounds a sum that has too many digits, which then no longer gives back both terms.
    let is_exact = |sum: &Decimal| sum.checked_sub(old) == Some(by) && sum.checked_sub(by) == Some(old);
    old.checked_add(by).filter(is_exact).ok_or(INEXACT)
}

/// `None` for JSON that is no number.
fn number(text: &str) -> Result<Option<Decimal>, &'static str> {
    if !text.starts_with(|first: char| first == '-' || first.is_ascii_digit()) {
        return Ok(None);
    }
    let number = match text.split_once(['e', 'E']) {
        Some((digits, _)) => Decimal::from_str_exact(digits).and_then(|_| Decimal::from_scientific(text)),
        None => Decimal::from_str_exact(text),
    };
    number.map(Some).map_err(|_| INEXACT)
}

impl<'a> Scalar<'a> {
    fn parse(text: &'a str) -> Result<Self, &'static str> {
        if text.starts_with(['{', '[']) {
            return Err("is compared with an object or an array: compare its fields instead");
        }
        if text.starts_with('"') {
            return serde_json::from_str(text).map(Scalar::String).map_err(|_| "has a string that is not Unicode");
        }
        Ok(number(text)?.map_or(Scalar::Word(text), Scalar::Number))
    }

    fn compare(&self, other: &Scalar<'_>) -> Option<Ordering> {
        match (self, other) {
            (Scalar::Number(left), Scalar::Number(right)) => Some(left.cmp(right)),
            (Scalar::String(left), Scalar::String(right)) => Some(left.cmp(right)),
            (Scalar::Word(left), Scalar::Word(right)) if left == right => Some(Ordering::Equal),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests;
