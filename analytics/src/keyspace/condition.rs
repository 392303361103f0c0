//! Conditions: `field = constant` and `field IN (constants)`, judged before the column has a type.
//!
//! **Invariant.** A value is rejected only if it equals no constant, and the comparison would not fail on it. An index
//! lists every value that is not rejected, under one of [`Condition::index_terms`] or as one of another type.

use super::{
    decode::{ColumnSpec, Datum},
    term::{Family, Term},
};
use crate::{
    chunk::Cell,
    logical::{FLOAT_DIGITS, LogicalType},
    schema::ColumnSource,
    value::Value,
};
use std::collections::BTreeSet;

/// What is known about a row before its columns have types.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// It fails the filter.
    Rejected,
    /// The types decide.
    Open,
    /// It passes, unless the query fails.
    Accepted,
}

/// The constants that a column of any type is compared with.
#[derive(Debug, Default)]
struct Constants {
    /// The strings among them.
    texts: BTreeSet<String>,
    /// The terms of all, without [`Term::Text`].
    terms: BTreeSet<Term>,
    /// The terms of the integers, booleans and timestamps, which every value with that term equals.
    exact_terms: BTreeSet<Term>,
    /// The families of those that are no strings. A value of another family does not convert.
    families: BTreeSet<Family>,
}

impl Constants {
    fn add(&mut self, constant: &Value) {
        let term = match constant {
            Value::Text(text) => return self.add_text(text),
            Value::I64(number) => Term::Integer((*number).into()),
            Value::F64(number) => Term::of_float(*number),
            Value::Bool(flag) => Term::Bool(*flag),
            Value::Timestamp(micros) => Term::Instant(*micros),
            Value::Missing | Value::Wide(_) | Value::List(_) => return,
        };
        self.add_term(term);
        self.families.insert(term.family());
        if !matches!(constant, Value::F64(_)) {
            self.exact_terms.insert(term);
        }
    }

    fn add_text(&mut self, text: &str) {
        self.texts.insert(text.to_owned());
        self.add_term(Term::of_text(text));
        // SQL reads these beside a number or a boolean, although no stored value is written that way.
        if text.contains('_') {
            self.add_term(Term::of_text(&text.replace('_', "")));
        }
        if matches!(text, "0" | "1") {
            self.add_term(Term::Bool(text == "1"));
        }
    }

    fn add_term(&mut self, term: Term) {
        if term != Term::Text {
            self.terms.insert(term);
            self.terms.extend(term.twin());
        }
    }

    #[inline]
    fn judge(&self, datum: Datum<'_>) -> Verdict {
        match datum {
            Datum::Null => return Verdict::Rejected,
            Datum::Value(_, Cell::Text(text)) if self.texts.contains(text) => return Verdict::Accepted,
            Datum::Value(..) | Datum::Rounded(..) if self.terms.is_empty() => return Verdict::Rejected,
            _ => {}
        }
        let Some(term) = Term::of(datum) else { return Verdict::Open };
        if self.exact_terms.contains(&term) {
            Verdict::Accepted
        } else if self.terms.contains(&term) || self.families.iter().any(|family| *family != term.family()) {
            Verdict::Open
        } else {
            Verdict::Rejected
        }
    }

    fn index_terms(&self) -> Vec<Vec<u8>> {
        let texts = self.texts.iter().filter(|text| Term::of_text(text) == Term::Text);
        let texts = texts.map(|text| (Term::Text, text.as_str()));
        let mut written = Vec::new();
        for (term, text) in self.terms.iter().map(|term| (*term, "")).chain(texts) {
            let mut bytes = Vec::new();
            term.write(text, &mut bytes);
            written.push(bytes);
        }
        written
    }
}

/// A condition on one column of a plan.
#[derive(Debug)]
pub struct Condition {
    pub column: usize,
    pub spec: ColumnSpec,
    /// For a declared column, the stored values that pass, as its type writes them.
    constants: Constants,
    /// For a declared column that is not stored as text, their patterns.
    patterns: BTreeSet<u64>,
    /// For a declared column that is stored as text, their stored texts.
    stored_texts: BTreeSet<String>,
}

impl Condition {
    /// `None` unless the column is a field whose comparison with these constants can be judged value by value.
    pub fn new(column: usize, spec: &ColumnSpec, written: &[Value]) -> Option<Condition> {
        let mut condition = Condition {
            column,
            spec: spec.clone(),
            constants: Constants::default(),
            patterns: BTreeSet::new(),
            stored_texts: BTreeSet::new(),
        };
        match spec {
            ColumnSpec::Inferred(_) if !spec.is_key() => {
                for constant in written {
                    condition.constants.add(constant);
                }
            }
            ColumnSpec::Declared(field, logical)
                if field.origin == ColumnSource::Field && *logical != LogicalType::Json =>
            {
                for constant in written {
                    let value = stored(constant, *logical)?;
                    condition.constants.add_text(&logical.text(&value));
                    condition.patterns.extend(value.pattern());
                    if let Value::Text(text) = value {
                        condition.stored_texts.insert(text.to_string());
                    }
                }
            }
            _ => return None,
        }
        Some(condition)
    }

    /// The verdict on a value that was decoded for its column.
    #[inline]
    pub fn judge(&self, datum: Datum<'_>) -> Verdict {
        if matches!(self.spec, ColumnSpec::Inferred(_)) {
            return self.constants.judge(datum);
        }
        let passes = match datum {
            Datum::Value(_, Cell::Text(text)) => self.stored_texts.contains(text),
            Datum::Value(_, Cell::Pattern(pattern)) | Datum::Rounded(_, pattern, _) => self.patterns.contains(&pattern),
            Datum::Whole(number) => self.patterns.contains(&number.cast_unsigned()),
            _ => false,
        };
        if passes { Verdict::Accepted } else { Verdict::Rejected }
    }

    /// What to look up in an index of the type `kind`; `None` if it lists some of the rows under other terms.
    pub fn index_terms(&self, kind: LogicalType) -> Option<Vec<Vec<u8>>> {
        let has_other_family = self.constants.families.iter().any(|family| *family != Family::of(kind));
        // Many integers round to one large double, and are declared equal to it.
        let is_rounded = matches!(self.spec.fixed_type(), Some(LogicalType::F64 | LogicalType::Decimal { .. }))
            && self.constants.terms.iter().any(|term| term.twin().is_some());
        (!has_other_family && !is_rounded).then(|| self.constants.index_terms())
    }
}

/// The one stored value that equals a constant.
fn stored(constant: &Value, logical: LogicalType) -> Option<Value> {
    match (constant, logical) {
        (Value::Text(text), _) => logical.parse(text),
        (Value::I64(_), LogicalType::I64) | (Value::F64(_), LogicalType::F64) | (Value::Bool(_), LogicalType::Bool) => {
            Some(constant.clone())
        }
        (Value::Timestamp(_), LogicalType::Timestamp | LogicalType::Date) => Some(constant.clone()),
        (Value::I64(number), LogicalType::F64 | LogicalType::Decimal { .. }) => logical.parse(&number.to_string()),
        // Several integers or long decimals may equal one f64.
        (Value::F64(number), LogicalType::I64) if number.abs() < 1e15 => logical.parse(&number.to_string()),
        (Value::F64(number), LogicalType::Decimal { precision, .. }) if usize::from(precision) <= FLOAT_DIGITS => {
            logical.parse(&number.to_string())
        }
        _ => None,
    }
}
