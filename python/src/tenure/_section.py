"""A critical section: acquiring a claim, and the ``with`` and ``async with`` blocks that hold it."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Any

from . import _block, _callers, _nesting
from ._entry import Entry
from ._errors import Busy, Deadlock, error_of, log, quoted
from ._hold import Hold
from ._inspection import last_run_of
from ._lease import Lease
from ._release import log_release, reject_release
from ._request import ANSWERED, FINISHED

if TYPE_CHECKING:
    from collections.abc import Coroutine
    from types import TracebackType

    from ._claim import Claim
    from ._errors import Lost


class Section[Entered]:
    """A context manager that threads and tasks can share. Each acquire is an entry with its own request."""

    _lease_class = Lease
    #: Whether a block is entered with ``None`` if the lock is busy.
    _is_optional = False

    def __init__(self, claim: Claim, wait: float | None, granted: dict[Entry, None] | None = None) -> None:
        self._claim = claim
        self._wait = wait
        #: The entries that were granted or skipped, and have not ended yet, oldest first.
        self._entries: dict[Entry, None] = {}
        #: The entries whose callers have received their leases, oldest first. A lock shares them with its attempts.
        self._granted = {} if granted is None else granted

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {', '.join(map(quoted, self._claim.keys))}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._claim, self._wait)

    def __enter__(self) -> Entered:
        entry = self._new_entry(is_block=True)
        try:
            _block.guard(entry, self)
            return self._acquire(entry, self._wait, self._is_optional)  # type: ignore[return-value]
        except BaseException:
            entry.abandon()
            raise

    async def __aenter__(self) -> Entered:
        entry = self._new_entry(is_block=True)
        try:
            _block.guard(entry, self)
            lease = await self._acquire_async(entry, self._wait, self._is_optional)
            entry.task = asyncio.current_task()
            if entry.loss is not None:
                entry.lose(entry.loss)
            return lease  # type: ignore[return-value]
        except BaseException:
            entry.abandon()
            raise

    def _new_entry(self, *, is_block: bool) -> Entry:
        return Entry(self._claim, self._entries, self._granted, is_block)

    def _acquire(self, entry: Entry, wait: float | None, is_optional: bool) -> Lease | None:
        hold, error_if_busy = self._request(entry, wait, None)
        hold.connection.wait(hold, ANSWERED)
        return self._admit(entry, hold, is_optional, error_if_busy)

    async def _acquire_async(self, entry: Entry, wait: float | None, is_optional: bool) -> Lease | None:
        entry.loop = asyncio.get_running_loop()
        hold, error_if_busy = self._request(entry, wait, entry.loop)
        await hold.connection.wait_async(hold, ANSWERED)
        if not entry.is_block:
            entry.loop = None
        return self._admit(entry, hold, is_optional, error_if_busy)

    def _request(self, entry: Entry, wait: float | None, loop: asyncio.AbstractEventLoop | None) -> tuple[Hold, Deadlock | None]:
        """Sends the entry's request, or joins the hold that it enters again."""
        claim = self._claim
        if claim.problem is not None:
            claim.check()
        error_if_busy = None
        if _nesting.may_be_nested(entry):
            outer = _nesting.entry_to_reenter(entry) if claim.terms.is_reentrant else None
            joined = None if outer is None else entry.join(outer)
            if joined is not None:
                return joined, None
            if wait != 0:
                error_if_busy = _nesting.check(entry, wait, blocks_thread=loop is None)
        connection, client_field = claim.client._connect()
        if loop is None and wait != 0 and asyncio._get_running_loop() is not None:
            _nesting.check_queue(entry, [request for request in connection.requests() if isinstance(request, Hold)])
        hold = entry.hold = Hold(connection, claim, wait)
        hold.entries.append(entry)
        connection.open(hold, claim.request_fields(0 if error_if_busy else wait) + client_field, loop)
        return hold, error_if_busy

    def _admit(self, entry: Entry, hold: Hold, is_optional: bool, error_if_busy: Deadlock | None) -> Lease | None:
        if hold.grant is None or hold.refusal is not None or entry.has_left:
            self._explain_refusal(hold, is_optional, error_if_busy)
            if entry.is_block:
                self._entries[entry] = None
            entry.has_left = True
            return None
        self._entries[entry] = None
        _nesting.remember(entry)
        self._granted[entry] = None
        if not entry.is_block and hold.ends_by_itself():
            entry.allow_expiry(self)
        lease = self._lease_class(entry, hold, self)
        if self._claim.terms.loss_callback is not None:
            lease.on_lost(self._claim.terms.loss_callback)
        if log.isEnabledFor(logging.DEBUG):
            log.debug("acquired %s with token %d", quoted(lease.key), lease.token)
        return lease

    def _explain_refusal(self, hold: Hold, is_optional: bool, error_if_busy: Deadlock | None) -> None:
        """Raises the reason why a request was not granted, unless the caller expects that outcome."""
        key = quoted(self._claim.keys[0])
        final = hold.refusal or hold.final or {"event": "cancelled"}
        if final["event"] == "skipped" and final["last_run"] is None:
            log.info("skipped %s, which is not due yet", key)
        elif final["event"] == "skipped":
            log.info("skipped %s, which has already run: %s", key, last_run_of(final["last_run"]))
        elif final["event"] != "failed":
            raise Busy(f"the wait for {key} was cancelled")
        elif final["kind"] != "busy":
            raise error_of(final)
        elif not is_optional or self._claim.terms.is_job:
            raise error_if_busy or error_of(final)

    def _own_block(self, statement: list[Entry]) -> Entry | None:
        """Returns the entry that an exit method ends."""
        entry = statement[0] if statement else self._block_entered_by_hand()
        if entry is not None and entry.has_left and entry.loss is None:
            # The block may have released the lock and acquired it again.
            for later in list(self._entries):
                if not later.is_block and later.caller is entry.owner and later.serial > entry.serial:
                    entry.close()
                    return later
        return entry

    def _block_entered_by_hand(self) -> Entry | None:
        """A framework may call the exit method as another caller than the enter method. That must leave no choice."""
        caller = _callers.current_caller()
        blocks = [entry for entry in list(self._entries) if entry.is_block]
        own = [entry for entry in blocks if entry.owner is caller]
        # A with statement ends its own entry.
        by_hand = [entry for entry in blocks if not entry.has_statement]
        candidates = [entry for entry in own if not entry.has_statement] or by_hand or own
        if len({entry.hold for entry in candidates}) > 1 and candidates[-1] not in own:
            reject_release(self._claim.keys[0], "several blocks hold it, and the caller of the exit method has entered none")
        return candidates[-1] if candidates else None

    def _exit(self, statement: list[Entry], kind: type[BaseException] | None, *_: object) -> None:
        entry = self._own_block(statement)
        if entry is None:
            return
        hold = _end_block(entry, kind, None)
        if hold is not None:
            hold.connection.wait(hold, FINISHED)
            log_release(hold)
        if entry.loss is not None and kind is None:
            raise _loss_of_block(entry, entry.loss)

    def _exit_async(
        self, statement: list[Entry], kind: type[BaseException] | None, error: BaseException | None, _: object
    ) -> Coroutine[Any, Any, None]:
        # The release is sent before the coroutine starts, because the statement drops its guard in between.
        entry = self._own_block(statement)
        hold = None if entry is None else _end_block(entry, kind, asyncio._get_running_loop())
        return _finish_async_block(entry, hold, kind, error)

    if TYPE_CHECKING:

        def __exit__(
            self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
        ) -> None: ...

        async def __aexit__(
            self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
        ) -> None: ...
    else:
        __exit__ = _block.GuardedExit(_exit)
        __aexit__ = _block.GuardedExit(_exit_async)


