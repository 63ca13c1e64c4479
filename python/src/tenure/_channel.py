"""The helper process, ``tenure hold --many --protocol 2``, and the pipes to it.

A signal handler can raise an exception between any two bytecodes, and a handler or a finalizer can call this package in the
middle of any of its functions. The channel must lose and repeat no byte in either case, so it follows three rules:

* A system call and the update of its buffer are one step. They are chained with ``map``, which runs no bytecode in between.
* Events are removed from the buffer only after they were handled. Handling an event twice must be harmless.
* There are no mutexes. A caller takes a *turn* by storing its own ticket with ``dict.setdefault``, which is atomic. It can
  therefore always find out whether it has the turn, and it gives the turn back both on success and in an exception handler.
  No other ``try`` may be nested in that one, because its first bytecode would be outside both.

Both pipes are non-blocking, so a turn is short. Only the holder of a turn touches the bytes of its buffer, because a
``bytearray`` is not thread-safe without the GIL. The pipes are used through ``posix``, because eventlet makes the functions of
``os`` wait.
"""

from __future__ import annotations

import collections
import contextlib
import json
import os
import posix
import select
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from ._command import command
from ._errors import Unavailable
from ._platform import UNWRITABLE_DIRECTORY, wait_as_group
from ._shutdown import running_helpers

if TYPE_CHECKING:
    from collections.abc import Sequence

Event = dict[str, Any]
#: A new list for each turn. It contains the identifier of the thread.
Ticket = list[int]

_READ_BYTES = (65536,)
_FULL_PIPE_DELAY = 0.001
#: A writer gives up after this many delays in a row, because the helper may be stalled. The listener tries again later.
_FULL_PIPE_ATTEMPTS = 20

_decode = json.JSONDecoder().raw_decode


def wait_until_readable(descriptors: Sequence[int], timeout: float | None) -> list[int]:
    """Returns the descriptors that are readable. The functions are looked up late, because gevent replaces them."""
    if not hasattr(select, "poll"):
        return _wait_without_poll(descriptors, timeout)
    poll = select.poll()
    for descriptor in descriptors:
        poll.register(descriptor, select.POLLIN)
    return [descriptor for descriptor, _ in poll.poll(None if timeout is None else timeout * 1000)]


def _wait_without_poll(descriptors: Sequence[int], timeout: float | None) -> list[int]:
    """eventlet removes ``poll``, so each waiter selects on one descriptor of its own, which stands for all the others.

    eventlet allows only one waiter per descriptor. Its ``select`` also resumes a thread once for each descriptor that is ready,
    and a second time would end whatever the application waits for next. Some builds of Python for macOS also lack ``poll``.
    """
    patcher = sys.modules.get("eventlet.patcher")
    return wait_as_group(patcher.original("select") if patcher else select, descriptors, timeout)


def working_directory() -> str | None:
    """Returns ``None`` if the directory has been deleted."""
    try:
        return os.getcwd()
    except OSError:
        return None


def _directory_for_helper(directory: str | None) -> str | None:
    # A process that has dropped its privileges can pass on a directory that it could not enter again.
    if directory is None or directory == working_directory():
        return None
    # A relative path must fail instead of naming another store.
    return directory if os.access(directory, os.X_OK) else UNWRITABLE_DIRECTORY


