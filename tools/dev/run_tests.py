"""Builds tests, runs them with nextest, and prints where the time went and what failed or was skipped.

A test is skipped if it is ignored and not asked for, or if it prints a line that begins with "skipped:". Neither counts
as passed. `./dev` runs this from the root of the checkout.
"""

import argparse
import json
import os
import re
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

SLOWEST_SHOWN = 10
PANIC_LINES = 5

# Selected beside any library, they give its dependencies the features of the whole workspace. Neither has a library, so
# `--lib` builds nothing of theirs.
PROGRAM_PACKAGES = ["kvorum-server", "kvctl"]

# The crates whose tests start the programs of other crates.
NEEDS_PROGRAMS = {"server": ["kvctl"], "jepsen": ["kvd", "kvctl"], "benches": ["kvd"]}


@dataclass
class Summary:
    passed: int = 0
    skipped: list[str] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)
    seconds: Counter[str] = field(default_factory=Counter)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--crate", help="only the crate in this folder, built incrementally without optimization")
    parser.add_argument("--lib", action="store_true", help="only the unit tests of that crate")
    parser.add_argument("--filter", default="", help="only tests whose name contains this")
    parser.add_argument("--ignored", action="append", default=[], help="also ignored tests whose name contains this")
    parser.add_argument("--doctests", action="store_true", help="also the examples in the documentation")
    parser.add_argument("--timings", action="store_true", help="print the slowest crates and tests")
    parser.add_argument("build", nargs="+", help="cargo's arguments, after --")
    return parser.parse_args()


def read_json(command: list[str]) -> Any:
    result = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    if result.returncode != 0:
        sys.exit(f"error: {' '.join(command[:3])} failed: see above")
    return json.loads(result.stdout)


def build(command: list[str]) -> None:
    if subprocess.run(command, check=False).returncode != 0:
        sys.exit("error: the build failed: see above")


def prepare_crate(arguments: argparse.Namespace) -> tuple[list[str], str]:
    """Returns cargo's arguments for the tests of one crate, and its package. Builds the programs that they start."""
    metadata = read_json(["cargo", "metadata", "--no-deps", "--format-version=1"])
    packages = {os.path.relpath(Path(it["manifest_path"]).parent): it for it in metadata["packages"]}
    if arguments.crate not in packages:
        sys.exit(f"error: there is no crate in {arguments.crate}: give one of {', '.join(sorted(packages))}")
    package = packages[arguments.crate]
    profile = []
    for member in packages.values():
        for setting in ["opt-level=0", "incremental=true"]:
            profile += ["--config", f"profile.dev.package.{member['name']}.{setting}"]
    targets = []
    for target in package["targets"]:
        kind = target["kind"][0]
        if kind == "lib" and target["test"]:
            targets.append("--lib")
        elif kind == "bin" and target["test"] and not target.get("required-features"):
            targets.append(f"--bin={target['name']}")
        elif kind == "test" and not arguments.lib:
            targets.append(f"--test={target['name']}")
    if not targets:
        sys.exit(f"error: {arguments.crate} has no unit tests: leave out --lib")
    if arguments.crate in NEEDS_PROGRAMS and not arguments.lib:
        programs = [f"--bin={name}" for name in NEEDS_PROGRAMS[arguments.crate]]
        build(["cargo", "build", "--locked", *profile, *arguments.build, "--example=tour", *programs])
    selection = arguments.build
    if "--lib" in targets:
        names = [package["name"], *PROGRAM_PACKAGES]
        features = [it for it in arguments.build[-1].split(",") if it.split("/")[0] in names]
        selection = [f"--package={name}" for name in names] + [f"--features={','.join(features)}"]
    return profile + selection + targets, package["name"]


def ignore_reasons(binary: str, names: list[str]) -> list[str]:
    """Asks a test program why these tests are ignored. It runs none of them."""
    output = subprocess.run([binary, "--exact", *names], stdout=subprocess.PIPE, text=True, check=True).stdout
    reasons = dict(re.findall(r"^test (\S+) \.\.\. ignored, (.*)$", output, re.MULTILINE))
    return [f"{name}: {reasons.get(name, 'no reason given')}" for name in names]


