"""Asks kernel-bench, DuckDB and Polars the same questions in turn, checks that they agree, and prints ratios.

    pip install duckdb polars numpy
    cargo build --release -p kvorum-analytics --bin kernel-bench
    python3 analytics/bench/compare.py target/release/kernel-bench ROWS THREADS

Every round asks each engine once; medians of the rounds are compared, so that a busy machine disturbs all alike. With
one thread the processor time of each engine is counted, which others on the machine cannot stretch by waiting for it.
"""

import json
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time

binary, rows, threads = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
rounds = int(sys.argv[4]) if len(sys.argv) > 4 else 5
os.environ["POLARS_MAX_THREADS"] = str(threads)
import duckdb
import numpy
import polars

random = numpy.random.default_rng(7)
columns = {
    "k": random.integers(0, 2**31, rows, dtype=numpy.int32),
    "v": random.random(rows),
    "key": random.integers(-(2**63), 2**63 - 1, rows, dtype=numpy.int64),
    "raw": random.integers(-(2**40), 2**40, rows, dtype=numpy.int64),
    "a4": random.integers(0, 16, rows, dtype=numpy.int8),
    "b4": random.integers(0, 16, rows, dtype=numpy.int8),
    "a8": random.integers(0, 256, rows, dtype=numpy.int16),
    "b8": random.integers(0, 256, rows, dtype=numpy.int16),
    "a16": random.integers(0, 65536, rows, dtype=numpy.int32),
    "b16": random.integers(0, 65536, rows, dtype=numpy.int32),
    "g16": random.integers(0, 16, rows, dtype=numpy.int32),
    "g10000": random.integers(0, 10000, rows, dtype=numpy.int32),
    "sparse": random.integers(-(2**63), 2**63 - 1, 10000, dtype=numpy.int64)[random.integers(0, 10000, rows)],
}
directory = tempfile.mkdtemp(prefix="kernel-bench-")
for name, column in columns.items():
    wide = column if column.dtype == numpy.float64 else column.astype(numpy.int64)
    wide.tofile(f"{directory}/{name}.bin")

