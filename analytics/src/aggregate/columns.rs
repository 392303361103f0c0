//! The columns of a [`Partial`](super::Partial): keys and states without an allocation for each group.
//!
//! **Invariant.** What is read equals what was pushed, bit for bit.

use super::{FloatSum, State};
use crate::{
    intern::Texts,
    value::{Value, ValueType},
};
use std::{borrow::Cow, cmp::Ordering};

/// What a word of a [`ValueColumn`] means.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tag {
    Missing,
    Pattern(ValueType),
    /// An index into `texts`.
    Text,
    /// An index into `others`.
    Other,
}

/// A list of values, each a tag and a word.
#[derive(Clone, Default)]
pub struct ValueColumn {
    tags: Vec<Tag>,
    words: Vec<u64>,
    texts: Texts,
    /// Lists and wide integers, which no kernel makes.
    others: Vec<Value>,
}

impl ValueColumn {
    /// Bytes of a value that is not text.
    const WIDTH: usize = size_of::<Tag>() + size_of::<u64>();

    pub fn push(&mut self, value: Value) {
        match value {
            Value::Missing => self.push_word(Tag::Missing, 0),
            Value::I64(number) => self.push_word(Tag::Pattern(ValueType::I64), number.cast_unsigned()),
            Value::F64(number) => self.push_word(Tag::Pattern(ValueType::F64), number.to_bits()),
            Value::Bool(flag) => self.push_word(Tag::Pattern(ValueType::Bool), u64::from(flag)),
            Value::Timestamp(micros) => self.push_word(Tag::Pattern(ValueType::Timestamp), micros.cast_unsigned()),
            Value::Text(text) => self.push_text(&text),
            Value::Wide(_) | Value::List(_) => {
                self.push_word(Tag::Other, self.others.len() as u64);
                self.others.push(value);
            }
        }
    }

    /// Appends a value of another column.
    pub fn push_from(&mut self, source: &ValueColumn, index: usize) {
        match source.tags[index] {
            Tag::Text => self.push_text(source.text(index)),
            Tag::Other => self.push(source.get(index)),
            tag => self.push_word(tag, source.words[index]),
        }
    }

    fn push_word(&mut self, tag: Tag, word: u64) {
        self.tags.push(tag);
        self.words.push(word);
    }

    fn push_text(&mut self, text: &str) {
        self.push_word(Tag::Text, self.texts.len() as u64);
        self.texts.push(text);
    }

    fn text(&self, index: usize) -> &str {
        self.texts.get(self.words[index] as usize)
    }

    pub fn get(&self, index: usize) -> Value {
        match self.tags[index] {
            Tag::Missing => Value::Missing,
            Tag::Pattern(kind) => Value::of_pattern(kind, self.words[index]),
            Tag::Text => Value::Text(self.text(index).into()),
            Tag::Other => self.others[self.words[index] as usize].clone(),
        }
    }

    /// Compares as [`Value`] does.
    pub fn compare(&self, index: usize, other: &ValueColumn, other_index: usize) -> Ordering {
        match (self.tags[index], other.tags[other_index]) {
            (Tag::Text, Tag::Text) => self.text(index).cmp(other.text(other_index)),
            (Tag::Pattern(kind), Tag::Pattern(other_kind)) if kind == other_kind => {
                ordered(kind, self.words[index]).cmp(&ordered(kind, other.words[other_index]))
            }
            _ => self.get(index).cmp(&other.get(other_index)),
        }
    }

