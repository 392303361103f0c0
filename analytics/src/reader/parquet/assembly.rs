//! Record assembly, as in Dremel: writes a row's nested JSON from the levels and values of its columns.
//!
//! Every column below a field has one entry where that field is null or an empty list. So the first of them tells what
//! to write, and the others are only advanced.

use super::{
    column::{Column, Level},
    damaged,
    json::{Leaf, RowText},
    types::{Durations, fields_of, is_repeated},
};
use parquet::{
    basic::{ConvertedType, Repetition},
    errors::Result,
    schema::types::{Type, TypePtr},
};
use std::ops::Range;

/// A field of the schema.
pub struct Node {
    shape: Shape,
    /// The columns of the leaves below it.
    columns: Range<usize>,
}

enum Shape {
    Leaf(Leaf),
    /// Each member with its `"name":`.
    Object(Vec<(String, Node)>),
    /// With the level at which it is present.
    Optional(Level, Box<Node>),
    /// With the level of its items, and its brackets.
    Repeated(Level, [&'static str; 2], Box<Node>),
    /// The key and the value of a map's entry.
    Entry(Box<[Node; 2]>),
}

struct Builder<'a> {
    durations: &'a Durations,
    /// The leaves so far.
    columns: usize,
}

fn within_list(level: Level) -> Level {
    Level { repetition: level.repetition + 1, definition: level.definition + 1 }
}

/// The element below the repeated group of a list. Old writers repeat the element itself.
fn element_of(repeated: &Type) -> Option<&TypePtr> {
    let [element] = fields_of(Some(repeated)) else { return None };
    let is_element_itself = repeated.name() == "array" || repeated.name().ends_with("_tuple") || is_repeated(element);
    if is_element_itself { None } else { Some(element) }
}

impl Builder<'_> {
    fn node(&mut self, shape: impl FnOnce(&mut Self) -> Shape) -> Node {
        let start = self.columns;
        let shape = shape(self);
        Node { shape, columns: start..self.columns }
    }

    fn field(&mut self, field: &Type, level: Level) -> Node {
        match field.get_basic_info().repetition() {
            Repetition::REQUIRED => self.value(field, level),
            Repetition::OPTIONAL => {
                let present = Level { definition: level.definition + 1, ..level };
                self.node(|builder| Shape::Optional(present, builder.value(field, present).into()))
            }
            Repetition::REPEATED => {
                let item = within_list(level);
                self.node(|builder| Shape::Repeated(item, ["[", "]"], builder.value(field, item).into()))
            }
        }
    }

    /// One value of a field, whatever its repetition.
    fn value(&mut self, field: &Type, level: Level) -> Node {
        self.node(|builder| {
            if field.is_primitive() {
                builder.columns += 1;
                return Shape::Leaf(Leaf::new(field, builder.durations));
            }
            let kind = field.get_basic_info().converted_type();
            match fields_of(Some(field)) {
                [repeated] if is_repeated(repeated) && kind != ConvertedType::NONE => {
                    builder.collection(repeated, kind, within_list(level))
                }
                fields => builder.object(fields, level),
            }
        })
    }

    /// A list or a map. A map without values is the list of its keys.
    fn collection(&mut self, repeated: &Type, kind: ConvertedType, item: Level) -> Shape {
        if let [key, value] = fields_of(Some(repeated))
            && kind != ConvertedType::LIST
        {
            let entry = |builder: &mut Self| Shape::Entry([key, value].map(|it| builder.field(it, item)).into());
            return Shape::Repeated(item, ["{", "}"], self.node(entry).into());
        }
        let element = match element_of(repeated) {
            Some(element) => self.field(element, item),
            None => self.value(repeated, item),
        };
        Shape::Repeated(item, ["[", "]"], element.into())
    }

    fn object(&mut self, fields: &[TypePtr], level: Level) -> Shape {
        let label = |field: &Type| format!("{}:", serde_json::Value::from(field.name()));
        Shape::Object(fields.iter().map(|field| (label(field), self.field(field, level))).collect())
    }
}

impl Node {
    /// The node of a whole row. Its columns are the leaves of `schema`, in order.
    pub fn root(schema: &Type, durations: &Durations) -> Node {
        Builder { durations, columns: 0 }.node(|builder| builder.object(fields_of(Some(schema)), Level::default()))
    }

    /// Writes the next value of the field.
    pub fn write(&self, columns: &mut [Column], out: &mut RowText) -> Result<()> {
        match &self.shape {
            Shape::Leaf(leaf) => leaf.write(&columns[self.columns.start].take()?, out),
            Shape::Object(members) => {
                out.push("{")?;
                for (index, (label, member)) in members.iter().enumerate() {
                    out.push(if index == 0 { "" } else { "," })?;
                    out.push(label)?;
                    member.write(columns, out)?;
                }
                out.push("}")
            }
            Shape::Optional(level, value) => {
                if self.skip_if_absent(*level, columns)? {
                    out.push("null")
                } else {
                    value.write(columns, out)
                }
            }
            Shape::Repeated(level, [open, close], item) => {
                out.push(open)?;
                if !self.skip_if_absent(*level, columns)? {
                    item.write(columns, out)?;
                    while columns[self.columns.start].peek()?.is_some_and(|next| next.repetition >= level.repetition) {
                        out.push(",")?;
                        item.write(columns, out)?;
                    }
                }
                out.push(close)
            }
            Shape::Entry(entry) => {
                let [key, value] = &**entry;
                let start = out.bytes().len();
                key.write(columns, out)?;
                out.make_string(start)?;
                out.push(":")?;
                value.write(columns, out)
            }
        }
    }

    /// Whether the field is not defined up to `level`. Its entry in each column is consumed then.
    fn skip_if_absent(&self, level: Level, columns: &mut [Column]) -> Result<bool> {
        let columns = &mut columns[self.columns.clone()];
        let Some(first) = columns.first_mut() else { return Ok(true) };
        if first.peek()?.ok_or_else(|| damaged("a column lacks rows"))?.definition >= level.definition {
            return Ok(false);
        }
        for column in columns {
            column.take()?;
        }
        Ok(true)
    }
}
