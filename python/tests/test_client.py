"""The blocking client."""

import contextlib
import pickle
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest

import kvorum
from kvorum import Client, Keyspace

Create = Callable[..., Keyspace]


def test_values_round_trip_and_kvctl_sees_them(store: Keyspace, kvctl: Callable[..., bytes]) -> None:
    version = store.put("plain/é", "grüß", ttl=timedelta(hours=1))
    entry = store.entry("plain/é".encode())
    assert entry is not None and (entry.value, entry.version) == ("grüß".encode(), version)
    assert entry.expires == pytest.approx(time.time() + 3_600, abs=600)
    assert kvctl("-k", store.name, "-o", "raw", "get", "plain/é").strip() == "grüß".encode()
    store.put(b"plain/\xff\x00%/", bytearray())
    assert store.get(b"plain/\xff\x00%/") == b""
    store.delete("plain/é")
    assert store.get("plain/é") is None
    assert [store.increment("plain/n"), store.increment("plain/n", -3)] == [1, -2]


@pytest.mark.parametrize("mode", ["cp", "ap"])
def test_touch_changes_only_the_expiry(client: Client, mode: Any) -> None:
    client.create_keyspace(f"touched-{mode}", mode=mode, conditions="relaxed")
    sessions = client.keyspace(f"touched-{mode}")
    assert not sessions.touch("k", 60)
    sessions.put("k", "v", ttl=60)
    assert sessions.touch("k", timedelta(days=1))
    entry = sessions.entry("k")
    assert entry is not None and entry.expires == pytest.approx(time.time() + 86_400, abs=600)
    assert sessions.touch("k", None)
    entry = sessions.entry("k")
    assert entry is not None and (entry.value, entry.expires) == (b"v", None)
    client.drop_keyspace(f"touched-{mode}")


def test_fields_are_updated_in_place(client: Client, store: Keyspace) -> None:
    sale = {"if": {"stock": {">=": 1}}, "add": {"stock": -1}, "set": {"buyer": "Zoë"}}
    store.put("updated", '{"stock": 2}')
    entry = store.update("updated", sale)
    assert entry is not None and entry.value == '{"stock":1,"buyer":"Zoë"}'.encode()
    committed = client.transaction().update(store, "updated", sale).put(store, "updated/order", "1").commit()
    assert committed.results[0].entry == store.entry("updated")
    with pytest.raises(kvorum.ConditionFailed):
        store.update("updated", sale)
    assert store.increment("updated/seats", 2, max=3, ttl=60) == 2
    with pytest.raises(kvorum.ConditionFailed):
        store.increment("updated/seats", 2, max=3)
    entry = store.entry("updated/seats")
    assert entry is not None and entry.value == b"2" and entry.expires is not None


def test_failed_conditions_are_not_applied(store: Keyspace) -> None:
    version = store.put("if", "a", if_absent=True)
    conditions: list[dict[str, Any]] = [{"if_absent": True}, {"if_value": ""}, {"if_version": "1-1-1"}]
    for condition in conditions:
        with pytest.raises(kvorum.ConditionFailed) as failed:
            store.put("if", "b", **condition)
        assert failed.value.current is not None and failed.value.current.version == version
    assert pickle.loads(pickle.dumps(failed.value)).current.value == b"a"
    with pytest.raises(kvorum.NotApplied) as not_a_number:
        store.increment("if")
    assert not_a_number.value.reason == "NOT_A_NUMBER"
    store.put("if", "b", if_version=version)
    store.delete("if", if_value="b")
    with pytest.raises(kvorum.ConditionFailed):
        store.delete("if", if_present=True)


