"""Replicas of the guide's services share one job and one leader. They have a Redis server of their own."""

from __future__ import annotations

import itertools
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
import unittest
from collections.abc import Callable
from pathlib import Path

import tenure

# A timeout for hangs only: no test asserts on elapsed time.
HANG = 120
GUIDE = Path(__file__).parents[3] / "docs/guides/python.md"

#: This replaces the work of the guide's ``worker.py``, and adds a Flask application.
FLASK_WORK = """
import os, pathlib, time
from concurrent.futures import ThreadPoolExecutor
from flask import Flask

def log(event, lease):
    with open("runs", "a") as runs:
        runs.write(f"{event} {os.getpid()} {lease.token}\\n")

def write_report(lease):
    log("began", lease)
    while os.path.exists("busy"):
        time.sleep(0.02)
    with ThreadPoolExecutor() as pool:
        pool.submit(log, "ended", lease).result()

def send_messages(leadership):
    leadership.wait_for_stop()
    pathlib.Path("resigned").touch()

app = Flask(__name__)

@app.get("/slow")
def slow():
    pathlib.Path("slow").touch()
    while os.path.exists("slow"):
        time.sleep(0.02)
    return ""
"""


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + HANG
    while not condition():
        assert time.monotonic() < deadline, "the condition never became true"
        time.sleep(0.02)


