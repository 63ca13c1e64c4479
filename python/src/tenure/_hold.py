"""A hold, which is a request that acquires a key. Its entries are the callers that use it.

A hold has one entry, and one more for each reentrant acquire. It is released when the last entry leaves. A loss is final: it is
never reversed by a renewal that arrives late. All methods are idempotent, because an interrupted call is repeated.
"""

from __future__ import annotations

import asyncio
import math
import os
import threading
from functools import partial
from typing import TYPE_CHECKING

from . import _callers, _supervision
from ._connection import boot_clock_ms, encode_fields
from ._entry import Entry
from ._errors import quoted
from ._inspection import waiting_of
from ._request import ANSWERED, FINISHED, STALL_TIMEOUT, STALLED, Request

if TYPE_CHECKING:
    import signal

    from ._channel import Event
    from ._claim import Claim
    from ._connection import Connection
    from ._stop import Stop

_EXPLANATIONS = {
    "closed": "its client was closed",
    "downgrade_failed": "it could not be downgraded",
    "expired": "it was not renewed in time",
    "forked": "it is held by the process that this one was forked from",
    "helper_exited": "the helper process has exited",
    "loop_closed": "its event loop was closed",
    "max_hold": "it was held for as long as max_hold allows",
    "released": "it was released by another thread or task",
    "stopped": "the deadline of the stop has passed",
    "taken": "the store no longer lists this holder",
}
_CLOSED: Event = {"event": "failed", "kind": "closed", "message": "the client was closed before the lock was acquired"}
STOPPED: Event = {"event": "stopped"}
#: The helper's default grace period in milliseconds, unless a third of the TTL is less.
_DEFAULT_GRACE = 2000


