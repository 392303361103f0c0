"""The operations of the Redis protocol, and the features that only it has."""

from collections.abc import Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Any

import redis

from .catalog import CALL, ELEMENTS, VALUE, Feature, put, write
from .fixtures import DATABASES, REPEATS, TIMEOUT_SECONDS, TTL_SECONDS, Fixtures, Job, Operations, each, random_text

SCRIPT = "for _, key in ipairs(KEYS) do redis.call('set', key, ARGV[1]) end return #KEYS"

# For each type: its keyspace, its small size, and the command that adds an element.
TYPES = {
    "hash": ("ranges", 200, "HSET {key} {member} {fresh}"),
    "list": ("ranges", 200, "RPUSH {key} {member}"),
    "set": ("ranges", 200, "SADD {key} {member}"),
    "sorted set": ("ranges", 200, "ZADD {key} {index} {member}"),
    "stream": ("ranges", 200, "XADD {key} {index}-1 item {member}"),
    "AP hash": ("ap-typed", 20, "HSET {key} {member} {fresh}"),
    "AP sorted set": ("ap-typed", 20, "ZADD {key} {index} {member}"),
}

# An item is these commands, which leave the size as it is. After `=` comes the reply, `#` and its length, or `*` for
# any but nil. If that depends on the size, the item is an element instead.
COMMANDS = [
    ("hash", "HSET {key} {member} {fresh} = 0"),
    ("hash", "HGET {key} {member} = *"),
    ("hash", "HINCRBY {key} {fresh} 7 = 7; HDEL {key} {fresh} = 1"),
    ("hash", "HGETALL {key} = #{twice}"),
    ("hash", "HRANDFIELD {key} = *"),
    ("hash", "COPY {key} {key}{fresh} = 1; DEL {key}{fresh} = 1; HLEN {key} = {size}"),
    ("list", "LINDEX {key} {index} = {member}"),
    ("list", "LRANGE {key} 0 -1 = #{size}"),
    ("list", "LPUSH {key} {fresh} = *; LPOP {key} = {fresh}"),
    ("list", "LINSERT {key} BEFORE {member} {fresh} = *; LREM {key} 1 {fresh} = 1"),
    ("list", "BLMOVE {key} {key} LEFT RIGHT 1 = *"),
    ("set", "SADD {key} {fresh} = 1; SREM {key} {fresh} = 1"),
    ("set", "SISMEMBER {key} {member} = 1"),
    ("set", "SMEMBERS {key} = #{size}"),
    ("set", "SUNIONSTORE {key}{fresh} {key} = {size}"),
    ("set", "SPOP {key} = *; SADD {key} {fresh} = 1"),
    ("sorted set", "ZADD {key} {index} {fresh} = 1; ZREM {key} {fresh} = 1"),
    ("sorted set", "ZRANK {key} {member} = {index}"),
    ("sorted set", "ZRANGEBYSCORE {key} {index} +inf LIMIT 0 1 = #1"),
    ("sorted set", "ZRANGE {key} 0 -1 WITHSCORES = #{twice}"),
    ("sorted set", "ZPOPMIN {key} = #2; ZADD {key} {index} {fresh} = 1"),
    ("stream", "XRANGE {key} - + = #{size}"),
    ("stream", "XGROUP CREATE {key} {fresh} {index}-0 = OK; "
               "XREADGROUP GROUP {fresh} worker COUNT 1 STREAMS {key} > = #1; "
               "XACK {key} {fresh} {index}-1 = 1; XGROUP DESTROY {key} {fresh} = 1"),
    ("stream", "XADD {key} MAXLEN {size} * item {fresh} = *"),
    ("AP hash", "HSET {key} {member} {fresh} = 0"),
    ("AP hash", "HGET {key} {member} = *"),
    ("AP hash", "HGETALL {key} = #{twice}"),
    ("AP sorted set", "ZINCRBY {key} 1 {member} = *"),
]


@cache
def connection(fixtures: Fixtures, keyspace: str, node: int) -> Any:
    address = {"host": "127.0.0.1", "port": fixtures.cluster.redis_ports[node], "db": DATABASES[keyspace]}
    return redis.Connection(**address, protocol=2, socket_timeout=TIMEOUT_SECONDS)


def pipeline(fixtures: Fixtures, job: Job, commands: Sequence[Sequence[object]]) -> list[Any]:
    link = connection(fixtures, job.keyspace, fixtures.node)
    link.send_packed_command(link.pack_commands(commands), check_health=False)
    return [link.read_response() for _ in commands]


def expand(template: str, key: str, index: int, size: int) -> str:
    member = f"member:{index:06}"
    return template.format(key=key, index=index, member=member, fresh=random_text(14), size=size, twice=2 * size)


