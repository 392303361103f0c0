"""Turns the errors of pyarrow's Flight client into those of this package."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import pyarrow as pa
from pyarrow import flight

from . import errors
from ._records import timestamp

FLIGHT_ERRORS = (flight.FlightError, pa.ArrowException)


@dataclass(frozen=True)
class Status:
    """What a node said about a failed call."""

    message: str
    reason: str
    has_effect: bool
    rows_stored: int
    """The first rows of a load, which are stored."""
    oldest_ms: int | None


class Trailers(flight.ClientMiddlewareFactory):  # type: ignore[misc, unused-ignore]
    """Keeps the details of a connection's errors, of which pyarrow's exceptions have only the class and the text."""

    def __init__(self) -> None:
        super().__init__()
        self._statuses: list[Status] = []

    def start_call(self, info: flight.CallInfo) -> flight.ClientMiddleware:
        return _CallTrailers(self._statuses)

    def translate(self, error: Exception) -> errors.KvorumError:
        text = str(error.args[0])
        heading = text.split("with message: ")[0]
        message = re.split(r"\. (?:Detail|gRPC client debug context):", text.split("with message: ", 1)[-1])[0]
        failure: errors.KvorumError
        if isinstance(error, flight.FlightUnauthenticatedError | flight.FlightUnauthorizedError):
            failure = errors.Denied(message)
        elif "resource exhausted" in heading:
            failure = errors.Throttled(message)
        elif isinstance(error, flight.FlightError):
            failure = errors.Unavailable(message)
        else:
            failure = errors.InvalidRequest(message)
        if status := self.status_of(failure):
            if status.reason == "SNAPSHOT_NOT_FOUND":
                failure = errors.SnapshotNotFound(message)
            elif status.reason == "HISTORY_UNAVAILABLE":
                failure = errors.HistoryUnavailable(message)
                failure.oldest = None if status.oldest_ms is None else timestamp(status.oldest_ms * 1_000)
            elif status.reason == "QUERY_LIMIT":
                # It has the code of a throttled call, but repeating it does not help.
                failure = errors.InvalidRequest(message)
            failure.reason = status.reason
        return failure

    def status_of(self, failure: errors.KvorumError) -> Status | None:
        # Probes share the connection, and may have failed too.
        return next((status for status in self._statuses if status.message == str(failure)), None)


class _CallTrailers(flight.ClientMiddleware):  # type: ignore[misc, unused-ignore]
    def __init__(self, statuses: list[Status]) -> None:
        super().__init__()
        self._statuses = statuses

    def received_headers(self, headers: Mapping[str, Sequence[bytes]]) -> None:
        for encoded in headers.get("grpc-status-details-bin", ()):
            self._statuses.append(_decode(encoded))


def _decode(encoded: bytes) -> Status:
    """Reads a `google.rpc.Status` whose detail is an `ErrorInfo`."""
    status = dict(_fields(encoded))
    detail = dict(_fields(status.get(3, b"")))
    info = list(_fields(detail.get(2, b"")))
    entries = [dict(_fields(entry)) for number, entry in info if number == 3]
    metadata = {entry.get(1): entry.get(2) for entry in entries}
    return Status(
        message=status.get(2, b"").decode(errors="replace"),
        reason=dict(info).get(1, b"").decode(errors="replace"),
        has_effect=metadata.get(b"effect") != b"none",
        rows_stored=int(metadata.get(b"rows") or 0),
        oldest_ms=int(oldest_ms) if (oldest_ms := metadata.get(b"oldest_ms")) else None,
    )


def _fields(message: bytes) -> Iterator[tuple[int, bytes]]:
    """The numbers and contents of the length-delimited fields of a protobuf message whose others are varints."""
    offset = 0
    while offset < len(message):
        tag, offset = _varint(message, offset)
        value, offset = _varint(message, offset)
        if tag & 7 == 2:
            yield tag >> 3, message[offset : offset + value]
            offset += value


def _varint(message: bytes, offset: int) -> tuple[int, int]:
    """Its value, and the offset after it."""
    value = 0
    for index, byte in enumerate(message[offset : offset + 10]):
        value |= (byte & 0x7F) << (7 * index)
        if byte < 0x80:
            return value, offset + index + 1
    return value, len(message)
