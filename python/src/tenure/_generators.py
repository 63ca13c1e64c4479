"""Finds the generators that are running.

A lock that a generator holds across a ``yield`` can end while the thread or task that took the step is waiting.
A generator is identified by its frame. A reference to the frame does not keep the garbage collector from closing the generator.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
from types import FrameType

_GENERATOR_FLAGS = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
#: These generators only pass a lock on to their consumers.
_TRANSPARENT = ("<genexpr>", "__await__")


def holding_generator(outermost: FrameType | None) -> FrameType | None:
    """Returns the innermost running generator, up to a task's outermost frame.

    A generator that implements a context manager does not count, because the block runs inside it while it is suspended.
    """
    found = None
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        code = frame.f_code
        if code.co_flags & _GENERATOR_FLAGS:
            if found is None and code.co_name not in _TRANSPARENT:
                found = frame
        elif found is not None:
            if code.co_name not in ("__enter__", "__aenter__"):
                break
            found = None
        frame = None if frame is outermost else frame.f_back
    return found


def running_generators() -> list[FrameType]:
    running = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_code.co_flags & _GENERATOR_FLAGS:
            running.append(frame)
        frame = frame.f_back
    return running


def is_abandoned(generator: FrameType | None) -> bool:
    """Whether an asynchronous generator has lost its consumer, so that its event loop closes it in another task."""
    if generator is None or not generator.f_code.co_flags & inspect.CO_ASYNC_GENERATOR:
        return False
    in_use = getattr(asyncio._get_running_loop(), "_asyncgens", None)
    return in_use is not None and all(other.ag_frame is not generator for other in list(in_use))
