//! A sample table, and the comparison of two kernels' results. The conformance suite and the GPU's self-check use them.

use crate::{
    aggregate::Partial,
    chunk::{Builder, Cell, Chunk},
    expr::Query,
    intern::mix,
    schema::Schema,
    value::Value,
};
use std::sync::Arc;

const SCHEMA: &str = "id:i64,byte:i64,half:i64,wide:i64,sorted:i64,far:i64,x:f64,y:f64,few:f64,flag:bool,at:timestamp,\
                      name:text,place:text";

/// Chunks of random rows, covering every encoding, missing values, deleted rows and partly filled chunks.
#[must_use]
pub fn chunks(seed: u64, sizes: &[usize]) -> (Schema, Vec<Arc<Chunk>>) {
    let schema = Schema::parse(SCHEMA).expect("the schema is valid");
    let mut state = seed;
    let mut rng = move || {
        state = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
        mix(state)
    };
    let mut chunks = Vec::new();
    for (id, rows) in (0_u64..).zip(sizes) {
        let mut builder = Builder::new(schema.fields().iter().map(|field| field.kind));
        for row in 0..*rows {
            push_row(&mut builder, row, &mut rng);
        }
        let mut chunk = builder.seal(id);
        for _ in 0..rows / 50 {
            chunk = chunk.without(rng() as usize % rows).unwrap_or(chunk);
        }
        chunks.push(Arc::new(chunk));
    }
    (schema, chunks)
}

fn push_row(builder: &mut Builder, row: usize, rng: &mut impl FnMut() -> u64) {
    let number = |number: f64| Cell::Pattern(Value::canonical(number).to_bits());
    let names = ["JFK", "LGA", "EWR", "", "grüß"];
    let special = [f64::INFINITY, f64::NEG_INFINITY, -0.0];
    let gap = |rng: u64, cell| if rng.is_multiple_of(11) { Cell::Missing } else { cell };
    let a = rng();
    let b = rng();
    let c = rng();
    let d = rng();
    let x = if a.is_multiple_of(997) && row > 100 { special[b as usize % 3] } else { (b % 2_001) as f64 / 50.0 - 20.0 };
    let place = format!("place {}", c % 97);
    let cells = [
        Cell::Pattern(row as u64),
        gap(b >> 8, Cell::Pattern(a % 251)),
        Cell::Pattern(b % 60_000),
        gap(c >> 8, Cell::Pattern(d)),
        Cell::Pattern((row / 700) as u64),
        Cell::Pattern((c % 5).wrapping_mul(3_000_000_000).wrapping_sub(6_000_000_000)),
        gap(d >> 8, number(x)),
        number((d % 10_007) as f64 / 7.0),
        gap(a >> 9, number((a % 4) as f64 / 2.0)),
        gap(a >> 16, Cell::Pattern(a >> 40 & 1)),
        Cell::Pattern(1_356_998_400_000_000 + a % 365 * 86_400_000_000 + b % 24 * 3_600_000_000),
        gap(b >> 24, Cell::Text(names[a as usize % 5])),
        gap(c >> 24, Cell::Text(&place)),
    ];
    for (column, cell) in cells.into_iter().enumerate() {
        builder.push(column, cell);
    }
    builder.end_row();
}

/// The first difference between two results of a query, if there is one.
pub fn difference(query: &Query, found: &Partial, expected: &Partial) -> Option<String> {
    if found.groups().len() != expected.groups().len() {
        return Some(format!("{} groups, not {}", found.groups().len(), expected.groups().len()));
    }
    for (found, expected) in found.groups().iter().zip(expected.groups()) {
        if found.key != expected.key {
            return Some(format!("the group {:?}, not {:?}", found.key, expected.key));
        }
        for (index, aggregate) in query.aggregates.iter().enumerate() {
            let value = found.states[index].finish(&aggregate.function);
            let expected_value = expected.states[index].finish(&aggregate.function);
            if !is_near(&value, &expected_value) {
                return Some(format!("{} of {:?}: {value:?}, not {expected_value:?}", aggregate.name, found.key));
            }
        }
    }
    None
}

/// Equality, with a relative tolerance of 1e-9 for f64.
fn is_near(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::F64(left), Value::F64(right)) => {
            let is_same = left == right || (left.is_nan() && right.is_nan());
            is_same || (left - right).abs() <= 1e-9 * left.abs().max(right.abs()).max(1.0)
        }
        (Value::List(left), Value::List(right)) => {
            left.len() == right.len() && left.iter().zip(right).all(|(left, right)| is_near(left, right))
        }
        _ => left == right,
    }
}
