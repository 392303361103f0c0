"""The exceptions. Each is either a `NotApplied`, which proves that nothing changed, or an `OutcomeUnknown`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from . import _wait

if TYPE_CHECKING:
    from datetime import datetime

    from ._native import Op, Unknown
    from ._records import Entry


class KvorumError(Exception):
    """A call failed."""

    reason: str = ""
    """Why, in upper case: one of the reasons in the error reference, if a node gave one."""
    attempts: str = ""
    """What each node answered, a line per node and reason. For logs."""


class NotApplied(KvorumError):
    """The call changed nothing, and never will."""


class InvalidRequest(NotApplied):
    """The request itself is at fault, so repeating it will not help."""


class SnapshotNotFound(InvalidRequest):
    """The snapshot has expired, was released, or is of another cluster or keyspace."""


class HistoryUnavailable(InvalidRequest):
    """The moment is before what the keyspace keeps, or in the future."""

    oldest: datetime | None = None
    """The oldest time that the refusing shard can read, if it keeps any."""


class ConsumerLost(InvalidRequest):
    """Changes were trimmed before the consumer acknowledged them. It delivers nothing until it is reset."""


class Denied(NotApplied):
    """The credentials are missing or wrong, no grant allows the call, or TLS failed."""


class Throttled(NotApplied):
    """A limit or a quota was reached."""


class Unavailable(NotApplied):
    """No node could serve the call in time."""


class Conflict(NotApplied):
    """Another change came first: a keyspace's name is taken, or every attempt of a transaction conflicted."""


class ConditionFailed(NotApplied):
    """A condition did not hold, or an increment found no number or overflowed."""

    current: Entry | None = None
    """What the key holds."""
    operation: int = 0
    """The index of the operation within its transaction."""


class LockBusy(NotApplied):
    """Others held the lock for the whole time of waiting."""


class LockLost(NotApplied):
    """The lease of the lock has ended, or its key was deleted."""


class WatchTruncated(NotApplied):
    """The changes that the watch needs are no longer kept."""

    oldest: str = ""
    """A cursor that resumes after the gap."""


class OutcomeUnknown(KvorumError):
    """The write may have been applied, or may still be."""

    request_id: str | None = None
    """Set for one write to a CP keyspace and for a transaction, which can be retried safely."""
    _call: Unknown | None = None

    def retry(self) -> Any:
        """Sends the call again under its request id, so that it is applied at most once, and returns its result.

        Possible once, within 30 seconds. If that fails in the same way, retry the new exception.
        """
        return self._retry().wait()

    async def retry_async(self) -> Any:
        """`retry` for asyncio."""
        return await _wait.run(self._retry())

    def _retry(self) -> Op[Any]:
        op = self._call.retry() if self._call else None
        if op is None:
            error = OutcomeUnknown(f"this call cannot be retried, or no longer, so read the keys: {self}")
            error.reason, error.request_id = self.reason, self.request_id
            raise error
        return op

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), self.args, {name: value for name, value in vars(self).items() if name != "_call"}


class Incomplete(OutcomeUnknown):
    """Some writes of `put_many` failed, and the others were applied."""

    failures: dict[bytes, KvorumError]


class DataWarning(UserWarning):
    """A schema has made a query change some values, or read them as null."""
