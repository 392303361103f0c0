"""The operations of Arrow Flight through pyarrow, and of Flight SQL through the ADBC driver."""

import json

import pyarrow
from adbc_driver_flightsql import dbapi
from pyarrow import flight

from .fixtures import TIMEOUT_SECONDS, Fixtures, Job, Operations


def connect(fixtures: Fixtures) -> Operations:
    address = f"grpc://{fixtures.endpoint}"
    client = flight.connect(address, generic_options=[("grpc.enable_http_proxy", 0)])
    options = flight.FlightCallOptions(timeout=TIMEOUT_SECONDS)
    timeout = {"adbc.flight.sql.rpc.timeout_seconds.fetch": str(TIMEOUT_SECONDS)}
    database = fixtures.resources.enter_context(dbapi.connect(address, timeout, autocommit=True))

    def get(job: Job, **command: object) -> pyarrow.Table:
        ticket = flight.Ticket(json.dumps({"keyspace": job.keyspace, **command}))
        return client.do_get(ticket, options).read_all()

    def scan(job: Job) -> int:
        values: list[bytes] = get(job, raw=True, prefix=job.prefix, at=job.argument or None)["value"].to_pylist()
        return values.count(job.value.encode())

    def put(job: Job, table: pyarrow.Table, **command: object) -> int:
        descriptor = flight.FlightDescriptor.for_command(json.dumps({"keyspace": job.keyspace, **command}))
        writer, replies = client.do_put(descriptor, table.schema, options)
        with writer:
            writer.write_table(table)
            writer.done_writing()
            return int(json.loads(replies.read().to_pybytes())["rows"])

    def query(job: Job) -> int:
        with database.cursor() as cursor:
            return int(sum(cursor.execute(job.argument).fetch_arrow_table().columns[-1].to_pylist()))

    return {
        "put_many": lambda job: put(job, pyarrow.table({"key": job.keys, "value": [job.value] * job.count}), raw=True),
        "scan": scan,
        "scan_at": scan,
        "query": query,
        "filter": lambda job: len(get(job, filter=job.argument)),
        "read_table": lambda job: len(get(job)),
        "load": lambda job: put(job, job.payload, key="id"),
    }