class Channel:
    """Starts the helper, writes lines to it, and passes its events to ``handle``."""

    def __init__(self, url: str | None, options: Sequence[str], directory: str | None) -> None:
        #: The process that owns the helper. A fork inherits this object, but must not use it.
        self.pid = os.getpid()
        self._descriptors: list[int] = []
        #: The lines that no writer has taken yet. Any thread may append to it.
        self.outbox: collections.deque[bytes] = collections.deque()
        self._unwritten = bytearray()
        self._inbox = bytearray()
        #: Whether a reader has not finished. If it was interrupted, it has left events that the pipe no longer announces.
        self.may_have_unhandled_events = False
        self._turns: dict[str, Ticket] = {}
        self.is_at_end = False
        environment = dict(os.environ)
        if url is not None:
            environment["TENURE_URL"] = url
        helper_input, self.input = os.pipe()
        self.output, helper_output = os.pipe()
        self._descriptors += (self.input, self.output)
        line = ["hold", "--many", "--protocol", "2", "--exit-with-parent", *options]
        try:
            # The helper runs in a new session, so that Ctrl-C does not release the locks before this process has exited.
            self.process = subprocess.Popen(
                [command(), *line],
                stdin=helper_input,
                stdout=helper_output,
                env=environment,
                cwd=_directory_for_helper(directory),
                start_new_session=True,
            )
        except OSError as error:
            raise Unavailable(f"the command tenure could not be started: {error}") from error
        finally:
            os.close(helper_input)
            os.close(helper_output)
        os.set_blocking(self.input, False)
        os.set_blocking(self.output, False)
        running_helpers.add(self)

    def __del__(self, getpid: Callable[[], int] = os.getpid, close: Callable[[int], None] = os.close) -> None:
        # No thread can be using the descriptors now. A fork may have closed them and reused their numbers.
        if self.pid == getpid():
            for descriptor in self._descriptors:
                close(descriptor)

    def open_pipe(self) -> tuple[int, int]:
        """Returns another non-blocking pipe, which is closed with the channel."""
        pipe = os.pipe()
        self._descriptors += pipe
        for descriptor in pipe:
            os.set_blocking(descriptor, False)
        return pipe

    def leave_to_parent(self) -> None:
        """Closes a forked child's copy of the helper's input, so that the helper notices when the parent closes its own."""
        os.close(self.input)
        # The helper is the parent's child, so Popen must not wait for it.
        self.process.returncode = 0

    def is_interrupting_itself(self) -> bool:
        """Whether this thread already has a turn, because a signal handler or a finalizer has interrupted it."""
        if not self._turns:
            return False
        thread = threading.get_ident()
        return any(ticket[0] == thread for ticket in list(self._turns.values()))

    def is_read_by(self, ticket: Ticket | None) -> bool:
        return self._turns.get("read") is ticket

    def flush(self) -> None:
        """Writes the enqueued lines. If another thread is writing, that thread writes them too."""
        if self.pid != os.getpid():
            return
        ticket = [threading.get_ident()]
        attempts = _FULL_PIPE_ATTEMPTS
        try:
            while (self.outbox or self._unwritten) and (attempts or sys.is_finalizing()):
                writer = self._turns.setdefault("write", ticket)
                if writer is not ticket and not self._may_overtake(writer, ticket):
                    return
                is_full = not self._write()
                self._end_turn("write", ticket)
                attempts = attempts - 1 if is_full else _FULL_PIPE_ATTEMPTS
                if is_full:
                    time.sleep(_FULL_PIPE_DELAY)
        except BaseException:
            self._end_turn("write", ticket)
            # Other threads rely on this one to write their lines.
            self.flush()
            raise

    def _write(self) -> bool:
        unwritten = self._unwritten
        # This is a hot path, where contextlib.suppress would be measurable.
        try:  # noqa: SIM105
            # This moves each line in one step, until the outbox is empty.
            any(map(unwritten.extend, iter(self.outbox.popleft, None)))
        except IndexError:
            pass
        try:
            # This is `del unwritten[: posix.write(self.input, bytes(unwritten))]` as one step.
            any(map(unwritten.__delitem__, map(slice, map(posix.write, (self.input,), map(bytes, (unwritten,)), strict=True))))
        except BlockingIOError:
            return False
        except BrokenPipeError:
            # The helper has exited, and the end of its output reports that.
            unwritten.clear()
        return True

    def receive(self, handle: Callable[[list[Event]], None], ticket: Ticket) -> bool:
        """Handles the events that have arrived, without waiting. Returns false if another thread is already doing so."""
        try:
            reader = self._turns.setdefault("read", ticket)
            if reader is not ticket and not self._may_overtake(reader, ticket):
                return False
            self.may_have_unhandled_events = True
            self._read()
            inbox = self._inbox
            end = inbox.rfind(b"\n")
            events = _decode(f"[{inbox[:end].decode()}]".replace("\n", ","))[0] if end > 0 else []
            handle(events)
            # The interrupted caller may be about to remove the same bytes.
            if reader is ticket or reader[0] != ticket[0]:
                del inbox[: end + 1]
                self.may_have_unhandled_events = False
            self._end_turn("read", ticket)
        except BaseException:
            self._end_turn("read", ticket)
            raise
        return True

    def has_unread_events(self) -> bool:
        """Whether events are waiting, because the thread whose turn it is to read has been interrupted."""
        return self.may_have_unhandled_events or bool(wait_until_readable((self.output,), 0))

    def _read(self) -> None:
        inbox = self._inbox
        length = len(inbox)
        try:
            # This is `inbox += posix.read(...)` as one step.
            any(map(inbox.extend, map(posix.read, (self.output,), _READ_BYTES, strict=True)))
        except BlockingIOError:
            return
        if len(inbox) == length:
            self.is_at_end = True

    @staticmethod
    def _may_overtake(holder: Ticket, ticket: Ticket) -> bool:
        """Whether the holder of a turn cannot continue: it is this thread, or it was frozen at interpreter exit."""
        return holder[0] == ticket[0] or sys.is_finalizing()

    def _end_turn(self, name: str, ticket: Ticket) -> None:
        if self._turns.get(name) is ticket:
            del self._turns[name]

    def reap(self) -> int | None:
        """Waits briefly for a helper whose output has ended, and returns its exit status."""
        running_helpers.discard(self)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(1)
        return self.process.returncode
