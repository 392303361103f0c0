//! An edit: what commands do to one key of an AP keyspace that merges by `typed`.
//!
//! It names what a client has asked for, and not the result, so that concurrent edits of a key merge.
//!
//! ```text
//!   edit    1 │ flags (1) │ kind (1; 0 is a string) │ count (4) │ step …
//!   flags   bit 0 replaces, 1 has seen the key, 2 sets the expiry
//!   step    name │ 1 value, or 2 score (8), or 3 (removes), or 4 amount (16), or 5 amount of a score (8),
//!                  or 6 old value │ new value
//! ```

use super::{
    FrameDecodeError, decode_error,
    read::{Read, Reader},
    write::{Writer, flags},
};
use crate::collection::Kind;
use bytes::Bytes;

const FORMAT: u8 = 1;

const REPLACES: u8 = 1;
const HAS_SEEN_KEY: u8 = 2;
const SETS_EXPIRY: u8 = 4;

const STEP_BYTES_MIN: usize = 4 + 1;

/// The changes of one key, which take effect together.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Edit {
    /// The type that the steps are for; `None` is a string.
    pub kind: Option<Kind>,
    /// Whether the value, of any type, is removed first.
    pub replaces: bool,
    /// Whether the writer has found the key. If that has expired since, the edit counts as made before.
    pub has_seen_key: bool,
    /// Whether the write's time to live replaces the key's. Otherwise it applies only if the edit starts the key.
    pub sets_expiry: bool,
    /// In order.
    pub steps: Vec<Step>,
}

/// A change of one field or member, or of a string, whose name is empty.
#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    pub name: Bytes,
    pub action: Action,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Stores a string or a field's value. A set's member has an empty one.
    Put(Bytes),
    PutScore(f64),
    Remove,
    /// Adds a [fixed-point number](crate::decimal) to a string or a field.
    Add(i128),
    AddScore(f64),
    /// Stores `new` only if the string or the field still is `old`, so that it undoes no concurrent increment.
    Respell {
        old: Bytes,
        new: Bytes,
    },
}

impl Step {
    /// The step that stores an element of a collection, or a string.
    #[must_use]
    pub fn put(kind: Option<Kind>, name: Bytes, value: Bytes, score: f64) -> Step {
        let action = if kind == Some(Kind::SortedSet) { Action::PutScore(score) } else { Action::Put(value) };
        Step { name, action }
    }

    fn fits(&self, kind: Option<Kind>) -> bool {
        match (kind, &self.action) {
            (None, Action::Put(_) | Action::Add(_) | Action::Respell { .. }) => self.name.is_empty(),
            (Some(Kind::Hash), Action::Put(_) | Action::Add(_) | Action::Respell { .. })
            | (Some(_), Action::Remove) => true,
            (Some(Kind::Set), Action::Put(value)) => value.is_empty(),
            (Some(Kind::SortedSet), Action::PutScore(score) | Action::AddScore(score)) => !score.is_nan(),
            _ => false,
        }
    }

    fn write(&self, writer: &mut Writer) {
        writer.bytes(&self.name);
        match &self.action {
            Action::Put(value) => {
                writer.u8(1);
                writer.bytes(value);
            }
            Action::PutScore(score) => {
                writer.u8(2);
                writer.u64(score.to_bits());
            }
            Action::Remove => writer.u8(3),
            Action::Add(units) => {
                writer.u8(4);
                writer.u128(units.cast_unsigned());
            }
            Action::AddScore(amount) => {
                writer.u8(5);
                writer.u64(amount.to_bits());
            }
            Action::Respell { old, new } => {
                writer.u8(6);
                writer.bytes(old);
                writer.bytes(new);
            }
        }
    }

