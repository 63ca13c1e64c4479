"""What happens to the helpers when this process forks or exits."""

from __future__ import annotations

import os
import posix
import select
import sys
import time
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ._channel import Channel

running_helpers: set[Channel] = set()


def _native_select() -> Any:  # noqa: ANN401
    """Returns a ``select.select`` that waits without the event loop of gevent or eventlet, which is gone at exit."""
    if "eventlet.patcher" in sys.modules:
        return sys.modules["eventlet.patcher"].original("select").select
    if "gevent.monkey" in sys.modules:
        return sys.modules["gevent.monkey"].get_original("select", "select")
    return select.select


class _ExitGuard:
    """Waits at interpreter exit until the helpers have released their locks.

    A helper also releases them after this process has died, but the end of a container's main process kills it first.

    An ``atexit`` handler would be too early, because daemon threads, other handlers and finalizers may still be working under
    their locks. The guard is therefore an attribute of ``sys``, which the interpreter clears after all other modules. By then
    this module's globals are gone too, so the guard keeps everything that it uses.
    """

    _TIMEOUT = 3.0

    def __init__(self) -> None:
        self._helpers = running_helpers
        self._getpid = posix.getpid
        self._read = posix.read
        self._write = posix.write
        self._now = time.monotonic
        self._select = _native_select()

    def __del__(self) -> None:
        helpers = [helper for helper in self._helpers if helper.pid == self._getpid()]
        deadline = self._now() + self._TIMEOUT
        for helper in helpers:
            try:
                # The first line ending completes a line that a frozen thread has written in part.
                self._write(helper.input, b'\n{"op":"close"}\n')
            except OSError:
                continue
        for helper in helpers:
            while self._now() < deadline and not self._has_exited(helper):
                self._select((), (), (), 0.001)

    def _has_exited(self, helper: Channel) -> bool:
        try:
            return not self._read(helper.output, 65536)
        except OSError as error:
            return not isinstance(error, BlockingIOError)


def _after_fork_in_child() -> None:
    # A fork from C skips this hook. Nothing depends on it, because each channel knows the process that it belongs to.
    for helper in list(running_helpers):
        if helper.pid == os.getppid():
            helper.leave_to_parent()
    running_helpers.clear()


os.register_at_fork(after_in_child=_after_fork_in_child)
vars(sys).setdefault("_tenure_exit_guards", []).append(_ExitGuard())
