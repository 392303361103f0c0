//! Aggregates that depend on an order: `string_agg`, `list`, `first` and `last`.
//!
//! Each row becomes one text, its sort keys followed by its value. The kernels count those texts or keep their extreme.
//!
//! **Invariant.** Rows that tie are ordered by the aggregated value, so no result depends on shards or on row order.

use super::{
    Function, QueryError,
    aggregates::{Call, Finish, VALUE_COUNTS, is_distinct},
    computed::Operation,
    syntax::order_of,
    translate::Translator,
    typed::Typed,
};
use crate::{
    json,
    logical::LogicalType,
    result::text_of,
    value::{Value, ValueType, text_in},
};
use sqlparser::ast::{self, Expr as Syntax, OrderBySort};
use std::collections::{BTreeMap, BTreeSet};

pub const NAMES: &str = "string_agg group_concat listagg list array_agg first last";

/// Bytes of one joined text or list.
const JOINED_BYTES_MAX: usize = 16 << 20;

/// Ends the sort keys of an entry, which never contain it.
const KEYS_END: char = '|';

#[derive(Clone, Copy, Default)]
struct Direction {
    is_descending: bool,
    nulls_first: bool,
}

/// How the values of a group are joined.
#[derive(Clone, Debug, PartialEq)]
pub struct Join {
    /// `None` makes a JSON array.
    separator: Option<String>,
    is_distinct: bool,
}

pub fn joins_values(name: &str) -> bool {
    matches!(name, "string_agg" | "group_concat" | "listagg" | "list" | "array_agg")
}

fn push_key(entry: &mut String, key: &Value, direction: Direction) {
    if key.is_missing() {
        return entry.push(if direction.nulls_first { '0' } else { '2' });
    }
    entry.push('1');
    let bits = json::ordered_bits(key).map(u64::to_be_bytes);
    for byte in bits.as_ref().map_or(text_in(key).as_bytes(), |bits| bits) {
        let byte = if direction.is_descending { !byte } else { *byte };
        entry.extend([byte >> 4, byte & 15].map(|half| char::from(b'a' + half)));
    }
    // A text sorts below its extensions, or above them if it descends.
    entry.push(if direction.is_descending { 'z' } else { '.' });
}

pub fn translate(
    it: &Translator<'_>,
    call: &ast::Function,
    name: &str,
    arguments: &[&Syntax],
    syntax: &Syntax,
) -> Result<Call, QueryError> {
    let refuse = |message: &str| Err(it.mismatch(format!("`{name}` {message}"), syntax));
    let order = if call.within_group.is_empty() { order_of(call) } else { &call.within_group };
    let is_text = matches!(name, "string_agg" | "group_concat" | "listagg");
    let is_single = !joins_values(name);
    let separator = match arguments {
        [_] if is_single && order.is_empty() => {
            return refuse(&format!("needs an order, as in {name}(x ORDER BY at); any_value(x) needs none"));
        }
        [_] => is_text.then(|| ",".to_owned()),
        [_, separator] if is_text => match it.expr(separator)?.constant_text() {
            Some(separator) => Some(separator.to_owned()),
            None => return refuse("takes a constant separator"),
        },
        _ => return refuse(if is_text { "takes a value and a separator" } else { "takes 1 argument" }),
    };
    let value = it.expr(arguments[0])?;
    let mut operands = vec![if is_text { it.written(value.clone(), syntax)? } else { value.clone() }];
    let mut directions = Vec::new();
    for key in order {
        operands.push(it.sort_key(it.expr(&key.expr)?, false, &key.expr)?);
        let is_descending = key.options.sort == Some(OrderBySort::Desc);
        directions.push(Direction { is_descending, nulls_first: key.options.nulls_first == Some(true) });
    }
    // The text of any other value does not sort as the value does.
    if value.logical != LogicalType::Text && !is_single {
        operands.push(it.sort_key(it.expr(arguments[0])?, false, syntax)?);
        directions.push(Direction::default());
    }
    let logical = value.logical;
    let write = Operation::with_nulls(move |values| {
        if is_text && values[0].is_missing() {
            return Ok(Value::Missing);
        }
        let mut entry = String::new();
        values[1..].iter().zip(&directions).for_each(|(key, direction)| push_key(&mut entry, key, *direction));
        entry.push(KEYS_END);
        entry += &match &values[0] {
            value if is_text => text_of(value),
            value if !is_single => json::of_value(value, logical),
            Value::Missing => String::new(),
            value => format!("={}", value.pattern().map_or_else(|| text_of(value), |bits| bits.to_string())),
        };
        Ok(Value::Text(entry.into()))
    });
    let entry = it.computed(write, operands, ValueType::Text, syntax)?;
    if is_single {
        let extreme = if name == "first" { Function::Min } else { Function::Max };
        return Ok(Call { finish: Finish::Entry, ..Call::new(extreme, vec![entry], value) });
    }
    let result = Typed::new(Typed::of_text("").expr, if is_text { LogicalType::Text } else { LogicalType::Json });
    let finish = Finish::Joined(Join { separator, is_distinct: is_distinct(call) });
    Ok(Call { finish, ..Call::new(VALUE_COUNTS, vec![entry], result) })
}

/// The value of type `kind` in an entry of `first` or `last`.
pub fn value_of(entry: &str, kind: ValueType) -> Option<Value> {
    let value = entry.split_once(KEYS_END)?.1.strip_prefix('=')?;
    Some(if kind == ValueType::Text { Value::Text(value.into()) } else { Value::of_pattern(kind, value.parse().ok()?) })
}

impl Join {
    pub fn of(&self, entries: &BTreeMap<Value, u64>) -> Result<Value, QueryError> {
        if entries.is_empty() {
            return Ok(Value::Missing);
        }
        let separator = self.separator.as_deref().unwrap_or(",");
        let mut seen = BTreeSet::new();
        let mut joined = String::new();
        for (entry, count) in entries {
            let value = text_in(entry).split_once(KEYS_END).unwrap_or_default().1;
            let count = if self.is_distinct { usize::from(seen.insert(value)) } else { *count as usize };
            if count.saturating_mul(separator.len() + value.len()) > JOINED_BYTES_MAX - joined.len() {
                let what = "the bytes of one string_agg or list";
                return Err(QueryError::Limit { what, limit: "joined_bytes_max", limit_value: JOINED_BYTES_MAX });
            }
            joined += &format!("{separator}{value}").repeat(count);
        }
        let joined = &joined[separator.len().min(joined.len())..];
        Ok(Value::Text(if self.separator.is_some() { joined.into() } else { format!("[{joined}]").into() }))
    }
}
