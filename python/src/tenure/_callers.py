"""Identifies the caller of an acquire or a release: a task, a job of a thread pool, or else a thread.

Under gevent and eventlet, each greenlet counts as a thread. No API returns the job that a pool thread is running, or the task
that awaits it, so both are read from the internals of the pool. Nothing else tells the release of a task that has acquired
through a pool from that of a task that has failed to. An unknown pool's thread is one caller, and an unknown task is ``None``.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import threading
import time
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable
    from types import FrameType

#: The functions in which pools run their jobs. Each entry finds the job's future, or its number, among the local variables.
_POOLS: dict[tuple[object, str], Callable[[Any], Any]] = {
    ("concurrent.futures.thread", "run"): lambda variables: getattr(variables.get("self"), "future", None),
    ("anyio._backends._asyncio", "run"): lambda variables: variables.get("future"),
    ("multiprocessing.pool", "worker"): lambda variables: (variables.get("job"), variables.get("i")),
}
#: How long a job waits for the event loop that may have submitted it, in seconds. That loop may be blocked.
_LOOP_TIMEOUT = 0.5

#: The last acquire that a task has begun in this context: the task, and the serial number of the request. A new task inherits
#: it, and ``asyncio.to_thread`` passes it on to a worker thread.
_last_acquire: ContextVar[tuple[weakref.ref[asyncio.Task[Any]], int] | None] = ContextVar("tenure_last_acquire", default=None)


class Job:
    """One job of a thread pool. It keeps neither its result nor its task alive."""

    def __init__(self, identity: object, pool: object) -> None:
        self.identity = identity
        self._pool = pool
        #: Whether an event loop has submitted the job for a task that a timeout or a shield hides.
        self._has_hidden_task = False
        self._task: Callable[[], asyncio.Task[Any] | None] | None = None

    @property
    def _future(self) -> Any:  # noqa: ANN401
        return self.identity() if isinstance(self.identity, weakref.ref) else None

    def may_continue_in(self, caller: Caller) -> bool:
        """Whether the code that has submitted this job may now be running as another caller."""
        if isinstance(caller, Job):
            return caller._pool == self._pool or (self._has_hidden_task and caller.has_live_task())
        return isinstance(caller, asyncio.Task) and (self._has_hidden_task or self.is_given_up() or is_shielded())

    def is_running(self) -> bool:
        """Returns false if the pool does not tell."""
        future = self._future
        return future is not None and not future.done()

    def is_given_up(self) -> bool:
        """Whether the task that awaited the job has been cancelled, or has timed out."""
        awaited = self._asyncio_future()
        return awaited is not None and awaited.cancelled()

    def has_live_task(self) -> bool:
        task = None if self._task is None else self._task()
        return task is not None and not task.done()

    def awaiting_task(self, loops: Iterable[asyncio.AbstractEventLoop]) -> asyncio.Task[Any] | None:
        """Returns the task that awaits the job. Only the job itself may ask first.

        :param loops: Event loops that may have submitted the job.
        """
        if self._task is None:
            task = self._find_task(loops)
            self._task = (lambda: None) if task is None else weakref.ref(task)
            self._has_hidden_task = self._asyncio_future() is not None and (task is None or _is_wrapper(task))
        return self._task()

    def _find_task(self, loops: Iterable[asyncio.AbstractEventLoop]) -> asyncio.Task[Any] | None:
        # A job can start before its loop has wrapped the future, and before its task has begun to await that.
        if threading.current_thread().name.startswith("asyncio_"):
            deadline = time.monotonic() + _LOOP_TIMEOUT
            while self._asyncio_future() is None and time.monotonic() < deadline:
                time.sleep(0.0005)
        awaited = self._asyncio_future()
        if _task_of(awaited) is None:
            for loop in loops if awaited is None else (awaited.get_loop(),):
                _await_current_step(loop)
        return _task_of(self._asyncio_future())

    def _asyncio_future(self) -> asyncio.Future[Any] | None:
        future = self._future
        if isinstance(future, asyncio.Future):
            return future
        for callback in list(getattr(future, "_done_callbacks", ())):
            if getattr(callback, "__module__", None) == "asyncio.futures":
                for cell in getattr(callback, "__closure__", None) or ():
                    if isinstance(cell.cell_contents, asyncio.Future):
                        return cell.cell_contents
        return None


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
            return _job_of(found if isinstance(found, tuple) else weakref.ref(found), thread)
        frame = frame.f_back
    return thread


def current_caller() -> Caller:
    return current_task() or current_scope(threading.current_thread())


def is_running(caller: Caller) -> bool:
    if isinstance(caller, Job):
        return caller.is_running()
    return not caller.done() if asyncio.isfuture(caller) else caller in threading.enumerate()


def note_acquiring_task(requested: int) -> None:
    task = current_task()
    if task is not None:
        _last_acquire.set((weakref.ref(task), requested))


def acquire_of_context() -> tuple[asyncio.Task[Any] | None, int]:
    last = _last_acquire.get()
    return (None, 0) if last is None else (last[0](), last[1])


def is_shielded() -> bool:
    """Whether ``asyncio.shield`` is waiting for the current task."""
    return _has_callback(current_task(), "shield.")


def is_wrapping_an_awaitable() -> bool:
    """Whether asyncio has created the current task to await an object for another, as in ``gather`` or ``wait_for``."""
    task = current_task()
    return task is not None and getattr(task.get_coro(), "__name__", None) == "_wrap_awaitable"


def _is_wrapper(task: asyncio.Task[Any]) -> bool:
    """Whether a task only makes a call for another, as those of ``asyncio.shield`` and ``asyncio.wait_for`` do."""
    is_one_call = getattr(task.get_coro(), "cr_code", None) is asyncio.to_thread.__code__
    return is_one_call or _has_callback(task, "shield.", "_release_waiter")


def _has_callback(task: object, *names: str) -> bool:
    functions = [getattr(callback, "func", callback) for callback, _ in getattr(task, "_callbacks", None) or ()]
    return any(getattr(function, "__qualname__", "").startswith(names) for function in functions)


def task_of_context() -> asyncio.Task[Any] | None:
    """Returns the task from whose context a worker thread was started, if that task had begun an acquire."""
    return acquire_of_context()[0] if asyncio._get_running_loop() is None else None


def _job_of(identity: object, thread: threading.Thread) -> Job:
    job = _latest.job
    if job is None or job.identity != identity:
        # The standard pools pass themselves or their queues to their threads. anyio has one pool, and passes nothing.
        job = _latest.job = Job(identity, pool=getattr(thread, "_args", ())[:1])
    return job


def _task_of(awaited: asyncio.Future[Any] | None) -> asyncio.Task[Any] | None:
    for callback, _ in getattr(awaited, "_callbacks", None) or ():
        task = getattr(callback, "__self__", None)
        if isinstance(task, asyncio.Task):
            return task
    return None


def _await_current_step(loop: asyncio.AbstractEventLoop) -> None:
    if loop.is_running() and loop is not asyncio._get_running_loop():
        has_ended = threading.Event()
        # The loop may have been closed in the meantime.
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(has_ended.set)
            has_ended.wait(_LOOP_TIMEOUT)