@cache
def collection(fixtures: Fixtures, kind: str, size: int, template: str) -> Job:
    """Each feature has a collection of its own, whose key is the job's prefix."""
    keyspace, _, add = TYPES[kind]
    job = fixtures.new(keyspace)
    pipeline(fixtures, job, [expand(add, job.prefix, index, size).split() for index in range(size)])
    return job


def prepare(kind: str, template: str, fixtures: Fixtures, size: int) -> Job:
    job = collection(fixtures, kind, size, template)
    is_whole = template.endswith(("{size}", "{twice}"))
    indexes = [0] if is_whole else [number * size // REPEATS for number in range(REPEATS)]
    steps = [step.split(" = ") for index in indexes for step in expand(template, job.prefix, index, size).split("; ")]
    payload = [(command.split(), reply) for command, reply in steps]
    return replace(job, count=size if is_whole else REPEATS, expected=len(steps), payload=payload)


def matches(reply: Any, expected: str) -> bool:
    if expected == "*":
        return reply is not None
    if isinstance(reply, list):
        return expected == f"#{len(reply)}"
    return expected == (reply.decode() if isinstance(reply, bytes) else str(reply))


def feature(kind: str, template: str) -> Feature:
    names = ", ".join(step.split()[0] for step in template.split("; "))
    return Feature(f"Redis {kind}: {names}", "commands", ELEMENTS, TYPES[kind][1], partial(prepare, kind, template))


FEATURES = [
    *(feature(kind, template) for kind, template in COMMANDS),
    Feature("Redis string: APPEND", "append", VALUE, 600, partial(put, "ranges")),
    Feature("Redis script", "script", CALL, 30, partial(write, "hashed")),
    Feature("Redis Pub/Sub", "publish", CALL, 30, lambda fixtures, count: fixtures.new("ranges", count)),
]


def connect(fixtures: Fixtures) -> Operations:
    connection.cache_clear()
    send = partial(pipeline, fixtures)

    def call(job: Job, *command: object) -> Any:
        return send(job, [command])[0]

    def sets(job: Job) -> list[tuple[str, ...]]:
        return [("SET", key, job.value) for key in job.keys]

    def mset(job: Job) -> int:
        return job.count if call(job, "MSET", *(part for key in job.keys for part in (key, job.value))) else 0

    def scan_keys(job: Job) -> int:
        cursor = None
        found: set[bytes] = set()
        while cursor != b"0":
            cursor, keys = call(job, "SCAN", cursor or 0, "MATCH", f"{job.prefix}*", "COUNT", 1_000)
            found.update(keys)
        return len(found)

    def transact(job: Job) -> int:
        return len(send(job, [("MULTI",), *sets(job), ("EXEC",)])[-1])

    def interact(job: Job) -> int:
        call(job, "WATCH", *job.keys)
        return min(sum(call(job, "GET", key) is not None for key in job.keys), transact(job))

    def publish(job: Job) -> int:
        """The subscriber is on another node than the publisher."""
        subscriber = connection(fixtures, job.keyspace, fixtures.node - 1)
        subscriber.send_command("SUBSCRIBE", job.prefix)
        subscriber.read_response()
        send(job, [("PUBLISH", job.prefix, job.value)] * job.count)
        messages = [subscriber.read_response()[2] for _ in range(job.count)]
        subscriber.send_command("UNSUBSCRIBE")
        subscriber.read_response()
        return messages.count(job.value.encode())

    return {
        "put": each(lambda job, key: call(job, "SET", key, job.value)),
        "get": each(lambda job, key: call(job, "GET", key) == job.value.encode()),
        "delete": each(lambda job, key: call(job, "DEL", key)),
        "put_if_absent": each(lambda job, key: call(job, "SET", key, job.value, "NX")),
        "put_ttl": each(lambda job, key: call(job, "SET", key, job.value, "EX", TTL_SECONDS)),
        "touch": each(lambda job, key: call(job, "EXPIRE", key, TTL_SECONDS)),
        "increment": each(lambda job, key: call(job, "INCRBY", key, 7) == 7),
        "append": each(lambda job, key: call(job, "APPEND", key, job.value) == len(job.value)),
        "get_many": lambda job: call(job, "MGET", *job.keys).count(job.value.encode()),
        "put_many": lambda job: send(job, sets(job)).count(b"OK"),
        "scan_keys": scan_keys,
        "batch": mset,
        "transact": transact,
        "interact": interact,
        "script": lambda job: call(job, "EVAL", SCRIPT, job.count, *job.keys, job.value),
        "publish": publish,
        "commands": lambda job: sum(matches(call(job, *command), reply) for command, reply in job.payload),
    }
