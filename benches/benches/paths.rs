//! Criterion benchmarks of every hot path in `kvorum_benches::paths`.

use criterion::{Criterion, criterion_group, criterion_main};
use kvorum_benches::paths::PATHS;

fn paths(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("paths");
    for (name, prepare) in PATHS {
        let mut round = prepare();
        group.bench_function(*name, |bencher| bencher.iter(&mut round));
    }
    group.finish();
}

criterion_group!(hot, paths);
criterion_main!(hot);
