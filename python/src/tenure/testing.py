"""An in-memory store for testing code that uses locks. The pytest fixture ``tenure_store`` provides one.

Example::

    with tenure.testing.Store() as store, store.capture():
        with store.outage():
            assert checkout() == "try again later"
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import threading
from typing import TYPE_CHECKING

from . import _arguments, _loop, _supervision
from ._client import Client
from ._connection import Connection, encode_fields
from ._hold import Hold
from ._request import FINISHED

if TYPE_CHECKING:
    from collections.abc import Iterator

    from ._arguments import Key

__all__ = ["Store"]

#: The functions that start the helper, before any test has replaced them.
_UNMOCKED = (os.pipe, subprocess.Popen)


class Store:
    """An empty store in the memory of a helper process. It runs the same code as a real client, on the real clock."""

    def __init__(self) -> None:
        self._connection: Connection | None = None
        self._connecting = threading.RLock()

    def client(self) -> Client:
        """Returns a new client, which behaves like one in another process."""
        client = Client()
        client._own_store = self
        return client

    @contextlib.contextmanager
    def capture(self) -> Iterator[None]:
        """Makes every client of this process use this store, whatever its URL, until the block ends."""
        # The helper starts now, because the test may mock files or subprocesses. A test that takes no lock needs no
        # helper, so a failure is left to the first request, which tries again.
        if (os.pipe, subprocess.Popen) == _UNMOCKED:
            with contextlib.suppress(Exception):
                self._connect()
        previous, Client._capturing_store = Client._capturing_store, self
        try:
            yield
        finally:
            Client._capturing_store = previous

    def take_away(self, key: Key) -> None:
        """Removes all holders of a key, as an operator or a failover would. When this returns, their leases are lost."""
        name = _arguments.key("key", key)
        connection = self._connect()
        holds = [hold for hold in self._holds() if name in hold.claim.keys and hold.grant is not None]
        connection.call(encode_fields({"op": "take_away", "key": name}))
        # During an outage, the helper cannot find out. The test is about the loss, so it is reported all the same.
        for hold in holds:
            if not hold.is_released and "degraded" not in (hold.grant or {}):
                hold.lose("taken")

    def start_outage(self) -> None:
        """Makes every request fail with :class:`Unavailable`. A held lock is lost when its TTL has passed."""
        self._connect().call(b'"op":"set_available","available":false')

    def end_outage(self) -> None:
        """Makes the store available again."""
        self._connect().call(b'"op":"set_available","available":true')

    @contextlib.contextmanager
    def outage(self) -> Iterator[None]:
        """Keeps the store unavailable until the block ends."""
        self.start_outage()
        try:
            yield
        finally:
            self.end_outage()

    def holders(self, key: Key) -> int:
        """Returns the number of leases that currently hold a key. This works during an outage too."""
        name = _arguments.key("key", key)
        granted = [hold for hold in self._holds() if hold.grant is not None and "degraded" not in hold.grant]
        return sum(name in hold.claim.keys and hold.loss is None and not hold.is_released for hold in granted)

    def close(self) -> None:
        """Discards the store's content. Locks that are still held are lost, and the loops of its jobs and leaders end."""
        _loop.stop_loops_of(self)
        connection, self._connection = self._connection, None
        if connection is not None and connection.pid == os.getpid():
            _supervision.excuse(connection)
            if connection.is_open:
                # Releases would otherwise be retried until their timeouts.
                connection.call(b'"op":"set_available","available":true')
            connection.wait(connection.end(), FINISHED)

    def __enter__(self) -> Store:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _connect(self) -> Connection:
        with self._connecting:
            if self._connection is None or self._connection.pid != os.getpid() or not self._connection.is_open:
                self._connection = Connection(None, ["--test-store"])
            return self._connection

    def _holds(self) -> list[Hold]:
        requests = [] if self._connection is None else self._connection.requests()
        return [request for request in requests if isinstance(request, Hold)]
