"""Identifies the caller of an acquire or a release: a task, a job of a thread pool, or else a thread.

Under gevent and eventlet, each greenlet counts as a thread. No API returns the job that a pool thread is running, so it is read
from the pool's own frame. An unknown pool's thread is one caller.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from types import FrameType

#: The functions in which pools run their jobs. Each entry finds the job's future, or its number, among the local variables.
_POOLS: dict[tuple[object, str], Callable[[Any], Any]] = {
    ("concurrent.futures.thread", "run"): lambda variables: getattr(variables.get("self"), "future", None),
    ("anyio._backends._asyncio", "run"): lambda variables: variables.get("future"),
    ("multiprocessing.pool", "worker"): lambda variables: (variables.get("job"), variables.get("i")),
}


class Job:
    """One job of a thread pool. It does not keep its result alive."""

    def __init__(self, identity: object) -> None:
        self.identity = identity


Caller = asyncio.Task[Any] | Job | threading.Thread


class _Latest(threading.local):
    job: Job | None = None


_latest = _Latest()


def current_task() -> asyncio.Task[Any] | None:
    loop = asyncio._get_running_loop()
    return None if loop is None else asyncio.current_task(loop)


def current_scope(thread: threading.Thread) -> Job | threading.Thread:
    """Returns the job that the current thread is running, or else that thread."""
    frame: FrameType | None = None if thread is threading.main_thread() else sys._getframe()
    while frame is not None:
        name = frame.f_code.co_name
        find = _POOLS.get((frame.f_globals.get("__name__"), name)) if name in ("run", "worker") else None
        found = None if find is None else find(frame.f_locals)
        if found is not None:
            return _job_of(found if isinstance(found, tuple) else weakref.ref(found))
        frame = frame.f_back
    return thread


def current_caller() -> Caller:
    return current_task() or current_scope(threading.current_thread())


def _job_of(identity: object) -> Job:
    job = _latest.job
    if job is None or job.identity != identity:
        job = _latest.job = Job(identity)
    return job
