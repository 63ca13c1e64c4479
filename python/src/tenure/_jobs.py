"""The loop that waits for a job and runs it, on a thread or in a task.

A loop alternates between waiting in ``next_run``, running the job, and pausing after a failure. Only its own thread or task
changes that state. Any other code only sets its :class:`Stop`, and polls for the end. Neither takes a lock, so both are safe in
a signal handler, in a forked child, and under gevent.

Each run of an asynchronous loop has a task of its own. A loss, or the job itself, cancels only that task. A cancellation of the
loop's task therefore always comes from outside, and ends the loop.
"""

from __future__ import annotations

import asyncio
import atexit
import contextvars
import importlib
import inspect
import math
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from . import _arguments
from ._errors import WrongType, log, quoted

if TYPE_CHECKING:
    from collections.abc import Awaitable, Iterator
    from types import FrameType

    from ._arguments import Duration
    from ._hold import Hold
    from ._lease import Lease
    from ._section import Section

#: The pause after a failure of the job or of the store, in seconds.
_RETRY_DELAY = 1.0
_POLL_INTERVAL = 0.01

#: The loops that have not ended. This also keeps their tasks alive, to which an event loop refers only weakly.
_loops: dict[Loop, None] = {}
#: The loop whose job is running in this context, or in the one that it was copied from.
_enclosing: contextvars.ContextVar[Loop | None] = contextvars.ContextVar("tenure_enclosing_loop", default=None)


class JobHandle:
    """Stops the loop that :meth:`Once.start` or :meth:`Once.start_async` has started. Dropping it stops nothing."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop

    def __repr__(self) -> str:
        return f"<JobHandle of {self._loop.name}>"

    def stop(self, timeout: Duration | None = None) -> bool:
        """Starts no further run, and waits until a running job has finished. It never cancels the job.

        It does not wait where that would keep the loop from ending, as in the job itself, or on the thread of its event loop.

        :param timeout: How long to wait. By default, wait indefinitely.
        :return: Whether the loop has ended.
        """
        for pause in self._loop.stop_and_poll(timeout, None):
            time.sleep(pause)
        return self._loop.has_ended()

    async def stop_async(self, timeout: Duration | None = None) -> bool:
        """Like :meth:`stop`. Cancelling this ends only the wait."""
        for pause in self._loop.stop_and_poll(timeout, asyncio.get_running_loop()):
            await asyncio.sleep(pause)
        return self._loop.has_ended()


class Stop:
    """The ``stop`` event of a loop. Unlike a ``threading.Event``, it has no mutex, and it wakes the waiting request."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._is_set = False
        self.hold: Hold | None = None

    def is_inherited(self) -> bool:
        return self._pid != os.getpid()

    def is_set(self) -> bool:
        # Under gevent, the loop is a greenlet, which continues in a forked child.
        return self._is_set or self.is_inherited()

    def set(self) -> None:
        self._is_set = True
        self._end_wait()

    def watch(self, hold: Hold) -> None:
        self.hold = hold
        self._end_wait()

    def _end_wait(self) -> None:
        hold = self.hold
        if hold is not None and hold.grant is None and not self.is_inherited():
            hold.refuse_if_stopped()