def select_tests(cargo: list[str], scope: str, wanted: list[str], summary: Summary) -> str:
    """Returns the filterset `scope` without the ignored tests that are not wanted, and records those as skipped."""
    listing = read_json(["cargo", "nextest", "list", *cargo, "--run-ignored=all", "-E", scope, "--message-format=json"])
    for suite in listing["rust-suites"].values():
        left_out = []
        for name, case in suite["testcases"].items():
            is_in_scope = case["filter-match"]["status"] == "matches"
            if is_in_scope and case["ignored"] and not any(part in name for part in wanted):
                left_out.append(name)
                scope += f" - test(={name})"
        if left_out:
            summary.skipped += ignore_reasons(suite["binary-path"], left_out)
    return scope


def read_report(report: Path, summary: Summary) -> None:
    for case in ElementTree.parse(report).iter("testcase"):
        name = f"{case.get('classname')} {case.get('name')}"
        summary.seconds[name] = round(float(case.get("time", 0)))
        skip = re.search(r"^skipped: (.*)", case.findtext("system-out", ""), re.MULTILINE | re.IGNORECASE)
        if case.find("failure") is not None or case.find("error") is not None:
            # The end of a long log is often all that CI shows, so the summary repeats the start of the panic.
            panic = re.search(r"^thread .*? panicked at .*", case.findtext("system-err", ""), re.MULTILINE | re.DOTALL)
            lines = panic.group().splitlines()[:PANIC_LINES] if panic else ["no panic: it crashed or timed out"]
            summary.failed.append(name + "".join(f"\n    {line[:300]}" for line in lines))
        elif skip:
            summary.skipped.append(f"{case.get('name')}: {skip.group(1)}")
        else:
            summary.passed += 1


def run_doctests(cargo: list[str], summary: Summary) -> None:
    result = subprocess.run(["cargo", "test", "-q", "--doc", *cargo], stdout=subprocess.PIPE, text=True, check=False)
    summary.passed += sum(map(int, re.findall(r"^test result: \w+\. (\d+) passed", result.stdout, re.MULTILINE)))
    if result.returncode != 0:
        print(result.stdout)
        summary.failed.append("the examples in the documentation: see above")


def build_seconds(page: Path) -> Counter[str]:
    """The time of each target in the report of `cargo --timings`."""
    units = re.search(r"const UNIT_DATA = (\[.*?\]);\n", page.read_text(), re.DOTALL)
    seconds: Counter[str] = Counter()
    for unit in json.loads(units.group(1)) if units else []:
        seconds[f"{unit['name']} {unit['target'].strip()}"] += round(unit["duration"])
    return +seconds


def print_slowest(what: str, seconds: Counter[str]) -> None:
    print(f"\n==> slowest {what}, of {seconds.total()} s in all")
    for name, took in seconds.most_common(SLOWEST_SHOWN):
        print(f"{took:6} s  {name}")


def main() -> int:
    arguments = parse_arguments()
    target = Path(os.environ["CARGO_TARGET_DIR"])
    cargo = arguments.build
    scope = f"test(~{arguments.filter})" if arguments.filter else "all()"
    if not re.fullmatch(r"[\w:]*", arguments.filter):
        sys.exit(f"error: {arguments.filter!r} is no part of a test's name: write letters, digits, _ and ::")
    if arguments.crate:
        cargo, package = prepare_crate(arguments)
        scope += f" & package(={package})"
    cargo = ["--locked", *cargo]
    if arguments.timings:
        build(["cargo", "test", "-q", "--no-run", "--timings", *cargo])
    summary = Summary()
    scope = select_tests(cargo, scope, arguments.ignored, summary)
    # nextest keeps its report in the checkout, whatever the target directory is.
    report = Path("target/nextest/default/junit.xml")
    report.unlink(missing_ok=True)
    slots = os.environ.get("NEXTEST_TEST_THREADS", 3 * len(os.sched_getaffinity(0)))
    run = ["cargo", "nextest", "run", *cargo, "--cargo-quiet", "--run-ignored=all", "-E", scope, f"--test-threads={slots}"]
    status = subprocess.run(run, check=False).returncode
    if report.exists():
        read_report(report, summary)
    if arguments.doctests:
        run_doctests(cargo, summary)
    if arguments.timings:
        print_slowest("builds", build_seconds(target / "cargo-timings/cargo-timing.html"))
        print_slowest("tests", summary.seconds)
    print(f"\n==> test summary: {summary.passed} passed, {len(summary.failed)} failed, {len(summary.skipped)} skipped")
    for test in summary.skipped:
        print(f"  skipped: {test}")
    for test in summary.failed:
        print(f"  failed: {test}")
    if status != 0 and not summary.failed:
        print("==> nextest itself failed: see above")
    return 1 if status != 0 or summary.failed else 0


if __name__ == "__main__":
    sys.exit(main())