ours = subprocess.Popen(
    [binary, "serve", directory, "--threads", str(threads)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
)
assert ours.stdout.readline() == "ready\n"
for name in columns:
    os.remove(f"{directory}/{name}.bin")
frame = polars.DataFrame(columns)
database = duckdb.connect(config={"threads": threads})
database.execute("create table t as select * from columns")
del columns

CASES = {
    "sum": ("v", None, None, 8),
    "filter_10": ("v", "k < 214748364", None, 12),
    "filter_50": ("v", "k < 1073741824", None, 12),
    "raw_filter_50": ("raw", "key < 0", None, 16),
    "packed_4": ("b4", "a4 < 8", None, 1),
    "packed_8": ("b8", "a8 < 128", None, 2),
    "packed_16": ("b16", "a16 < 32768", None, 4),
    "group_16": ("v", None, "g16", 8.5),
    "group_10000": ("v", None, "g10000", 10),
    "group_sparse": ("v", None, "sparse", 16),
    "select_1": ("v", "k < 21474836", None, 4),
    "top_100": ("v", None, None, 8),
}
# The cases that return values instead of their sum: all, or this many of the largest.
ROW_CASES = {"select_1": None, "top_100": 100}


def spent_by_ours():
    """Nanoseconds on a processor; they are exact once the process sleeps."""
    while pathlib.Path(f"/proc/{ours.pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "S":
        time.sleep(0.0002)
    return int(pathlib.Path(f"/proc/{ours.pid}/schedstat").read_text().split()[0])


def ask_ours(case):
    before = spent_by_ours()
    ours.stdin.write(case + "\n")
    ours.stdin.flush()
    reply = json.loads(ours.stdout.readline())
    return (spent_by_ours() - before) / 1e9 if threads == 1 else reply["seconds"], reply["answer"]


now = time.process_time if threads == 1 else time.perf_counter


def ask_duckdb(case):
    value, where, group, _ = CASES[case]
    where = f"where {where}" if where else ""
    if case in ROW_CASES:
        order = f"order by {value} desc limit {ROW_CASES[case]}" if ROW_CASES[case] else ""
        start = now()
        values = database.execute(f"select {value} from t {where} {order}").fetchnumpy()[value]
        return now() - start, [float(values.sum()), len(values)]
    text = f"select sum({value}) from t {where}"
    if group:
        text = f"select sum(s), count(*) from (select sum({value}) s from t {where} group by {group})"
    start = now()
    row = database.execute(text).fetchone()
    return now() - start, [float(row[0]), row[1] if group else 1]


def ask_polars(case, engine):
    value, where, group, _ = CASES[case]
    lazy = frame.lazy()
    if where:
        name, limit = where.split(" < ")
        lazy = lazy.filter(polars.col(name) < int(limit))
    # Small integers would wrap in Polars' own sum.
    column = polars.col(value) if value == "v" else polars.col(value).cast(polars.Int64)
    if case not in ROW_CASES:
        lazy = lazy.group_by(group).agg(column.sum()) if group else lazy.select(column.sum())
    elif ROW_CASES[case]:
        lazy = lazy.select(column.top_k(ROW_CASES[case]).sort(descending=True))
    else:
        lazy = lazy.select(column)
    start = now()
    result = lazy.collect(engine=engine)
    took = now() - start
    return took, [float(result[value].sum()), result.height]


engines = {
    "kvorum": ask_ours,
    "duckdb": ask_duckdb,
    "polars": lambda case: ask_polars(case, "in-memory"),
    "polars streaming": lambda case: ask_polars(case, "streaming"),
}
bandwidth, loop = [], []
times = {case: {engine: [] for engine in engines} for case in CASES}
for turn in range(rounds + 1):
    seconds = ask_ours("bandwidth")[0]
    loop_seconds = ask_ours("loop_filter_50")[0]
    if turn:
        bandwidth.append(8 * rows / seconds / 1e9)
        loop.append(12 * rows / loop_seconds / 1e9)
    for case in CASES:
        answers = {}
        for engine, ask in engines.items():
            seconds, answers[engine] = ask(case)
            if turn:
                times[case][engine].append(seconds)
        total, groups = answers["kvorum"]
        for engine, (other, count) in answers.items():
            assert abs(total - other) <= 1e-9 * abs(other) and groups == count, (case, answers)

median = statistics.median
read = median(bandwidth)
clock = "processor time" if threads == 1 else "time"
print(f"rows {rows}, threads {threads}, {rounds} rounds, {clock}; load {os.getloadavg()}")
print(f"read bandwidth {read:.1f} GB/s [{min(bandwidth):.1f}-{max(bandwidth):.1f}], scalar loop {median(loop):.1f} GB/s")
print("| case | Mrows/s | GB/s | of bandwidth | vs DuckDB | vs Polars | vs the faster |")
print("| --- | ---: | ---: | ---: | ---: | ---: | ---: |")
for case, (_, _, _, width) in CASES.items():
    took = {engine: median(seconds) for engine, seconds in times[case].items()}
    rate = rows / took["kvorum"]
    polars_best = min(took["polars"], took["polars streaming"])
    ratio = [other / took["kvorum"] for other in (took["duckdb"], polars_best, min(took["duckdb"], polars_best))]
    spread = f"[{rows / max(times[case]['kvorum']) / 1e6:.0f}-{rows / min(times[case]['kvorum']) / 1e6:.0f}]"
    gigabytes = rate * width / 1e9
    print(
        f"| {case} | {rate / 1e6:.0f} {spread} | {gigabytes:.1f} | {gigabytes / read:.0%} |"
        f" {ratio[0]:.1f}× | {ratio[1]:.1f}× | {ratio[2]:.1f}× |"
    )
