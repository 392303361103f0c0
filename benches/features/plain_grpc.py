"""The operations of a gRPC client that has only the `.proto` files, and one node's address."""

import subprocess
import sys
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import Any

import grpc
from google.protobuf import descriptor_pb2, message_factory

from .fixtures import TIMEOUT_SECONDS, TTL_SECONDS, Fixtures, Job, Operations, each

PROTOS = Path(__file__).resolve().parents[2] / "api/proto"
TTL_MS = TTL_SECONDS * 1_000


def compile_protos(directory: Path) -> Any:
    """Returns the class of every message by its full name."""
    output = directory / "descriptors"
    flags = [f"--proto_path={PROTOS}", f"--descriptor_set_out={output}", *map(str, PROTOS.glob("*.proto"))]
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *flags], check=True)
    return message_factory.GetMessages(descriptor_pb2.FileDescriptorSet.FromString(output.read_bytes()).file)


def puts(job: Job, keys: Iterable[str], **fields: str) -> list[dict[str, Any]]:
    value = job.value.encode()
    return [{"put": {"key": key.encode(), "value": value}, **fields} for key in keys]


def connect(fixtures: Fixtures) -> Operations:
    messages = compile_protos(fixtures.directory)
    pool = messages["kv.v1.Entry"].DESCRIPTOR.file.pool
    options = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", -1)]
    channel = grpc.insecure_channel(fixtures.endpoint, options)

    @cache
    def stub(path: str) -> tuple[Any, Any]:
        method = pool.FindMethodByName("kv.v1." + path.replace("/", "."))
        request = messages[method.input_type.full_name]
        kind = channel.unary_stream if method.server_streaming else channel.unary_unary
        reply = messages[method.output_type.full_name]
        return request, kind(f"/kv.v1.{path}", request.SerializeToString, reply.FromString)

    def call(path: str, /, **fields: Any) -> Any:
        request, send = stub(path)
        return send(request(**fields), timeout=TIMEOUT_SECONDS)

    def kv(method: str, job: Job, **fields: Any) -> Any:
        return call(f"Kv/{method}", header={"keyspace": job.keyspace}, **fields)

    def write(method: str, job: Job, key: str, **fields: Any) -> Any:
        return kv(method, job, **{method.lower(): {"key": key.encode(), **fields}}).applied

    def put(job: Job, key: str, **fields: Any) -> Any:
        return write("Put", job, key, value=job.value.encode(), **fields)

    def get(job: Job, key: str, **fields: Any) -> Any:
        return kv("Get", job, key=key.encode(), **fields).entry

    def batch(job: Job, operations: list[dict[str, Any]]) -> int:
        reply = kv("Batch", job, operations=operations)
        return len(reply.results) if reply.applied else 0

    def scan(job: Job, value: str, **fields: Any) -> int:
        replies = kv("Scan", job, start=job.prefix.encode(), end=job.end.encode(), **fields)
        expected = value.encode()
        return sum(entry.value == expected for reply in replies for entry in reply.entries)

    def transact(operations: list[dict[str, Any]]) -> Any:
        return call("Txn/Transact", operations=operations).results

    def get_many(job: Job) -> int:
        results = transact([{"keyspace": job.keyspace, "get": {"key": key.encode()}} for key in job.keys])
        return [result.entry.value for result in results].count(job.value.encode())

    def update(job: Job, key: str) -> Any:
        return transact([{"keyspace": job.keyspace, "update": {"key": key.encode(), "changes": job.argument}}])

    def interact(job: Job) -> int:
        writes = puts(job, job.keys, keyspace=job.keyspace)
        for key, operation in zip(job.keys, writes, strict=True):
            operation["put"]["condition"] = {"version": get(job, key).version}
        return len(transact(writes))

    def leases(method: str, job: Job, **fields: Any) -> Any:
        return call(f"Leases/{method}", keyspace=job.keyspace, **fields)

    def lease(job: Job, _: str) -> Any:
        granted = leases("GrantLease", job, ttl_ms=TTL_MS).id
        return leases("KeepLeaseAlive", job, id=granted).id == granted and leases("RevokeLease", job, id=granted)

    def lock(job: Job) -> int:
        granted = leases("GrantLease", job, ttl_ms=TTL_MS).id
        released = 0
        for name in map(str.encode, job.keys):
            token = leases("Lock", job, name=name, lease=granted).token
            released += leases("Unlock", job, name=name, lease=granted, token=token).released
        leases("RevokeLease", job, id=granted)
        return released

    def watch(job: Job) -> int:
        start = {"from": job.argument}
        stream = call("Watch/Watch", keyspace=job.keyspace, key=job.prefix.encode(), prefix=True, **start)
        keys: set[bytes] = set()
        while len(keys) < job.count:
            keys.update(event.entry.key for event in next(stream).events)
        stream.cancel()
        return len(keys)

    def consume(job: Job) -> int:
        events = 0
        while events < job.count and (leased := call("Consumers/Fetch", name=job.argument, wait_ms=10_000).batch).token:
            events += len(leased.events) * call("Consumers/Ack", name=job.argument, token=leased.token).accepted
        return events

    def snapshot(job: Job) -> int:
        created = call("Snapshots/CreateSnapshot", keyspaces=[job.keyspace])
        return int(call("Snapshots/ReleaseSnapshot", id=created.id).existed)

    def history(job: Job) -> int:
        header = {"keyspace": job.keyspace}
        return len(call("Snapshots/KeyHistory", header=header, key=job.keys[0].encode(), limit=job.count).versions)

    def query(job: Job) -> int:
        replies = call("Sql/Select", query={"header": {"keyspace": job.keyspace}, "statement": job.argument})
        return sum(row.values[-1].integer for reply in replies for row in reply.result.rows)

    def filter_rows(job: Job) -> int:
        rows = {"scan": {"header": {"keyspace": job.keyspace}}, "filter": job.argument}
        return sum(len(reply.filter.entries) for reply in call("Sql/FilterRows", filter=rows))

    return {
        "put": each(put),
        "get": each(lambda job, key: get(job, key).value == job.value.encode()),
        "get_at": each(lambda job, key: get(job, key, at={"snapshot": job.argument}).value == job.value.encode()),
        "delete": each(lambda job, key: write("Delete", job, key)),
        "put_if_absent": each(lambda job, key: put(job, key, condition={"absent": {}})),
        "put_ttl": each(lambda job, key: put(job, key, ttl_ms=TTL_MS)),
        "touch": each(lambda job, key: write("Touch", job, key, ttl_ms=TTL_MS)),
        "increment": each(lambda job, key: write("Increment", job, key, delta=7)),
        "update": each(update),
        "get_many": get_many,
        "put_many": lambda job: sum(batch(job, puts(job, page)) for page in job.pages()),
        "scan": lambda job: scan(job, job.value),
        "scan_at": lambda job: scan(job, job.value, at={"snapshot": job.argument}),
        "scan_keys": lambda job: scan(job, "", keys_only=True),
        "batch": lambda job: batch(job, puts(job, job.keys)),
        "transact": lambda job: len(transact(puts(job, job.keys, keyspace=job.keyspace))),
        "interact": interact,
        "lease": each(lease),
        "revoke": lambda job: job.count if leases("RevokeLease", job, id=int(job.argument, 16)) else 0,
        "lock": lock,
        "watch": watch,
        "consume": consume,
        "snapshot": snapshot,
        "history": history,
        "query": query,
        "filter": filter_rows,
        "set_add": each(lambda job, key: batch(job, [{"add": {"key": job.prefix.encode(), "element": key.encode()}}])),
        "set_read": lambda job: len(get(job, job.prefix).values),
    }
