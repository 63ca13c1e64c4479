"""What the test modules share. The store is the one that TENURE_URL names."""

from __future__ import annotations

import contextlib
import os
import queue
import socket
import subprocess
import sys
import textwrap
import time
import unittest
import uuid
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from threading import Thread
from typing import TYPE_CHECKING, Any

import tenure

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

# A timeout for hangs only: no test asserts on elapsed time.
HANG = 60
HOUR = 3600
#: For a program that provokes a loss, whose warning would otherwise go to standard error.
EXPECT_LOSS = "import logging; logging.getLogger('tenure').addFilter(lambda record: 'lost' not in record.getMessage())"
GEVENT = "from gevent import monkey; monkey.patch_all(); import gevent"
#: Eventlet logs that it could not patch one lock, even in an otherwise empty program.
EVENTLET = """
import logging, warnings
warnings.filterwarnings("ignore", "(?s).*Eventlet")
import eventlet
logging.disable()
eventlet.monkey_patch()
logging.disable(logging.NOTSET)
"""


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + HANG
    while not condition():
        if time.monotonic() > deadline:
            raise AssertionError("the condition never became true")
        time.sleep(0.01)


def on_a_thread[Result](function: Callable[[], Result]) -> Future[Result]:
    """Unlike an executor, this never reuses a thread, and a thread that hangs does not keep the tests from ending."""
    future: Future[Result] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    Thread(target=run, daemon=True).start()
    return future


class Worker:
    """A thread that makes calls on request. Unlike the jobs of an executor, they all have the same caller."""

    def __init__(self) -> None:
        self._calls: queue.Queue[tuple[Callable[[], Any], Future[Any]] | None] = queue.Queue()
        Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        for function, future in iter(self._calls.get, None):
            try:
                future.set_result(function())
            except BaseException as error:
                future.set_exception(error)

    def call[Result](self, function: Callable[[], Result]) -> Result:
        future: Future[Result] = Future()
        self._calls.put((function, future))
        return future.result(HANG)

    def stop(self) -> None:
        self._calls.put(None)


@contextlib.contextmanager
def reserved_port() -> Iterator[int]:
    """Yields a port that refuses connections. Redis can listen on it, but the kernel assigns it to no other test."""
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        yield int(reservation.getsockname()[1])


@contextlib.contextmanager
def redis_server(port: int = 0) -> Iterator[tuple[int, str]]:
    """Starts a server that a test may pause, and yields its process ID and the path of its Unix socket.

    The test kit's launcher runs the server until its input is closed. Cargo builds it, unless TENURE_LAUNCHER names it.
    """
    program = os.environ.get("TENURE_LAUNCHER")
    line = [os.path.abspath(program)] if program else ["cargo", "xtask", "store"]
    line += ["redis", "sh", "-c", 'echo "$TENURE_SERVER_PID $TENURE_SERVER_FOLDER"; read -r line']
    environment = {**os.environ, "PORT": str(port)}
    with subprocess.Popen(
        line,
        cwd=Path(__file__).parent,
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as launcher:
        assert launcher.stdout is not None
        pid, _, folder = launcher.stdout.readline().rstrip("\n").partition(" ")
        assert pid, "Redis did not start"
        yield int(pid), f"{folder}/redis.sock"


def helper_pid(client: tenure.Client) -> int:
    return client._connect()[0]._channel.process.pid


class Case(unittest.TestCase):
    """Each test has its own key. The two clients are shared, and ``other`` stands for another process."""

    locks: tenure.Client
    other: tenure.Client

    @classmethod
    def setUpClass(cls) -> None:
        cls.locks = tenure.Client()
        cls.other = tenure.Client()
        cls.addClassCleanup(cls.locks.close)
        cls.addClassCleanup(cls.other.close)

    def setUp(self) -> None:
        self.key = f"python/{uuid.uuid4()}"

    def worker(self) -> Worker:
        worker = Worker()
        self.addCleanup(worker.stop)
        return worker

    def is_locked(self) -> bool:
        return self.other.lock(self.key).locked()

    def is_awaited(self) -> bool:
        """Whether a caller of ``locks`` is waiting. The store does not list one that waits for a holder of the same client."""
        holds = [request for request in self.locks._connect()[0].requests() if hasattr(request, "claim")]
        return any(self.key in hold.claim.keys and not hold.stage for hold in holds)

    def run_program(self, text: str, prefix: Sequence[str] = (), before: str = "") -> subprocess.CompletedProcess[str]:
        """Runs a program to its end. It has the variables ``locks`` and ``key``."""
        source = f"{before}\nimport os, sys, tenure\nlocks = tenure.Client()\nkey = sys.argv[1]\n{textwrap.dedent(text)}"
        line = [*prefix, sys.executable, "-c", source, self.key]
        return subprocess.run(line, capture_output=True, text=True, timeout=HANG, check=False)

    def assert_program_passes(self, text: str, prefix: Sequence[str] = (), before: str = "") -> str:
        ended = self.run_program(text, prefix, before)
        self.assertTrue(ended.returncode == 0 and not ended.stderr, f"status {ended.returncode}: {ended.stderr}")
        return ended.stdout