class Loop:
    """What the loop on a thread and the loop in a task have in common."""

    _thread: threading.Thread

    def __init__(self, next_run: Section[Lease], stop: Stop) -> None:
        self._next_run = next_run
        self.stop = stop
        self.name = quoted(next_run._claim.keys[0])
        #: Closing one of these ends the loop.
        self.owners = (next_run._claim.client, next_run._claim.client._test_store())
        #: The lease of the current run, from the start of the job until the reply to its release.
        self.lease: Lease | None = None

    def has_ended(self) -> bool:
        return self not in _loops or self.stop.is_inherited()

    def stop_and_poll(self, timeout: Duration | None, event_loop: asyncio.AbstractEventLoop | None) -> Iterator[float]:
        """Yields for as long as the caller should wait. ``event_loop`` is the one that keeps running meanwhile."""
        limit = math.inf if timeout is None or timeout == math.inf else _arguments.milliseconds("timeout", timeout) / 1000
        self.stop.set()
        if self._is_blocked_by_caller(event_loop):
            return
        # A job does not wait once its own loop is stopping. That also covers two jobs that stop each other.
        caller = _enclosing.get()
        for pause in _pauses(limit, self.has_ended):
            if caller is not None and caller.lease is not None and caller.stop.is_set():
                return
            yield pause

    def _is_blocked_by_caller(self, event_loop: asyncio.AbstractEventLoop | None) -> bool:
        # A signal handler may have interrupted code that holds a lock which the loop needs.
        hold = self.stop.hold
        is_interrupting = _is_inside_logging() or (hold is not None and hold.connection._channel.is_interrupting_itself())
        return is_interrupting or _is_gevent_hub() or threading.current_thread() is self._thread

    def _begin_run(self, lease: Lease) -> None:
        self.lease = lease
        _enclosing.set(self)

    def _report(self, error: BaseException) -> None:
        if self.stop.is_inherited():
            return
        if self.lease is not None:
            log.error("the run of %s with token %d has failed", self.name, self.lease.token, exc_info=error)
        elif not self.stop.is_set():
            log.warning("the wait for %s has failed, and will be repeated: %s: %s", self.name, type(error).__name__, error)

    def _end(self, _task: object = None) -> None:
        _loops.pop(self, None)


class ThreadLoop(Loop):
    def start(self, function: Callable[[Lease], object]) -> JobHandle:
        # Python would join any other thread without stopping it, and even after its job has lost the lock.
        self._thread = threading.Thread(target=self._repeat, args=(function,), name=f"tenure-job {self.name}", daemon=True)
        try:
            _loops[self] = None
            _exit.prepare()
            self._thread.start()
        except BaseException:
            self.stop.set()
            self._end()
            raise
        return JobHandle(self)

    def is_ready_for_exit(self) -> bool:
        lease = self.lease
        return self.has_ended() or (lease is not None and lease._entry.current_loss() is not None)

    def _repeat(self, function: Callable[[Lease], object]) -> None:
        try:
            while not self.stop.is_set():
                if not contextvars.Context().run(self._run, function):
                    for pause in _pauses(_RETRY_DELAY, self.stop.is_set):
                        time.sleep(pause)
        finally:
            self._end()
        if self.stop.is_inherited() and self._thread not in threading.enumerate():
            # The child's threading module has forgotten this greenlet, and would print a KeyError at its end.
            threading.Event().wait()

    def _run(self, function: Callable[[Lease], object]) -> bool:
        """Waits for one run, and returns whether it has succeeded."""
        try:
            with self._next_run as lease:
                self._begin_run(lease)
                _reject_lazy(function(lease))
        except BaseException as error:
            if self.lease is None and not isinstance(error, Exception):
                raise
            self._report(error)
            return False
        finally:
            self.lease = None
        return True


class TaskLoop(Loop):
    def start(self, function: Callable[[Lease], Awaitable[object]]) -> JobHandle:
        for loop in list(_loops):
            if loop.has_ended():
                loop._end()
        self._thread = threading.current_thread()
        self._event_loop = asyncio.get_running_loop()
        self._task = contextvars.Context().run(asyncio.create_task, self._repeat(function), name=f"tenure-job {self.name}")
        _loops[self] = None
        # Unlike a finally clause, this also covers a task that is cancelled before its first step.
        self._task.add_done_callback(self._end)
        return JobHandle(self)

    def has_ended(self) -> bool:
        return super().has_ended() or self._event_loop.is_closed()

    def _is_blocked_by_caller(self, event_loop: asyncio.AbstractEventLoop | None) -> bool:
        return event_loop is not self._event_loop and super()._is_blocked_by_caller(event_loop)

    async def _repeat(self, function: Callable[[Lease], Awaitable[object]]) -> None:
        while not self.stop.is_set():
            run = asyncio.create_task(self._run(function), name=f"tenure-run {self.name}")
            try:
                await asyncio.wait([run])
            except asyncio.CancelledError:
                self.stop.set()
                # A shutdown cancels all tasks, and a second cancellation would interrupt the job's cleanup.
                if not run.cancelling():
                    run.cancel()
                await asyncio.wait([run])
                raise
            if run.cancelled() or not run.result():
                for pause in _pauses(_RETRY_DELAY, self.stop.is_set):
                    await asyncio.sleep(pause)

    async def _run(self, function: Callable[[Lease], Awaitable[object]]) -> bool:
        """Waits for one run, and returns whether it has succeeded. A ``SystemExit`` that left a task would end the event loop."""
        try:
            async with self._next_run as lease:
                self._begin_run(lease)
                work = function(lease)
                if not inspect.isawaitable(work):
                    raise TypeError("the job returned nothing to await; pass an `async def` to start_async(), or use start()")
                _reject_lazy(await work)
        except BaseException as error:
            if self.lease is None and not isinstance(error, Exception):
                raise
            self._report(error)
            return False
        finally:
            self.lease = None
        return True


