"""The requests of one helper process, and the ways in which callers wait for their events.

Whoever is best placed reads the helper's events, and handles those of all requests:

* A thread that is the only one waiting *leads*: it polls the pipe itself, so its reply causes no thread switch.
* An event loop watches the pipe for its tasks.
* The listener thread serves the remaining threads, which *park* on a lock. It also receives renewals and losses while nobody
  waits. While a leader or a loop is active, it only looks every few milliseconds, so that it is not woken by each reply.

The listener also watches the deadlines that must hold even if the helper is stalled.

No caller depends on a leader, because a signal handler can keep the leader busy for any length of time. User callbacks and
logging run on other threads, because they may block or acquire locks. Each has its own queue, so no callback waits for a log.
"""

from __future__ import annotations

import _thread
import asyncio
import collections
import contextlib
import itertools
import json
import os
import posix
import sys
import threading
import time
import weakref
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from . import _signals
from ._channel import Channel, Event, Ticket, wait_until_readable
from ._errors import log
from ._platform import BOOT_CLOCK
from ._request import FINISHED, Request

if TYPE_CHECKING:
    from collections.abc import Sequence

_FINAL_EVENTS = frozenset(("released", "cancelled", "lost", "skipped", "done", "failed"))
#: How often the listener looks for events while a leader or a loop is active, in seconds.
_LISTENER_NAP = 0.01
#: The longest time between two checks of the requests' deadlines, in milliseconds.
_WATCH_INTERVAL = 250
#: How much longer the helper may be silent while it starts, in milliseconds.
_START_ALLOWANCE = 3000
#: How long the helper may be silent when it is asked about leases that appear to have expired.
_CONFIRM_TIMEOUT = 1.0
#: The pause of a reader that found another thread reading.
_CONTENTION_DELAY = 0.0001
#: Deferred lines are written once there are more than this many, so that the helper works while more are produced.
_MAX_DEFERRED_LINES = 6
#: While a log handler blocks, only this many of the latest warnings wait for it.
_MAX_LOG_BACKLOG = 10_000

_encode = json.JSONEncoder(separators=(",", ":")).encode


def encode_fields(fields: dict[str, Any]) -> bytes:
    """Encodes the fields of a request without the braces, so that more fields can be added."""
    return _encode(fields)[1:-1].encode()


def boot_clock_ms() -> float:
    return time.clock_gettime(BOOT_CLOCK) * 1000


class _Chores:
    """Functions that run in order on another thread, which exists only while it has work."""

    def __init__(self, limit: int | None = None) -> None:
        self._queue: collections.deque[Callable[[], object]] = collections.deque(maxlen=limit)
        self._running = threading.Lock()

    def add(self, chore: Callable[[], object]) -> None:
        self._queue.append(chore)
        if self._is_next(chore):
            self.start()

    def _is_next(self, chore: Callable[[], object]) -> bool:
        with contextlib.suppress(IndexError):
            return self._queue[0] is chore
        return False

    def start(self) -> None:
        if self._queue and not self._running.locked() and not sys.is_finalizing():
            start_thread(self._run)

    def _run(self) -> None:
        while self._queue and self._running.acquire(blocking=False):
            try:
                while self._queue:
                    self._queue.popleft()()
            finally:
                self._running.release()


