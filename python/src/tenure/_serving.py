"""Keeps a process alive for its jobs and leaders, until a signal stops them."""

from __future__ import annotations

import contextlib
import math
import signal
import time
from typing import TYPE_CHECKING

from ._errors import Invalid
from ._loop import loops
from ._polling import pauses

if TYPE_CHECKING:
    from collections.abc import Iterator

_SIGNALS = (signal.SIGTERM, signal.SIGINT)


@contextlib.contextmanager
def stopping_on_signals(cancel_after: float) -> Iterator[Iterator[float]]:
    """Installs the handlers, and provides the pauses until all loops of this process have ended."""
    if _all_have_ended():
        raise Invalid("run_forever() has nothing to run; start a job or a leader first")
    #: When the work is cancelled. It is set by the first signal.
    deadline: float | None = None

    def stop_loops() -> None:
        if deadline is not None:
            for loop in list(loops):
                loop.stop.set(deadline - time.monotonic())

    def handle_signal(number: int, _frame: object) -> None:
        nonlocal deadline
        if deadline is None:
            deadline = time.monotonic() + cancel_after
        # A further SIGTERM is not urgent, because both a service manager and a parent process may send one.
        elif number == signal.SIGINT:
            deadline = time.monotonic()
        stop_loops()

    def is_over() -> bool:
        # Another thread may have started a loop since the signal.
        stop_loops()
        return _all_have_ended()

    previous = {number: signal.signal(number, handle_signal) for number in _SIGNALS}
    try:
        yield pauses(math.inf, is_over)
    finally:
        for number, handler in previous.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)


def _all_have_ended() -> bool:
    return all(loop.has_ended() for loop in list(loops))