class Hold(Request):
    """The state of an ``acquire``, ``campaign`` or ``once`` request."""

    #: The failure that this package has decided on. The caller raises it and sends the release, even if a grant arrives.
    refusal: Event | None = None
    #: The time at which ``max_hold`` has passed, on the boot clock.
    held_until = math.inf
    #: Why the last renewal failed, if the helper has reported that with the loss.
    renewal_error: str | None = None
    #: The type of the exception with which a job has failed. Its message is not recorded, because it may contain secrets.
    exception: type[BaseException] | None = None
    #: What the job wants recorded in place of that type.
    cause: str | None = None
    is_handed_back = False
    #: The outage through which the wait for a job continues.
    outage: Event | None = None
    #: The event that ends the wait for a job or for leadership, and that tells its work of the stop.
    stop: threading.Event | asyncio.Event | Stop | None = None

    def __init__(self, connection: Connection, claim: Claim, wait: float | None) -> None:
        Request.__init__(self, connection.new_id())
        self.connection = connection
        #: The claim refers to the client, which keeps the helper alive while the lock is held.
        self.claim = claim
        self.entries: list[Entry] = []
        self.grant: Event | None = None
        self.valid_until = 0.0
        self.loss: str | None = None
        self.is_released = False
        #: The signal after a loss. It is ``None`` once the program has released the lock.
        self.loss_signal: signal.Signals | None = claim.terms.loss_signal
        #: The time from which the reply to the acquire, or later to the release, is due.
        self.reply_due = math.inf if wait is None else boot_clock_ms() + wait

    @property
    def ttl(self) -> float:
        assert self.grant is not None
        return float(self.grant["ttl_ms"])

    @property
    def grace(self) -> float:
        grace = self.claim.terms.grace
        return min(_DEFAULT_GRACE, self.ttl / 3) if grace is None else grace

    def update(self, event: Event) -> None:
        name = event["event"]
        if name in ("granted", "renewed") and event["valid_until_boot_ms"] > self.valid_until:
            self.valid_until = event["valid_until_boot_ms"]
        if name == "granted":
            if self.grant is None:
                self.held_until = event.get("held_until_boot_ms", math.inf)
                self.grant = event
            self.outage = None
            self.advance(ANSWERED)
        elif name in ("retrying", "recovered"):
            self.outage = event if name == "retrying" else None
        elif name == "waiting" and self.claim.terms.wait_callback is not None:
            self.connection.defer(partial(self.connection.start_callback, self.claim.terms.wait_callback, waiting_of(event)))

    def finish(self, event: Event) -> None:
        self.outage = None
        if self.grant is not None:
            if event["event"] == "lost":
                self.renewal_error = event.get("renewal_error")
                self.lose(event["cause"])
                # The helper may die during the grace period.
                _supervision.demand_release(self, is_signalled=True)
                self.final = event
                if event["cause"] == "max_hold" and not self.is_released:
                    # The helper keeps the lock for a grace period, so the request stays open until its release.
                    return
            elif event["event"] == "failed" and not self.is_released:
                self.revoke("helper_exited")
        Request.finish(self, event)
        self.entries = []

    def lose(self, cause: str) -> None:
        if self.loss is None:
            self.loss = cause
            # Closing is the usual way to end a lock without a block.
            if cause != "closed" or self.has_running_block():
                self.connection.defer_warning(self.describe_loss(cause))
        for entry in self.entries[:]:
            entry.lose(self.loss)

    def cancel_work(self) -> None:
        """Reports a loss at the deadline of a stop. The work keeps the lock for its grace period."""
        if self.loss is None:
            self.cause = _EXPLANATIONS["stopped"]
            self.revoke("stopped")

    def ends_by_itself(self) -> bool:
        return not self.claim.terms.is_renewed or self.held_until != math.inf

    def has_running_block(self) -> bool:
        """Whether the helper still keeps the lock for a block. A block that has not seen its grant yet counts too."""
        is_kept = self.grant is not None and not self.is_released and self.stage < FINISHED
        return is_kept and any(entry.is_running_block() for entry in self.entries[:])

    def is_inherited(self) -> bool:
        return self.connection.pid != os.getpid()

    def describe_loss(self, cause: str) -> str:
        detail = "" if self.renewal_error is None else f" (last renewal error: {self.renewal_error})"
        return f"{quoted(self.claim.keys[0])} was lost: {_EXPLANATIONS.get(cause, cause)}{detail}"

    def revoke(self, cause: str) -> None:
        """Reports a loss that the helper has not decided, and for which it therefore sends no signal."""
        self.lose(cause)
        _supervision.demand_release(self, is_signalled=False)

    def refuse(self, failure: Event) -> None:
        self.refusal = self.refusal or failure
        self.advance(ANSWERED)

    def refuse_if_stopped(self) -> None:
        if self.stop is not None and self.stop.is_set():
            self.refuse(STOPPED)

    def client_is_closing(self) -> None:
        self.refuse(_CLOSED)
        if self.grant is None or self.is_released:
            return
        if self.claim.terms.loss_signal is not None and boot_clock_ms() >= self.held_until:
            # This answers the helper's signal, which can arrive before its event.
            if not self.has_running_block():
                self.release(False, None)
                self.connection.flush()
            return
        # Closing is the usual way to end a lock without a block. Only a block of another caller is still working.
        caller = _callers.current_task() or threading.current_thread()
        blocks = [entry for entry in self.entries[:] if entry.is_running_block()]
        if all((entry.owner if entry.is_of_task else entry.thread) is caller for entry in blocks):
            self.loss_signal = None
        self.revoke("closed")

    def watch(self, now_ms: float, silence_ms: float) -> bool:
        for entry in self.entries[:]:
            if entry.loop is not None and entry.loop.is_closed():
                entry.end_with_loop()
        if self.grant is None:
            self.refuse_if_stopped()
        if self.grant is None or self.is_released:
            if now_ms >= self.reply_due and silence_ms >= STALL_TIMEOUT:
                self._stop_waiting()
            return now_ms >= self.reply_due
        if now_ms >= self.held_until:
            self._end_at_max_hold(now_ms)
        elif self.loss == "closed" and not self.has_running_block():
            # A reentrant acquire without a block may have outlasted the block for which the lock was kept.
            self.give_back()
        if self.loss_signal is None:
            return False
        # A helper that answers sends the signal itself. The ping begins early enough to know that when the signal is due.
        remaining = 0 if now_ms >= self.held_until else self.valid_until - now_ms
        if remaining <= max(self.grace, self.ttl / 10) and silence_ms >= min(STALL_TIMEOUT, self.ttl / 8):
            self.expire()
        return remaining <= self.ttl / 2

    def watch_interval(self, now_ms: float) -> float:
        interval = self.held_until - now_ms if self.loss is None else math.inf
        return interval if self.loss_signal is None or self.grant is None else min(interval, self.ttl / 50)

    def _stop_waiting(self) -> None:
        if not self.is_released:
            self.refuse(STALLED)
            return
        if self.grant is not None and "degraded" not in self.grant and self.reply_due >= self.valid_until:
            self.lose("expired")
        self.finish({"event": "released", "error": STALLED})

    def _end_at_max_hold(self, now_ms: float) -> None:
        self.lose("max_hold")
        # Code that can be stopped keeps the lock until it has stopped. A task has the grace period for that.
        is_cancelled = any(entry.task or entry.cancelled_task for entry in self.entries[:])
        if self.loss_signal is None and not (is_cancelled and now_ms < self.held_until + self.grace):
            self.give_back()

    def abandon(self) -> None:
        for entry in self.entries[:]:
            entry.abandon()

    def is_overdue(self, now_ms: float) -> bool:
        if now_ms < self.valid_until or self.stage != ANSWERED or self.grant is None:
            return False
        return self.loss is None and not self.is_released and "degraded" not in self.grant

    def expire(self) -> None:
        self.revoke("expired")

    def release(self, succeeded: bool, loop: asyncio.AbstractEventLoop | None) -> None:
        """Sends the release without waiting for the reply."""
        self.loss_signal = None
        self._send_release(succeeded, loop)

    def give_back(self) -> None:
        """Releases a lock that the program has lost. The program must still release it too, to escape SIGKILL."""
        self._send_release(False, None)
        self.connection.flush()

    def _send_release(self, succeeded: bool, loop: asyncio.AbstractEventLoop | None) -> None:
        if self.is_released:
            return
        self.reply_due = boot_clock_ms()
        if self.reply_due >= self.held_until:
            self.lose("max_hold")
        # This is sent even after a loss, because the helper does not kill a process that releases within the grace period.
        if self.claim.terms.is_job:
            self.connection.send(b'{"id":%d,"op":"release",%b}\n' % (self.id, encode_fields(self._result(succeeded))), loop)
        else:
            self.connection.send(b'{"id":%d,"op":"release"}\n' % self.id, loop)
        self.is_released = True
        if self.final is not None:
            self.advance(FINISHED)
            self.entries = []

    def _result(self, succeeded: bool) -> dict[str, str]:
        # A caller that was cancelled before it received the grant must not use up the job's period.
        if not any(entry.serial for entry in self.entries):
            return {"result": "not_started"}
        if self.is_handed_back:
            return {"result": "handed_back"}
        if succeeded and self.loss is None:
            return {"result": "succeeded"}
        cause = self.cause or (None if self.exception is None else self.exception.__name__)
        if cause is None:
            return {"result": "failed"}
        return {"result": "failed", "cause": cause}
