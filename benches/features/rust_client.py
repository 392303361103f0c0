"""The operations of the Rust client, which `kvload features` runs on one connection to the cluster."""

import json
import os
import time
from functools import cache, partial
from subprocess import PIPE, Popen

from queries import running

from .fixtures import Fixtures, Job, Operations

NAMES = """put get get_at delete put_if_absent put_ttl touch increment update get_many put_many scan scan_at scan_keys
delete_prefix batch transact interact lease revoke lock watch consume snapshot history query filter index set_add
set_read"""


def connect(fixtures: Fixtures) -> Operations:
    @cache
    def kvload() -> Popen[bytes]:
        command = [str(fixtures.cluster.binaries / "kvload"), "features", "--endpoints", fixtures.cluster.endpoints]
        process = fixtures.resources.enter_context(running(command, stdin=PIPE, stdout=PIPE))
        fixtures.client_pids.append(process.pid)
        return process

    def run(operation: str, job: Job) -> int:
        started = time.perf_counter()
        process = kvload()
        assert process.stdin and process.stdout
        fields = {name: getattr(job, name) for name in ("keyspace", "prefix", "count", "value", "argument")}
        request = {"operation": operation, "is_leaderless": job.keyspace.startswith("ap"), **fields}
        os.write(process.stdin.fileno(), f"{json.dumps(request)}\n".encode())
        reply = json.loads(process.stdout.readline() or '{"error": "kvload has exited"}')
        if "error" in reply:
            raise RuntimeError(reply["error"])
        fixtures.pipe_seconds += time.perf_counter() - started - reply["seconds"]
        return int(reply["count"])

    return {name: partial(run, name) for name in NAMES.split()}
