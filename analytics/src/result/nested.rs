//! JSON documents as Arrow lists and structs: infers one type for a column, and builds its arrays.
//!
//! Types form a lattice, with null at the bottom and JSON text at the top. Each document widens the type just enough,
//! so only the part in which documents disagree stays text. Members are sorted by name, because rows have no order.
//!
//! **Invariant.** No number is rounded and no value dropped, but an absent member cannot be told from a null.

use crate::{
    json,
    logical::{FLOAT_DIGITS, significant_digits},
    number::Number,
};
use arrow_array::{ArrayRef, BooleanArray, Float64Array, Int64Array, ListArray, StringArray, StructArray};
use arrow_buffer::OffsetBuffer;
use arrow_schema::{DataType, Field};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, sync::Arc};

/// Every row of a struct takes memory for every member, so objects that serve as maps stay text.
const MEMBERS_MAX: usize = 500;

/// Levels of lists and structs; deeper ones stay text.
const DEPTH_MAX: usize = 16;

/// A column with a larger type stays text.
const TYPE_BYTES_MAX: usize = 64 << 10;

/// What a value or a null takes in an array, without its text and its children.
pub(super) const SLOT_BYTES: usize = 8;

/// The type of a column of JSON documents. Its serialized form is part of a Flight ticket.
///
/// ```
/// use kvorum_analytics::result::DocumentType;
///
/// let mut tags = DocumentType::default();
/// tags.widen(r#"["gift"]"#);
/// assert_eq!(tags.array(&[Some(r#"["a", "b"]"#), None]).len(), 2);
/// assert_eq!(tags.array_bytes(Some("[1]")), None);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct DocumentType(Node);

impl DocumentType {
    /// Makes it hold `document` too.
    pub fn widen(&mut self, document: &str) {
        if self.0.widen(document.trim_ascii(), 0) && self.0.type_bytes() > TYPE_BYTES_MAX {
            self.0 = Node::Json;
        }
    }

    /// Whether it is a list or a struct, and no larger than [`DocumentType::widen`] makes one.
    #[must_use]
    pub fn is_nested(&self) -> bool {
        self.0.type_bytes() <= TYPE_BYTES_MAX && self.data_type().is_nested()
    }

    /// A document of this type, with null where the type is none or JSON text.
    #[must_use]
    pub fn example(&self) -> String {
        self.0.example().to_string()
    }

    /// The type of its arrays.
    #[must_use]
    pub fn data_type(&self) -> DataType {
        self.array(&[]).data_type().clone()
    }

    /// About how many bytes a row takes in an array; `None` if the type does not hold it.
    #[must_use]
    pub fn array_bytes(&self, document: Option<&str>) -> Option<usize> {
        self.0.array_bytes(document.map(str::trim_ascii).and_then(present))
    }

