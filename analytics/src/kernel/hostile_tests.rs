//! Every kernel on numbers that are hard to sum, against references that are computed with integers.

use super::{Cpu, Kernel, Scalar, ScanError, cpu::dispatch::Level};
use crate::{
    aggregate::Partial,
    chunk::{Builder, Cell, Chunk},
    limits::Limits,
    query::{Query, Text},
    schema::Schema,
    value::Value,
};
use std::sync::Arc;

const SCHEMA: &str = "g:i64,v:f64,w:f64";

/// The fill value of netCDF.
const FILL: f64 = 9.97e36;

fn kernels() -> Vec<Box<dyn Kernel>> {
    let mut kernels: Vec<Box<dyn Kernel>> = vec![Box::new(Scalar)];
    for level in Level::all() {
        kernels.push(Box::new(Cpu::new(2).with_level(level)));
    }
    #[cfg(feature = "gpu")]
    match super::cuda::Emulator::new(64 << 20).open() {
        Ok(cuda) => kernels.push(Box::new(cuda)),
        Err(reason) => println!("SKIPPED: {reason}"),
    }
    kernels
}

/// Chunks in which `values` are group 0, and each is followed by `other` in group 1. Column `w` numbers the values.
fn table(values: &[f64], other: f64) -> Vec<Arc<Chunk>> {
    let schema = Schema::parse(SCHEMA).unwrap();
    let mut chunks = Vec::new();
    for (id, part) in values.chunks(70).enumerate() {
        let mut builder = Builder::new(schema.fields().iter().map(|field| field.kind));
        for (row, value) in part.iter().enumerate() {
            for (group, value) in [(0, *value), (1, other)] {
                builder.push(0, Cell::Pattern(group));
                builder.push(1, Cell::Pattern(Value::canonical(value).to_bits()));
                builder.push(2, Cell::Pattern(((id * 70 + row) as f64).to_bits()));
                builder.end_row();
            }
        }
        chunks.push(Arc::new(builder.seal(id as u64)));
    }
    chunks
}

/// Checks group 0, by filter and by grouping, with `shard_chunks` chunks in each shard. Null is expected as NaN.
/// Returns whether the kernel ran every scan itself.
fn check(kernel: &dyn Kernel, chunks: &[Arc<Chunk>], shard_chunks: usize, aggregates: &str, expected: f64) -> bool {
    let limits = Limits::default();
    let mut ran_all = true;
    for (filter, groups) in [(Some("g < 1"), None), (None, Some("g"))] {
        let text = Text { aggregates, filter, groups };
        let query = Query::parse(text, &Schema::parse(SCHEMA).unwrap(), &limits).unwrap();
        let mut merged = Partial::new(&query);
        for shard in chunks.chunks(shard_chunks) {
            let mut outcome = kernel.scan(&query, shard, &limits);
            if matches!(outcome, Err(ScanError::Unable(_))) {
                ran_all = false;
                outcome = Cpu::new(1).scan(&query, shard, &limits);
            }
            merged.merge(Partial::decode(&outcome.unwrap().0.encode(), &query).unwrap(), &limits).unwrap();
        }
        let found = match merged.groups()[0].states[0].finish(&query.aggregates[0].function) {
            Value::F64(found) => found,
            _ => f64::NAN,
        };
        let is_same = found == expected || (found.is_nan() && expected.is_nan());
        let is_near = (found / expected - 1.0).abs() < 1e-12;
        assert!(is_same || is_near, "{} on {text:?}: {found:e}, not {expected:e}", kernel.name());
    }
    ran_all
}

/// 150 values between 0 and 1 that use all their bits, and their sum.
fn fractions() -> (Vec<f64>, f64) {
    let wholes = (1..=150).map(|row| crate::intern::mix(row) >> 11);
    let fraction = |whole: u64| whole as f64 / (1_u64 << 53) as f64;
    (wholes.clone().map(fraction).collect(), fraction(wholes.sum()))
}