def test_bad_arguments_are_refused(client: Client, store: Keyspace) -> None:
    untyped: Any = store
    refusals: list[tuple[type[Exception], str, Callable[[], object]]] = [
        (TypeError, "bytes or str, not int", lambda: untyped.put("bad", 1)),
        (TypeError, "if_absnet", lambda: untyped.put("bad", "", if_absnet=True)),
        (TypeError, "bytes or str, not NoneType", lambda: untyped.put("bad", "", if_version=None)),
        (TypeError, "list of keys", lambda: store.get_many("bad")),
        (ValueError, "one condition", lambda: store.put("bad", "", if_absent=True, if_value="")),
        (ValueError, "100 years", lambda: store.put("bad", "", ttl=float("inf"))),
        (ValueError, "ttl is 0", lambda: store.put("bad", "", ttl=0)),
        (ValueError, "not a level", lambda: client.keyspace("store", level="fresh")),
        (ValueError, "not both", lambda: store.scan("a", start="b")),
        (ValueError, "cursor", lambda: store.watch(start="yesterday")),
        (kvorum.InvalidRequest, "key", lambda: store.put("", "")),
        (kvorum.InvalidRequest, "value_bytes_max", lambda: store.put("bad", bytes(2 << 20))),
        (kvorum.InvalidRequest, "nowhere", lambda: client.keyspace("nowhere").get("bad")),
        (kvorum.InvalidRequest, "ack", lambda: client.keyspace("store", ack="one").put("bad", "")),
        (kvorum.InvalidRequest, "host:port", lambda: kvorum.connect("no port")),
        (kvorum.InvalidRequest, "split", lambda: client.create_keyspace("bad", mode="ap", split="auto")),
        (kvorum.InvalidRequest, "write_order", lambda: client.create_keyspace("bad", write_order="clock")),
        (kvorum.InvalidRequest, "leaders", lambda: client.create_keyspace("bad", mode="ap", leaders="together")),
        (kvorum.InvalidRequest, "keep_together", lambda: client.create_keyspace("bad", keep_together="{}")),
        (kvorum.InvalidRequest, "nowhere", lambda: client.create_keyspace("bad", regions={"eu/": ["nowhere"]})),
        (kvorum.Conflict, "store", lambda: client.create_keyspace("store")),
    ]
    for kind, text, call in refusals:
        with pytest.raises(kind, match=text):
            call()
    assert store.get("bad") is None


def test_extreme_options_work_or_raise(endpoints: list[str], client: Client, create: Create) -> None:
    """A panic would raise `PanicException`, which is no `Exception`."""
    keyspace = create()
    timed: list[Callable[[float], object]] = [
        lambda time: kvorum.connect(endpoints, timeout=time).keyspace(keyspace.name).put("k", ""),
        lambda time: client.keyspace(keyspace.name, timeout=time).put_many({"k": ""}),
        lambda time: client.keyspace(keyspace.name, level=f"bounded:{time:.0f}h").get("k"),
        lambda time: client.transact(lambda txn: txn.put(keyspace, "k", ""), timeout=time),
        lambda time: keyspace.put_many({"k": ""}, ttl=time),
        lambda time: keyspace.lock("ttl", ttl=time),
        lambda time: keyspace.lock(f"wait {time}", wait=time),
        lambda time: keyspace.near_cache(time),
    ]
    sized: list[Callable[[int], object]] = [
        lambda size: list(keyspace.scan(limit=size)),
        lambda size: keyspace.near_cache(1, bytes_max=size).get("k"),
        lambda size: client.transact(lambda txn: txn.put(keyspace, "k", ""), attempts_max=size),
    ]
    for call_with_time in timed:
        for seconds in [-1, 0, 99 * 365 * 86_400, 2.0**63, float("inf"), float("nan")]:
            with contextlib.suppress(TypeError, ValueError, kvorum.KvorumError):
                call_with_time(seconds)
    for call_with_size in sized:
        for size in [-1, 0, 2**32 - 1, 2**64 - 1, 2**64]:
            with contextlib.suppress(ValueError, OverflowError, kvorum.KvorumError):
                call_with_size(size)
    keyspace.put("k", "usable")
    assert keyspace.get("k") == b"usable"


def test_many_keys_and_scans(client: Client, store: Keyspace) -> None:
    values = {f"many/{number:04}".encode(): b'{"n": %d}' % number for number in range(700)}
    store.put_many(values)
    assert store.get_many([*values, "many/none"]) == [*values.values(), None]
    assert [(entry.key, entry.value) for entry in store.scan("many/")] == list(values.items())
    last = store.scan(start="many/", end="many0", reverse=True, limit=2, keys_only=True)
    assert [entry[:2] for entry in last] == [(b"many/0699", b""), (b"many/0698", b"")]
    assert [entry.key for entry in store.scan("many/", after="many/0698")] == [b"many/0699"]
    assert [entry.value for entry in store.scan("many/", where="n = 7", select=["n"])] == [b'{"n":7}']
    assert store.delete_range(start="many/0100", end="many/0200") == 100
    assert store.delete_range("many/") == 600
    assert list(store.scan("many/")) == []
    with pytest.raises(kvorum.InvalidRequest, match="drop the keyspace"):
        store.delete_range("")
    with pytest.raises(kvorum.InvalidRequest):
        list(client.keyspace("nowhere").scan())
    with pytest.raises(kvorum.Incomplete) as incomplete:
        store.put_many({"some": "stored", "": "refused"})
    assert list(incomplete.value.failures) == [b""] and store.get("some") == b"stored"


