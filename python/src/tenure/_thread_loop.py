"""The loop whose runs are threads, and what happens to it when the process exits or forks."""

from __future__ import annotations

import atexit
import contextvars
import importlib
import math
import os
import sys
import threading
import time
import traceback
from typing import TYPE_CHECKING

from . import _django
from ._errors import log
from ._loop import JobHandle, Loop, Run, loops
from ._polling import pauses
from ._work import reject_lazy

if TYPE_CHECKING:
    from collections.abc import Callable


class _ThreadRun(Run):
    thread: threading.Thread | None = None

    def __init__(self) -> None:
        #: Set when the work has begun, or the run has ended without it.
        self.waited = threading.Event()
        self.ended = threading.Event()

    def end(self) -> None:
        self.ended.set()
        self.waited.set()

    def has_ended(self) -> bool:
        return self.ended.is_set()

    def stack(self) -> str:
        frame = None if self.thread is None else sys._current_frames().get(self.thread.ident or 0)
        return "an unknown place" if frame is None else "".join(traceback.format_stack(frame))


class ThreadLoop(Loop):
    def start(self) -> JobHandle:
        with self._tolerating_outages():
            self._claim.client.inspect(self._claim.keys[0])
        try:
            self._register()
            _exit.prepare()
            self._start_thread("loop", self._repeat)
        except BaseException:
            self.stop.set()
            self._end()
            raise
        return JobHandle(self)

    def is_ready_for_exit(self) -> bool:
        lease = self.lease
        # After the deadline of a stop, the loop still has to release the lock with the result of the work.
        return self.has_ended() or (lease is not None and lease._entry.current_loss() not in (None, "stopped"))

    def _start_thread(self, role: str, target: Callable[[], None]) -> None:
        def run() -> None:
            thread = threading.current_thread()
            target()
            if self.stop.is_inherited() and thread not in threading.enumerate():
                # The child's threading module has forgotten this greenlet, and would print a KeyError at its end.
                threading.Event().wait()

        # Python would join any other thread without stopping it, and even after its work has lost the lock.
        threading.Thread(target=run, name=f"tenure-{role} {self.name}", daemon=True, context=contextvars.Context()).start()

    def _repeat(self) -> None:
        try:
            while not self.stop.is_set():
                run = self._start_run()
                run.waited.wait()
                for pause in self._pauses_during_work(run):
                    run.ended.wait(pause)
                for pause in self._pauses_before_next_run(run):
                    time.sleep(pause)
        finally:
            self._end()

    def _start_run(self) -> _ThreadRun:
        """Each run has a new thread, so it inherits no thread-local state, such as a broken connection."""
        run = self._run = _ThreadRun()
        try:
            self._start_thread("run", lambda: self._wait_and_work(run))
        except RuntimeError as error:
            self._report(run, error)
            run.end()
        return run

    def _wait_and_work(self, run: _ThreadRun) -> None:
        self._thread = run.thread = threading.current_thread()
        try:
            # The wait may never end, so only a read can show that the store is back.
            if self._store_error is not None:
                self._claim.client.inspect(self._claim.keys[0])
                self._store_error = None
            with self._block as lease:
                self._begin_work(run, lease)
                run.waited.set()
                with _django.own_connections():
                    reject_lazy(self._function(lease))
            run.has_succeeded = True
        except BaseException as error:
            self._report(run, error)
        finally:
            run.end()


class _Exit:
    """Stops the threaded loops when the main thread has ended, and waits for their work."""

    _is_registered = False
    #: The process that has begun to exit.
    _exiting_pid: int | None = None

    def prepare(self) -> None:
        if self._exiting_pid == os.getpid():
            raise RuntimeError("a job or a leader cannot be started after the main thread has ended")
        if self._is_registered:
            return
        # The pools of concurrent.futures reject work once their hooks have run, which is before any atexit handler. Those hooks
        # are registered on import, and run in reverse order, so this one precedes them.
        for pool in ("thread", "process"):
            importlib.import_module(f"concurrent.futures.{pool}")
        getattr(threading, "_register_atexit", atexit.register)(self._finish_work)
        # An embedded interpreter, or gevent, can skip the hooks of threading.
        atexit.register(self._finish_work)
        self._is_registered = True

    def _finish_work(self) -> None:
        if self._exiting_pid == os.getpid():
            return
        self._exiting_pid = os.getpid()
        threaded = [loop for loop in list(loops) if isinstance(loop, ThreadLoop)]
        unexpected = [loop.name for loop in threaded if not loop.stop.is_set()]
        for loop in threaded:
            loop.stop.set()
        for name in unexpected:
            log.warning("the loop of %s stops, because the main thread has ended; call run_forever(), or stop it first", name)
        for loop in threaded:
            for pause in pauses(math.inf, loop.is_ready_for_exit):
                time.sleep(pause)


def _after_fork_in_child() -> None:
    """Wakes the loops that are greenlets, and have therefore survived the fork, so that they stop reading the parent's pipe."""
    for loop in list(loops):
        hold = loop.stop.hold
        if isinstance(loop, ThreadLoop) and hold is not None and hold.grant is None and hold.connection.pid == os.getppid():
            hold.refuse_if_stopped()


_exit = _Exit()
os.register_at_fork(after_in_child=_after_fork_in_child)
