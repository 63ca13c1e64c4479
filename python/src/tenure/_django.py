"""Gives each run its own database connections, if the program uses Django.

Django keeps a connection for each thread, and closes or repairs it only around a request.
"""

from __future__ import annotations

import contextlib
import importlib
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator


@contextlib.contextmanager
def own_connections() -> Iterator[None]:
    """The caller must have a thread of its own."""
    try:
        yield
    finally:
        if _is_in_use():
            _close_connections()


@contextlib.asynccontextmanager
async def own_connections_async() -> AsyncIterator[None]:
    if not _is_in_use():
        yield
        return
    sync = importlib.import_module("asgiref.sync")
    # Without this context, the queries of all tasks outside a request share one thread.
    async with sync.ThreadSensitiveContext():
        try:
            yield
        finally:
            await sync.sync_to_async(_close_connections)()


def _is_in_use() -> bool:
    return "django.db" in sys.modules and bool(importlib.import_module("django.conf").settings.configured)


def _close_connections() -> None:
    database = importlib.import_module("django.db")
    # A connection that cannot be closed does not fail work that has finished.
    with contextlib.suppress(database.Error):
        database.connections.close_all()
