"""The loop whose runs are asyncio tasks.

A loss, or the work itself, cancels only the task of its run. A cancellation of the loop's task therefore always comes from
outside, and ends the loop.
"""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import threading
from typing import TYPE_CHECKING

from . import _django
from ._loop import JobHandle, Loop, Run
from ._work import reject_lazy

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

#: An event loop refers to a task only weakly, and an abandoned run may outlive its loop.
_tasks: set[asyncio.Task[None]] = set()


class _TaskRun(Run):
    def __init__(self, name: str, wait_and_work: Callable[[_TaskRun], Coroutine[object, object, None]]) -> None:
        #: Set when the work has begun, or the run has ended without it.
        self.waited = asyncio.Event()
        self.task = asyncio.create_task(wait_and_work(self), name=name)
        self.task.add_done_callback(lambda _: self.waited.set())
        _tasks.add(self.task)
        self.task.add_done_callback(_tasks.discard)

    def has_ended(self) -> bool:
        return self.task.done()

    def stack(self) -> str:
        return asyncio.format_call_graph(self.task)


class TaskLoop(Loop):
    async def start(self) -> JobHandle:
        with self._tolerating_outages():
            await self._claim.client.inspect_async(self._claim.keys[0])
        self._thread = threading.current_thread()
        self._event_loop = asyncio.get_running_loop()
        self._register()
        self._task = contextvars.Context().run(asyncio.create_task, self._repeat(), name=f"tenure-loop {self.name}")
        # Unlike a finally clause, this also covers a task that is cancelled before its first step.
        self._task.add_done_callback(self._end)
        return JobHandle(self)

    def has_ended(self) -> bool:
        return super().has_ended() or self._event_loop.is_closed()

    def _is_blocked_by_caller(self, event_loop: asyncio.AbstractEventLoop | None) -> bool:
        return event_loop is not self._event_loop and super()._is_blocked_by_caller(event_loop)

    async def _repeat(self) -> None:
        while not self.stop.is_set():
            run = self._run = _TaskRun(f"tenure-run {self.name}", self._wait_and_work)
            try:
                await run.waited.wait()
                for pause in self._pauses_during_work(run):
                    await asyncio.wait([run.task], timeout=pause)
            except asyncio.CancelledError:
                self.stop.set()
                # A shutdown cancels all tasks, and a second cancellation would interrupt the work's cleanup.
                if not run.task.cancelling():
                    run.task.cancel()
                await asyncio.wait([run.task])
                raise
            for pause in self._pauses_before_next_run(run):
                await asyncio.sleep(pause)

    async def _wait_and_work(self, run: _TaskRun) -> None:
        """This lets no ``SystemExit`` of the work leave the task, because that would end the event loop."""
        try:
            # The wait may never end, so only a read can show that the store is back.
            if self._store_error is not None:
                await self._claim.client.inspect_async(self._claim.keys[0])
                self._store_error = None
            async with self._block as lease:
                self._begin_work(run, lease)
                run.waited.set()
                async with _django.own_connections_async():
                    work = self._function(lease)
                    if not inspect.isawaitable(work):
                        raise TypeError(
                            "the work returned nothing to await; pass an `async def` to start_async(), or use start()"
                        )
                    reject_lazy(await work)
            run.has_succeeded = True
        except BaseException as error:
            if run.lease is None and not isinstance(error, Exception):
                raise
            self._report(run, error)