def _end_block(entry: Entry, kind: type[BaseException] | None, loop: asyncio.AbstractEventLoop | None) -> Hold | None:
    """Returns the entry's hold if the caller should wait for the reply to the release."""
    try:
        if kind is not None and entry.hold is not None:
            entry.hold.exception = kind
        hold = entry.leave(kind is None, loop)
        entry.close()
        return hold
    except BaseException:
        entry.abandon()
        raise


async def _finish_async_block(
    entry: Entry | None, hold: Hold | None, kind: type[BaseException] | None, error: BaseException | None
) -> None:
    if entry is None:
        return
    is_own_cancellation = False
    if entry.cancelled_task is not None:
        # A cancellation that came from elsewhere must continue to propagate.
        uncancel = getattr(entry.cancelled_task, "uncancel", None)
        is_own_cancellation = uncancel is None or uncancel() <= entry.earlier_cancellations
    # A coroutine that is closed outside its loop cannot wait.
    if hold is not None and asyncio._get_running_loop() is not None and entry.loss != "loop_closed":
        await hold.connection.wait_async(hold, FINISHED)
        log_release(hold)
    if entry.loss is not None and (kind is None or (is_own_cancellation and kind is asyncio.CancelledError)):
        raise _loss_of_block(entry, entry.loss) from error


def _loss_of_block(entry: Entry, cause: str) -> Lost:
    """Returns the error for a block that has run, in whole or in part. Repeating it could repeat its effects."""
    error = entry.loss_error(cause)
    error.may_have_taken_effect = True
    return error
