"""The signal that a service is stopping, and the blocks whose wait it ends."""

from __future__ import annotations

import math
import os
import time
from typing import TYPE_CHECKING, Any

from ._errors import Stopped, quoted
from ._hold import STOPPED
from ._section import Section

if TYPE_CHECKING:
    import asyncio
    import threading

    from ._claim import Claim
    from ._entry import Entry
    from ._errors import Deadlock
    from ._hold import Hold
    from ._lease import Lease


class Stop:
    """The ``stop`` event of a loop. Unlike a ``threading.Event``, it has no mutex, and it wakes the waiting request."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._is_set = False
        #: When the work is cancelled, by ``time.monotonic``.
        self.deadline = math.inf
        self.hold: Hold | None = None

    def is_inherited(self) -> bool:
        return self._pid != os.getpid()

    def is_set(self) -> bool:
        # Under gevent, the loop is a greenlet, which continues in a forked child.
        return self._is_set or self.is_inherited()

    def set(self, cancel_after: float = math.inf) -> None:
        self._is_set = True
        deadline = time.monotonic() + cancel_after
        if deadline < self.deadline:
            self.deadline = deadline
        self._end_wait()

    def watch(self, hold: Hold) -> None:
        self.hold = hold
        self._end_wait()

    def _end_wait(self) -> None:
        hold = self.hold
        if hold is not None and hold.grant is None and not self.is_inherited():
            hold.refuse_if_stopped()


class Stoppable[Entered](Section[Entered]):
    """A block that raises :class:`Stopped` instead of being entered, once its event is set."""

    def __init__(self, claim: Claim, stop: threading.Event | asyncio.Event | Stop | None) -> None:
        super().__init__(claim, None)
        self._stop = stop

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._claim, self._stop)

    def _request(self, entry: Entry, wait: float | None, loop: asyncio.AbstractEventLoop | None) -> tuple[Hold, Deadlock | None]:
        if self._stop is not None and self._stop.is_set():
            raise self._stopped()
        hold, error_if_busy = super()._request(entry, wait, loop)
        hold.stop = self._stop
        if isinstance(self._stop, Stop):
            self._stop.watch(hold)
        return hold, error_if_busy

    def _admit(self, entry: Entry, hold: Hold, is_optional: bool, error_if_busy: Deadlock | None) -> Lease | None:
        # A grant that has raced with the stop is released as not started, like that of any block that is never entered.
        hold.refuse_if_stopped()
        if hold.refusal is STOPPED:
            raise self._stopped()
        if hold.grant is not None and hold.refusal is None:
            # The caller may have been blocked since the grant, and another replica may have repeated the run.
            entry.raise_if_lost()
        return super()._admit(entry, hold, is_optional, error_if_busy)

    def _stopped(self) -> Stopped:
        error = Stopped(f"the wait for {quoted(self._claim.keys[0])} was stopped")
        error.key = self._claim.keys[0]
        return error