def test_sessions_and_ap_keyspaces(client: Client, store: Keyspace, create: Create) -> None:
    session = store.session()
    session.put("session", "written")
    assert store.session_token is None and store.session(session.session_token).get("session") == b"written"
    counters = client.keyspace(create(mode="ap", merge="counter").name, ack="all", level="quorum")
    assert [counters.increment("likes", 2), counters.get("likes")] == [2, b"2"]
    sets = create(mode="ap", merge="set")
    sets.add("tags", "a"), sets.add("tags", "b"), sets.remove("tags", "a")
    assert (entry := sets.entry("tags")) is not None and entry.values == [b"b"]
    client.drop_keyspace(sets.name)
    assert store.name in client.keyspaces()


def test_one_shot_transaction_is_all_or_nothing(client: Client, store: Keyspace) -> None:
    order = client.transaction().increment(store, "shot/stock", -1).put("default", "shot", "placed", if_absent=True)
    assert order.get(store, "shot/stock").commit().results[0].number == -1
    with pytest.raises(kvorum.ConditionFailed) as failed:
        order.commit()
    assert failed.value.operation == 1
    read = client.transaction().check("default", "shot", if_value="placed").scan(store, "shot/").commit()
    assert [entry.value for entry in read.results[1].entries] == [b"-1"]


def test_interactive_transactions_of_many_threads_lose_no_update(client: Client, store: Keyspace) -> None:
    def add_one(txn: kvorum.Txn) -> int:
        number = int(txn.get(store, "txn/n") or 0) + 1
        txn.put(store, "txn/n", str(number))
        return number

    with ThreadPoolExecutor(4) as threads:
        assert sorted(threads.map(lambda _: client.transact(add_one), range(12))) == list(range(1, 13))

    escaped = []

    def fail(txn: kvorum.Txn) -> None:
        escaped.append(txn)
        txn.delete(store, "txn/n")
        assert txn.scan(store, "txn/") == []
        raise KeyError("mine")

    with pytest.raises(KeyError, match="mine"):
        client.transact(fail)
    with pytest.raises(RuntimeError, match="has ended"):
        escaped[0].put(store, "txn/n", "late")

    def lose(txn: kvorum.Txn) -> None:
        add_one(txn)
        store.increment("txn/n", 100)

    with pytest.raises(kvorum.Conflict):
        client.transact(lose, attempts_max=1)
    assert store.get("txn/n") == b"112"


def test_watch_delivers_rows_then_changes_and_resumes(store: Keyspace) -> None:
    store.put("watch/a", "1")
    with store.watch(prefix="watch/", initial=True, previous=True) as watch:
        assert next(watch).is_initial
        with pytest.raises(TimeoutError):
            watch.next(timeout=0.05)
        store.put("watch/a", "2")
        change = next(watch)
        assert watch.has_initial_rows and change.kind == "modify"
        assert change.previous is not None and change.previous.value == b"1"
    assert list(watch) == []
    store.delete("watch/a")
    resumed = store.watch(prefix="watch/", start=watch.cursor)
    assert next(resumed)[:2] == ("remove", b"watch/a")
    threading.Timer(0.05, resumed.close).start()
    assert resumed.next() is None


def test_lock_excludes_and_fences(client: Client, store: Keyspace) -> None:
    with store.lock("lock") as first:
        with pytest.raises(kvorum.LockBusy):
            store.lock("lock", wait=0)
        guarded = client.transaction().holding(first).put(store, "guarded", "1")
        guarded.commit()
        client.transact(lambda txn: txn.holding(first))
    with pytest.raises(kvorum.LockLost):
        guarded.commit()
    # A lock that is dropped is released long before its lease ends.
    assert first.is_lost and store.lock("lock", ttl=3_600).token > first.token
    store.lock("lock", wait=30).release()


def test_near_cache_hits_and_is_invalidated(store: Keyspace) -> None:
    store.put("cache/a", "1")
    cache = store.near_cache(60, prefix="cache/")
    assert [cache.get("cache/a"), cache.get("cache/a"), cache.stats().hits] == [b"1", b"1", 1]
    store.put("cache/a", "2")
    while cache.get("cache/a") != b"2":
        time.sleep(0.01)
    with pytest.raises(kvorum.InvalidRequest):
        cache.get("elsewhere")
    with store.near_cache(1, strategy="write_behind") as buffered:
        buffered.put("cache/b", "later", ttl=60)
        buffered.delete("cache/a")
    assert store.get_many(["cache/a", "cache/b"]) == [None, b"later"] and buffered.failed_writes() == []