class Replicas(unittest.TestCase):
    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = Path(folder.name)
        (self.folder / "runs").touch()
        self.url = f"redis+unix://{self.folder}/redis.sock"

    def start(self, line: list[str]) -> subprocess.Popen[bytes]:
        path = f"{Path(__file__).parent}:{Path(tenure.__file__).parents[1]}"
        process = subprocess.Popen(line, cwd=self.folder, env={**os.environ, "PYTHONPATH": path, "TENURE_URL": self.url})
        self.addCleanup(process.wait, HANG)
        self.addCleanup(process.kill)
        return process

    def start_store(self) -> subprocess.Popen[bytes]:
        return self.start(["redis-server", "--port", "0", "--unixsocket", "redis.sock", "--appendonly", "yes"])

    def runs(self) -> list[list[str]]:
        return [line.split() for line in (self.folder / "runs").read_text().splitlines()]

    def await_runs(self, count: int) -> None:
        ended = sum(event == "ended" for event, *_ in self.runs()) + count
        until(lambda: sum(event == "ended" for event, *_ in self.runs()) >= ended)

    def await_long_run(self) -> int:
        """Returns the replica whose run lasts until the file ``busy`` is deleted."""
        (self.folder / "busy").touch()
        time.sleep(0.2)
        until(lambda: self.runs()[-1][0] == "began")
        return int(self.runs()[-1][1])

    def test_the_job_continues_through_an_outage_a_crash_and_a_shutdown(self) -> None:
        # The replicas start before their store.
        lines = [[sys.executable, "-m", "uvicorn", "--uds", f"{number}.sock", "reports:api"] for number in range(3)]
        replicas = {replica.pid: replica for replica in map(self.start, lines)}
        until(lambda: len(list(self.folder.glob("?.sock"))) == 3)
        store = self.start_store()
        self.await_runs(2)

        store.terminate()
        store.wait(HANG)
        time.sleep(5)
        self.start_store()
        self.await_runs(2)

        crashed = replicas.pop(self.await_long_run())
        crashed.kill()
        crashed.wait(HANG)
        (self.folder / "busy").unlink()
        self.await_runs(2)

        working = replicas.pop(self.await_long_run())
        (idle,) = replicas.values()
        for replica in (working, idle):
            replica.send_signal(signal.SIGTERM)
        idle.wait(HANG)
        time.sleep(1)
        self.assertIsNone(working.poll(), "a shutdown must wait for the running job")
        (self.folder / "busy").unlink()
        working.wait(HANG)
        with tenure.Client(self.url) as locks:
            self.assertEqual(locks.inspect("reports/nightly").last_run.state, "done")

        runs = self.runs()
        tokens = [int(token) for event, _, token in runs if event == "began"]
        self.assertEqual(tokens, sorted(set(tokens)))
        # Each run has ended before the next began, except for the one that crashed.
        unfinished = [
            run for run, following in itertools.pairwise(runs) if run[0] == "began" and following != ["ended", *run[1:]]
        ]
        self.assertEqual([int(replica) for _, replica, _ in unfinished], [crashed.pid])

    def write_files_of_guide(self, work: str) -> None:
        for name, source in re.findall(r"```python\n# (\S+\.py)\n(.*?)```", GUIDE.read_text(), re.DOTALL):
            source = re.sub(r"daily_at=.*, max_hold", "every=0.5, max_hold", source).replace("redis://localhost", self.url)
            (self.folder / name).write_text(source + (work if name == "worker.py" else ""))

    def start_gunicorn(self, *options: str) -> subprocess.Popen[bytes]:
        self.write_files_of_guide(FLASK_WORK)
        server = self.start([sys.executable, "-m", "gunicorn", "--bind", "unix:web.sock", *options, "worker:app"])
        # Killing only the master would leave its workers.
        self.addCleanup(server.wait, HANG)
        self.addCleanup(server.terminate)
        return server

    def test_the_worker_runs_until_sigterm(self) -> None:
        self.write_files_of_guide("")
        self.start_store()
        worker = self.start([sys.executable, "worker.py"])
        with tenure.Client(self.url) as locks:
            until(lambda: (self.folder / "redis.sock").exists() and locks.election("outbox").leader())
            until(lambda: (status := locks.once("reports/nightly", every=1).status()) and status.succeeded_at)
            worker.terminate()
            self.assertEqual((worker.wait(HANG), locks.election("outbox").leader()), (0, None))

    def assert_loops_stop_before_the_last_request(self, server: subprocess.Popen[bytes]) -> None:
        self.start_store()
        self.await_runs(1)
        slow = self.folder / "slow"
        self.addCleanup(slow.unlink, missing_ok=True)
        with tenure.Client(self.url) as locks, socket.socket(socket.AF_UNIX) as request:
            until(locks.election("outbox").leader)
            request.connect(str(self.folder / "web.sock"))
            request.sendall(b"GET /slow HTTP/1.0\r\n\r\n")
            until(slow.exists)
            server.terminate()
            until(lambda: (self.folder / "resigned").exists() and not locks.held_keys())
            before = self.runs()
            time.sleep(3)
            slow.unlink()
            self.assertIn(b" 200 ", request.recv(100))
        server.wait(HANG)
        self.assertEqual(self.runs(), before)

    def test_uvicorn_stops_its_loops_before_the_last_request(self) -> None:
        self.assert_loops_stop_before_the_last_request(
            self.start([sys.executable, "-m", "uvicorn", "--uds", "web.sock", "reports:api"])
        )

    def test_gunicorn_stops_its_loops_before_the_last_request(self) -> None:
        self.assert_loops_stop_before_the_last_request(self.start_gunicorn())

    def assert_gunicorn_finishes_its_run(self, *options: str) -> None:
        self.start_store()
        server = self.start_gunicorn("--workers", "2", *options)
        self.addCleanup((self.folder / "busy").unlink, missing_ok=True)
        self.await_runs(2)
        worker = self.await_long_run()
        before = self.runs()
        server.terminate()
        time.sleep(3)
        self.assertIsNone(server.poll(), "a shutdown must wait for the running job")
        (self.folder / "busy").unlink()
        self.assertEqual(server.wait(HANG), 0)
        self.assertEqual(self.runs(), [*before, ["ended", str(worker), before[-1][2]]])
        self.assertNotIn(str(server.pid), [pid for _, pid, _ in before])
        with tenure.Client(self.url) as locks:
            self.assertEqual(locks.inspect("reports/nightly").last_run.state, "done")

    def test_sync_workers_finish_their_run(self) -> None:
        self.assert_gunicorn_finishes_its_run()

    def test_preloaded_sync_workers_finish_their_run(self) -> None:
        self.assert_gunicorn_finishes_its_run("--preload")

    def test_gevent_workers_finish_their_run(self) -> None:
        self.assert_gunicorn_finishes_its_run("--worker-class", "gevent")

    def test_preloaded_gevent_workers_finish_their_run(self) -> None:
        self.assert_gunicorn_finishes_its_run("--worker-class", "gevent", "--preload")
