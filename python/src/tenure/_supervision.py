"""Stops this process after the loss of a lock that has an ``on_lost`` signal, where the helper cannot be relied on to do so.

The helper may be dead or stalled, and it knows nothing of a loss that this package has decided.
"""

from __future__ import annotations

import os
import signal
import time
from typing import TYPE_CHECKING

from ._connection import boot_clock_ms, start_thread

if TYPE_CHECKING:
    from ._client import Client
    from ._connection import Connection
    from ._hold import Hold

_POLL_INTERVAL = 0.005
#: Like the helper, this kills the process this part of the TTL before the lease expires.
_KILL_MARGIN = 0.02

#: The holds that must be released soon, and the times by which that must happen.
_deadlines: dict[Hold, float] = {}


def demand_release(hold: Hold, is_signalled: bool) -> None:
    """Sends a hold's signal unless the helper has done so, and SIGKILL unless the hold is released within its grace period."""
    loss_signal = hold.loss_signal
    if loss_signal is None:
        return
    deadline = boot_clock_ms() + hold.grace
    if _deadlines.setdefault(hold, deadline) is deadline:
        start_thread(lambda: _kill_unless_released(hold, deadline))
        if not is_signalled:
            os.kill(os.getpid(), loss_signal)


def excuse(closed: Client | Connection) -> None:
    """Closing counts as the release of the locks that had already been lost, unless one is still kept for its block."""
    for hold in list(_deadlines):
        if closed in (hold.claim.client, hold.connection) and hold.loss != "closed" and not hold.has_running_block():
            # The helper may stay for other blocks, and would kill a process that has not released.
            hold.release(False, None)
            hold.connection.flush()


def _kill_unless_released(hold: Hold, deadline: float) -> None:
    # Under gevent, this function is a greenlet, which continues in a forked child.
    while hold.loss_signal is not None and not hold.is_inherited():
        if boot_clock_ms() >= min(deadline, hold.valid_until - hold.ttl * _KILL_MARGIN):
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(_POLL_INTERVAL)
    del _deadlines[hold]
