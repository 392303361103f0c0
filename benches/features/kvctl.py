"""The operations of kvctl. Each request starts a process, whose time counts."""

import json
from typing import Any

from .fixtures import TTL_SECONDS, Fixtures, Job, Operations, each

TTL = f"--ttl={TTL_SECONDS}s"


def connect(fixtures: Fixtures) -> Operations:
    def run(job: Job, *arguments: str, stdin: str = "") -> str:
        return fixtures.kvctl(*arguments, keyspace=job.keyspace, stdin=stdin).stdout

    def lines(job: Job, *arguments: str) -> int:
        return run(job, *arguments).count("\n")

    def report(job: Job, *arguments: str, stdin: str = "") -> Any:
        return json.loads(run(job, "-o", "json", *arguments, stdin=stdin))

    def puts(job: Job, **members: str) -> str:
        """The values and keys need no escapes, and encoding each line would take longer than kvctl does."""
        rest = json.dumps({"value": job.value, **members})[1:]
        return "".join(f'{{"key": "{key}", {rest}\n' for key in job.keys)

    def scan(job: Job, *flags: str) -> int:
        return run(job, "-o", "raw", "scan", "--prefix", job.prefix, *flags).count(job.value)

    def lease(job: Job, _: str) -> str:
        granted = run(job, "lease", "grant", TTL).strip()
        run(job, "lease", "keep-alive", granted, "--once")
        return run(job, "lease", "revoke", granted)

    def watch(job: Job) -> int:
        return lines(job, "watch", "--prefix", job.prefix, f"--from={job.argument}", f"--count={job.count}")

    def snapshot(job: Job) -> int:
        created = run(job, "snapshot", "create", "-k", job.keyspace).strip()
        return run(job, "snapshot", "release", created) == "OK\n"

    def convert(job: Job) -> int:
        status = report(job, "keyspace", "convert", job.keyspace, "--shard-by", job.argument, "--yes")
        return job.count if status["stage"] == "done" else 0

    return {
        "put": each(lambda job, key: run(job, "put", key, job.value)),
        "get": each(lambda job, key: run(job, "-o", "raw", "get", key) == job.value),
        "get_at": each(lambda job, key: run(job, "-o", "raw", "get", key, "--at", job.argument) == job.value),
        "delete": each(lambda job, key: run(job, "del", key)),
        "put_if_absent": each(lambda job, key: run(job, "put", key, job.value, "--if-absent")),
        "put_ttl": each(lambda job, key: run(job, "put", key, job.value, TTL)),
        "touch": each(lambda job, key: run(job, "touch", key, TTL)),
        "increment": each(lambda job, key: run(job, "incr", key, "7") == "7\n"),
        "update": each(lambda job, key: run(job, "update", key, job.argument)),
        "put_many": lambda job: report(job, "import", "-", stdin=puts(job))["imported"],
        "scan": scan,
        "scan_at": lambda job: scan(job, "--at", job.argument),
        "scan_keys": lambda job: lines(job, "-o", "raw", "scan", "--prefix", job.prefix, "--keys-only"),
        "delete_prefix": lambda job: report(job, "del", "--prefix", job.prefix)["deleted"],
        "batch": lambda job: run(job, "batch", "-", stdin=puts(job, op="put")).count("applied"),
        "transact": lambda job: run(job, "txn", "-", stdin=puts(job, op="put")).count("applied"),
        "lease": each(lease),
        "revoke": lambda job: job.count if run(job, "lease", "revoke", job.argument) else 0,
        "lock": each(lambda job, name: run(job, "lock", name, "--", "printenv", "KVORUM_FENCING_TOKEN")),
        "watch": watch,
        "consume": lambda job: lines(job, "consumer", "run", job.argument, f"--count={job.count}"),
        "snapshot": snapshot,
        "history": lambda job: len(report(job, "history", job.keys[0], f"--limit={job.count}")["versions"]),
        "query": lambda job: sum(row["amount"] for row in report(job, "query", job.argument)),
        "filter": lambda job: lines(job, "-o", "raw", "scan", "--where", job.argument),
        "index": lambda job: report(job, "index", "create", job.keyspace, f"{job.argument}:text")["rows_indexed"],
        "load": lambda job: report(job, "import", job.argument, "--key", "{id}")["imported"],
        "export": lambda job: report(job, "export", job.argument)["rows"],
        "import": lambda job: report(job, "import", job.argument)["imported"],
        "backup": lambda job: report(job, "backup", "create", job.argument, "-k", job.keyspace)["rows"],
        "restore": lambda job: report(job, "backup", "restore", job.argument, "--as", job.keyspace)["rows"],
        "convert": convert,
        "set_add": each(lambda job, element: run(job, "set", "add", job.prefix, element)),
        "set_read": lambda job: lines(job, "set", "list", job.prefix),
    }