    fn read(reader: &mut Reader) -> Read<Step> {
        let name = reader.bytes()?;
        let action = match reader.u8()? {
            1 => Action::Put(reader.bytes()?),
            2 => Action::PutScore(f64::from_bits(reader.u64()?)),
            3 => Action::Remove,
            4 => Action::Add(reader.u128()?.cast_signed()),
            5 => Action::AddScore(f64::from_bits(reader.u64()?)),
            6 => Action::Respell { old: reader.bytes()?, new: reader.bytes()? },
            other => return decode_error(format!("unknown step {other}")),
        };
        Ok(Step { name, action })
    }
}

impl Edit {
    /// The collections that can be edited. Lists and streams have an order, which needs consensus.
    pub const KINDS: [Kind; 3] = [Kind::Hash, Kind::Set, Kind::SortedSet];

    /// The edit that gives a key a new value and a new expiry.
    #[must_use]
    pub fn replacement(kind: Option<Kind>, steps: Vec<Step>) -> Edit {
        Edit { kind, replaces: true, has_seen_key: false, sets_expiry: true, steps }
    }

    /// Whether it stores nothing but, at most, an expiry.
    #[must_use]
    pub fn only_removes(&self) -> bool {
        self.steps.iter().all(|step| step.action == Action::Remove)
    }

    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT, 64 * (1 + self.steps.len()));
        writer.u8(flags([self.replaces, self.has_seen_key, self.sets_expiry]));
        writer.u8(self.kind.map_or(0, |kind| kind as u8));
        writer.count(self.steps.len());
        for step in &self.steps {
            step.write(&mut writer);
        }
        writer.finish()
    }

    /// The inverse of [`Edit::encode`].
    ///
    /// # Errors
    /// Malformed input, or a step that its type does not have.
    pub fn decode(bytes: Bytes) -> Result<Edit, FrameDecodeError> {
        let (mut reader, _format) = Reader::open(bytes, FORMAT)?;
        let flags = reader.flags(REPLACES | HAS_SEEN_KEY | SETS_EXPIRY)?;
        let number = reader.u8()?;
        let kind = Edit::KINDS.into_iter().find(|kind| *kind as u8 == number);
        if kind.is_none() && number != 0 {
            return decode_error(format!("unknown type {number}"));
        }
        let steps = reader.items(STEP_BYTES_MIN, Step::read)?;
        reader.end()?;
        if !steps.iter().all(|step| step.fits(kind)) {
            return decode_error("has a step that its type does not have".to_owned());
        }
        Ok(Edit {
            kind,
            replaces: flags & REPLACES != 0,
            has_seen_key: flags & HAS_SEEN_KEY != 0,
            sets_expiry: flags & SETS_EXPIRY != 0,
            steps,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edit(kind: Option<Kind>, name: &'static str, action: Action) -> Edit {
        Edit::replacement(kind, vec![Step { name: name.into(), action }])
    }

    #[test]
    fn edit_has_golden_bytes() {
        let edit = edit(Some(Kind::Hash), "f", Action::Put("v".into()));
        let bytes = b"\x01\x05\x01\0\0\0\x01\0\0\0\x01f\x01\0\0\0\x01v";
        assert_eq!(edit.encode(), &bytes[..]);
        assert_eq!(Edit::decode(Bytes::from_static(bytes)).unwrap(), edit);
    }

    #[test]
    fn steps_that_their_type_does_not_have_are_refused() {
        for unfit in [
            edit(None, "name", Action::Add(1)),
            edit(Some(Kind::Set), "a", Action::Put("value".into())),
            edit(Some(Kind::SortedSet), "a", Action::AddScore(f64::NAN)),
            edit(Some(Kind::Hash), "a", Action::PutScore(1.0)),
            edit(Some(Kind::List), "a", Action::Remove),
        ] {
            assert!(Edit::decode(unfit.encode()).is_err(), "{unfit:?}");
        }
    }

    #[test]
    fn fuzz_edit() {
        bolero::check!().for_each(|bytes: &[u8]| {
            let bytes = Bytes::from([&[FORMAT], bytes].concat());
            if let Ok(edit) = Edit::decode(bytes.clone()) {
                assert_eq!(edit.encode(), bytes);
            }
        });
    }
}
