"""Everything that the package does differently on Linux and on macOS."""

from __future__ import annotations

import contextlib
import os
import select
import sys
import threading
import time
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Sequence

if sys.platform == "darwin":
    #: The helper's clock. It keeps running while the machine is suspended.
    BOOT_CLOCK = time.CLOCK_MONOTONIC
    #: A directory in which nobody can create a file.
    UNWRITABLE_DIRECTORY = "/dev"
else:
    BOOT_CLOCK = time.CLOCK_BOOTTIME
    UNWRITABLE_DIRECTORY = "/proc"


def can_take_signals_of_main_thread() -> bool:
    """Whether this is another native thread, and shares the pending signals of the process with the main thread."""
    return sys.platform == "linux" and threading.get_native_id() != os.getpid()


def wait_as_group(native_select: Any, descriptors: Sequence[int], timeout: float | None) -> list[int]:  # noqa: ANN401
    """Waits with ``select.select`` on one new descriptor that stands for all the others, and returns the readable ones.

    ``native_select`` is the module ``select`` as it was before any patch.
    """
    if sys.platform == "linux":
        with native_select.epoll() as group:
            for descriptor in descriptors:
                group.register(descriptor, native_select.POLLIN)
            select.select((group.fileno(),), (), (), timeout)
            return [descriptor for descriptor, _ in group.poll(0)]
    with contextlib.closing(native_select.kqueue()) as group:
        group.control([native_select.kevent(descriptor) for descriptor in descriptors], 0)
        select.select((group.fileno(),), (), (), timeout)
        return [event.ident for event in group.control(None, len(descriptors), 0)]
