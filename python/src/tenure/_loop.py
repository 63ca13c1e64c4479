"""The loop of a job or a leader, apart from what differs between threads and tasks.

A loop starts one run after another. A run waits for its lease and works under it, on a thread or in a task of its own. The loop
can therefore abandon a run that has lost its lease and does not end. Other code only sets the loop's :class:`Stop`, reads its
state, and polls for its end. None of that takes a lock.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import math
import sys
import threading
import time
from typing import TYPE_CHECKING, Any

from ._errors import Error, Invalid, RunFailed, error_of, log, quoted
from ._polling import POLL_INTERVAL, limit, pauses
from ._stop import Stop

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import FrameType

    from ._arguments import Duration
    from ._claim import Claim
    from ._lease import Lease
    from ._stop import Stoppable

#: The first pause after an error, in seconds, and how many times as long it becomes.
_RETRY_DELAY = 1.0
_MAX_BACKOFF_FACTOR = 10
#: How often the same error is logged, in seconds.
_REPEAT_INTERVAL = 600
#: A job's loop starts no run while so many of its abandoned runs still keep their threads or tasks.
_MAX_ABANDONED_RUNS = 10

#: The loops that have not ended, oldest first. This also keeps their tasks alive, to which an event loop refers only weakly.
loops: dict[Loop, None] = {}
#: The loop whose work is running in this context, or in the one that it was copied from.
_enclosing: contextvars.ContextVar[Loop | None] = contextvars.ContextVar("tenure_enclosing_loop", default=None)


class JobHandle:
    """Stops and observes the loop of a job or a leader, which ``start`` has started. Dropping it stops nothing."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop

    def __repr__(self) -> str:
        return f"<JobHandle of {self._loop.name}>"

    @property
    def is_active(self) -> bool:
        """Whether this process leads, or runs the job, at this moment."""
        lease = self._loop.lease
        return lease is not None and lease.is_held

    @property
    def last_error(self) -> BaseException | None:
        """The error from which the loop has not recovered yet, for a readiness check.

        An error of the store stands until the store replies again. Without one, a :class:`RunFailed` stands for the last work in
        this process, until further work starts here. Its ``__cause__`` is the exception of that work.
        """
        return self._loop.last_error()

    def stop(self, timeout: Duration | None = None, *, cancel_after: Duration | None = None) -> bool:
        """Sets :attr:`Lease.is_stopping`, starts no further work, and waits until the current work has ended.

        It does not wait where that would keep the loop from ending, as in the work itself, or on the thread of its event loop.

        :param timeout: How long this call waits. By default, wait indefinitely.
        :param cancel_after: When the work loses its lease, even if this call has returned. That cancels a task, and abandons a
            thread. By default, the work may finish.
        :return: Whether the loop has ended.
        """
        for pause in self._loop.stop_and_poll(timeout, cancel_after, None):
            time.sleep(pause)
        return self._loop.has_ended()

    async def stop_async(self, timeout: Duration | None = None, *, cancel_after: Duration | None = None) -> bool:
        """Like :meth:`stop`. Cancelling this ends only the wait."""
        for pause in self._loop.stop_and_poll(timeout, cancel_after, asyncio.get_running_loop()):
            await asyncio.sleep(pause)
        return self._loop.has_ended()


class Run:
    """One wait for a lease, and the work under it."""

    #: It is set when the work begins.
    lease: Lease | None = None
    began_at = math.inf
    has_succeeded = False

    def has_ended(self) -> bool:
        raise NotImplementedError

    def stack(self) -> str:
        """Describes where the work is."""
        raise NotImplementedError


