//! The Redis types of the merge rule `typed`: how their items are read, and how an edit changes them.
//!
//! | item | a write removes those that it has seen of | concurrent items read as |
//! |---|---|---|
//! | string, field, score | its slot | the highest version |
//! | cell | its own actor in its slot | their sum, on top of a number; ignored beside any other value |
//! | set member | that member | present |
//!
//! Concurrent items of different types read as the type of the highest version, and the next write removes the others.

use super::{
    CrdtFailure,
    codec::{number_of, number_value},
    counter::{self, Cell, Counter, Rounding},
    items::{Content, Item, Items, Origin, Slot, Type},
};
use crate::planted;
use bytes::Bytes;
use kvorum_api::{
    collection::Kind,
    decimal,
    frame::edit::{Action, Edit, Step},
};
use kvorum_collections::Element;

/// What a read of a key finds. A string is one element without a name.
#[derive(Clone, Debug, PartialEq)]
pub struct TypedValue {
    /// `None` for a string.
    pub kind: Option<Kind>,
    /// By name.
    pub elements: Vec<Element>,
}

impl TypedValue {
    /// The edit that gives a key this value.
    #[must_use]
    pub fn into_edit(self) -> Edit {
        let step = |Element { name, value, score }| Step::put(self.kind, name, value, score);
        Edit::replacement(self.kind, self.elements.into_iter().map(step).collect())
    }
}

fn type_of(kind: Option<Kind>) -> Type {
    match kind {
        None => Type::String,
        Some(Kind::Hash) => Type::Hash,
        Some(Kind::Set) => Type::Set,
        Some(Kind::SortedSet) => Type::SortedSet,
        Some(Kind::List | Kind::Stream) => unreachable!("no edit has a list or a stream"),
    }
}

/// The types of the first and the last value, which differ if concurrent writes have left several.
fn outer_types(items: &Items) -> Option<(Type, Type)> {
    Some((items.values().next()?.slot.of, items.values().next_back()?.slot.of))
}

pub(super) fn visible_type(items: &Items) -> Option<Type> {
    match outer_types(items)? {
        (first, last) if first == last => Some(first),
        _ => newest_type(items.iter()),
    }
}

/// The type of the value of the highest version.
fn newest_type<'a>(items: impl Iterator<Item = &'a Item>) -> Option<Type> {
    items.filter(|item| item.is_value()).max_by_key(|item| item.origin.version()).map(|item| item.slot.of)
}

/// The value of the highest version among the items of a slot.
fn newest_value<'a>(slot: &[&'a Item]) -> Option<&'a Bytes> {
    let values = slot.iter().filter_map(|item| match &item.content {
        Content::Value(value) => Some((item.origin.version(), value)),
        Content::Cell(_) | Content::Reset(_) => None,
    });
    values.max().map(|(_, value)| value)
}

fn text_of(slot: &[&Item]) -> Option<Bytes> {
    let base = newest_value(slot);
    let Some(sum) = Counter::of(slot).sum() else { return base.cloned() };
    match base.map_or(Some(0), |base| decimal::parse(base)) {
        Some(number) => Some(decimal::text(number.wrapping_add(sum)).into()),
        None => base.cloned(),
    }
}

/// The score of the highest version plus these fixed-point increments.
fn score_plus(slot: &[&Item], sum: i128) -> f64 {
    let base = newest_value(slot).and_then(|value| number_of(value)).map_or(0.0, f64::from_bits);
    base + ((sum / decimal::ONE) as f64 + (sum % decimal::ONE) as f64 / decimal::ONE as f64)
}

fn score_of(slot: &[&Item]) -> Option<f64> {
    let Some(sum) = Counter::of(slot).sum() else { return newest_value(slot).map(|_| score_plus(slot, 0)) };
    let sum = score_plus(slot, sum);
    let roundings = slot.iter().filter_map(|item| match item.content {
        Content::Cell(Cell { rounding, .. }) => Some((item.origin.version(), rounding?)),
        Content::Value(_) | Content::Reset(_) => None,
    });
    match roundings.max() {
        Some((_, rounding)) if rounding.sum == sum.to_bits() => Some(f64::from_bits(rounding.score)),
        _ => Some(sum),
    }
}

