"""An entry, which is one caller's use of a hold. All methods are idempotent, because an interrupted call is repeated."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import threading
import weakref
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from . import _callers, _generators, _nesting
from ._connection import boot_clock_ms
from ._errors import Lost

if TYPE_CHECKING:
    from contextvars import Token

    from ._callers import Caller
    from ._claim import Claim
    from ._hold import Hold

#: The values of ``Lost.cause`` for the losses that are a special case of another.
_PUBLIC_CAUSES = {"loop_closed": "closed", "max_hold": "expired"}


class Entry:
    """One acquire by one caller, from the call until the release."""

    hold: Hold | None = None
    #: Whether the entry has left its hold.
    has_left = False
    loss: str | None = None
    #: A weak reference to what can end the entry. Its callback abandons a statement, or discards an entry left to expire.
    guard: Callable[[], object] | None = None
    #: The lock object of an entry that has no block, and ends by itself. The lease keeps that object alive too.
    expiring_lock: weakref.ref[Any] | None = None
    #: Whether the block belongs to a ``with`` statement, as opposed to an ``ExitStack`` or a call of the enter method.
    has_statement = False
    #: The task to cancel after a loss, while it is inside an ``async with`` block.
    task: asyncio.Task[Any] | None = None
    #: The task that the loss has cancelled, and the number of cancellations that it had before.
    cancelled_task: asyncio.Task[Any] | None = None
    earlier_cancellations = 0
    #: The event loop without which the entry cannot end: that of an ``async with`` block, or of a wait.
    loop: asyncio.AbstractEventLoop | None = None
    #: The serial number of the call of ``release`` that ends the entry.
    release_serial = 0
    context_token: Token[tuple[int, ...]] | None = None
    #: A number that is greater than 0 once the caller has received its lease.
    serial = 0

    def __init__(self, claim: Claim, registry: dict[Entry, None], granted: dict[Entry, None], is_block: bool) -> None:
        self.claim = claim
        #: The entries of the same lock object, and the granted ones, which that object shares with its attempts.
        self.registry = registry
        self.granted = granted
        self.is_block = is_block
        #: The test store that the client used at the acquire. It may use another one later.
        self.test_store = claim.client._test_store()
        #: Identifies the exception that was already being handled at the acquire, without keeping its frames alive.
        self.exception_id = id(sys.exc_info()[1])
        task = self.set_owner()
        #: The caller of the acquire. It is the owner, unless the acquire runs in a task of its own.
        self.caller: Caller = self.owner
        self.generator = _generators.holding_generator(None if task is None else getattr(task.get_coro(), "cr_frame", None))
        self.callbacks: list[Callable[[], object]] = []

    def set_owner(self) -> asyncio.Task[Any] | None:
        """Makes the running code the owner, and returns its task."""
        task = _callers.current_task()
        self.thread = threading.current_thread()
        self.index = _nesting.index_of(self.thread)
        self.is_of_task = task is not None
        self.owner: Caller = task or _callers.current_scope(self.thread)
        return task

    def belongs_to(self, caller: object) -> bool:
        return caller is self.caller or caller is self.owner

    def is_running_block(self) -> bool:
        """A block that was entered by hand and whose lock object is gone can never end. It is like a lease without a block."""
        guard = self.guard
        return self.is_block and not self.has_left and guard is not None and guard() is not None

    def is_inherited(self) -> bool:
        return self.hold is not None and self.hold.is_inherited()

    def current_loss(self) -> str | None:
        """Returns the cause of the loss, or ``None`` if the entry has not lost its lock."""
        hold = self.hold
        if self.loss is None and not self.has_left and hold is not None:
            if self.is_inherited():
                return "forked"
            now = boot_clock_ms()
            if now >= hold.held_until:
                hold.lose("max_hold")
            elif hold.is_overdue(now):
                hold.connection.confirm([hold])
            return hold.loss
        return self.loss

    def raise_if_lost(self) -> None:
        loss = self.current_loss()
        if loss is not None:
            raise self.loss_error(loss)

    def loss_error(self, cause: str) -> Lost:
        assert self.hold is not None
        error = Lost(self.hold.describe_loss(cause))
        error.key = self.claim.keys[0]
        error.cause = _PUBLIC_CAUSES.get(cause, cause)
        return error

    def lose(self, cause: str) -> None:
        if self.loss is None:
            self.loss = cause
        task = self.task
        if task is not None:
            loop = task.get_loop()
            if asyncio._get_running_loop() is loop and asyncio.current_task(loop) is not task:
                self._cancel_task()
            else:
                # A closed loop has no task left to cancel.
                with contextlib.suppress(RuntimeError):
                    loop.call_soon_threadsafe(self._cancel_task)
        self.run_callbacks()
        self._discard_when_unreferenced()

    def allow_expiry(self, lock: object) -> None:
        """Notes that the program may never release this entry, because it ends by itself."""
        self.expiring_lock = weakref.ref(lock)
        if self.loss is not None:
            self._discard_when_unreferenced()

    def _discard_when_unreferenced(self) -> None:
        if self.expiring_lock is None or self.has_left:
            return
        # The frame of a generator that has ended keeps its variables, and one of them may be the lock object.
        self.generator = None
        lock = self.expiring_lock()
        if lock is None:
            _nesting.discard(self)
        else:
            self.guard = weakref.ref(lock, partial(_nesting.discard, self))

    def run_callbacks(self) -> None:
        if self.callbacks and self.hold is not None:
            self.hold.connection.defer(self._start_callbacks)

    def _start_callbacks(self) -> None:
        assert self.hold is not None
        # Another thread may take the last callback first.
        with contextlib.suppress(IndexError):
            while True:
                self.hold.connection.start_callback(self.callbacks.pop(0))

    def _cancel_task(self) -> None:
        task, self.task = self.task, None
        if task is not None:
            self.earlier_cancellations = task.cancelling()
            self.cancelled_task = task
            task.cancel()

    def join(self, outer: Entry) -> Hold | None:
        """Enters the hold of another entry. Returns ``None`` if another thread has just released that entry."""
        hold = self.hold = outer.hold
        assert hold is not None
        entries = hold.entries
        entries.append(self)
        if not outer.has_left:
            return hold
        entries.remove(self)
        self.hold = None
        # That thread may have seen this entry, and left the release to it.
        outer.leave()
        hold.connection.flush()
        return None

    def leave(self, succeeded: bool = False, loop: asyncio.AbstractEventLoop | None = None) -> Hold | None:
        """Leaves the hold. Returns it if the caller should wait for the reply to its release."""
        had_left, self.has_left = self.has_left, True
        hold = self.hold
        if hold is None:
            return None
        if hold.is_inherited():
            self.loss = self.loss if had_left else "forked"
            return None
        entries = hold.entries
        if len(entries) > 1 and not all(entry.has_left for entry in entries[:]):
            self._adopt_loss(hold)
            with contextlib.suppress(ValueError):
                entries.remove(self)
            return None
        # The owner may acquire again as soon as the release is sent, and must then be alone in updating the index.
        _nesting.forget(self)
        hold.release(succeeded, loop)
        # At interpreter exit, the helper finishes the release, and the exit waits for that.
        if hold.loss is None and not sys.is_finalizing():
            return hold
        self._adopt_loss(hold)
        hold.connection.flush()
        return None

    def _adopt_loss(self, hold: Hold) -> None:
        """Another thread may have recorded the hold's loss, and not yet have passed it on to this entry."""
        if hold.loss is not None and self.loss is None and self in hold.entries:
            self.loss = hold.loss

    def close(self) -> None:
        """Ends the life of an entry that has left."""
        self.task = None
        _nesting.forget(self)
        self.registry.pop(self, None)
        self.granted.pop(self, None)
        self.guard = None
        self.generator = None

    def abandon(self, _guard: object = None) -> None:
        """Leaves without waiting, because the caller has failed or is gone."""
        hold = self.leave()
        if hold is not None and hold.grant is None and hold.final is None:
            # The request may never have been sent, in which case no final event would remove it.
            hold.connection.cancel(hold)
        elif hold is not None:
            hold.connection.flush()
        self.close()

    def end_with_loop(self) -> None:
        """Abandons an entry whose event loop is closed. A task that has ended may have left its block to other code."""
        is_passed_on = self.serial and not self.has_statement and isinstance(self.owner, asyncio.Task) and self.owner.done()
        if not is_passed_on and not self.has_left:
            if self.serial:
                self.lose("loop_closed")
            self.abandon()
