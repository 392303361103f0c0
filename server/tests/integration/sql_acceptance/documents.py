"""Generates JSON documents with missing, mixed, dotted and nested fields, and states how DuckDB reads each field."""

import random
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta, timezone
from typing import Any

Document = dict[str, Any]
Generator = Callable[[random.Random], Any]

CITIES = ["Oslo", "oslo", "Graz", "São Paulo", "O'Fallon", "New York", " Leeds ", "", "100%", "a_b", "東京"]
TAGS = ["vip", "beta", "new", "a b", "ü", 'say "hi"']
EMAILS = [f"user{number}@example.com" for number in range(6)] + ["User1@example.com", "zoë@example.com"]


def _day(rng: random.Random) -> str:
    return (date(2023, 12, 20) + timedelta(days=rng.randrange(90))).isoformat()


def _instant(rng: random.Random) -> str:
    instant = datetime(2023, 12, 28, tzinfo=UTC) + timedelta(
        minutes=30 * rng.randrange(3_300), seconds=rng.randrange(2)
    )
    zone = timezone(timedelta(minutes=rng.choice([0, 0, -300, 330])))
    return instant.astimezone(zone).isoformat().replace("+00:00", "Z")


def _buyer(rng: random.Random) -> Document:
    fields = {"age": rng.randint(18, 30), "name": rng.choice(["Ann", "Bo", "Cy"]), "home": {"town": rng.choice(CITIES)}}
    return {name: value for name, value in fields.items() if rng.random() < 0.85}


CLEAN: dict[str, tuple[str, Generator]] = {
    "qty": ("BIGINT", lambda rng: rng.randint(-5, 20)),
    "price": ("DOUBLE", lambda rng: rng.choice([rng.randint(-40, 400) / 4, rng.randint(0, 50)])),
    "rate": ("DOUBLE", lambda rng: rng.randint(0, 10) / 100),
    "cost": ("DOUBLE", lambda rng: rng.randint(-2_000, 20_000) / 100),
    "balance": ("VARCHAR", lambda rng: f"{rng.choice([0, -(10**20), 10**20, 2**63])}.{rng.randrange(10**6):06}"),
    "http.status": ("BIGINT", lambda rng: rng.choice([2, 3, 4, 5])),
    "paid": ("BOOLEAN", lambda rng: rng.random() < 0.5),
    "city": ("VARCHAR", lambda rng: rng.choice(CITIES)),
    "zip": ("VARCHAR", lambda rng: rng.choice(["01067", "00501", "010", "0010", "09", "007"])),
    "ordered": ("DATE", _day),
    "shipped": ("DATE", _day),
    "seen": ("TIMESTAMPTZ", _instant),
    "tags": ("VARCHAR[]", lambda rng: rng.sample(TAGS, rng.randrange(4))),
    "scores": ("BIGINT[]", lambda rng: [rng.randint(0, 12) for _ in range(rng.randrange(4))]),
    "buyer": ("STRUCT(age BIGINT, name VARCHAR, home STRUCT(town VARCHAR))", _buyer),
    "email": ("VARCHAR", lambda rng: rng.choice(EMAILS)),
    "account": ("BIGINT", lambda rng: rng.randint(1, 6)),
}
"""Fields whose values have one type: DuckDB's name of it, and a generator of values."""

MIXED: dict[str, tuple[Generator, list[Any]]] = {
    "quoted": (lambda rng: rng.randint(0, 120), ["25", "7", "100", "-3"]),
    "amount": (lambda rng: rng.randint(0, 120), ["", "n/a", "12 kg", 2.5, [1], {"value": 3}]),
    "serial": (lambda rng: 2**53 + rng.randrange(4), [1.5, 0.25, 2**64 + 1]),
    "label": (lambda rng: rng.choice(["red", "green", "Blue"]), [7, 12, True, ["red"]]),
    "release": (lambda rng: rng.choice(["1.9", "1.10", "1.1", "2", "10"]), ["2.0-rc1", "1.90"]),
    "closed": (_instant, ["", "never", 0, "2024-02-30T00:00:00Z"]),
    "active": (lambda rng: rng.random() < 0.5, ["true", "maybe", "", 2]),
    "items": (lambda rng: rng.sample(TAGS, rng.randrange(3)), [{"vip": 1}, "vip", 3]),
    "extra": (lambda rng: {"n": rng.randint(0, 9)}, [5, "none", [], {"n": "4"}, {"n": "x"}, {"n": {"deep": 1}}]),
    "ref": (lambda rng: rng.randint(1, 4), ["2", "x", 2.5, [2], 2.0]),
}
"""Fields with a generator of their usual values, and odd values. DuckDB reads them as JSON."""

DUCKDB_TYPES = {"id": "BIGINT"} | {name: kind for name, (kind, _) in CLEAN.items()} | dict.fromkeys(MIXED, "JSON")

ABSENT = "ghost"
"""A field that no document has."""
DUCKDB_TYPES[ABSENT] = "BIGINT"


def key_of(document: Document) -> str:
    return f"doc/{document['id']:03}"


def generate(rng: random.Random) -> list[Document]:
    """Each field has its own shares of absent, null and odd values. In the first rows all fields are usual."""
    documents: list[Document] = [{"id": number} for number in range(rng.choice([12, 40, 120]))]
    for name in [*CLEAN, *MIXED]:
        usual, odd = MIXED[name] if name in MIXED else (CLEAN[name][1], [])
        odd = rng.sample(odd, rng.randint(1, len(odd))) if odd else []
        absent_share = rng.choice([0, 0.1, 0.6])
        odd_share = rng.choice([0, 0.03, 0.2, 0.7]) if odd else 0
        for document in documents:
            is_first = document["id"] < 6
            if not is_first and rng.random() < absent_share:
                if rng.random() < 0.5:
                    document[name] = None
            elif not is_first and rng.random() < odd_share:
                document[name] = rng.choice(odd)
            else:
                document[name] = usual(rng)
    documents[0]["buyer"] = {"age": 18, "name": "Ann", "home": {"town": "Oslo"}}
    return [dict(rng.sample(list(document.items()), len(document))) for document in documents]
