"""Waits that take no lock, so that they work in a signal handler, in a forked child, under gevent and in a task."""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING

from . import _arguments

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from ._arguments import Duration

POLL_INTERVAL = 0.025


def pauses(seconds: float, is_over: Callable[[], bool]) -> Iterator[float]:
    """Yields how long the caller should sleep next, until the condition holds or the time has passed."""
    deadline = time.monotonic() + seconds
    while not is_over() and (remaining := deadline - time.monotonic()) > 0:
        yield min(POLL_INTERVAL, remaining)


def limit(name: str, duration: Duration | None) -> float:
    """Converts an argument to seconds. ``None`` means that there is no limit."""
    return math.inf if duration is None or duration == math.inf else _arguments.milliseconds(name, duration) / 1000
