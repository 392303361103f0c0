//! Wire format of a [`Partial`], for sending it to the node that merges.
//!
//! ```text
//!   partial  version 1 │ groups u64 │ (key value* │ state*)*
//!   value    tag │ nothing, 8 bytes, or length u64 and UTF-8
//! ```
//!
//! Numbers are big-endian. States carry no tag: both sides know the query.
//!
//! **Invariant.** Decoding any bytes gives an error or a partial that has the shape of the query.

use super::{Distinct, Partial, PartialBuilder, State, distinct::REGISTERS};
use crate::{
    expr::Query,
    value::{Value, ValueType},
};
use thiserror::Error;

const VERSION: u8 = 1;

/// The tag of a missing value; the others are positions in [`ValueType::ALL`].
const MISSING: u8 = 0xFF;

/// Why bytes are not a partial aggregate.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum WireError {
    /// Written by a newer version.
    #[error("partial aggregate has format version {0}, this build reads version {VERSION}: upgrade this node")]
    Version(u8),
    /// Truncated, damaged, or of another query.
    #[error("partial aggregate is malformed or belongs to another query")]
    Malformed,
}

impl Partial {
    /// Encodes it.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        put(&mut out, [self.len() as u64]);
        for group in 0..self.len() {
            self.key(group).for_each(|value| put_value(&mut out, &value));
            self.states(group).for_each(|state| put_state(&mut out, &state));
        }
        out
    }

    /// Decodes a partial of `query`.
    ///
    /// # Errors
    /// The bytes have an unknown version or do not fit the query.
    pub fn decode(bytes: &[u8], query: &Query) -> Result<Partial, WireError> {
        match bytes.split_first() {
            Some((&VERSION, rest)) => Reader(rest).partial(query).ok_or(WireError::Malformed),
            Some((version, _)) => Err(WireError::Version(*version)),
            None => Err(WireError::Malformed),
        }
    }
}

fn put(out: &mut Vec<u8>, words: impl IntoIterator<Item = u64>) {
    words.into_iter().for_each(|word| out.extend(word.to_be_bytes()));
}

fn put_value(out: &mut Vec<u8>, value: &Value) {
    let kind = match value {
        Value::I64(_) => ValueType::I64,
        Value::F64(_) => ValueType::F64,
        Value::Bool(_) => ValueType::Bool,
        Value::Timestamp(_) => ValueType::Timestamp,
        Value::Text(_) => ValueType::Text,
        Value::Missing => return out.push(MISSING),
        Value::Wide(_) | Value::List(_) => unreachable!("only finished aggregates are wide or lists"),
    };
    out.push(kind as u8);
    put(out, value.pattern());
    if let Value::Text(text) = value {
        put(out, [text.len() as u64]);
        out.extend(text.as_bytes());
    }
}

