"""The operations of the HTTP API, on one connection that is kept open."""

import json
from contextlib import closing
from functools import partial
from http.client import HTTPConnection, HTTPResponse
from select import select
from typing import Any
from urllib.parse import urlencode

from .fixtures import TIMEOUT_SECONDS, TTL_SECONDS, Fixtures, Job, Operations, each

TTL = f"{TTL_SECONDS}s"


def connect(fixtures: Fixtures) -> Operations:
    new_connection = partial(HTTPConnection, "127.0.0.1", fixtures.cluster.http_ports[fixtures.node], TIMEOUT_SECONDS)
    connection = new_connection()

    def send(method: str, path: str, body: str | None = None, **headers: str) -> tuple[HTTPResponse, bytes]:
        # Between requests the socket is readable only if the node has closed it for being idle.
        if connection.sock and select([connection.sock], [], [], 0)[0]:
            connection.close()
        connection.request(method, f"/v1/{path}", body and body.encode(), headers)
        response = connection.getresponse()
        content = response.read()
        if response.status >= 300:
            raise RuntimeError(f"{method} {path} got {response.status}: {content.decode()}")
        return response, content

    def call(path: str, method: str = "POST", /, **members: Any) -> Any:
        body = None if method == "GET" else json.dumps(members)
        return json.loads(send(method, path, body, **{"Content-Type": "application/json"})[1] or "true")

    def url(job: Job, route: str, **query: object) -> str:
        return f"keyspaces/{job.keyspace}/{route}" + (f"?{urlencode(query)}" if query else "")

    def put(job: Job, key: str, /, **headers: str) -> object:
        return send("PUT", url(job, f"keys/{key}"), job.value, **headers)

    def get(job: Job, key: str, **query: str) -> bool:
        return send("GET", url(job, f"keys/{key}", **query))[1] == job.value.encode()

    def get_many(job: Job) -> int:
        pages = (call(url(job, "get"), keys=keys)["entries"] for keys in job.pages())
        return sum(entry["value"] == job.value for entries in pages for entry in entries)

    def scan(job: Job, value: str | None, **query: str) -> int:
        page = call(url(job, "keys", prefix=job.prefix, limit=10_000, **query), "GET")
        found: int = sum(entry.get("value") == value for entry in page["entries"])
        if page["continuation"]:
            found += scan(job, value, **query | {"continuation": page["continuation"]})
        return found

    def delete_prefix(job: Job) -> int:
        reply = call(url(job, "delete"), prefix=job.prefix)
        return int(reply["deleted"]) + (delete_prefix(job) if reply["more"] else 0)

    def transact(job: Job, checks_versions: bool = False) -> int:
        operations = [{"op": "put", "key": key, "value": job.value} for key in job.keys]
        if checks_versions:
            for key, operation in zip(job.keys, operations, strict=True):
                operation["if_version"] = send("GET", url(job, f"keys/{key}"))[0].headers["ETag"].strip('"')
        return len(call("transactions", keyspace=job.keyspace, operations=operations)["results"])

    def lease(job: Job, _: str) -> Any:
        granted = call(url(job, "leases"), ttl=TTL)["id"]
        return send("POST", url(job, f"leases/{granted}/keep-alive")) and call(url(job, f"leases/{granted}/revoke"))

    def lock(job: Job) -> int:
        granted = call(url(job, "leases"), ttl=TTL)["id"]
        released = 0
        for name in job.keys:
            token = call(url(job, "lock"), name=name, lease=granted)["token"]
            released += call(url(job, "unlock"), name=name, lease=granted, token=token)["released"]
        call(url(job, f"leases/{granted}/revoke"))
        return released

    def watch(job: Job) -> int:
        keys: set[str] = set()
        with closing(new_connection()) as stream:
            stream.request("GET", "/v1/" + url(job, "watch", prefix=job.prefix, **{"from": job.argument}))
            for line in stream.getresponse():
                if line.startswith(b"data:") and "key" in (event := json.loads(line[5:])):
                    keys.add(event["key"])
                if len(keys) == job.count or line.startswith(b"event: failure"):
                    break
        return len(keys)

    def consume(job: Job) -> int:
        events = 0
        while events < job.count and (batch := call(f"consumers/{job.argument}/fetch", wait="10s"))["events"]:
            events += len(batch["events"]) * call(f"consumers/{job.argument}/ack", token=batch["token"])["accepted"]
        return events

    def snapshot(job: Job) -> int:
        created = call("snapshots", keyspaces=[job.keyspace])["id"]
        return int(call(f"snapshots/{created}/release")["existed"])

    return {
        "put": each(put),
        "get": each(get),
        "get_at": each(lambda job, key: get(job, key, at=job.argument)),
        "delete": each(lambda job, key: send("DELETE", url(job, f"keys/{key}"))),
        "put_if_absent": each(partial(put, **{"If-None-Match": "*"})),
        "put_ttl": each(lambda job, key: send("PUT", url(job, f"keys/{key}", ttl=TTL), job.value)),
        "touch": each(lambda job, key: call(url(job, f"keys/{key}"), "PATCH", ttl=TTL)),
        "increment": each(lambda job, key: send("POST", url(job, f"keys/{key}", increment=7))),
        "update": each(lambda job, key: call(url(job, f"keys/{key}"), "PATCH", update=json.loads(job.argument))),
        "get_many": get_many,
        "scan": lambda job: scan(job, job.value),
        "scan_at": lambda job: scan(job, job.value, at=job.argument),
        "scan_keys": lambda job: scan(job, None, keys_only="true"),
        "delete_prefix": delete_prefix,
        "transact": transact,
        "interact": partial(transact, checks_versions=True),
        "lease": each(lease),
        "revoke": lambda job: job.count if call(url(job, f"leases/{job.argument}/revoke")) else 0,
        "lock": lock,
        "watch": watch,
        "consume": consume,
        "snapshot": snapshot,
        "history": lambda job: len(call(url(job, "versions", key=job.keys[0], limit=job.count), "GET")["versions"]),
        "query": lambda job: sum(row[-1] for row in call(url(job, "query"), sql=job.argument)["rows"]),
        "set_add": each(lambda job, element: call(url(job, f"keys/{job.prefix}"), "PATCH", add=element)),
        "set_read": lambda job: len(call(url(job, f"keys/{job.prefix}"), "GET")["values"]),
    }
