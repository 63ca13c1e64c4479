"""The process ``tenure hold --many``, which holds the locks of this one."""

from __future__ import annotations

import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import threading
from concurrent.futures import Future
from pathlib import Path
from typing import IO, Any, cast

from ._errors import Invalid, Unavailable, of_code
from ._lease import Lease


def command() -> str:
    """The command that came with this package, or the one that ``TENURE_COMMAND`` names, or the one on the path."""
    named = os.environ.get("TENURE_COMMAND")
    if named:
        return named
    # Where pip has put it, with --target, or else in an environment or with --user: before any other version.
    own = [folder / "bin" for folder in list(Path(__file__).parents)[1:5:3]]
    for folder in (*own, Path(sysconfig.get_path("scripts")), Path(sys.executable).parent):
        program = folder / "tenure"
        if program.is_file():
            return str(program)
    found = shutil.which("tenure")
    if found is None:
        raise Unavailable("the command tenure was not found; install it, or name it by TENURE_COMMAND")
    return found


class Request:
    """One ``hold`` request to the helper."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.granted: Future[Lease] = Future()
        #: The last event, once the lock was granted.
        self.ended: Future[dict[str, Any]] = Future()
        self.client: object = None
        #: The signal that ends this process if the lock is lost; cleared on release.
        self.on_lost: str | None = None


class Helper:
    """One process for all locks of a client. It releases them when this process ends for any reason."""

    def __init__(self, url: str | None) -> None:
        environment = dict(os.environ)
        if url is not None:
            environment["TENURE_URL"] = url
        # In a session of its own: Ctrl-C must not release the locks before this process has exited.
        self._process = subprocess.Popen(
            [command(), "hold", "--many"],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=environment,
            start_new_session=True,
        )
        # Not None: both were opened as pipes.
        self._input = cast("IO[bytes]", self._process.stdin)
        self._output = cast("IO[bytes]", self._process.stdout)
        self._requests: dict[int, Request] = {}
        self._numbers = itertools.count(1)
        self._lock = threading.Lock()
        # A separate lock: a write can block until the listener, which needs _lock, has read the helper's events.
        self._writing = threading.Lock()
        self._failure: Exception | None = None
        threading.Thread(target=self._listen, name="tenure", daemon=True).start()

    @property
    def is_alive(self) -> bool:
        """Whether the helper accepts requests."""
        return self._failure is None

    def hold(self, args: list[str]) -> Request:
        """Sends a request for a lock."""
        with self._lock:
            request = Request(next(self._numbers))
            failure = self._failure
            if failure is None:
                self._requests[request.number] = request
        if failure is None:
            self._write({"id": request.number, "hold": args})
        else:
            request.granted.set_exception(failure)
        return request

    def release(self, request: Request) -> None:
        """Releases a lock, or cancels the wait for it."""
        # Sent after a loss, too: the helper does not kill a program that releases in time.
        self._write({"id": request.number, "release": True})

    def close(self) -> None:
        """Releases all locks, and waits for the helper to exit."""
        self.end()
        self._process.wait()

    def end(self) -> None:
        """Closes the helper's input, so that it releases all locks and exits."""
        with self._writing:
            self._input.close()

    def forget(self) -> None:
        """Called in a forked child: the locks and the pipes to the helper belong to the parent."""
        # Another thread may have held the lock at the fork.
        self._writing = threading.Lock()
        self._input.close()
        self._output.close()
        # The helper is the parent's child, so Popen must not wait for it.
        self._process.returncode = 0

    def _write(self, request: dict[str, Any]) -> None:
        try:
            with self._writing:
                self._input.write(json.dumps(request).encode() + b"\n")
        except (OSError, ValueError):
            # The helper has exited; the listener thread reports that.
            return

    def _listen(self) -> None:
        output, rest = self._output, b""
        while chunk := output.read(65536):
            *lines, rest = (rest + chunk).split(b"\n")
            for line in lines:
                self._handle_event(json.loads(line))
        code = self._process.wait()
        with self._lock:
            self._failure = self._failure or Unavailable(f"tenure hold has ended with {code}")
            code, why = (64 if isinstance(self._failure, Invalid) else 69), str(self._failure)
            requests, self._requests = self._requests, {}
        for request in requests.values():
            is_held = request.granted.done()
            _end(request, {"event": "failed", "code": code, "message": why})
            if is_held and request.on_lost is not None:
                # The helper is gone and cannot send the signal.
                os.kill(os.getpid(), signal.Signals["SIG" + request.on_lost.upper().replace("SIG", "")])

    def _handle_event(self, event: dict[str, Any]) -> None:
        name, number = event["event"], event.get("id")
        with self._lock:
            request = self._requests.get(number) if isinstance(number, int) else None
            if request is not None and name in ("lost", "released", "failed"):
                del self._requests[request.number]
            if name == "failed" and number is None:
                # The helper cannot reach the store, and exits.
                self._failure = of_code(event["code"], event["message"])
        if request is None:
            return
        if name == "granted":
            lease = Lease(event, request.ended)
            if request.granted.set_running_or_notify_cancel():
                request.granted.set_result(lease)
        elif name == "renewed" and request.granted.done():
            request.granted.result()._renewed(event["valid_until_boot_ms"])
        elif name in ("lost", "released", "failed"):
            _end(request, event)


def _end(request: Request, event: dict[str, Any]) -> None:
    if request.granted.done():
        request.ended.set_result(event)
    else:
        request.granted.set_exception(of_code(event.get("code", 75), event.get("message", "released")))
