"""The state of one request to the helper.

The connection may deliver an event twice, after an interrupt. Every handler is therefore idempotent.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING

from ._errors import error_of

if TYPE_CHECKING:
    from ._channel import Event

#: The stages of a request.
PENDING = 0
ANSWERED = 1
FINISHED = 2

#: How long the helper may ignore a ping before a request that is due fails, in milliseconds.
STALL_TIMEOUT = 2000
STALLED: Event = {
    "event": "failed",
    "kind": "unavailable",
    "message": "the helper process does not respond",
    "may_have_taken_effect": True,
}


class Request:
    """A request whose only event is its final one."""

    __slots__ = ("final", "id", "stage", "waiters")

    def __init__(self, number: int) -> None:
        self.id = number
        self.stage = PENDING
        self.final: Event | None = None
        #: Each function wakes a thread or a task that waits for the next stage. Waking twice is harmless.
        self.waiters: list[Callable[[], object]] = []

    def update(self, event: Event) -> None:
        """Handles an event that is not final."""

    def finish(self, event: Event) -> None:
        """Handles the final event."""
        if self.final is None:
            self.final = event
        self.advance(FINISHED)

    def advance(self, stage: int) -> None:
        if self.stage < stage:
            self.stage = stage
        if self.waiters:
            for wake in self.waiters[:]:
                wake()

    def result(self) -> Event:
        """Returns the final event, or raises the failure that it reports."""
        assert self.final is not None
        if self.final["event"] == "failed":
            raise error_of(self.final)
        return self.final

    def client_is_closing(self) -> None:
        """Called before the client releases its locks."""

    def has_running_block(self) -> bool:
        """Whether the helper must stay for this request, even if its client is closed."""
        return False

    def watch(self, now_ms: float, silence_ms: float) -> bool:
        """Enforces the deadlines for which the helper cannot be relied on. Returns whether it should show that it is alive.

        :param silence_ms: For how long the helper has ignored a ping.
        """
        if silence_ms >= STALL_TIMEOUT:
            self.finish(STALLED)
        return True

    def watch_interval(self, now_ms: float) -> float:
        """The longest time until the next call of :meth:`watch`, in milliseconds."""
        return math.inf

    def abandon(self) -> None:
        """Called when the task that waits for this request can never run again."""

    def is_overdue(self, now_ms: float) -> bool:
        """Whether the request holds a lease that should have been renewed by now."""
        return False

    def expire(self) -> None:
        """Called when an overdue lease could not be confirmed."""
