"""A lock that is held."""

from __future__ import annotations

import os
import threading
import time
from typing import TYPE_CHECKING, Any

from ._errors import Lost

if TYPE_CHECKING:
    from concurrent.futures import Future
    from typing import Callable


class Lease:
    """A lock, from its grant until it is released or lost."""

    def __init__(self, granted: dict[str, Any], ended: Future[dict[str, Any]]) -> None:
        self.key: str = granted["key"]
        #: Grows with each grant of the key. Send it along with every write, and refuse a smaller one.
        self.token: int = int(granted["token"])
        #: The same for each key, where there are several.
        self.tokens: dict[str, int] = {
            key: int(token) for key, token in granted.get("tokens", {self.key: granted["token"]}).items()
        }
        #: This holder's number among the holders of permits, if one was requested.
        self.slot: int | None = granted.get("slot")
        self._valid_until: int = granted["valid_until_boot_ms"]
        self._ended = ended
        self._process = os.getpid()

    def __repr__(self) -> str:
        return f"<Lease of {self.key!r}, token {self.token}, {'held' if self.is_held else 'not held'}>"

    @property
    def valid_for(self) -> float:
        """Seconds for which no other client can hold the lock, even if the store stops replying."""
        if self._ended.done() or self._process != os.getpid():
            return 0.0
        return max(0.0, self._valid_until / 1000 - time.clock_gettime(time.CLOCK_BOOTTIME))

    @property
    def is_held(self) -> bool:
        """Whether the lock is certainly held now."""
        return self.valid_for > 0

    def check(self) -> None:
        """Raises :class:`Lost` unless the lock is certainly held now."""
        if not self.is_held:
            raise Lost(self._why())

    def on_lost(self, call: Callable[[], object]) -> None:
        """Calls ``call`` when the lock is lost, from another thread; at once if it is lost already."""

        def notify(ended: Future[dict[str, Any]]) -> None:
            if _is_lost(ended):
                # Not on the listener thread, which serves all locks: the callback may wait for another lock.
                threading.Thread(target=call, name="tenure-lost", daemon=True).start()

        self._ended.add_done_callback(notify)

    def _renewed(self, valid_until_boot_ms: int) -> None:
        self._valid_until = valid_until_boot_ms

    def _was_lost(self) -> bool:
        return _is_lost(self._ended) or self._process != os.getpid() or (not self._ended.done() and not self.is_held)

    def _why(self) -> str:
        if self._process != os.getpid():
            return f"{self.key!r} is held by the process that this one was forked from"
        if not self._ended.done():
            return f"{self.key!r} was not renewed in time"
        event = self._ended.result()
        if event["event"] == "released":
            return f"{self.key!r} has been released"
        return f"{self.key!r} was lost: {event.get('message') or event.get('cause')}"


def _is_lost(ended: Future[dict[str, Any]]) -> bool:
    return ended.done() and ended.result()["event"] != "released"