fn put_state(out: &mut Vec<u8>, state: &State) {
    match state {
        State::Count(count) => put(out, [*count]),
        State::Distinct(Distinct::Exact(hashes)) => {
            out.push(0);
            put(out, [hashes.len() as u64].into_iter().chain(hashes.iter().copied()));
        }
        State::Distinct(Distinct::Registers(registers)) => {
            out.push(1);
            out.extend(registers);
        }
        State::Whole { count, sum } => {
            put(out, [*count]);
            out.extend(sum.to_be_bytes());
        }
        State::Float(sum) => {
            let (high, low) = sum.pair();
            put(out, [sum.count, high.to_bits(), low.to_bits()]);
        }
        State::Extreme { best, .. } => put_value(out, best),
        State::Moments(moments) => put(out, [moments.count, moments.mean.value().to_bits(), moments.squares.to_bits()]),
        State::Quantile(quantile) => {
            put(out, [quantile.cells.len() as u64]);
            for (cell, count) in &quantile.cells {
                out.extend(cell.to_be_bytes());
                put(out, [*count]);
            }
        }
        State::Top(counts) => {
            put(out, [counts.len() as u64]);
            for (value, count) in counts {
                put_value(out, value);
                put(out, [*count]);
            }
        }
        State::Histogram(histogram) => put(out, histogram.counts.iter().copied()),
        State::Correlation(correlation) => {
            put(out, [correlation.count]);
            put(out, correlation.means.iter().map(|mean| mean.value().to_bits()));
            put(out, correlation.moments.iter().map(|number| number.to_bits()));
        }
    }
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn bytes(&mut self, length: usize) -> Option<&'a [u8]> {
        self.0.split_off(..length)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.try_into().ok()
    }

    fn word(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    /// Bounded, so that adding up the counts of all shards cannot overflow.
    fn count(&mut self) -> Option<u64> {
        self.word().filter(|count| *count < 1 << 48)
    }

    fn float(&mut self) -> Option<f64> {
        self.word().map(f64::from_bits)
    }

    fn partial(&mut self, query: &Query) -> Option<Partial> {
        let count = self.word()?;
        if query.groups.is_empty() && count != 1 {
            return None;
        }
        let mut builder = PartialBuilder::default();
        let mut key = Vec::new();
        let mut states = Vec::new();
        for _ in 0..count {
            for _ in &query.groups {
                key.push(self.value()?);
            }
            states.extend(query.aggregates.iter().map(State::new));
            states.iter_mut().try_for_each(|state| self.fill(state))?;
            builder.push(key.drain(..), states.drain(..));
        }
        (self.0.is_empty() && builder.is_ascending()).then(|| builder.finish())
    }

    fn value(&mut self) -> Option<Value> {
        let [tag] = self.array()?;
        if tag == MISSING {
            return Some(Value::Missing);
        }
        let kind = *ValueType::ALL.get(usize::from(tag))?;
        let word = self.word()?;
        Some(match kind {
            ValueType::Text => Value::Text(std::str::from_utf8(self.bytes(usize::try_from(word).ok()?)?).ok()?.into()),
            kind => Value::of_pattern(kind, word),
        })
    }

    /// Reads into an empty state.
    fn fill(&mut self, state: &mut State) -> Option<()> {
        match state {
            State::Count(count) => *count = self.count()?,
            State::Distinct(distinct) => match self.array()? {
                [0] => (0..self.count()?).try_for_each(|_| self.word().map(|hash| distinct.insert(hash)))?,
                [1] => *distinct = Distinct::Registers(self.bytes(REGISTERS)?.to_vec()),
                _ => return None,
            },
            State::Whole { count, sum } => {
                *count = self.count()?;
                *sum = self.array().map(i128::from_be_bytes).filter(|sum| sum.unsigned_abs() < 1 << 112)?;
            }
            State::Float(sum) => (sum.count, sum.high, sum.low) = (self.count()?, self.float()?, self.float()?),
            State::Extreme { best, .. } => *best = self.value()?,
            State::Moments(it) => {
                (it.count, it.mean.origin, it.squares) = (self.count()?, self.float()?, self.float()?)
            }
            State::Quantile(quantile) => {
                for _ in 0..self.count()? {
                    let cell = i32::from_be_bytes(self.array()?);
                    let count = self.count()?;
                    quantile.count.checked_add(count).filter(|total| *total < 1 << 48)?;
                    quantile.add_cell(cell, count);
                }
            }
            State::Top(counts) => {
                for _ in 0..self.count()? {
                    counts.insert(self.value()?, self.count()?);
                }
            }
            State::Histogram(histogram) => {
                for count in &mut histogram.counts {
                    *count = self.count()?;
                }
            }
            State::Correlation(correlation) => {
                correlation.count = self.count()?;
                for number in correlation.means.iter_mut().map(|mean| &mut mean.origin).chain(&mut correlation.moments)
                {
                    *number = self.float()?;
                }
            }
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        chunk::Cell,
        kernel::{Kernel as _, Scalar},
        limits::Limits,
        query::Text,
        schema::Schema,
        store::Store,
    };

    const EVERY_STATE: &str = "count(), approx_count_distinct(n), sum(n), sum(x), min(t), variance(x), \
                               approx_median(n), top_k(t, 1), histogram(n, 0, 1, 1), corr(n, x)";

    fn partial(rows: u64) -> (Query, Partial) {
        let mut store = Store::new(Schema::parse("n:i64,x:f64,t:text,g:bool").unwrap());
        for row in 1..=rows {
            let group = if row % 9 == 0 { Cell::Missing } else { Cell::Pattern(1) };
            store.append([Cell::Pattern(row), Cell::Pattern((row as f64 / 2.0).to_bits()), Cell::Text("a"), group]);
        }
        let text = Text { aggregates: EVERY_STATE, filter: None, groups: Some("g") };
        let query = Query::parse(text, store.schema(), &Limits::default()).unwrap();
        let (partial, _) = Scalar.scan(&query, &store.chunks(), &Limits::default()).unwrap();
        (query, partial)
    }

    #[test]
    fn every_state_round_trips() {
        for rows in [0, 1, 50, 3_000] {
            let (query, partial) = partial(rows);
            assert_eq!(Partial::decode(&partial.encode(), &query), Ok(partial));
        }
    }

    #[test]
    fn version_1_golden_bytes() {
        let hex: String = partial(1).1.encode().iter().map(|byte| format!("{byte:02x}")).collect();
        let expected = "01 0000000000000001 020000000000000001 \
            0000000000000001 \
            00 0000000000000001 5692161d100b05e5 \
            0000000000000001 00000000000000000000000000000001 \
            0000000000000001 3fe0000000000000 0000000000000000 \
            04 0000000000000001 61 \
            0000000000000001 3fe0000000000000 0000000000000000 \
            0000000000000001 0007fe00 0000000000000001 \
            0000000000000001 04 0000000000000001 61 0000000000000001 \
            0000000000000000 0000000000000000 0000000000000001 \
            0000000000000001 3ff0000000000000 3fe0000000000000 0000000000000000 0000000000000000 0000000000000000";
        assert_eq!(hex, expected.replace(' ', ""));
    }

    #[test]
    fn damaged_bytes_are_refused_or_safe_to_merge() {
        let (query, partial) = partial(20);
        let bytes = partial.encode();
        assert_eq!(Partial::decode(&[2], &query), Err(WireError::Version(2)));
        for at in 0..bytes.len() {
            assert!(Partial::decode(&bytes[..at], &query).is_err(), "truncated to {at} bytes");
            let mut damaged = bytes.clone();
            damaged[at] ^= 0xFF;
            if let Ok(decoded) = Partial::decode(&damaged, &query) {
                partial.clone().merge(decoded, &Limits::default()).unwrap();
            }
        }
    }
}
