"""One call of a ``release`` method, of a lock or of a lease."""

from __future__ import annotations

import asyncio
import logging
import sys
from typing import TYPE_CHECKING, NoReturn

from . import _nesting
from ._errors import NotOwned, log, quoted
from ._request import FINISHED

if TYPE_CHECKING:
    from ._entry import Entry
    from ._hold import Hold


class Release:
    """Ends the first of some entries that no other call has ended.

    The entries are chosen when this is created, because ``asyncio.shield`` and ``asyncio.wait_for`` run a coroutine in another
    task.

    :param is_loss: Whether the entry's own caller is still working under the lock.
    :param required_key: Makes it an error if no entry is left. It is the key for that error.
    """

    _taken: Entry | None = None

    def __init__(self, entries: list[Entry], *, is_loss: bool = False, required_key: str | None = None) -> None:
        self._entries = entries
        self._is_loss = is_loss
        self._required_key = required_key
        self._exception_id = id(sys.exc_info()[1])
        self._exception_type = sys.exc_info()[0]
        self._serial = _nesting.new_serial()

    def run(self) -> bool:
        try:
            hold = self._send(None)
            if hold is not None:
                hold.connection.wait(hold, FINISHED)
                log_release(hold)
        except BaseException:
            self._complete()
            raise
        return self._report()

    async def run_async(self) -> bool:
        try:
            hold = self._send(asyncio.get_running_loop())
            if hold is not None:
                await hold.connection.wait_async(hold, FINISHED)
                log_release(hold)
        except BaseException:
            self._complete()
            raise
        return self._report()

    def _take(self, entry: Entry) -> bool:
        """Makes this the call that ends an entry, in one atomic step. After an interrupt, it finds the same entry again."""
        if entry.has_left:
            return entry.release_serial == self._serial
        return bool(vars(entry).setdefault("release_serial", self._serial) == self._serial)

    def _send(self, loop: asyncio.AbstractEventLoop | None) -> Hold | None:
        """Returns the hold if the caller should wait for the reply to its release."""
        entry = self._taken = next(filter(self._take, self._entries), None)
        if entry is None:
            return None
        if self._is_loss:
            entry.lose("released")
        # This is the result of a run-once job. A release in a finally clause sees the job's exception.
        has_raised = self._exception_id not in (id(None), entry.exception_id)
        if has_raised and entry.hold is not None:
            entry.hold.exception = self._exception_type
        hold = entry.leave(not has_raised and entry.loss is None, loop)
        # A block stays registered until its end, which reports a loss.
        if not entry.is_block:
            entry.close()
        return hold

    def _complete(self) -> None:
        """Completes a call that was interrupted, without waiting."""
        hold = self._send(None)
        if hold is not None:
            hold.connection.flush()

    def _report(self) -> bool:
        if self._taken is None and self._required_key is not None:
            reject_release(
                self._required_key,
                "this thread, task or pool job does not hold the lock object: its acquire has failed, it has already released, "
                "or another caller has acquired it",
            )
        hold = None if self._taken is None else self._taken.hold
        return hold is not None and hold.loss is None and not hold.is_inherited()


def reject_release(key: str, reason: str) -> NoReturn:
    """Raises for a release that would free another caller's lock. It logs the error too, because a pool may swallow it."""
    remedy = "keep the lease that acquire() returns, and call lease.release()"
    error = NotOwned(f"{quoted(key)} was not released, because {reason}; {remedy}")
    error.key = key
    log.error("%s", error)
    raise error


def log_release(hold: Hold) -> None:
    if hold.final is not None and "error" in hold.final:
        log.warning("%s; the lock may remain held until its TTL expires", hold.final["error"]["message"])
    elif hold.loss is None and log.isEnabledFor(logging.DEBUG):
        log.debug("released %s", quoted(hold.claim.keys[0]))
