"""Client of the Kvorum key-value store. `kvorum.aio` has the same calls for asyncio.

>>> import kvorum
>>> orders = kvorum.connect("127.0.0.1:7101").keyspace("default")
>>> version = orders.put("1001", "paid")
>>> orders.get("1001")
b'paid'
"""

from . import aio
from ._records import CacheStats, Change, Committed, Entry, FailedWrite, Leader, LeaseInfo, Result
from .blocking import Cache, Client, Keyspace, LeaderWatch, Lease, Lock, Scan, Transaction, Txn, Watch, connect
from .errors import (
    ConditionFailed,
    Conflict,
    DataWarning,
    Denied,
    DuplicateKeyWarning,
    Incomplete,
    InvalidRequest,
    KvorumError,
    LockBusy,
    LockLost,
    NotApplied,
    OutcomeUnknown,
    Throttled,
    Unavailable,
    WatchTruncated,
)

__all__ = [
    "Cache",
    "CacheStats",
    "Change",
    "Client",
    "Committed",
    "ConditionFailed",
    "Conflict",
    "DataWarning",
    "Denied",
    "DuplicateKeyWarning",
    "Entry",
    "FailedWrite",
    "Incomplete",
    "InvalidRequest",
    "Keyspace",
    "KvorumError",
    "Leader",
    "LeaderWatch",
    "Lease",
    "LeaseInfo",
    "Lock",
    "LockBusy",
    "LockLost",
    "NotApplied",
    "OutcomeUnknown",
    "Result",
    "Scan",
    "Throttled",
    "Transaction",
    "Txn",
    "Unavailable",
    "Watch",
    "WatchTruncated",
    "aio",
    "connect",
]