def check_function(function: Callable[..., object], *, can_await: bool) -> None:
    """Rejects a function whose every run would fail."""
    if not callable(function):
        raise _arguments.wrong_type("function", "a function that takes the lease", function)
    for candidate in (function, type(function).__call__):
        if inspect.isgeneratorfunction(candidate) or inspect.isasyncgenfunction(candidate):
            raise WrongType("a job must not be a generator, because nothing would run its code")
        if inspect.iscoroutinefunction(candidate) and not can_await:
            raise WrongType("start() cannot run an `async def`; use `await start_async()`")
    try:
        # A decorator may supply arguments of the function that it wraps.
        signature = inspect.signature(function, follow_wrapped=False)
    except TypeError, ValueError:
        return
    try:
        signature.bind(None)
    except TypeError as error:
        raise WrongType(f"a job must take the lease as its only argument: {error}") from None


def stop_loops_of(owner: object) -> None:
    """Stops the loops of a client or a test store that is being closed. They would otherwise reconnect."""
    for loop in list(_loops):
        if owner in loop.owners:
            loop.stop.set()


def _reject_lazy(result: object) -> None:
    if inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
        if inspect.iscoroutine(result):
            result.close()
        raise TypeError(f"the job returned an object of type {type(result).__name__}, which it must await or iterate itself")


def _pauses(seconds: float, is_over: Callable[[], bool]) -> Iterator[float]:
    deadline = time.monotonic() + seconds
    while not is_over() and time.monotonic() < deadline:
        yield _POLL_INTERVAL


def _is_inside_logging() -> bool:
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_globals.get("__name__") != "logging":
        frame = frame.f_back
    return frame is not None


def _is_gevent_hub() -> bool:
    """gevent runs signal handlers in the greenlet that schedules all others."""
    hub = sys.modules.get("gevent.hub")
    return hub is not None and isinstance(hub.getcurrent(), hub.Hub)


class _Exit:
    """Stops the threaded loops when the main thread has ended, and waits for their jobs."""

    _is_registered = False
    #: The process that has begun to exit.
    _exiting_pid: int | None = None

    def prepare(self) -> None:
        if self._exiting_pid == os.getpid():
            raise RuntimeError("a job cannot be started after the main thread has ended")
        if self._is_registered:
            return
        # The pools of concurrent.futures reject work once their hooks have run, which is before any atexit handler. Those hooks
        # are registered on import, and run in reverse order, so this one precedes them.
        for pool in ("thread", "process"):
            importlib.import_module(f"concurrent.futures.{pool}")
        getattr(threading, "_register_atexit", atexit.register)(self._finish_jobs)
        # An embedded interpreter, or gevent, can skip the hooks of threading.
        atexit.register(self._finish_jobs)
        self._is_registered = True

    def _finish_jobs(self) -> None:
        if self._exiting_pid == os.getpid():
            return
        self._exiting_pid = os.getpid()
        loops = [loop for loop in list(_loops) if isinstance(loop, ThreadLoop)]
        for loop in loops:
            loop.stop.set()
        for loop in loops:
            for pause in _pauses(math.inf, loop.is_ready_for_exit):
                time.sleep(pause)


def _after_fork_in_child() -> None:
    """Wakes the loops that are greenlets, and have therefore survived the fork, so that they stop reading the parent's pipe."""
    for loop in list(_loops):
        hold = loop.stop.hold
        if isinstance(loop, ThreadLoop) and hold is not None and hold.grant is None and hold.connection.pid == os.getppid():
            hold.refuse_if_stopped()


_exit = _Exit()
os.register_at_fork(after_in_child=_after_fork_in_child)