def test_queries_return_arrow_tables(flights: Keyspace, by_carrier: dict[str, tuple[int, int]]) -> None:
    table = flights.aggregate("count() as n, sum(dep_delay) as delay", group_by="carrier")
    assert {row["carrier"]: (row["n"], row["delay"]) for row in table.to_pylist()} == by_carrier
    first = flights.query("SELECT * FROM flights ORDER BY time_hour LIMIT 1")
    assert first.num_columns == 19 and str(first.schema.field("time_hour").type) == "timestamp[us, tz=UTC]"
    assert flights.aggregate("top_k(origin, 2) as top")["top"][0].as_py().startswith("[")
    with pytest.raises(kvorum.InvalidRequest, match="carrier"):
        flights.query("SELECT max(carier)")


@contextlib.contextmanager
def relay(target: str, is_deaf: threading.Event) -> Iterator[str]:
    """A TCP relay to a node, which drops the replies and then the connection while `is_deaf`."""
    host, _, port = target.rpartition(":")

    def copy(source: socket.socket, sink: socket.socket, are_replies: bool) -> None:
        with contextlib.suppress(OSError), source:
            while (data := source.recv(1 << 16)) and not (are_replies and is_deaf.is_set()):
                sink.sendall(data)
            sink.shutdown(socket.SHUT_RDWR)

    def accept() -> None:
        with contextlib.suppress(OSError):
            while True:
                near, far = listener.accept()[0], socket.create_connection((host, int(port)))
                for ends in ((near, far, False), (far, near, True)):
                    threading.Thread(target=copy, args=ends, daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        listener.shutdown(socket.SHUT_RDWR)


def test_unknown_outcome_is_told_from_not_applied_and_retried_once(endpoints: list[str], store: Keyspace) -> None:
    is_deaf = threading.Event()
    with relay(endpoints[0], is_deaf) as address:
        relayed = kvorum.connect(address, routing="endpoints", timeout=30)
        relayed.keyspace(store.name).increment("unknown")
        hasty = relayed.keyspace(store.name, timeout=0.5)
        is_deaf.set()
        with pytest.raises(kvorum.OutcomeUnknown) as unknown:
            hasty.increment("unknown")
        assert unknown.value.request_id is not None and not isinstance(unknown.value, kvorum.NotApplied)
        with pytest.raises(kvorum.Unavailable):
            hasty.get("unknown")
        is_deaf.clear()
        error, number = unknown.value, None
        while number is None:
            try:
                number = error.retry()
            except kvorum.OutcomeUnknown as again:
                error = again
        assert number == 2 and store.get("unknown") == b"2"
        with pytest.raises(kvorum.OutcomeUnknown, match="cannot be retried"):
            error.retry()


FORK_AND_INTERRUPT = """
import os, signal, sys, threading, kvorum
store = kvorum.connect(sys.argv[1], timeout=30).keyspace("store")
lock = store.lock("fork")
if os.fork() == 0:
    try:
        store.get("fork")
    except RuntimeError as error:
        del store, lock
        kvorum.connect(sys.argv[1], timeout=30).keyspace("store").put("fork", str(error))
    sys.exit()
assert os.wait()[1] == 0 and b"forked" in store.get("fork")
lock.release()

signal.signal(signal.SIGINT, signal.default_int_handler)
watch = store.watch("interrupt")
threading.Thread(target=store.watch("never").next, daemon=True).start()
try:
    threading.Timer(0.05, os.kill, (os.getpid(), signal.SIGINT)).start()
    next(watch)
except KeyboardInterrupt:
    store.put("interrupt", "still works")
    print(next(watch).entry.value.decode())
"""


def test_fork_interrupt_and_exit_with_a_blocked_thread(endpoints: list[str], store: Keyspace) -> None:
    command = [sys.executable, "-c", FORK_AND_INTERRUPT, endpoints[0]]
    assert subprocess.run(command, stdout=subprocess.PIPE, timeout=120, check=True).stdout == b"still works\n"


def test_local_quorum_reads_its_writes_and_a_zone_without_replicas_is_named(
    client: Client, endpoints: list[str], create: Create
) -> None:
    name = create(mode="ap", write_ack="local_quorum").name
    carts = client.keyspace(name, level="local_quorum")
    carts.put("ann", "3 apples")
    assert carts.get("ann") == b"3 apples"
    with kvorum.connect(endpoints, zone="nowhere") as other, pytest.raises(kvorum.InvalidRequest, match="nowhere"):
        other.keyspace(name, level="local_quorum").get("ann")
    with pytest.raises(kvorum.InvalidRequest, match="nowhere"):
        create(mode="ap", replicas={"nowhere": 3})