    /// The array of some rows. Check them with [`DocumentType::array_bytes`] first: what does not fit is lost.
    ///
    /// # Panics
    /// If the array exceeds 2 GiB.
    #[must_use]
    pub fn array(&self, documents: &[Option<&str>]) -> ArrayRef {
        let values: Vec<_> = documents.iter().map(|it| it.map(str::trim_ascii).and_then(present)).collect();
        self.0.array(&values)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum Node {
    /// No value but null. Sent as text, as such a column is.
    #[default]
    Null,
    Bool,
    Integer,
    /// Integers of which an f64 would round one.
    LargeInteger,
    Float,
    Text,
    List(Box<Node>),
    /// Without members it is sent as text, since Parquet has no such struct.
    Struct(BTreeMap<String, Node>),
    Json,
}

impl Node {
    /// The type of a value, without what an array or an object contains.
    fn of(value: &str) -> Node {
        match value.as_bytes() {
            b"null" => Node::Null,
            b"true" | b"false" => Node::Bool,
            [b'[', ..] => Node::List(Box::default()),
            [b'{', ..] => Node::Struct(BTreeMap::new()),
            // UTF-8 cannot hold half of a surrogate pair.
            [b'"', ..] if !value.contains("\\u") || serde_json::from_str::<String>(value).is_ok() => Node::Text,
            _ => match Number::parse(value) {
                Some(number) if number.is_large() => Node::LargeInteger,
                Some(number) if number.integer.is_some() => Node::Integer,
                Some(number) if !number.is_code && is_float(value, number.float) => Node::Float,
                _ => Node::Json,
            },
        }
    }

    /// Returns whether the type may have grown.
    fn widen(&mut self, value: &str, depth: usize) -> bool {
        let mut has_grown = false;
        match (&mut *self, Node::of(value)) {
            (Node::Json, _) | (_, Node::Null) | (Node::Float | Node::LargeInteger, Node::Integer) => {}
            (_, Node::List(_) | Node::Struct(_)) if depth == DEPTH_MAX => *self = Node::Json,
            (Node::Null, found) | (Node::Integer, found @ (Node::Float | Node::LargeInteger)) => {
                *self = found;
                self.widen(value, depth);
                has_grown = true;
            }
            (Node::List(item), Node::List(_)) => match json::elements(value) {
                Some(elements) => {
                    for element in elements {
                        has_grown |= item.widen(element, depth + 1);
                    }
                }
                None => *self = Node::Json,
            },
            (Node::Struct(members), Node::Struct(_)) => {
                // Arrow's C interface ends a name at a NUL.
                let Some(found) = members_of(value).filter(|found| found.keys().all(|name| !name.contains('\0')))
                else {
                    *self = Node::Json;
                    return false;
                };
                let known = members.len();
                for (name, member) in found {
                    has_grown |= members.entry(name).or_default().widen(member, depth + 1);
                }
                has_grown |= members.len() > known;
                if members.len() > MEMBERS_MAX {
                    *self = Node::Json;
                }
            }
            (known, found) if *known == found => {}
            _ => *self = Node::Json,
        }
        has_grown
    }

    fn example(&self) -> serde_json::Value {
        match self {
            Node::Null | Node::Json => serde_json::Value::Null,
            Node::Bool => false.into(),
            Node::Integer => 0.into(),
            Node::LargeInteger => i64::MAX.into(),
            Node::Float => 0.5.into(),
            Node::Text => "".into(),
            Node::List(item) => [item.example()].into(),
            Node::Struct(members) => members.iter().map(|(name, member)| (name, member.example())).collect(),
        }
    }

    /// About the length of its serialized form.
    fn type_bytes(&self) -> usize {
        16 + match self {
            Node::List(item) => item.type_bytes(),
            Node::Struct(members) => members.iter().map(|(name, member)| name.len() + member.type_bytes()).sum(),
            _ => 0,
        }
    }

    fn array_bytes(&self, value: Option<&str>) -> Option<usize> {
        let mut bytes = SLOT_BYTES;
        match (self, value) {
            (Node::Struct(members), _) if !members.is_empty() => {
                let mut found = value.map_or(Some(BTreeMap::new()), members_of)?;
                for (name, member) in members {
                    bytes += member.array_bytes(found.remove(name).and_then(present))?;
                }
                if found.into_values().any(|unknown| present(unknown).is_some()) {
                    return None;
                }
            }
            (_, None) => {}
            (Node::List(item), Some(value)) => {
                for element in json::elements(value)? {
                    bytes += item.array_bytes(present(element))?;
                }
            }
            (_, Some(value)) => match (self, Node::of(value)) {
                (Node::Json | Node::Struct(_), _) | (Node::Text | Node::Null, Node::Text) => bytes += value.len(),
                (Node::Bool, Node::Bool)
                | (Node::Integer | Node::LargeInteger, Node::Integer | Node::LargeInteger)
                | (Node::Float, Node::Integer | Node::Float) => {}
                _ => return None,
            },
        }
        Some(bytes)
    }

    fn array(&self, values: &[Option<&str>]) -> ArrayRef {
        let values = values.iter().copied();
        match self {
            Node::Bool => Arc::new(values.map(|it| it?.parse::<bool>().ok()).collect::<BooleanArray>()),
            Node::Integer | Node::LargeInteger => {
                Arc::new(values.map(|it| it?.parse::<i64>().ok()).collect::<Int64Array>())
            }
            Node::Float => Arc::new(values.map(|it| it?.parse::<f64>().ok()).collect::<Float64Array>()),
            Node::Text | Node::Null => Arc::new(values.map(|it| it.map(json::text)).collect::<StringArray>()),
            Node::List(item) => {
                let mut lengths = Vec::new();
                let mut items = Vec::new();
                for value in values {
                    let elements = value.and_then(json::elements);
                    lengths.push(elements.as_ref().map(Vec::len));
                    items.extend(elements.into_iter().flatten().map(present));
                }
                list_array(&lengths, item.array(&items))
            }
            Node::Struct(members) if !members.is_empty() => {
                let mut columns = vec![Vec::new(); members.len()];
                for value in values.clone() {
                    let found = value.and_then(members_of).unwrap_or_default();
                    for (name, column) in members.keys().zip(&mut columns) {
                        column.push(found.get(name).copied().and_then(present));
                    }
                }
                let arrays: Vec<ArrayRef> = members.values().zip(columns).map(|(it, rows)| it.array(&rows)).collect();
                let fields = members.keys().zip(&arrays).map(|(name, array)| field_of(name, array)).collect();
                Arc::new(StructArray::new(fields, arrays, Some(values.map(|it| it.is_some()).collect())))
            }
            Node::Struct(_) | Node::Json => Arc::new(values.collect::<StringArray>()),
        }
    }
}

fn present(value: &str) -> Option<&str> {
    (value != "null").then_some(value)
}

/// Of a member that occurs twice, the last occurrence counts.
fn members_of(object: &str) -> Option<BTreeMap<String, &str>> {
    json::fields(object).map(BTreeMap::from_iter)
}

/// Whether `text` is how a program writes `float`, which is with up to 17 digits.
fn is_float(text: &str, float: f64) -> bool {
    let digits = significant_digits(text);
    digits <= FLOAT_DIGITS + 2 && (float != 0.0 || digits == 0)
}

pub(super) fn field_of(name: &str, array: &ArrayRef) -> Field {
    Field::new(name, array.data_type().clone(), true)
}

/// Divides `items` into lists; one without a length is null.
pub(super) fn list_array(lengths: &[Option<usize>], items: ArrayRef) -> ArrayRef {
    let offsets = OffsetBuffer::from_lengths(lengths.iter().map(|length| length.unwrap_or(0)));
    let nulls = lengths.iter().map(Option::is_some).collect();
    Arc::new(ListArray::new(Arc::new(field_of("item", &items)), offsets, items, Some(nulls)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use arrow_array::{Array as _, cast::AsArray as _, types::Float64Type};
    use proptest::prelude::*;
    use serde_json::{Value as Json, json};

    fn type_of(documents: &[impl AsRef<str>]) -> DocumentType {
        let mut kind = DocumentType::default();
        for document in documents {
            kind.widen(document.as_ref());
        }
        kind
    }

    fn ticket_form(documents: &[impl AsRef<str>]) -> Json {
        serde_json::to_value(type_of(documents)).unwrap()
    }

    #[test]
    fn only_the_part_that_no_type_holds_stays_text() {
        for (items, expected) in [
            ("null", "null"),
            ("true, null", "bool"),
            ("1, -2", "integer"),
            ("1, 0.30000000000000004, 0.0", "float"),
            ("1, 9007199254740993", "large_integer"),
            (r#""1", "\u00e9""#, "text"),
            ("0.5, 9007199254740993", "json"),
            ("10000000000000000000", "json"),
            ("1.000000000000000001", "json"),
            ("1e999", "json"),
            ("1e-999", "json"),
            ("1, true", "json"),
            ("[], {}", "json"),
            (r#""\ud800""#, "json"),
            (r#"{"a\u0000": 1}"#, "json"),
        ] {
            let found = ticket_form(&[format!(r#"{{"id": "x", "id": 1, "items": [{items}]}}"#)]);
            assert_eq!(found, json!({ "struct": { "id": "integer", "items": { "list": expected } } }), "{items}");
        }
    }

    #[test]
    fn types_are_bounded() {
        let maps: Vec<_> = (0..=MEMBERS_MAX).map(|index| format!(r#"{{"map":{{"{index}":1}}}}"#)).collect();
        assert_eq!(ticket_form(&maps), json!({ "struct": { "map": "json" } }));
        assert_eq!(ticket_form(&[format!(r#"{{"{}":null}}"#, "a".repeat(TYPE_BYTES_MAX))]), "json");
        let deep = ticket_form(&["[".repeat(10_000) + &"]".repeat(10_000)]);
        assert_eq!(deep.pointer(&"/list".repeat(DEPTH_MAX)).unwrap(), "json");
        for flat in ["{}", "1", "null", "[1", "{a", ""] {
            assert!(!type_of(&[flat]).is_nested(), "{flat}");
        }
    }

    #[test]
    fn later_documents_fit_only_without_loss() {
        let kind = type_of(&[r#"{"n":1,"x":0.5,"tags":[]}"#]);
        for held in ["{}", r#"{"n":9007199254740993,"x":1,"tags":["a"],"new":null}"#] {
            assert!(kind.array_bytes(Some(held)).is_some(), "{held}");
        }
        for other in ["[]", "a", r#"{"n":0.5}"#, r#"{"x":9007199254740993}"#, r#"{"new":1}"#, r#"{"tags":"a"}"#] {
            assert_eq!(kind.array_bytes(Some(other)), None, "{other}");
        }
    }

    #[test]
    fn arrays_keep_values_and_nulls_at_every_level() {
        let documents = [r#" [{"x": 1, "s": "a\n"}, null, {"x": 0.5}]"#, "null", "[]"];
        let array = type_of(&documents).array(&documents.map(Some));
        let lists = array.as_list::<i32>();
        assert_eq!(lists.value_offsets(), [0, 3, 3, 3]);
        assert!(lists.is_null(1) && lists.is_valid(2));
        let items = lists.values().as_struct();
        assert!(items.is_null(1));
        assert_eq!(Vec::from_iter(items["s"].as_string::<i32>()), [Some("a\n"), None, None]);
        assert_eq!(Vec::from_iter(items["x"].as_primitive::<Float64Type>()), [Some(1.0), None, Some(0.5)]);
    }

    fn document() -> impl Strategy<Value = String> {
        r#"null|true|1|0\.5|9007199254740993|1e999|"a""#.prop_recursive(3, 12, 3, |inner| {
            let member = ("[ab]", inner.clone()).prop_map(|(name, value)| format!(r#""{name}":{value}"#));
            prop_oneof![
                prop::collection::vec(inner, 0..3).prop_map(|items| format!("[{}]", items.join(","))),
                prop::collection::vec(member, 0..3).prop_map(|members| format!("{{{}}}", members.join(","))),
            ]
        })
    }

    proptest! {
        #[test]
        fn type_holds_its_documents_in_any_order(mut documents in prop::collection::vec(document(), 0..4)) {
            let kind = type_of(&documents);
            documents.reverse();
            prop_assert_eq!(&type_of(&documents), &kind);
            let rows: Vec<_> = documents.iter().map(|it| Some(it.as_str())).collect();
            prop_assert!(rows.iter().all(|row| kind.array_bytes(*row).is_some()));
            let array = kind.array(&rows);
            prop_assert_eq!(array.data_type(), &kind.data_type());
            array.to_data().validate_full().unwrap();
        }
    }
}
