"""What the call stack tells about an acquire or a release.

A lock that a generator holds across a ``yield`` belongs to that generator, and not to the thread or task that took the step.
A generator is identified without a reference to its frame, which would keep the garbage collector from closing it.
"""

from __future__ import annotations

import inspect
import math
import sys
from types import CodeType, FrameType

GeneratorId = tuple[int, CodeType]
CallSite = tuple[tuple[CodeType, int], ...]

_GENERATOR_FLAGS = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
#: These generators only pass a lock on to their consumers.
_TRANSPARENT = ("<genexpr>", "__await__")
#: These modules call a function once for each event, from lines that depend on the event.
_DISPATCHERS = ("asyncio.events", "concurrent.futures._base", "multiprocessing.pool")


def holding_generator(outermost: FrameType | None) -> GeneratorId | None:
    """Returns the innermost running generator, up to a task's outermost frame.

    A generator that implements a context manager does not count, because the block runs inside it while it is suspended.
    """
    found = None
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        code = frame.f_code
        if code.co_flags & _GENERATOR_FLAGS:
            if found is None and code.co_name not in _TRANSPARENT:
                found = (id(frame), code)
        elif found is not None:
            if code.co_name not in ("__enter__", "__aenter__"):
                break
            found = None
        frame = None if frame is outermost else frame.f_back
    return found


def running_generators() -> list[GeneratorId]:
    running = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_code.co_flags & _GENERATOR_FLAGS:
            running.append((id(frame), frame.f_code))
        frame = frame.f_back
    return running


def call_site(max_lines: float = math.inf) -> CallSite:
    """Returns the lines that have led to this package, innermost first. Only a loop or a dispatcher repeats all of them."""
    lines: list[tuple[CodeType, int]] = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and len(lines) < max_lines and frame.f_globals.get("__name__") not in _DISPATCHERS:
        if frame.f_globals.get("__package__") != __package__:
            lines.append((frame.f_code, frame.f_lineno))
        frame = frame.f_back
    return tuple(lines)
