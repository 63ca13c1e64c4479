"""The client of one store."""

from __future__ import annotations

import json
import os
import threading
import weakref
from typing import TYPE_CHECKING

from ._errors import Invalid
from ._helper import Helper, Request
from ._lock import Lock

if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import TracebackType

_clients: weakref.WeakSet[Client] = weakref.WeakSet()


class Client:
    """The locks of one store, for all threads and tasks of a program, and for the processes that it forks.

    The URL is that of ``tenure run --engine``; without one, ``TENURE_URL`` or ``TENURE_URL_FILE`` names the store. Nothing is
    connected before the first lock.
    """

    def __init__(self, url: str | None = None) -> None:
        self._url = url
        self._helper: Helper | None = None
        self._lock = threading.RLock()
        _clients.add(self)

    def lock(
        self,
        key: str,
        *others: str,
        wait: float | None = None,
        ttl: float | None = None,
        shared: bool = False,
        permits: int | None = None,
        of: int | None = None,
        slot: bool = False,
        value: str = "",
        on_lost: str | None = None,
        grace: float | None = None,
    ) -> Lock:
        """A lock of this key, or of several at once, not yet acquired.

        :param wait: seconds to wait; 0 tries once. No limit by default.
        :param ttl: seconds that the lock lasts if this process pauses or the store is down.
        :param shared: share the lock with other shared holders.
        :param permits: the number of permits to take, out of the total ``of``.
        :param slot: with permits, also the lowest free number: :attr:`Lease.slot`.
        :param value: what ``tenure who`` shows beside the holder.
        :param on_lost: the signal that ends this process when the lock is lost, such as ``"TERM"``; after ``grace`` seconds it
            is killed, before another can hold the lock. That happens also while the interpreter is blocked.
        """
        args: list[str] = []
        for name, seconds in (("--wait", wait), ("--ttl", ttl), ("--grace", grace)):
            if seconds is not None:
                args += [name, f"{round(seconds * 1000)}ms"]
        if shared:
            args.append("--shared")
        if slot:
            args.append("--slot")
        for name, number in (("--permits", permits), ("--of", of)):
            if number is not None:
                args += [name, str(number)]
        if value:
            args.append(f"--value={value}")
        args += [f"--and={other}" for other in others]
        return Lock(self, [*args, "--", key], on_lost)

    def close(self) -> None:
        """Releases all locks, and waits until that is done. The next lock connects again."""
        with self._lock:
            helper, self._helper = self._helper, None
        if helper is not None:
            helper.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    def _hold(self, args: Sequence[str], on_lost: str | None) -> tuple[Helper, Request]:
        if on_lost is not None:
            args = ["--program", str(os.getpid()), "--on-lost", on_lost, *args]
        # The helper cannot reply by id to a request that it cannot parse.
        try:
            "".join(args).encode()
        except (TypeError, UnicodeError) as error:
            raise Invalid(f"keys, values and signals are text: {error}") from error
        if len(json.dumps(list(args))) > 65_000:
            raise Invalid("these keys and this value are too long for one request")
        with self._lock:
            if self._helper is None or not self._helper.is_alive:
                self._helper = Helper(self._url)
                # The helper exits when its client is collected.
                weakref.finalize(self, self._helper.end).atexit = False
            request = self._helper.hold(list(args))
            # The client lives for as long as something is held.
            request.client = self
            request.on_lost = on_lost
            return self._helper, request

    def _forked(self) -> None:
        # Another thread may have held the lock at the fork.
        self._lock = threading.RLock()
        helper, self._helper = self._helper, None
        if helper is not None:
            helper.forget()


def _forked() -> None:
    for client in list(_clients):
        client._forked()


os.register_at_fork(after_in_child=_forked)
