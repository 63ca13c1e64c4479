"""The package under web servers and Celery. TENURE_URL names the store, and REDIS_URL a Redis server for them."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

import redis
from celery import Celery
from celery.exceptions import WorkerLostError

import tenure

# A timeout for hangs only: no test asserts on elapsed time.
HANG = 120
REDIS = os.environ["REDIS_URL"]
SALES = 40
GUNICORN = f"{sys.executable} -m gunicorn --preload --workers 3 --timeout {HANG} --bind fd://{{fd}}"


class Beside(unittest.TestCase):
    def start(self, words: str, *sockets: int) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.sold = Path(folder.name, "sold")
        self.sold.touch()
        environment = {**os.environ, "PYTHONPATH": f"{Path(__file__).parent}:{Path(tenure.__file__).parents[1]}"}
        server = subprocess.Popen(words.split(), cwd=folder.name, env=environment, pass_fds=sockets)
        self.addCleanup(server.wait, HANG)
        self.addCleanup(server.send_signal, signal.SIGINT if words.startswith("uwsgi") else signal.SIGTERM)

    def assert_one_sold_at_a_time(self) -> None:
        sales = [line.split() for line in self.sold.read_text().splitlines()]
        tokens = [int(token) for token, _ in sales]
        self.assertEqual((len(tokens), tokens), (SALES, sorted(set(tokens))))
        self.assertGreater(len({worker for _, worker in sales}), 1)

    def assert_server_sells(self, words: str) -> None:
        """``words`` starts a web server on the socket ``{fd}``. One of its workers is killed while it holds the lock."""

        def ask(path: str) -> bytes:
            connection = HTTPConnection(*door.getsockname(), timeout=HANG)
            self.addCleanup(connection.close)
            connection.request("GET", path)
            return connection.getresponse().read()

        with socket.create_server(("127.0.0.1", 0)) as door, ThreadPoolExecutor(4) as buyers:
            self.start(words.format(fd=door.fileno()), door.fileno())
            self.assertRaises(ConnectionError, ask, "/die")
            self.assertEqual(list(buyers.map(ask, ["/"] * SALES)), [b"sold"] * SALES)
        self.assert_one_sold_at_a_time()

    def test_a_view_hands_its_lock_to_a_thread(self) -> None:
        def start_export(door: socket.socket) -> int:
            with contextlib.closing(HTTPConnection(*door.getsockname(), timeout=HANG)) as connection:
                connection.request("GET", "/export")
                return connection.getresponse().status

        for words in (
            f"{GUNICORN} --workers 1 --threads 2 shop:django_web",
            f"{sys.executable} -m uvicorn --fd {{fd}} shop:api",
        ):
            with socket.create_server(("127.0.0.1", 0)) as door, tenure.Client() as locks:
                self.start(words.format(fd=door.fileno()), door.fileno())
                self.assertEqual([start_export(door) for _ in range(3)], [202, 409, 409])
                self.sold.with_name("finish").touch()
                self.assertTrue(locks.lock("export").acquire(HANG).release())

    def test_under_gunicorn_with_preload(self) -> None:
        self.assert_server_sells(f"{GUNICORN} shop:web")

    def test_under_gunicorn_with_gevent(self) -> None:
        self.assert_server_sells(f"{GUNICORN} --worker-class gevent --worker-connections 2 shop:web")

    def test_under_django(self) -> None:
        self.assert_server_sells(f"{GUNICORN} --threads 2 shop:django_web")

    def test_under_uvicorn_with_fastapi(self) -> None:
        self.assert_server_sells(
            f"{sys.executable} -m uvicorn --fd {{fd}} --workers 3 --timeout-worker-healthcheck {HANG} shop:api"
        )

    def test_under_uwsgi_which_forks_without_hooks(self) -> None:
        application = f"--virtualenv {sys.prefix} --module shop:web"
        self.assert_server_sells(f"uwsgi --master --processes 3 --enable-threads --http-socket fd://{{fd}} {application}")

    def test_under_celery(self) -> None:
        self.start(f"{sys.executable} -m celery --app shop.queue worker --concurrency 3 --without-mingle")
        with Celery(broker=REDIS, backend=REDIS) as queue:
            killed, *others = [queue.send_task("sell", [how]) for how in ["/die"] + ["/"] * SALES]
            self.assertEqual([task.get(HANG) for task in others], ["sold"] * SALES)
            self.assertRaises(WorkerLostError, killed.get, HANG)
        self.assert_one_sold_at_a_time()

    def test_one_key_with_redis_py(self) -> None:
        with redis.Redis.from_url(REDIS) as server, tenure.Client(REDIS) as locks, ThreadPoolExecutor() as thread:
            theirs, ours = server.lock("shared", timeout=3600), locks.lock("shared")
            with theirs:
                self.assertRaises(tenure.Busy, locks.lock("shared", wait=0).acquire)
                waiting = thread.submit(ours.acquire)
            waiting.result(HANG).check()
            self.assertFalse(theirs.acquire(blocking=False))
            waiting.result().release()
            self.assertTrue(theirs.acquire(blocking=False))
            theirs.release()
