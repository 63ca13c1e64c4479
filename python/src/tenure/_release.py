"""One call of a ``release`` method, of a lock or of a lease."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING

from . import _arguments, _callers, _generators, _nesting
from ._errors import log, quoted
from ._request import FINISHED

if TYPE_CHECKING:
    from ._entry import Entry
    from ._hold import Hold


class Release:
    """Ends the entries that ``choose`` takes. After an interrupt, ``choose`` is called again.

    The caller is determined when this is created, because ``asyncio.shield`` and ``asyncio.wait_for`` run a coroutine in
    another task.
    """

    #: Whether the ledger has counted this call, which it must do only once.
    is_counted = False
    warning: str | None = None
    #: The caller's own entry that stays held, because this call counts for an acquire that has raised ``Deadlock``.
    kept: Entry | None = None
    #: The entry that the caller meant.
    _meant: Entry | None = None

    def __init__(self, choose: Callable[[Release], object], entries: list[Entry]) -> None:
        self._choose = choose
        self.caller = _callers.current_caller()
        self.generators = _generators.running_generators() if any(entry.generator for entry in entries) else []
        self._exception_id = id(sys.exc_info()[1])
        self._exception_type = sys.exc_info()[0]
        self._serial = _nesting.new_serial()
        self._taken: dict[Entry, bool] = {}

    def take(self, entry: Entry, is_loss: bool = False, is_meant: bool = True) -> bool:
        """Makes this the call that ends an entry. Returns false if another call was first."""
        if entry.has_left and entry not in self._taken:
            return False
        self._taken.setdefault(entry, is_loss)
        if vars(entry).setdefault("release_serial", self._serial) != self._serial:
            del self._taken[entry]
            return False
        if is_meant and self._meant is None:
            self._meant = entry
        return True

    def has_taken(self) -> bool:
        return bool(self._taken)

    def run(self) -> bool:
        try:
            self._choose(self)
            for hold in self._send(None):
                hold.connection.wait(hold, FINISHED)
                log_release(hold)
            return self._report()
        except BaseException:
            self._complete()
            raise

    async def run_async(self) -> bool:
        try:
            self._choose(self)
            for hold in self._send(asyncio.get_running_loop()):
                await hold.connection.wait_async(hold, FINISHED)
                log_release(hold)
            return self._report()
        except BaseException:
            self._complete()
            raise

    def _send(self, loop: asyncio.AbstractEventLoop | None) -> list[Hold]:
        """Returns the holds for whose replies the caller should wait."""
        holds = []
        for entry, is_loss in self._taken.items():
            if is_loss:
                entry.lose("released")
            # This is the result of a run-once job. A release in a finally clause sees the job's exception.
            has_raised = self._exception_id not in (id(None), entry.exception_id)
            if has_raised and entry.hold is not None:
                entry.hold.exception = self._exception_type
            hold = entry.leave(not has_raised and entry.loss is None, loop)
            # A block stays registered until its end, which reports a loss.
            if not entry.is_block:
                entry.close()
            if hold is not None:
                holds.append(hold)
        return holds

    def _complete(self) -> None:
        """Completes a call that was interrupted, without waiting."""
        if not self._taken and not self.is_counted:
            self._choose(self)
        for hold in self._send(None):
            hold.connection.flush()

    def _report(self) -> bool:
        if self.warning is not None:
            _arguments.warn_and_continue(self.warning)
        if self.kept is not None:
            # A program that releases after every acquire is correct, so this is no RuntimeWarning.
            log.warning(
                "release() has counted for an acquire that raised Deadlock, so this caller still holds %s; "
                "call Lease.release() on the lease that acquire() returns",
                quoted(self.kept.claim.keys[0]),
            )
        hold = None if self._meant is None else self._meant.hold
        return hold is not None and hold.grant is not None and hold.loss is None and not hold.is_inherited()


def log_release(hold: Hold) -> None:
    if hold.final is not None and "error" in hold.final:
        log.warning("%s; the lock may remain held until its TTL expires", hold.final["error"]["message"])
    elif hold.loss is None and log.isEnabledFor(logging.DEBUG):
        log.debug("released %s", quoted(hold.claim.keys[0]))
