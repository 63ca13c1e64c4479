"""Tells the running blocks of a client that it is closed, and waits for them. A block that takes longer keeps its lock."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from ._hold import Hold

#: A ``with`` block cannot be stopped, and may be waiting for the caller, so the wait is bounded.
_TIMEOUT = 5.0
_POLL_INTERVAL = 0.005


def stop_blocks(holds: list[Hold]) -> None:
    for pause in _pauses(holds, None):
        time.sleep(pause)


async def stop_blocks_async(holds: list[Hold]) -> None:
    for pause in _pauses(holds, asyncio.current_task()):
        await asyncio.sleep(pause)


def _pauses(holds: list[Hold], task: object) -> Iterator[float]:
    """Reports the loss, and yields for as long as the caller should wait. ``task`` is the caller if other tasks can run."""
    for hold in holds:
        hold.client_is_closing()
    thread = threading.current_thread()
    blocks = [entry for hold in holds if hold.grant is not None for entry in hold.entries[:] if entry.is_running_block()]
    running = [entry for entry in blocks if entry.thread is not thread or (task and entry.is_of_task and entry.owner is not task)]
    # A block with a signal ends within its grace period, because the process is killed otherwise.
    grace = max((hold.grace for hold in holds if hold.grant is not None and hold.loss_signal is not None), default=0)
    deadline = time.monotonic() + _TIMEOUT + grace / 1000
    while not all(entry.has_left for entry in running) and time.monotonic() < deadline and not sys.is_finalizing():
        yield _POLL_INTERVAL
