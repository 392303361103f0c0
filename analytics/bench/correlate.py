"""Times the correlation matrix of 200 series in kernel-bench and in NumPy, and checks that they agree.

    pip install numpy
    cargo build --release -p kvorum-analytics --bin kernel-bench
    python3 analytics/bench/correlate.py target/release/kernel-bench THREADS

The two take turns, so that a busy machine disturbs both alike. Each figure is the median of five turns' medians.
"""

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time

SERIES = 200
TURNS = 5


def compare(binary: str, threads: str, rows: int, rounds: int) -> None:
    # OpenBLAS reads its thread count when NumPy is imported.
    import numpy

    series = numpy.random.default_rng(7).normal(size=(SERIES, rows))
    total = numpy.corrcoef(series).sum()
    ours: list[float] = []
    theirs: list[float] = []
    with tempfile.NamedTemporaryFile() as file:
        series.tofile(file.name)
        command = [binary, "matrix", file.name, "--threads", threads, "--rounds", str(rounds)]
        for _ in range(TURNS):
            # OpenBLAS's idle threads spin for a while, and would take a core from kernel-bench.
            time.sleep(0.3)
            reply = json.loads(subprocess.check_output(command))
            assert abs(reply["total"] - total) < 1e-8, (reply, total)
            ours.append(reply["seconds"])
            times = []
            for _ in range(rounds):
                start = time.perf_counter()
                numpy.corrcoef(series)
                times.append(time.perf_counter() - start)
            theirs.append(statistics.median(times))
    kvorum_ms = statistics.median(ours) * 1e3
    numpy_ms = statistics.median(theirs) * 1e3
    print(f"| {rows:,} | {kvorum_ms:.2f} | {numpy_ms:.2f} | {kvorum_ms / numpy_ms:.2f} |")


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    binary, threads = sys.argv[1:]
    os.environ["OPENBLAS_NUM_THREADS"] = threads
    print(f"{SERIES} series, {threads} threads; load {os.getloadavg()[0]:.1f}")
    print("| rows | Kvorum ms | NumPy ms | ratio |\n|--:|--:|--:|--:|")
    for rows, rounds in [(252, 51), (8_312, 9), (50_000, 3)]:
        compare(binary, threads, rows, rounds)


if __name__ == "__main__":
    main()