/// `None` if the key is absent. The items must be in order.
pub(super) fn read<'a>(items: impl Iterator<Item = &'a Item> + Clone) -> Option<TypedValue> {
    let of = newest_type(items.clone())?;
    let of_type: Vec<&Item> = items.filter(|item| item.slot.of == of).collect();
    let mut elements = Vec::with_capacity(of_type.len());
    for slot in of_type.chunk_by(|left, right| left.slot == right.slot) {
        let name = slot[0].slot.name.clone();
        if of == Type::SortedSet {
            elements.extend(score_of(slot).map(|score| Element { name, value: Bytes::new(), score }));
        } else {
            elements.extend(text_of(slot).map(|value| Element { name, value, score: 0.0 }));
        }
    }
    Some(TypedValue { kind: Edit::KINDS.into_iter().find(|kind| type_of(Some(*kind)) == of), elements })
}

/// Refuses an edit of a present key that has another type.
pub(super) fn check_type(items: &Items, edit: &Edit) -> Result<(), CrdtFailure> {
    let fits = edit.replaces || edit.steps.is_empty() || visible_type(items) == Some(type_of(edit.kind));
    if fits { Ok(()) } else { Err(CrdtFailure::WrongType) }
}

/// The integer of a present key after an increment.
pub(super) fn incremented(items: &Items, delta: i64) -> Result<i64, CrdtFailure> {
    if visible_type(items) != Some(Type::String) {
        return Err(CrdtFailure::WrongType);
    }
    let units = text_of(&items.of(&Slot::STRING)).and_then(|text| decimal::parse(&text));
    let whole = units.filter(|units| units % decimal::ONE == 0).and_then(|it| i64::try_from(it / decimal::ONE).ok());
    let sum = i128::from(whole.ok_or(CrdtFailure::NotANumber)?) + i128::from(delta);
    i64::try_from(sum).map_err(|_| CrdtFailure::Overflow(sum))
}

/// The edit of an increment.
pub(super) fn increment(delta: i64) -> Edit {
    let step = Step { name: Bytes::new(), action: Action::Add(i128::from(delta) * decimal::ONE) };
    Edit { steps: vec![step], ..Edit::default() }
}

/// Applies an edit that [`check_type`] has passed. It leaves the expiry as it is.
pub(super) fn apply(items: &mut Items, origin: Origin, edit: Edit) {
    if edit.replaces {
        counter::clear_slots(items, origin, |slot| slot.of != Type::Expiry);
    } else if outer_types(items).is_some_and(|(first, last)| first != last) {
        let visible = visible_type(items);
        counter::clear_slots(items, origin, |slot| slot.of != Type::Expiry && Some(slot.of) != visible);
    }
    let of = type_of(edit.kind);
    for Step { name, action } in edit.steps {
        let slot = Slot { of, name };
        match action {
            Action::Put(_) if planted!("typed-add-keeps-dot") && !items.of(&slot).is_empty() && of == Type::Set => {}
            Action::Put(value) => put(items, slot, origin, Content::Value(value)),
            Action::PutScore(score) => put(items, slot, origin, number_value(score.to_bits())),
            Action::Remove => counter::clear_slot(items, &slot, origin),
            Action::Add(amount) => {
                let cell = Counter::of(&items.of(&slot)).cell_after(origin, amount, true);
                counter::put_cell(items, slot, origin, cell);
            }
            Action::AddScore(amount) => add_score(items, slot, origin, amount),
            Action::Respell { old, new } => {
                if text_of(&items.of(&slot)) == Some(old) {
                    put(items, slot, origin, Content::Value(new));
                }
            }
        }
    }
}

fn put(items: &mut Items, slot: Slot, origin: Origin, value: Content) {
    counter::clear_slot(items, &slot, origin);
    items.insert(slot, origin, value);
}

fn add_score(items: &mut Items, slot: Slot, origin: Origin, amount: f64) {
    let held = items.of(&slot);
    let score = score_of(&held).unwrap_or(0.0) + amount;
    if score.is_nan() {
        // The writer has not seen the opposite infinity, so its increment counts as made before that was stored.
        return;
    }
    if amount.abs() >= (decimal::LIMIT / decimal::ONE) as f64 {
        return put(items, slot, origin, number_value(score.to_bits()));
    }
    let units = amount.trunc() as i128 * decimal::ONE + (amount.fract() * decimal::ONE as f64) as i128;
    let counter = Counter::of(&held);
    let sum = score_plus(&held, counter.sum().unwrap_or(0).wrapping_add(units));
    let rounding = Some(Rounding { sum: sum.to_bits(), score: score.to_bits() });
    counter::put_cell(items, slot, origin, Cell { rounding, ..counter.cell_after(origin, units, true) });
}
