"""Distributed locks with fencing tokens.

A helper process, the ``tenure`` command, holds and renews the locks, so renewal continues while the interpreter is blocked.

Example::

    import tenure

    locks = tenure.Client("redis://localhost")
    with locks.lock("jobs/nightly", wait=5) as lease:
        work(lease.token)

Each method that waits has a counterpart for asyncio, whose name ends in ``_async``.
"""

from . import fence as fence
from . import testing as testing
from ._arguments import Duration, Key
from ._client import Client
from ._decorator import current_lease
from ._election import Campaign, Election, Leadership
from ._errors import Busy, Deadlock, Error, Full, Invalid, Lost, RunFailed, RunUnknown, Stopped, Unavailable, Unsupported
from ._inspection import Holder, JobStatus, KeyState, LastRun, Leader, Pruned, Waiting
from ._lease import Lease
from ._lock import Attempt, Lock, ReadWriteLock, Semaphore
from ._loop import JobHandle
from ._once import NextRun, Once
from ._policy import Policy, Retry

__all__ = [
    "Attempt",
    "Busy",
    "Campaign",
    "Client",
    "Deadlock",
    "Duration",
    "Election",
    "Error",
    "Full",
    "Holder",
    "Invalid",
    "JobHandle",
    "JobStatus",
    "Key",
    "KeyState",
    "LastRun",
    "Leader",
    "Leadership",
    "Lease",
    "Lock",
    "Lost",
    "NextRun",
    "Once",
    "Policy",
    "Pruned",
    "ReadWriteLock",
    "Retry",
    "RunFailed",
    "RunUnknown",
    "Semaphore",
    "Stopped",
    "Unavailable",
    "Unsupported",
    "Waiting",
    "current_lease",
]
