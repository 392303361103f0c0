"""The results, their Markdown table, and the lists of the worst."""

import statistics
from collections import Counter
from collections.abc import Callable
from dataclasses import astuple, dataclass, field

from .catalog import KEY, VALUE

HEADER = """Times are µs for each item. A pair is the small and the large input, and a ratio is large to small.

| feature | interface | input | items | wall | nodes' CPU | client's CPU | ratio: wall | nodes | client |
|---|---|---|--:|--:|--:|--:|--:|--:|--:|"""
LISTED_MAX = 12
LISTED_PER_INTERFACE_MAX = 3


@dataclass
class Cost:
    """The times are for each item."""

    items: int
    wall_us: float
    nodes_us: float
    client_us: float


@dataclass
class Case:
    feature: str
    interface: str
    dimension: str
    sizes: list[int]
    costs: list[Cost] = field(default_factory=list)
    """One for each size, unless there is an error."""
    error: str = ""

    @property
    def name(self) -> str:
        return f"{self.feature}/{self.interface}"


Metric = Callable[[Cost], float]
METRICS: dict[str, Metric] = {
    "wall time": lambda cost: cost.wall_us,
    "nodes' CPU": lambda cost: cost.nodes_us,
    "client's CPU": lambda cost: cost.client_us,
}


def median(costs: list[Cost]) -> Cost:
    items, *times = map(statistics.median, zip(*map(astuple, costs), strict=True))
    return Cost(round(items), *times)


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 10 else f"{value:.2g}"


def ratio(top: float, bottom: float) -> float:
    """A time can be 0 once the idle rate is subtracted. There is no ratio then, and such a case is never listed."""
    return top / bottom if bottom > 0 else 0


def row(case: Case) -> str:
    start = f"| {case.feature} | {case.interface} | {case.sizes[0]:,} / {case.sizes[1]:,} {case.dimension} |"
    if case.error:
        return f"{start} **failed**: {case.error[:400].replace('|', '/')} | | | | | | |"
    small, large = case.costs
    pairs = [f"{number(metric(small))} / {number(metric(large))}" for metric in METRICS.values()]
    ratios = [number(ratio(metric(large), metric(small))) for metric in METRICS.values()]
    return f"{start} {small.items:,} / {large.items:,} | {' | '.join(pairs + ratios)} |"


def print_list(title: str, pairs: list[tuple[float, float, str]]) -> None:
    """Prints the pairs of times that have the highest ratios."""
    if pairs:
        print(f"\n### {title}\n")
    for top, bottom, label in sorted(pairs, key=lambda pair: -ratio(*pair[:2]))[:LISTED_MAX]:
        print(f"- {number(ratio(top, bottom))} times: {label}, {number(top)} against {number(bottom)} µs")


def gaps(cases: list[Case], metric: Metric) -> list[tuple[float, float, str]]:
    """Compares interfaces on the large input. Each gets a few places, or kvctl's start-up would fill the list."""
    found = []
    for case in cases:
        best = min((it for it in cases if it.feature == case.feature), key=lambda it: metric(it.costs[1]))
        if best is not case:
            found.append((metric(case.costs[1]), metric(best.costs[1]), case, best))
    places: Counter[str] = Counter()
    listed = []
    for top, bottom, case, best in sorted(found, key=lambda gap: -ratio(*gap[:2])):
        places[case.interface] += 1
        if places[case.interface] <= LISTED_PER_INTERFACE_MAX:
            listed.append((top, bottom, f"{case.name} beside {best.interface}"))
    return listed


def print_worst(cases: list[Case]) -> None:
    passed = [case for case in cases if not case.error]
    for name, metric in METRICS.items():
        if name != "client's CPU":
            for is_bytes, what in (False, "items or rows"), (True, "bytes"):
                group = [case for case in passed if (case.dimension in (KEY, VALUE)) == is_bytes]
                growth = [(metric(case.costs[1]), metric(case.costs[0]), case.name) for case in group]
                print_list(f"Highest ratios of large to small, with more {what}: {name}", growth)
        print_list(f"Furthest above the best interface: {name}", gaps(passed, metric))
    failed = [case.name for case in cases if case.error]
    print(f"\n{len(passed)} cases passed, and {len(failed)} failed.", *(f"- {name}" for name in failed), sep="\n")
