"""The operations of the Python package."""

import json
from functools import cache

import kvorum

from .fixtures import TIMEOUT_SECONDS, TTL_SECONDS, Fixtures, Job, Operations, each


def connect(fixtures: Fixtures) -> Operations:
    client = fixtures.client
    keyspace = cache(client.keyspace)

    def get(job: Job, key: str) -> bool:
        return keyspace(job.keyspace).get(key, at=job.argument or None) == job.value.encode()

    def put_many(job: Job) -> int:
        return fixtures.store(job).count

    def scan(job: Job) -> int:
        value = job.value.encode()
        return sum(entry.value == value for entry in keyspace(job.keyspace).scan(job.prefix, at=job.argument or None))

    def transact(job: Job) -> int:
        transaction = client.transaction()
        for key in job.keys:
            transaction.put(job.keyspace, key, job.value)
        return len(transaction.commit().results)

    def interact(job: Job) -> int:
        def body(txn: kvorum.Txn) -> int:
            found = [key for key in job.keys if txn.get(job.keyspace, key)]
            for key in found:
                txn.put(job.keyspace, key, job.value)
            return len(found)

        return client.transact(body)

    def lease(job: Job, _: str) -> bool:
        granted = keyspace(job.keyspace).grant_lease(TTL_SECONDS)
        renewed = keyspace(job.keyspace).keep_lease_alive(granted)
        keyspace(job.keyspace).revoke_lease(granted)
        return renewed.id == granted.id

    def revoke(job: Job) -> int:
        keyspace(job.keyspace).revoke_lease(job.argument)
        return job.count

    def lock(job: Job, name: str) -> int:
        with keyspace(job.keyspace).lock(name) as held:
            return held.token

    def watch(job: Job) -> int:
        with keyspace(job.keyspace).watch(prefix=job.prefix, start=job.argument) as stream:
            changes = (stream.next(TIMEOUT_SECONDS) for _ in range(job.count))
            return len({change.key for change in changes if change})

    def consume(job: Job) -> int:
        consumer = client.consumer(job.argument)
        events = 0
        while events < job.count and (batch := consumer.fetch(10)) and consumer.ack(batch):
            events += len(batch.events)
        return events

    return {
        "put": each(lambda job, key: keyspace(job.keyspace).put(key, job.value)),
        "get": each(get),
        "get_at": each(get),
        "delete": each(lambda job, key: keyspace(job.keyspace).delete(key)),
        "put_if_absent": each(lambda job, key: keyspace(job.keyspace).put(key, job.value, if_absent=True)),
        "put_ttl": each(lambda job, key: keyspace(job.keyspace).put(key, job.value, ttl=TTL_SECONDS)),
        "touch": each(lambda job, key: keyspace(job.keyspace).touch(key, TTL_SECONDS)),
        "increment": each(lambda job, key: keyspace(job.keyspace).increment(key, 7) == 7),
        "update": each(lambda job, key: keyspace(job.keyspace).update(key, json.loads(job.argument))),
        "get_many": lambda job: keyspace(job.keyspace).get_many(job.keys).count(job.value.encode()),
        "put_many": put_many,
        "scan": scan,
        "scan_at": scan,
        "scan_keys": lambda job: sum(1 for _ in keyspace(job.keyspace).scan(job.prefix, keys_only=True)),
        "delete_prefix": lambda job: keyspace(job.keyspace).delete_range(job.prefix),
        "transact": transact,
        "interact": interact,
        "lease": each(lease),
        "revoke": revoke,
        "lock": each(lock),
        "watch": watch,
        "consume": consume,
        "snapshot": lambda job: client.release_snapshot(client.create_snapshot(job.keyspace)),
        "history": lambda job: len(keyspace(job.keyspace).history(job.keys[0], limit=job.count)),
        "query": lambda job: sum(keyspace(job.keyspace).query(job.argument).columns[-1].to_pylist()),
        "filter": lambda job: sum(1 for _ in keyspace(job.keyspace).scan(where=job.argument)),
        "index": lambda job: keyspace(job.keyspace).create_index(job.argument).rows_indexed,
        "read_table": lambda job: len(keyspace(job.keyspace).to_arrow()),
        "load": lambda job: keyspace(job.keyspace).load(job.payload, key="id"),
        "set_add": each(lambda job, element: keyspace(job.keyspace).add(job.prefix, element)),
        "set_read": lambda job: len(entry.values) if (entry := keyspace(job.keyspace).entry(job.prefix)) else 0,
    }
