"""The calls of a durable consumer. `blocking` and `aio` add how they are waited for."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Literal, NamedTuple

from . import _native, errors
from ._records import Batch, ConsumerInfo, ConsumerStart
from ._resources import Resource
from ._settings import Seconds

if TYPE_CHECKING:
    from ._native import Op

POLL_TIME = 2.0
"""How long one fetch of an iteration waits, and so how soon the iteration notices that its client was closed."""

RETRY_PAUSE = 0.5

TRANSIENT = (errors.Unavailable, errors.Throttled)
"""An iteration goes on after these."""


class Worker(NamedTuple):
    """The arguments of `Client.consumer`."""

    native: _native.Consumer
    name: str
    batch_size: int
    lease: Seconds


def _token(batch: Batch | str) -> str:
    return batch.token if isinstance(batch, Batch) else batch


class Consumer(Resource[_native.Consumer]):
    def __init__(self, worker: Worker) -> None:
        super().__init__(worker.native)
        self.name = worker.name
        self._batch_size = worker.batch_size
        self._lease = worker.lease

    def __repr__(self) -> str:
        return f"<kvorum consumer {self.name!r}>"

    def _fetch(self, wait: Seconds = 0.0) -> Op[Batch | None]:
        """Leases the next batch of any shard; None if there is none within `wait`.

        Raises `ConsumerLost` if changes were trimmed before they were acknowledged.
        """
        return self._native.fetch(wait, self._batch_size, self._lease)

    def _ack(self, batch: Batch | str) -> Op[bool]:
        """Acknowledges a batch, or its token. False if that is stale: the events may then come again."""
        return self._native.ack(_token(batch))

    def _nack(self, batch: Batch | str) -> Op[bool]:
        """Gives a batch back, so that its events are handed out again at once."""
        return self._native.nack(_token(batch))

    def _extend(self, batch: Batch | str) -> Op[bool]:
        """Makes a batch's lease end one `lease` from now. False if it is stale: another worker may have the events."""
        return self._native.extend(_token(batch), self._lease)

    def _describe(self) -> Op[ConsumerInfo]:
        """Its settings, state and lag."""
        return self._native.describe()

    def _alter(
        self, *, dead_letter: str | None = None, on_full: Literal["lose", "refuse"] | None = None
    ) -> Op[ConsumerInfo]:
        """Changes the keyspace for events that its sink rejects, or what a full backlog does. It keeps its position."""
        return self._native.alter(dead_letter, on_full)

    def _pause(self) -> Op[ConsumerInfo]:
        """Stops the delivery to all workers. The changes are kept."""
        return self._native.pause()

    def _resume(self) -> Op[ConsumerInfo]:
        """Continues the delivery."""
        return self._native.resume()

    def _reset(self, start: ConsumerStart) -> Op[ConsumerInfo]:
        """Gives up its position, and starts a higher run, whose events have new ids."""
        return self._native.reset(start)

    def _drop(self) -> Op[None]:
        """Removes it from the cluster. What it has not acknowledged is never delivered."""
        return self._native.delete()

    def _log_retry(self, error: errors.KvorumError) -> None:
        logging.getLogger("kvorum").warning("consumer %s cannot fetch, still trying: %s", self.name, error)