class Loop:
    """What the loop on a thread and the loop in a task have in common."""

    #: The thread that must not be blocked by a wait for this loop.
    _thread: threading.Thread | None = None
    _run: Run | None = None

    def __init__(self, claim: Claim, block: type[Stoppable[Any]], function: Callable[[Any], object]) -> None:
        self.stop = Stop()
        self.name = quoted(claim.keys[0])
        #: Closing one of these ends the loop.
        self.owners = (claim.client, claim.client._test_store())
        self._claim = claim
        self._block = block(claim, self.stop)
        self._function = function
        self._abandoned: list[Run] = []
        self._store_error: BaseException | None = None
        self._work_error: BaseException | None = None
        self._backoff_factor = 1
        #: The text of the error that was logged last, and the time.
        self._logged = ("", 0.0)

    @property
    def lease(self) -> Lease | None:
        """The lease of the current run, from the start of its work until the reply to its release."""
        run = self._run
        return None if run is None or run.has_ended() else run.lease

    def last_error(self) -> BaseException | None:
        hold = self.stop.hold
        outage = None if hold is None else hold.outage
        return self._store_error or (self._work_error if outage is None else error_of(outage))

    def has_ended(self) -> bool:
        return self not in loops or self.stop.is_inherited()

    def stop_and_poll(
        self, timeout: Duration | None, cancel_after: Duration | None, event_loop: asyncio.AbstractEventLoop | None
    ) -> Iterator[float]:
        """Yields for as long as the caller should wait. ``event_loop`` is the one that keeps running meanwhile."""
        seconds = limit("timeout", timeout)
        self.stop.set(limit("cancel_after", cancel_after))
        if self._is_blocked_by_caller(event_loop):
            return
        # Work does not wait once its own loop is stopping. That also covers two jobs that stop each other.
        caller = _enclosing.get()
        for pause in pauses(seconds, self.has_ended):
            if caller is not None and caller.lease is not None and caller.stop.is_set():
                return
            yield pause

    def _is_blocked_by_caller(self, event_loop: asyncio.AbstractEventLoop | None) -> bool:
        # A signal handler may have interrupted code that holds a lock which the loop needs.
        hold = self.stop.hold
        is_interrupting = _is_inside_logging() or (hold is not None and hold.connection._channel.is_interrupting_itself())
        return is_interrupting or _is_gevent_hub() or threading.current_thread() is self._thread

    @contextlib.contextmanager
    def _tolerating_outages(self) -> Iterator[None]:
        """Lets a service start while its store is unavailable. The loop meets the same failure, and logs it."""
        try:
            yield
        except Error as error:
            if isinstance(error, Invalid) or error.kind in ("denied", "closed"):
                raise
            self._store_error = error

    def _register(self) -> None:
        """Adds this loop. Of two loops with one key, the later one fails, because it would get only some of the runs."""
        loops[self] = None
        for loop in list(loops):
            if loop is self:
                return
            if loop.has_ended():
                loop._end()
            elif loop.owners == self.owners and loop._claim.keys == self._claim.keys and loop._may_still_work():
                self._end()
                raise Invalid(f"this client has already started a job or a leader with the key {self.name}")

    def _may_still_work(self) -> bool:
        return not self.stop.is_set() or self.lease is not None

    def _end(self, _task: object = None) -> None:
        loops.pop(self, None)

    def _begin_work(self, run: Run, lease: Lease) -> None:
        self._work_error = None
        run.began_at = time.monotonic()
        run.lease = lease
        _enclosing.set(self)

    def _report(self, run: Run, error: BaseException) -> None:
        if self.stop.is_inherited():
            return
        if run.lease is None:
            if not self.stop.is_set():
                self._store_error = error
                if self._should_log(error):
                    log.warning(
                        "the wait for %s has failed, and will be repeated: %s: %s", self.name, type(error).__name__, error
                    )
            return
        if run is self._run:
            self._note_failure(run.lease, error)
        if self._claim.terms.is_job:
            log.error("the run of %s with token %d has failed", self.name, run.lease.token, exc_info=error)
        elif self._should_log(error):
            log.error("the work of the leader of %s was not completed", self.name, exc_info=error)

    def _note_failure(self, lease: Lease, error: BaseException) -> None:
        loss = lease._hold.loss
        if loss is not None and not self._claim.terms.is_job:
            # A follower may never work again, so a loss stands only until the store replies.
            self._store_error = lease._entry.loss_error(loss)
            return
        failure = RunFailed(f"the work on {self.name} has failed: {error!r}")
        failure.key = lease.key
        failure.__cause__ = error
        self._work_error = failure

    def _should_log(self, error: BaseException) -> bool:
        """Whether an error is new, or has not been logged for long."""
        text, now = repr(error), time.monotonic()
        if text == self._logged[0] and now - self._logged[1] < _REPEAT_INTERVAL:
            return False
        self._logged = (text, now)
        return True

    def _pauses_during_work(self, run: Run) -> Iterator[float]:
        """Yields until the run has ended. Once it has lost its lease, it has only a grace period for that."""
        if run.lease is None:
            return
        hold = run.lease._hold
        abandon_at = math.inf
        while not run.has_ended() and not self.stop.is_inherited():
            now = time.monotonic()
            if now >= self.stop.deadline and not hold.is_released:
                hold.cancel_work()
            if hold.loss is not None or now >= self.stop.deadline:
                abandon_at = min(abandon_at, now + hold.grace / 1000)
            if now >= abandon_at:
                self._abandon(run, run.lease)
                return
            yield POLL_INTERVAL

    def _abandon(self, run: Run, lease: Lease) -> None:
        self._run = None
        self._abandoned.append(run)
        hold = lease._hold
        if hold.loss == "stopped" and hold.loss_signal is None:
            hold.give_back()
        self._note_failure(lease, lease._entry.loss_error(hold.loss or "stopped"))
        log.error("the work on %s with token %d has not ended with its lease. It is at:\n%s", self.name, lease.token, run.stack())

    def _pauses_before_next_run(self, run: Run) -> Iterator[float]:
        is_job = self._claim.terms.is_job
        # A leader never works alongside its own earlier work. A job's next run could overlap on any other replica too.
        most = _MAX_ABANDONED_RUNS if is_job else 1
        if is_job and self._count_abandoned() >= most:
            self._work_error = Error(f"{most} runs of {self.name} are stuck, so this process takes no run until one of them ends")
            log.error("%s", self._work_error)
        is_healthy = time.monotonic() - run.began_at >= (0 if is_job else _RETRY_DELAY * _MAX_BACKOFF_FACTOR)
        yield from pauses(math.inf, lambda: self.stop.is_set() or self._count_abandoned() < most)
        if is_healthy:
            self._backoff_factor = 1
        if not (is_job and run.has_succeeded):
            yield from pauses(_RETRY_DELAY * self._backoff_factor, self.stop.is_set)
            self._backoff_factor = min(self._backoff_factor * 2, _MAX_BACKOFF_FACTOR)

    def _count_abandoned(self) -> int:
        self._abandoned = [run for run in self._abandoned if not run.has_ended()]
        return len(self._abandoned)


def stop_loops_of(owner: object) -> None:
    """Stops the loops of a client or a test store that is being closed. They would otherwise reconnect."""
    for loop in list(loops):
        if owner in loop.owners:
            loop.stop.set()


def _is_inside_logging() -> bool:
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_globals.get("__name__") != "logging":
        frame = frame.f_back
    return frame is not None


def _is_gevent_hub() -> bool:
    """gevent runs signal handlers in the greenlet that schedules all others."""
    hub = sys.modules.get("gevent.hub")
    return hub is not None and isinstance(hub.getcurrent(), hub.Hub)
