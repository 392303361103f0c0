//! The released rules give what the released build gives, so that both can share a query in a rolling upgrade.

use super::Statement;
use crate::{
    executor::{Executor, KernelChoice},
    kernel::{Cpu, Kernel as _},
    keyspace::{Batch, Plan, Profile, View},
    limits::Limits,
};
use serde_json::json;
use xxhash_rust::xxh3::xxh3_64;

const ROWS: [&str; 6] = [
    r#"{"i":3,"f":1.5,"s":"ab","d":"2024-01-28","t":"2024-01-10T08:30:15Z","zip":"01067","m":1,"tags":["a"]}"#,
    r#"{"i":-7,"f":0.1,"s":"Cd","d":"2024-02-28","t":"2024-03-01T00:00:00Z","zip":"10115","m":"2","at":"09:30:00"}"#,
    r#"{"i":12,"f":2.5,"s":"ab","d":"2023-12-01","zip":"00501","m":"NA","tags":[],"user":{"id":1}}"#,
    r#"{"i":9007199254740993,"f":null,"s":"","m":2.5,"at":"23:00:00","user":{"id":18446744073709551001}}"#,
    "7",
    "hello",
];

/// Each query with the CRC-32 of what [`exchanged`] is in the build of commit b1764067. Never update one.
const CASES: &[(&str, u32)] = &[
    ("count(*), sum(i), avg(f), min(s), max(d)", 0xbbba_9705),
    ("s, count(distinct i), median(f), stddev(f) from ks group by s", 0x1fdd_376c),
    ("zip, count(*) from ks where zip > 0 group by zip", 0x5db7_4574),
    ("sum(m), max(zip), max(at)", 0x5f32_74e4),
    ("m, count(*) from ks group by m", 0x7280_7bf0),
    ("count(tags), count(user), max(user.id)", 0xf2a8_6e94),
    ("max(t - d), sum(f * 1.10), sum(0.1 + 0.2), sum(f::decimal(9, 1))", 0xf8f9_6c3b),
    ("d, t::date, s || d from ks where d >= '2024-01-01' order by t desc limit 1", 0xc618_ced4),
    ("i from ks where _key = 'k1' and m > 1", 0xe6f0_f475),
    ("i + 1 as f, f from ks limit 2", 0x235f_6285),
    ("month(t) as n, arg_max(s, i), top_k(s, 2) from ks group by n", 0x93de_fb80),
    ("approx_count_distinct(s), approx_quantile(f, 0.5), histogram(f, 0, 4, 2), corr(i, f)", 0x743c_8892),
    ("sum(_value), count(*) filter (where s like 'a%')", 0x2496_1a26),
    ("* from ks", 0x37a3_2cff),
];

fn shard(plan: &Plan, rows: std::ops::Range<usize>) -> View {
    let mut batch = Batch::new(plan);
    for row in rows {
        batch.push(format!("k{row}").as_bytes(), ROWS[row].as_bytes());
    }
    batch.take()
}

/// What nodes must agree on: the columns in their order, their counts, their types, and each shard's encoded partial.
fn exchanged(query: &str) -> String {
    let star = ["_key", "_value"].map(str::to_owned);
    let statement = Statement::parse(&format!("select {query}"), &star).expect(query);
    let plan = Plan::new(statement, &[], None).expect(query);
    let shards = [shard(&plan, 0..3), shard(&plan, 3..6)];
    let mut profile = Profile::default();
    for view in &shards {
        profile.add(&view.profile());
    }
    let kinds = plan.resolve(&profile).expect(query);
    let bound = plan.bind(&kinds).expect(query);
    let program = &bound.program;
    let executor = Executor::new(Cpu::new(1), Err(String::new()));
    let mut partials = Vec::new();
    for view in &shards {
        let chunks: Vec<_> = view.chunks(&kinds).iter().map(|chunk| program.prepare(chunk).expect(query)).collect();
        let bytes = Cpu::new(1).scan(program.query(), &chunks, &Limits::default()).expect(query).0.encode();
        let executed = executor.execute_view(&bound, view, KernelChoice::Cpu, &Limits::default(), &Default::default);
        assert_eq!(executed.expect(query).0.encode(), bytes, "{query}");
        partials.push(format!("{}:{:x}", bytes.len(), xxh3_64(&bytes)));
    }
    let columns: Vec<String> = plan.usages().map(|usage| format!("{usage:?}")).collect();
    let counts: Vec<[u64; 10]> = profile.columns.iter().map(|counts| counts.to_array()).collect();
    json!([columns, [profile.rows, profile.not_json, counts], format!("{kinds:?}"), partials]).to_string()
}

#[test]
fn shards_send_what_released_nodes_send() {
    for (query, checksum) in CASES {
        let text = exchanged(query);
        assert_eq!(crc32fast::hash(text.as_bytes()), *checksum, "{query}: {text}");
    }
}
