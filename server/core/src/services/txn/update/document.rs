//! A JSON value that is parsed only along the paths that are used.
//!
//! **Invariant.** Members keep their order, and a field that no path enters keeps its text, so no number is rounded.

use super::path::Level;
use serde::{
    Deserialize, Deserializer,
    de::{MapAccess, Visitor},
};
use serde_json::value::RawValue;
use std::{borrow::Cow, fmt};

/// The members of an object in their order, with any duplicates.
#[derive(Default)]
pub(super) struct Members<'a>(pub(super) Vec<(String, &'a RawValue)>);

impl<'de: 'a, 'a> Deserialize<'de> for Members<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Members::default())
    }
}

impl<'de: 'a, 'a> Visitor<'de> for Members<'a> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry::<String, &'de RawValue>()? {
            self.0.push(member);
        }
        Ok(self)
    }
}

pub(super) enum Node<'a> {
    Absent,
    /// Valid JSON without space around it.
    Stored(&'a str),
    /// As `Stored`, and no object or array.
    Computed(String),
    Object(Vec<(String, Node<'a>)>),
    Array(Vec<Node<'a>>),
}

impl<'a> Node<'a> {
    pub(super) fn of(value: &'a RawValue) -> Self {
        Node::Stored(value.get())
    }

    /// Parses one level.
    fn open(&mut self) -> Result<(), &'static str> {
        let Node::Stored(text) = *self else { return Ok(()) };
        let problem = |_| "enters an object with a name that is not Unicode";
        if text.starts_with('{') {
            let Members(members) = serde_json::from_str(text).map_err(problem)?;
            *self = Node::Object(members.into_iter().map(|(name, value)| (name, Node::of(value))).collect());
        } else if text.starts_with('[') {
            let elements: Vec<&RawValue> = serde_json::from_str(text).map_err(problem)?;
            *self = Node::Array(elements.into_iter().map(Node::of).collect());
        }
        Ok(())
    }

    /// The field at a path, if it exists.
    pub(super) fn find(&mut self, levels: &[Level]) -> Result<Option<&mut Self>, &'static str> {
        let Some((level, rest)) = levels.split_first() else {
            return Ok(Some(self).filter(|node| !matches!(node, Node::Absent)));
        };
        self.open()?;
        let child = match (self, level) {
            (Node::Object(members), Level::Member(name)) => position(members, name)?.map(|at| &mut members[at].1),
            (Node::Array(elements), Level::Element(index)) => elements.get_mut(*index),
            _ => None,
        };
        child.map_or(Ok(None), |child| child.find(rest))
    }

    /// The field at a path, which the caller must fill if it is absent. Missing objects on the way are made.
    pub(super) fn make(&mut self, levels: &[Level]) -> Result<&mut Self, &'static str> {
        let Some((level, rest)) = levels.split_first() else { return Ok(self) };
        self.open()?;
        if let Node::Absent = self {
            *self = Node::Object(Vec::new());
        }
        let child = match (self, level) {
            (Node::Object(members), Level::Member(name)) => {
                let at = position(members, name)?.unwrap_or(members.len());
                if at == members.len() {
                    members.push((name.clone(), Node::Absent));
                }
                &mut members[at].1
            }
            (Node::Array(elements), Level::Element(index)) => {
                elements.get_mut(*index).ok_or("names an element past the end of its array")?
            }
            (_, Level::Member(_)) => return Err("names a member of something that is no object"),
            (_, Level::Element(_)) => return Err("names an element of something that is no array"),
        };
        child.make(rest)
    }

    /// Removes the field at a path, if it exists. Later elements of an array move up.
    pub(super) fn remove(&mut self, levels: &[Level]) -> Result<(), &'static str> {
        let Some((level, parents)) = levels.split_last() else { return Ok(()) };
        let Some(parent) = self.find(parents)? else { return Ok(()) };
        parent.open()?;
        match (parent, level) {
            (Node::Object(members), Level::Member(name)) => members.retain(|(other, _)| other != name),
            (Node::Array(elements), Level::Element(index)) if *index < elements.len() => drop(elements.remove(*index)),
            _ => {}
        }
        Ok(())
    }

    /// The text of a string, a number, a boolean or null.
    pub(super) fn scalar(&self) -> Option<&str> {
        match self {
            Node::Stored(text) if !text.starts_with(['{', '[']) => Some(text),
            Node::Computed(text) => Some(text),
            _ => None,
        }
    }

    /// `None` if it is absent.
    pub(super) fn text(&self) -> Option<Cow<'_, str>> {
        let member = |(name, value): &(String, Node<'_>)| {
            Some(format!("{}:{}", serde_json::Value::from(name.as_str()), value.text()?))
        };
        Some(match self {
            Node::Absent => return None,
            Node::Stored(text) => Cow::Borrowed(text),
            Node::Computed(text) => Cow::Borrowed(text),
            Node::Object(members) => {
                format!("{{{}}}", Vec::from_iter(members.iter().filter_map(member)).join(",")).into()
            }
            Node::Array(elements) => {
                format!("[{}]", Vec::from_iter(elements.iter().filter_map(Node::text)).join(",")).into()
            }
        })
    }
}

/// Readers disagree on which of two members with one name counts, so a path to them is refused.
fn position(members: &[(String, Node<'_>)], name: &str) -> Result<Option<usize>, &'static str> {
    let mut found = (0..members.len()).filter(|at| members[*at].0 == name);
    let first = found.next();
    if found.next().is_some() { Err("names a member that the value has twice") } else { Ok(first) }
}
