"""Keeps the package's threads from taking the process's signals.

Python runs a handler only on the main thread. If another thread takes the signal, a main thread that is waiting sleeps on.
Linux prefers the main thread, but until that is scheduled, any thread that unblocks the signal takes it. Starting a thread
does that too, because the C library blocks all signals meanwhile.

The package's threads therefore block signals from their start. The program's code must not run with that mask, which its
subprocesses would inherit.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable

from ._platform import can_take_signals_of_main_thread

#: The excepted signals cannot be blocked, or report a fault of the thread itself.
_BLOCKED = signal.valid_signals() - {
    signal.Signals[f"SIG{name}"] for name in ("KILL", "STOP", "ABRT", "BUS", "FPE", "ILL", "SEGV", "SYS", "TRAP")
}
#: How long a pending signal is left to the main thread, in seconds. That thread may have blocked it.
_DELIVERY_TIMEOUT = 0.25
_POLL_INTERVAL = 0.001


def current_mask() -> set[int]:
    return signal.pthread_sigmask(signal.SIG_BLOCK, ())


def are_blocked() -> bool:
    """Whether this thread has the package's mask. A greenlet has the mask of the program's thread instead."""
    return current_mask() >= _BLOCKED


def call_blocked(start: Callable[[], int]) -> int:
    """Calls a function that starts a thread, which inherits the package's mask."""
    mask = current_mask()
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, _BLOCKED)
        thread = start()
        _restore(mask)
    except BaseException:
        # Unlike a finally clause, this also covers an interrupt of the restoration.
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        raise
    return thread


def call_unblocked(mask: set[int], function: Callable[..., object], *arguments: object) -> None:
    """Gives a thread of the package the program's mask for good, and calls the program's code."""
    if are_blocked():
        _restore(mask)
    function(*arguments)


def _restore(mask: set[int]) -> None:
    deadline = time.monotonic() + _DELIVERY_TIMEOUT
    while signal.sigpending() - mask and can_take_signals_of_main_thread() and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