class Connection:
    """A helper process. It releases all of its locks when this process exits for any reason."""

    def __init__(self, url: str | None, options: Sequence[str] = (), directory: str | None = None) -> None:
        self._channel = Channel(url, options, directory)
        self.pid = self._channel.pid
        self.new_id = itertools.count(1).__next__
        #: Whether the helper accepts new requests.
        self.is_open = True
        #: Whether the client is closed, and the helper stays only until the running blocks have ended.
        self._is_draining = False
        self._has_own_url = url is not None
        self._requests: dict[int, Request] = {}
        self._was_ready = False
        self._fatal: Event | None = None
        #: The final event of all requests, once the helper has exited.
        self._failure: Event | None = None
        self._exit = Request(0)
        self._chores = _Chores()
        self._log_writes = _Chores(_MAX_LOG_BACKLOG)
        #: Calls the program's code with the program's signal mask.
        self._call_program = partial(_signals.call_unblocked, _signals.current_mask())

        self._leader: dict[None, Ticket] = {}
        self._leader_wakeups, self._leader_waker = self._channel.open_pipe()
        #: The gates on which threads are parked, and those among them that have been opened.
        self._parked: set[threading.Lock] = set()
        self._resuming: set[threading.Lock] = set()
        self._loops: weakref.WeakSet[asyncio.AbstractEventLoop] = weakref.WeakSet()
        self._reading_loop: tuple[asyncio.AbstractEventLoop, Ticket] | None = None
        self._flushing_loop: asyncio.AbstractEventLoop | None = None
        #: Whether a leader or a loop has been active since the listener last looked.
        self._is_attended = False
        #: Whether an event has arrived since the last watch, and for how many milliseconds a ping has been ignored.
        self._has_heard = False
        self._silence: float | None = None
        self._is_confirming = False
        self._start_listener()

    def _start_listener(self) -> None:
        self._lock_factory = threading.Lock
        #: Each listener has its own, and ends when it has been replaced.
        end_of_nap = self._end_of_nap = threading.Lock()
        # Unlike threading.Thread, this does not wait for the thread to start, and leaves nothing for a fork to clean up.
        self._listener = None if sys.is_finalizing() else start_thread(partial(self._listen, end_of_nap))

    def open(self, request: Request, fields: bytes, loop: asyncio.AbstractEventLoop | None = None) -> None:
        """Sends a request without waiting for its events."""
        self._requests[request.id] = request
        self.send(b'{"id":%d,%b}\n' % (request.id, fields), loop)
        if self._failure is not None:
            request.finish(self._failure)
        elif not self.is_open:
            # The closing thread may not have seen this request, and would end its lock without a report.
            request.client_is_closing()

    def send(self, line: bytes, loop: asyncio.AbstractEventLoop | None = None) -> None:
        """Writes a line soon, together with those of other callers. A caller that does not wait next must also flush."""
        self._channel.outbox.append(line)
        if loop is None:
            # Each write gives up the GIL, so threads that are about to run anyway share one. The last of them writes.
            if not self._resuming or len(self._channel.outbox) > _MAX_DEFERRED_LINES:
                self._channel.flush()
        elif self._flushing_loop is not loop:
            loop.call_soon(self._flush_for_loop)
            self._flushing_loop = loop

    def flush(self) -> None:
        self._channel.flush()

    def _flush_for_loop(self) -> None:
        self._flushing_loop = None
        self._channel.flush()

    def cancel(self, request: Request) -> None:
        """Ends a request whose final event nobody will wait for."""
        self.send(b'{"id":%d,"op":"release"}\n' % request.id)
        self.flush()
        self._requests.pop(request.id, None)
        request.finish({"event": "cancelled"})

    def call(self, fields: bytes) -> Event:
        """Sends a request, and returns its final event or raises its failure."""
        request = Request(self.new_id())
        self.open(request, fields)
        self.wait(request, FINISHED)
        return request.result()

    async def call_async(self, fields: bytes) -> Event:
        request = Request(self.new_id())
        self.open(request, fields, asyncio.get_running_loop())
        await self.wait_async(request, FINISHED)
        return request.result()

    def requests(self) -> list[Request]:
        return list(self._requests.values())

    def defer(self, chore: Callable[[], object]) -> None:
        """Runs a function that does not block on another thread, after those that were deferred before."""
        self._chores.add(chore)

    def defer_warning(self, message: str) -> None:
        self._log_writes.add(partial(self._call_program, log.warning, "%s", message))

    def start_callback(self, callback: Callable[..., object], *arguments: object) -> None:
        # A callback may wait for another lock or for another callback, so each gets its own thread.
        threading.Thread(target=self._call_program, args=(callback, *arguments), name="tenure-callback", daemon=True).start()

    def end_after_blocks(self) -> Request | None:
        """Like :meth:`end`, but returns ``None`` if a block is running. The listener then ends the helper after the last."""
        self.is_open = False
        requests = self.requests()
        for request in requests:
            request.client_is_closing()
        self._is_draining = any(request.has_running_block() for request in requests)
        return None if self._is_draining else self.end()

    def end(self) -> Request:
        """Tells the helper to release all locks and exit. The returned request finishes when it has exited."""
        self.is_open = False
        if self.pid == os.getpid():
            for request in self.requests():
                request.client_is_closing()
            self.send(b'{"op":"close"}\n')
            self.flush()
        return self._exit

    def wait(self, request: Request, stage: int) -> None:
        """Blocks until a request has reached a stage."""
        if request.stage >= stage:
            return
        ticket = [threading.get_ident()]
        if self._listener in (None, ticket[0]) or sys.is_finalizing() or self._channel.is_interrupting_itself():
            self._wait_without_help(request, stage, deadline=None)
            return
        try:
            if not self._parked and self._leader.setdefault(None, ticket) is ticket:
                self._lead(request, stage, ticket)
                del self._leader[None]
            else:
                self._park(request, stage)
        except BaseException:
            if self._leader.get(None) is ticket:
                del self._leader[None]
            raise

    def _lead(self, request: Request, stage: int, ticket: Ticket) -> None:
        self._is_attended = True
        descriptors = (self._channel.output, self._leader_wakeups)
        request.waiters.append(self._wake_leader)
        while request.stage < stage:
            if self._leader_wakeups in wait_until_readable(descriptors, None):
                with contextlib.suppress(BlockingIOError):
                    posix.read(self._leader_wakeups, 4096)
            self._receive(ticket)
        request.waiters.remove(self._wake_leader)

    def _wake_leader(self) -> None:
        if not self._channel.is_read_by(self._leader.get(None)):
            with contextlib.suppress(BlockingIOError):
                posix.write(self._leader_waker, b"!")

    def _park(self, request: Request, stage: int) -> None:
        if threading.Lock is not self._lock_factory:
            # gevent has patched the process since the listener was started, and a greenlet cannot wait for a thread.
            self._start_listener()
        gate = threading.Lock()
        try:
            self._parked.add(gate)
            wake = partial(self._wake_parked, gate)
            request.waiters.append(wake)
            _open_gate(self._end_of_nap)
            # The first acquire closes the gate, and each further one waits until it is opened.
            while request.stage < stage:
                if gate in self._resuming:
                    self._resume(gate)
                gate.acquire()
            self._parked.discard(gate)
            self._resume(gate)
            request.waiters.remove(wake)
        except BaseException:
            self._parked.discard(gate)
            self._resume(gate)
            raise

    def _wake_parked(self, gate: threading.Lock) -> None:
        if gate in self._parked:
            self._resuming.add(gate)
            _open_gate(gate)
            # The thread may have left in the meantime.
            if gate not in self._parked:
                self._resume(gate)

    def _resume(self, gate: threading.Lock) -> None:
        self._resuming.discard(gate)
        if not self._resuming and self._channel.outbox:
            self._channel.flush()

    def _wait_without_help(self, request: Request, stage: int, deadline: float | None) -> None:
        """Waits where neither the listener nor a wakeup can be relied on."""
        is_last_round = False
        while request.stage < stage and not is_last_round:
            # This process may itself have stalled past the deadline, so it reads once more afterwards.
            is_last_round = deadline is not None and time.monotonic() >= deadline
            self._channel.flush()
            wait_until_readable((self._channel.output,), 0 if is_last_round else _LISTENER_NAP)
            self._receive([threading.get_ident()])

    async def wait_async(self, request: Request, stage: int) -> None:
        """Waits until a request has reached a stage."""
        loop = asyncio.get_running_loop()
        if loop not in self._loops and self._failure is None:
            loop.add_reader(self._channel.output, self._receive_on_loop, loop)
            self._loops.add(loop)
        self._is_attended = True
        while request.stage < stage:
            woken = loop.create_future()
            wake = partial(self._wake_task, request, loop, woken)
            request.waiters.append(wake)
            try:
                if request.stage < stage:
                    await woken
            finally:
                request.waiters.remove(wake)

    def _receive_on_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        ticket = [threading.get_ident()]
        self._reading_loop = (loop, ticket)
        self._receive(ticket)
        self._reading_loop = None
        if self._failure is not None:
            loop.remove_reader(self._channel.output)

    def _wake_task(self, request: Request, loop: asyncio.AbstractEventLoop, woken: asyncio.Future[None]) -> None:
        reading = self._reading_loop
        if reading is not None and reading[0] is loop and reading[1][0] == threading.get_ident():
            _resolve(woken)
            return
        try:
            # An interrupt of the loop's thread can strike inside the callback, and nothing else would wake the task.
            for _ in range(2):
                loop.call_soon_threadsafe(_resolve, woken)
        except RuntimeError:
            # The loop was closed without cancelling the task.
            request.abandon()

    def confirm(self, overdue: Sequence[Request]) -> None:
        """Decides about leases that appear to have expired. Their renewals may merely be unread, after a stall."""
        checks = [(request, Request(self.new_id())) for request in overdue]
        for request, check in checks:
            self.open(check, b'"op":"check","lease":%d' % request.id)
        deadline = time.monotonic() + _CONFIRM_TIMEOUT
        for request, check in checks:
            self._wait_without_help(check, FINISHED, deadline)
            if check.final is not None:
                deadline = time.monotonic() + _CONFIRM_TIMEOUT
                if check.final["event"] == "done":
                    request.update({**check.final, "event": "renewed"})
            if request.is_overdue(boot_clock_ms()):
                request.expire()

    def _listen(self, end_of_nap: threading.Lock) -> None:
        next_watch = 0.0
        interval = 0.0
        # Under gevent, this function is a greenlet, which continues in a forked child.
        while self._exit.stage < FINISHED and self.pid == os.getpid() and self._end_of_nap is end_of_nap:
            if self._is_attended and not self._parked:
                self._is_attended = False
                end_of_nap.acquire(timeout=_LISTENER_NAP)
            elif not self._channel.may_have_unhandled_events:
                wait_until_readable((self._channel.output,), max(0, next_watch - boot_clock_ms()) / 1000)
            self._receive([threading.get_ident()])
            now = boot_clock_ms()
            if now >= next_watch and self.pid == os.getpid():
                # A loop or a thread may have stopped before it wrote the lines that were left to it.
                self._flush_for_loop()
                # A caller may have been interrupted before it started the thread, or a chore may have raised an exception.
                self._chores.start()
                self._log_writes.start()
                interval = self._watch(now, interval)
                next_watch = now + interval

    def _watch(self, now: float, elapsed: float) -> float:
        """Lets the requests enforce their deadlines, and returns the time until the next call.

        :param elapsed: The planned time since the last call. If this process has stalled, that is not the helper's silence.
        """
        has_heard, self._has_heard = self._has_heard, False
        if has_heard:
            self._silence = None
        elif self._silence is not None and not self._channel.has_unread_events():
            self._silence += elapsed
        silence = (self._silence or 0) - (0 if self._was_ready else _START_ALLOWANCE)
        requests = self.requests()
        is_due = False
        for request in requests:
            is_due |= request.watch(now, silence)
            if request.stage == FINISHED:
                self._requests.pop(request.id, None)
        if self._is_draining and not any(request.has_running_block() for request in self.requests()):
            self._is_draining = False
            self.end()
        if is_due and self._silence is None:
            self._silence = 0
            self.send(b'{"id":%d,"op":"ping"}\n' % self.new_id())
            self.flush()
        overdue = [request for request in requests if request.is_overdue(now)]
        # A confirmation waits for the helper, which must not delay the deadlines of other requests.
        if overdue and not self._is_confirming:
            self._is_confirming = True
            if start_thread(partial(self._confirm_in_background, overdue)) is None:
                self._confirm_in_background(overdue)
        return max(1, min([_WATCH_INTERVAL, *(request.watch_interval(now) for request in requests)]))

    def _confirm_in_background(self, overdue: Sequence[Request]) -> None:
        if self.pid == os.getpid():
            self.confirm(overdue)
        self._is_confirming = False

    def _receive(self, ticket: Ticket) -> None:
        if self.pid != os.getpid():
            return
        try:
            if not self._channel.receive(self._handle, ticket):
                time.sleep(_CONTENTION_DELAY)
        except json.JSONDecodeError, UnicodeDecodeError:
            self._channel.process.kill()
            self._fail("the command tenure wrote something other than JSON; check TENURE_COMMAND")

    def _handle(self, events: list[Event]) -> None:
        if events:
            self._has_heard = True
        for event in events:
            request = self._requests.get(event.get("id", 0))
            if request is None:
                self._handle_general(event)
            elif event["event"] in _FINAL_EVENTS:
                request.finish(self._without_origin(event) if "message" in event else event)
                if request.stage == FINISHED:
                    self._requests.pop(request.id, None)
            else:
                request.update(event)
        if self._channel.is_at_end:
            status = self._channel.reap()
            advice = "" if self._was_ready else "; it must be as new as this package, so check TENURE_COMMAND and PATH"
            self._fail(f"tenure hold exited with status {status}{advice}")

    def _handle_general(self, event: Event) -> None:
        if event["event"] == "ready":
            self._was_ready = True
        elif event["event"] == "fatal":
            self._fatal = self._without_origin({**event, "event": "failed"})
        elif event["event"] in ("log", "rejected"):
            self.defer_warning(event["message"])

    def _without_origin(self, event: Event) -> Event:
        """The variable is only the way in which the client's URL reaches the helper, so errors must not blame it."""
        return {**event, "message": event["message"].removeprefix("TENURE_URL: ")} if self._has_own_url else event

    def _fail(self, message: str) -> None:
        self.is_open = False
        if self._failure is None:
            self._failure = self._fatal or {"event": "failed", "kind": "unavailable", "message": message}
        for request in self.requests():
            request.finish(self._failure)
        self._requests.clear()
        self._exit.finish(self._failure)


def start_thread(function: Callable[[], None]) -> int | None:
    """Returns the new thread's identifier, or ``None`` if the interpreter is about to exit and starts no more threads."""
    try:
        return _signals.call_blocked(partial(_thread.start_new_thread, function, ()))
    except RuntimeError:
        return None


def _open_gate(gate: threading.Lock) -> None:
    if gate.locked():
        # Another thread may open it first. This is a hot path, where contextlib.suppress would be measurable.
        try:  # noqa: SIM105
            gate.release()
        except RuntimeError:
            pass


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
