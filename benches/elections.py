"""Checks that three local nodes under load, on busy cores and without a fault, hold no election. Linux only.

    ./dev bench build
    python3 benches/elections.py bin 3600

Exits with 1 after an election, a failed request or an error in a node's log. Leader transfers are listed and allowed.
"""

import argparse
import json
import os
import signal
import subprocess
import tempfile
import time
from contextlib import ExitStack
from datetime import datetime
from pathlib import Path
from typing import Any

from queries import SHARDED_DEFAULT, Cluster, page, running, start_cluster

LOADS = ["--workload ycsb-a --clients 64", "--workload put --value-bytes 65536 --keys 500 --rate 50"]
# Below the election timer, so that the election after a failed transfer does not pass for that transfer.
TRANSFER_SECONDS_MAX = 2


def elections_won(cluster: Cluster) -> int:
    """Includes transfers, but no leader that wakes from hibernation."""
    won = 0
    for node, port in enumerate(cluster.admin_ports, 1):
        _, found, rest = page(port, "/metrics").partition("\nkv_consensus_elections_won_total ")
        if not found:
            raise SystemExit(f"error: node {node} serves no metrics: see its log")
        won += int(rest.split()[0])
    return won


def run_loads(cluster: Cluster, seconds: int) -> int:
    """Returns the number of failed requests."""
    command = [str(cluster.binaries / "kvload"), "run", "--endpoints", cluster.endpoints, "--keyspace", "default"]
    command += ["--driver", "stream", "--seconds", str(seconds)]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    failed = 0
    with ExitStack() as stack:
        for process in [stack.enter_context(running(command + load.split(), **pipes)) for load in LOADS]:
            # The exit status would allow a few errors, but no late generator, which busy cores cause.
            output, messages = process.communicate()
            result = json.loads(output or b"{}")
            if not result.get("operations"):
                raise SystemExit(f"error: kvload ended with status {process.returncode}: {messages.decode()}")
            fields = ("workload", "operations", "p99_us", "max_us", "errors", "warm_up_errors")
            print(f"{seconds} s:", ", ".join(f"{field} {result[field]}" for field in fields), flush=True)
            failed += sum(result["errors"].values()) + result["warm_up_errors"]
    return failed


def read_events(logs: Path) -> list[dict[str, Any]]:
    """The log lines of all nodes, by time. One that is not JSON, such as a panic, is an error."""
    events = []
    for log in logs.iterdir():
        # The last line may be incomplete.
        for line in log.read_text().split("\n")[:-1]:
            try:
                event = json.loads(line)
                event["time"] = datetime.fromisoformat(event["timestamp"].replace("Z", "+00:00")).timestamp()
            except ValueError:
                event = {"time": 0, "level": "ERROR"}
            events.append({"message": "", **event, "line": f"{log.stem}: {line}"})
    return sorted(events, key=lambda event: event["time"])


def count_transfers(events: list[dict[str, Any]], since: float) -> int:
    """Lists the new leaders. A transfer is a win of the next term by the replica that the leader has just chosen."""
    terms: dict[str, int] = {}
    offers: dict[str, dict[str, Any]] = {}
    transfers = 0
    for event in events:
        if event["message"].startswith("transferring leadership"):
            offers[event["shard"]] = event
        elif event["message"] == "became leader":
            offer = offers.pop(event["shard"], None)
            is_transfer = (
                offer is not None
                and int(offer["transferee"]) == int(event["replica"])
                and event["time"] - offer["time"] <= TRANSFER_SECONDS_MAX
                and terms.get(event["shard"]) == event["term"] - 1
            )
            terms[event["shard"]] = event["term"]
            if event["time"] >= since:
                print("transfer:" if is_transfer else "election, or end of hibernation:", event["line"])
                transfers += is_transfer
    return transfers


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", type=Path, help="directory with kvd and kvload")
    parser.add_argument("seconds", type=int, help="duration of the load, at most 3600")
    arguments = parser.parse_args()
    if not 1 <= arguments.seconds <= 3600:
        parser.error("seconds must be 1 to 3600")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stops the child processes too.
    logs = Path(tempfile.mkdtemp(prefix="kvelections-"))
    print(f"The nodes' logs are in {logs}", flush=True)
    with ExitStack() as stack:
        cluster = stack.enter_context(start_cluster(arguments.binaries.resolve(), keyspaces=SHARDED_DEFAULT, logs=logs))
        failed = run_loads(cluster, 3)  # After it, every shard has had its first election.
        # The counters span more time than the events, so that no transfer can offset an election.
        won_before = elections_won(cluster)
        since = time.time()
        for _ in os.sched_getaffinity(0):
            stack.enter_context(running(["sh", "-c", "while :; do :; done"]))
        failed += run_loads(cluster, arguments.seconds)
        events = read_events(logs)
        won = elections_won(cluster) - won_before
    transfers = count_transfers(events, since)
    errors = [event["line"] for event in events if event["level"] == "ERROR"]
    for line in errors:
        print(line)
    print("false suspicions", sum(event["message"].startswith("suspecting a silent node") for event in events))
    print(f"elections {won - transfers}, transfers {transfers}, failed requests {failed}, logged errors {len(errors)}")
    if won != transfers or failed or errors:
        raise SystemExit(1)


if __name__ == "__main__":
    main()
