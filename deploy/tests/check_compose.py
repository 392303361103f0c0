"""Runs the services of the Compose file, as `docker compose config` resolves them, in the image."""

import json
from typing import Any

from harness import DEPLOY, Container, Mount, Runtime, attempt, passed, run, wait_until

NODES = ["kvd1", "kvd2", "kvd3"]


def start(runtime: Runtime, name: str, service: dict[str, Any]) -> Container:
    mounts = [
        Mount(runtime.volume(it["source"]), it["target"], it.get("read_only", False)) for it in service["volumes"]
    ]
    container = runtime.start(name, service["command"] or [], service.get("environment", {}), mounts)
    runtime.publish(name, container.address)
    return container


def up(runtime: Runtime, services: dict[str, Any]) -> list[Container]:
    assert start(runtime, "key", services["key"]).process.wait() == 0
    nodes = [start(runtime, name, services[name]) for name in NODES]
    health_check = services["kvd1"]["healthcheck"]["test"][1:]
    wait_until("healthy nodes", lambda: all(attempt([*it.enter, *health_check]).returncode == 0 for it in nodes))
    return nodes


def main() -> None:
    services = json.loads(run(["docker-compose", "-f", DEPLOY / "compose.yaml", "config", "--format", "json"]))[
        "services"
    ]
    assert sorted(services) == ["key", *NODES]
    runtime = Runtime()
    nodes = up(runtime, services)
    run([*nodes[0].enter, "kvctl", "put", "greeting", "hello"])
    passed("three nodes with one configuration form a cluster")
    for node in nodes:
        node.stop()
    nodes = up(runtime, services)
    assert "hello" in run([*nodes[2].enter, "kvctl", "get", "greeting", "--timeout", "30s"])
    passed("all nodes return with new addresses and their data")


main()