    /// Each value's abbreviated key, with its index. A smaller abbreviation means a smaller value, so a sort reads only
    /// the values whose abbreviations tie. That of a text is the eight bytes after the prefix that all texts share.
    pub fn abbreviations(&self) -> Vec<(u64, usize)> {
        let mut present = self.tags.iter().filter(|tag| **tag != Tag::Missing);
        let has_one_type = present.next().is_none_or(|first| present.all(|tag| tag == first));
        let shared = self.texts.iter().map(str::as_bytes).reduce(common_prefix).map_or(0, <[u8]>::len);
        let abbreviation = |index: usize| match self.tags[index] {
            Tag::Missing => u64::MAX,
            Tag::Pattern(kind) if has_one_type => ordered(kind, self.words[index]),
            Tag::Text if has_one_type => {
                let rest = &self.text(index).as_bytes()[shared..];
                u64::from_be_bytes(std::array::from_fn(|at| rest.get(at).copied().unwrap_or(0)))
            }
            _ => 0,
        };
        (0..self.tags.len()).map(|index| (abbreviation(index), index)).collect()
    }

    pub fn bytes(&self) -> usize {
        self.tags.len() * Self::WIDTH + self.texts.bytes() + self.others.iter().map(Value::bytes).sum::<usize>()
    }
}

/// Maps a bit pattern to a number with the order of its value.
fn ordered(kind: ValueType, pattern: u64) -> u64 {
    const SIGN: u64 = 1 << 63;
    if kind != ValueType::F64 {
        return pattern ^ SIGN;
    }
    let bits = Value::canonical(f64::from_bits(pattern)).to_bits();
    if bits & SIGN == 0 { bits | SIGN } else { !bits }
}

fn common_prefix<'a>(one: &'a [u8], other: &'a [u8]) -> &'a [u8] {
    &one[..one.iter().zip(other).take_while(|(one, other)| one == other).count()]
}

/// The states of one aggregate.
#[derive(Clone)]
pub enum StateColumn {
    Count(Vec<u64>),
    Whole(Vec<(u64, i128)>),
    Float(Vec<FloatSum>),
    Extreme { is_max: bool, values: ValueColumn },
    Other(Vec<State>),
}

impl StateColumn {
    /// An empty column for states like this one.
    pub fn like(state: &State) -> StateColumn {
        match state {
            State::Count(_) => StateColumn::Count(Vec::new()),
            State::Whole { .. } => StateColumn::Whole(Vec::new()),
            State::Float(_) => StateColumn::Float(Vec::new()),
            State::Extreme { is_max, .. } => StateColumn::Extreme { is_max: *is_max, values: ValueColumn::default() },
            _ => StateColumn::Other(Vec::new()),
        }
    }

    pub fn push(&mut self, state: State) {
        match (self, state) {
            (StateColumn::Count(counts), State::Count(count)) => counts.push(count),
            (StateColumn::Whole(sums), State::Whole { count, sum }) => sums.push((count, sum)),
            (StateColumn::Float(sums), State::Float(sum)) => sums.push(sum),
            (StateColumn::Extreme { values, .. }, State::Extreme { best, .. }) => values.push(best),
            (StateColumn::Other(states), state) => states.push(state),
            _ => panic!("the groups have states of different aggregates"),
        }
    }

    pub fn get(&self, index: usize) -> Cow<'_, State> {
        Cow::Owned(match self {
            StateColumn::Count(counts) => State::Count(counts[index]),
            StateColumn::Whole(sums) => State::Whole { count: sums[index].0, sum: sums[index].1 },
            StateColumn::Float(sums) => State::Float(sums[index]),
            StateColumn::Extreme { is_max, values } => State::Extreme { is_max: *is_max, best: values.get(index) },
            StateColumn::Other(states) => return Cow::Borrowed(&states[index]),
        })
    }

    /// Moves a state out. Its place must not be read again.
    pub fn take(&mut self, index: usize) -> State {
        match self {
            StateColumn::Other(states) => std::mem::replace(&mut states[index], State::Count(0)),
            _ => self.get(index).into_owned(),
        }
    }

    pub fn bytes(&self) -> usize {
        match self {
            StateColumn::Count(counts) => size_of_val(counts.as_slice()),
            StateColumn::Whole(sums) => size_of_val(sums.as_slice()),
            StateColumn::Float(sums) => size_of_val(sums.as_slice()),
            StateColumn::Extreme { values, .. } => values.bytes(),
            StateColumn::Other(states) => states.iter().map(State::bytes).sum(),
        }
    }
}
