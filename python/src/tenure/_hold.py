"""A hold, which is a request that acquires a key, and its entries, which are the callers that use it.

A hold has one entry, and one more for each reentrant acquire. It is released when the last entry leaves. A loss is final: it is
never reversed by a renewal that arrives late. All methods are idempotent, because an interrupted call is repeated.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import threading
import warnings
from functools import partial
from typing import TYPE_CHECKING, Any, Callable

from . import _callers, _nesting, _stack
from ._connection import boot_clock_ms
from ._errors import Lost, log, quoted
from ._inspection import waiting_of
from ._request import ANSWERED, Request

if TYPE_CHECKING:
    import signal
    from contextvars import Token

    from ._callers import Caller
    from ._channel import Event
    from ._claim import Claim
    from ._connection import Connection
    from ._ledger import Ledger

_EXPLANATIONS = {
    "closed": "its client was closed",
    "downgrade_failed": "it could not be downgraded",
    "expired": "it was not renewed in time",
    "forked": "it is held by the process that this one was forked from",
    "helper_exited": "the helper process has exited",
    "released": "it was released by another thread or task",
    "taken": "the store no longer lists this holder",
}


class Hold(Request):
    """The state of an ``acquire``, ``campaign`` or ``once`` request."""

    __slots__ = ("claim", "connection", "entries", "grant", "is_released", "loss", "loss_signal", "valid_until")

    def __init__(self, connection: Connection, claim: Claim) -> None:
        Request.__init__(self, connection.new_id())
        self.connection = connection
        #: The claim refers to the client, which keeps the helper alive while the lock is held.
        self.claim = claim
        self.entries: list[Entry] = []
        self.grant: Event | None = None
        self.valid_until = 0.0
        self.loss: str | None = None
        self.is_released = False
        self.loss_signal: signal.Signals | None = claim.terms.loss_signal

    def update(self, event: Event) -> None:
        name = event["event"]
        if name in ("granted", "renewed") and event["valid_until_boot_ms"] > self.valid_until:
            self.valid_until = event["valid_until_boot_ms"]
        if name == "granted":
            if self.grant is None:
                self.grant = event
            self.advance(ANSWERED)
        elif name == "waiting" and self.claim.terms.wait_callback is not None:
            self.connection.defer(partial(_call_on_a_thread, self.claim.terms.wait_callback, waiting_of(event)))

    def finish(self, event: Event) -> None:
        if self.grant is not None:
            if event["event"] == "lost":
                self.lose(event["cause"])
            elif event["event"] == "failed" and not self.is_released:
                self.lose("helper_exited")
                # The helper can no longer send the signal.
                self._signal_this_process()
        Request.finish(self, event)
        self.entries = []

    def lose(self, cause: str) -> None:
        if self.loss is None:
            self.loss = cause
            self.connection.defer(partial(log.warning, "%s", self.describe_loss(cause)))
        for entry in self.entries[:]:
            entry.lose(self.loss)

    def is_inherited(self) -> bool:
        return self.connection.pid != os.getpid()

    def describe_loss(self, cause: str) -> str:
        return f"{quoted(self.claim.keys[0])} was lost: {_EXPLANATIONS.get(cause, cause)}"

    def _signal_this_process(self) -> None:
        loss_signal, self.loss_signal = self.loss_signal, None
        if loss_signal is not None:
            os.kill(os.getpid(), loss_signal)

    def client_is_closing(self) -> None:
        if self.grant is None or self.is_released:
            return
        # Closing is the usual way to end a lock without a block. Only a block of another caller is still working.
        caller = _callers.current_caller()
        is_interrupted = any(entry.is_block and entry.owner is not caller for entry in self.entries)
        self.lose("closed")
        if is_interrupted:
            self._signal_this_process()
        self.loss_signal = None

    def abandon(self) -> None:
        for entry in self.entries[:]:
            entry.abandon()

    def is_overdue(self, now_ms: float) -> bool:
        if now_ms < self.valid_until or self.stage != ANSWERED or self.grant is None:
            return False
        return self.loss is None and not self.is_released and "degraded" not in self.grant

    def expire(self) -> None:
        self.lose("expired")

    def release(self, succeeded: bool, loop: asyncio.AbstractEventLoop | None) -> None:
        """Sends the release without waiting for the reply."""
        self.loss_signal = None
        if self.is_released:
            return
        # This is sent even after a loss, because the helper does not kill a process that releases within the grace period.
        if self.claim.terms.is_job:
            self.connection.send(b'{"id":%d,"op":"release","result":"%b"}\n' % (self.id, self._result(succeeded)), loop)
        else:
            self.connection.send(b'{"id":%d,"op":"release"}\n' % self.id, loop)
        self.is_released = True

    def _result(self, succeeded: bool) -> bytes:
        # A caller that was cancelled before it received the grant must not use up the job's period.
        if not any(entry.serial for entry in self.entries):
            return b"not_started"
        return b"succeeded" if succeeded else b"failed"


class Entry:
    """One acquire by one caller, from the call until the release."""

    hold: Hold | None = None
    #: Whether the entry has left its hold.
    has_left = False
    loss: str | None = None
    #: For a block, the weak reference whose callback abandons the entry.
    guard: object = None
    #: Whether the block belongs to a ``with`` statement, as opposed to an ``ExitStack`` or a call of the enter method.
    has_statement = False
    #: The task to cancel after a loss, while it is inside an ``async with`` block.
    task: asyncio.Task[Any] | None = None
    #: The number of cancellations that the task had before the block, once the loss has cancelled it.
    earlier_cancellations: int | None = None
    #: The serial number of the call of ``release`` that ends the entry.
    release_serial = 0
    context_token: Token[tuple[int, ...]] | None = None
    #: A number that is greater than 0 once the caller has received its lease.
    serial = 0

    def __init__(self, claim: Claim, registry: dict[Entry, None], ledger: Ledger, is_block: bool) -> None:
        self.claim = claim
        #: The entries of the same lock object, and the ledger that this object shares with its attempts.
        self.registry = registry
        self.ledger = ledger
        self.is_block = is_block
        self.requested = _nesting.new_serial()
        task = self.set_owner()
        #: The caller whose ``release()`` ends this entry. It is the owner, unless the acquire runs in a task of its own.
        self.caller: Caller = self.owner
        #: The caller, or the task that awaits it if it is a job.
        self.acquirer: Caller = self.owner
        self.generator = _stack.holding_generator(None if task is None else getattr(task.get_coro(), "cr_frame", None))
        self.callbacks: list[Callable[[], object]] = []

    def set_owner(self) -> asyncio.Task[Any] | None:
        """Makes the running code the owner, and returns its task."""
        task = _callers.current_task()
        self.thread = threading.current_thread()
        self.is_of_task = task is not None
        self.owner: Caller = task or _callers.current_scope(self.thread)
        return task

    def belongs_to(self, caller: object) -> bool:
        return caller is self.caller or caller is self.acquirer

    def is_ending(self) -> bool:
        return self.has_left or self.release_serial != 0

    def is_inherited(self) -> bool:
        return self.hold is not None and self.hold.is_inherited()

    def current_loss(self) -> str | None:
        """Returns the cause of the loss, or ``None`` if the entry has not lost its lock."""
        hold = self.hold
        if self.loss is None and not self.has_left and hold is not None:
            if self.is_inherited():
                return "forked"
            if hold.is_overdue(boot_clock_ms()):
                hold.connection.confirm([hold])
            return hold.loss
        return self.loss

    def loss_error(self, cause: str) -> Lost:
        assert self.hold is not None
        error = Lost(self.hold.describe_loss(cause))
        error.key = self.claim.keys[0]
        error.cause = cause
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

    def run_callbacks(self) -> None:
        if self.callbacks and self.hold is not None:
            self.hold.connection.defer(self._start_callbacks)

    def _start_callbacks(self) -> None:
        # Another thread may take the last callback first.
        with contextlib.suppress(IndexError):
            while True:
                _call_on_a_thread(self.callbacks.pop(0))

    def _cancel_task(self) -> None:
        task, self.task = self.task, None
        if task is not None:
            self.earlier_cancellations = task.cancelling() if hasattr(task, "cancelling") else 0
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
            with contextlib.suppress(ValueError):
                entries.remove(self)
            return None
        # The owner may acquire again as soon as the release is sent, and must then be alone in updating the index.
        _nesting.forget(self)
        hold.release(succeeded, loop)
        # At interpreter exit, the helper finishes the release, and the exit waits for that.
        if hold.loss is None and not sys.is_finalizing():
            return hold
        hold.connection.flush()
        return None

    def close(self) -> None:
        """Ends the life of an entry that has left."""
        self.task = None
        _nesting.forget(self)
        self.registry.pop(self, None)
        self.ledger.granted.pop(self, None)
        self.guard = None

    def abandon(self, _guard: object = None) -> None:
        """Leaves without waiting, because the caller has failed or is gone."""
        hold = self.leave()
        if hold is not None and hold.grant is None and hold.final is None:
            # The request may never have been sent, in which case no final event would remove it.
            hold.connection.cancel(hold)
        elif hold is not None:
            hold.connection.flush()
        self.close()

    def abandon_with_warning(self, _guard: object) -> None:
        """Abandons a block that was entered by hand. Its program may believe that it still holds the lock."""
        hold = self.hold
        was_held = self.serial and not self.has_left and hold is not None and hold.loss is None and not self.is_inherited()
        self.abandon()
        if was_held and not sys.is_finalizing():
            warnings.warn(
                f"{quoted(self.claim.keys[0])} was released, because its lock object was garbage-collected inside a block; "
                "keep a reference to it, or use acquire()",
                RuntimeWarning,
                stacklevel=2,
            )


def _call_on_a_thread(callback: Callable[..., object], *arguments: object) -> None:
    # A callback may wait for another lock or for another callback, so each gets its own thread.
    threading.Thread(target=callback, args=arguments, name="tenure-callback", daemon=True).start()