#[test]
fn other_rows_do_not_change_a_sum() {
    let (values, sum) = fractions();
    for kernel in kernels() {
        for other in [1e7, 1e12, 1e20, FILL, f64::MIN, 5e-324, f64::INFINITY, f64::NAN] {
            check(&*kernel, &table(&values, other), 2, "sum(v)", sum);
            check(&*kernel, &table(&values, other), 3, "avg(v)", sum / 150.0);
        }
        // Not an outlier, but 0.1 is rounded by 1e-9 of itself in fixed point.
        check(&*kernel, &table(&[0.1], 4e9), 1, "sum(v)", 0.1);
    }
}

#[test]
fn large_values_that_cancel_leave_the_small_ones() {
    let (values, sum) = fractions();
    for kernel in kernels() {
        for large in [1e7, 1e16, FILL, 1e300] {
            let many = [vec![large; 77], values.clone(), vec![-large; 77]].concat();
            check(&*kernel, &table(&many, 1.0), usize::MAX, "sum(v)", sum);
            check(&*kernel, &table(&many, 1.0), usize::MAX, "sum(v * 2)", sum * 2.0);
        }
        for large in [1e16, FILL, 1e300] {
            let in_two_shards = [vec![large], values.clone(), vec![-large]].concat();
            check(&*kernel, &table(&in_two_shards, 1.0), 1, "sum(v)", sum);
        }
    }
}

#[test]
fn subnormals_infinities_and_nan_are_summed_as_in_ieee_754() {
    for kernel in kernels() {
        for (pair, sum) in [
            ([f64::from_bits(3), -f64::from_bits(1)], f64::from_bits(100)),
            ([f64::INFINITY, -1.0], f64::INFINITY),
            ([f64::INFINITY, f64::NEG_INFINITY], f64::NAN),
            ([f64::NAN, 1.0], f64::NAN),
            ([f64::MAX, 1.0], f64::INFINITY),
        ] {
            check(&*kernel, &table(&pair.repeat(50), 0.0), 1, "sum(v)", sum);
        }
    }
}

#[test]
fn ordinary_values_and_groups_of_zeros_need_no_fallback() {
    let (values, sum) = fractions();
    for kernel in kernels() {
        for other in [0.0, 999.99, -0.07] {
            assert!(check(&*kernel, &table(&values, other), 3, "sum(v)", sum));
            assert!(check(&*kernel, &table(&[0.0; 9], other), 3, "sum(v)", 0.0));
            assert!(check(&*kernel, &table(&[0.01, -0.01], other), 3, "sum(v)", 0.0));
        }
    }
}

#[test]
fn variance_and_correlation_do_not_depend_on_the_mean() {
    let wholes: Vec<i64> = (0..150).map(|row| row * row % 17 + row / 9).collect();
    let rows: Vec<i64> = (0..150).collect();
    let covariance = |left: &[i64], right: &[i64]| {
        let products: i64 = left.iter().zip(right).map(|(left, right)| left * right).sum();
        (150 * products - left.iter().sum::<i64>() * right.iter().sum::<i64>()) as f64 / (150.0 * 149.0)
    };
    let variance = covariance(&wholes, &wholes);
    let correlation = covariance(&wholes, &rows) / (variance * covariance(&rows, &rows)).sqrt();
    for kernel in kernels() {
        // Shards exchange a mean as one f64, so large means are exact only within a shard.
        for (offset, shard_chunks) in [(0.0, 1), (1.7e9, 3), (-4e15, 3)] {
            let values: Vec<f64> = wholes.iter().map(|whole| offset + *whole as f64).collect();
            check(&*kernel, &table(&values, FILL), shard_chunks, "variance(v)", variance);
            check(&*kernel, &table(&values, FILL), shard_chunks, "corr(v, w)", correlation);
        }
        for (constant, variance) in [(0.1, 0.0), (FILL, 0.0), (f64::MAX, 0.0), (f64::INFINITY, f64::NAN)] {
            check(&*kernel, &table(&[constant; 150], 1.0), 2, "variance(v)", variance);
            check(&*kernel, &table(&[constant; 150], 1.0), 2, "corr(v, w)", f64::NAN);
        }
    }
}
