"""The package on the store that TENURE_URL names, with the command that TENURE_COMMAND names or that it brought."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import threading
import time
import unittest
import uuid
import warnings

import tenure

# A timeout for hangs only: no test asserts on elapsed time.
HANG = 60


def command(*words: str) -> None:
    """Runs ``tenure``."""
    subprocess.run(
        [os.environ.get("TENURE_COMMAND", f"{sys.prefix}/bin/tenure"), *words], check=True, timeout=HANG, capture_output=True
    )


def program(text: str, *words: str) -> subprocess.Popen[str]:
    """Another program with this package, whose output is read."""
    line = [sys.executable, "-c", "import os, sys, tenure\nlocks = tenure.Client()\n" + text, *words]
    return subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def read_line(of: subprocess.Popen[str]) -> str:
    """Reads the next line of its output."""
    assert of.stdout is not None
    return of.stdout.readline().strip()


def end(of: subprocess.Popen[str]) -> int:
    """Waits for the process, and returns its exit code."""
    of.communicate(timeout=HANG)
    return of.returncode


class Locks(unittest.TestCase):
    def setUp(self) -> None:
        self.key = f"python/{uuid.uuid4()}"
        self.locks = tenure.Client()
        self.addCleanup(self.locks.close)

    def test_a_block_holds_the_lock_and_fencing_tokens_increase(self) -> None:
        with self.locks.lock(self.key, value="a test") as first:
            self.assertTrue(first.is_held)
            self.assertGreater(first.valid_for, 1)
            self.assertEqual((first.key, first.tokens), (self.key, {self.key: first.token}))
            with self.assertRaises(tenure.Busy), self.locks.lock(self.key, wait=0):
                self.fail("two hold it")
        self.assertFalse(first.is_held)
        with self.assertRaises(tenure.Lost):
            first.check()
        with self.locks.lock(self.key, wait=0) as second:
            self.assertGreater(second.token, first.token)

    def test_threads_exclude_each_other(self) -> None:
        inside = threading.Lock()
        alone: list[bool] = []

        def work() -> None:
            for _ in range(5):
                with self.locks.lock(self.key):
                    alone.append(inside.acquire(blocking=False))
                    time.sleep(0.01)  # lets the other threads run
                    inside.release()

        threads = [threading.Thread(target=work) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(HANG)
            self.assertFalse(thread.is_alive())
        self.assertEqual(alone, [True] * 20)

    def test_tasks_exclude_each_other_and_a_waiter_that_gives_up_leaves_the_queue(self) -> None:
        async def work() -> int:
            async with self.locks.lock(self.key) as lease:
                await asyncio.sleep(0)
                return lease.token

        async def all_of_them() -> list[int]:
            async with self.locks.lock(self.key):
                with self.assertRaises(TimeoutError):
                    await asyncio.wait_for(work(), 0.2)
            return await asyncio.gather(*(work() for _ in range(5)))

        tokens = asyncio.run(all_of_them())
        self.assertEqual(len(set(tokens)), 5)

    def test_holders_of_permits_have_slots(self) -> None:
        one, other = (self.locks.lock(self.key, permits=1, of=2, slot=True) for _ in range(2))
        with one as first, other as second:
            self.assertEqual((first.slot, second.slot), (0, 1))

    def test_invalid_arguments_are_rejected(self) -> None:
        for wrong in (self.locks.lock(""), self.locks.lock(self.key, permits=2), self.locks.lock(self.key, ttl=-1)):
            with self.assertRaises(tenure.Invalid), wrong:
                self.fail("it is held")
        for no_text in (42, "\udcff"):
            with self.assertRaises(tenure.Invalid), self.locks.lock(no_text):  # type: ignore[arg-type]
                self.fail("it is held")
        # A key is a key, whatever it begins with.
        with self.locks.lock("--" + self.key) as lease:
            self.assertEqual(lease.key, "--" + self.key)

    def test_a_loss_is_reported(self) -> None:
        def lose() -> None:
            command("release", "--force", "--yes", self.key)

        with self.assertRaises(tenure.Lost), self.locks.lock(self.key, ttl=3) as lease:
            told = threading.Event()
            lease.on_lost(told.set)
            lose()
            self.assertTrue(told.wait(HANG))
            self.assertFalse(lease.is_held)

        async def work() -> None:
            async with self.locks.lock(self.key, ttl=3):
                await asyncio.to_thread(lose)
                await asyncio.sleep(HANG)
                self.fail("the loss did not cancel the task")

        with self.assertRaises(tenure.Lost):
            asyncio.run(work())

    def test_a_forked_child_has_separate_locks(self) -> None:
        with self.locks.lock(self.key) as lease:
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
                child = os.fork()
            if child == 0:
                code = 1
                try:
                    with self.locks.lock(self.key + "/child"):
                        code = 2 if lease.is_held else 0
                    with self.assertRaises(tenure.Busy), self.locks.lock(self.key, wait=0):
                        code = 3
                finally:
                    os._exit(code)
            self.assertEqual(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), 0)
            lease.check()
            with self.assertRaises(tenure.Busy), self.locks.lock(self.key, wait=0):
                self.fail("two hold it")

    def test_a_killed_program_holds_nothing(self) -> None:
        killed = program("locks.lock(sys.argv[1], ttl=3600).acquire(); print('held', flush=True); input()", self.key)
        self.assertEqual(read_line(killed), "held")
        killed.kill()
        with self.locks.lock(self.key):
            self.assertEqual(end(killed), -signal.SIGKILL)

    def test_a_stalled_program_is_killed_before_another_acquires_the_lock(self) -> None:
        # A power of this size takes hours, in which no other thread and no handler of a signal runs.
        text = """
lease = locks.lock(sys.argv[1], ttl=3, on_lost="TERM", grace=0.1).acquire()
import signal
signal.signal(signal.SIGTERM, lambda *_: None)
print("held", flush=True)
3 ** (10 ** 10)
"""
        still = program(text, self.key)
        self.assertEqual(read_line(still), "held")
        command("release", "--force", "--yes", self.key)
        self.assertEqual(end(still), -signal.SIGKILL)

    def test_an_unavailable_store_is_not_a_busy_lock(self) -> None:
        for url, kind, why in (
            ("redis://127.0.0.1:1", tenure.Unavailable, "127.0.0.1:1 cannot be reached"),
            ("nosuch:", tenure.Invalid, "no engine is known"),
        ):
            with self.assertRaisesRegex(kind, why), tenure.Client(url).lock(self.key):
                self.fail("it is held")

    def test_no_error_shows_a_password(self) -> None:
        url = "postgres://127.0.0.1/shop?password=a&s3cret"
        with self.assertRaises(tenure.Invalid) as rejected, tenure.Client(url).lock(self.key):
            self.fail("it is held")
        self.assertNotIn("s3cret", repr(rejected.exception))
        # The URL was passed in place of the key.
        with (
            tenure.Client("memory:") as client,
            client.lock(url),
            self.assertRaises(tenure.Busy) as busy,
            client.lock(url, wait=0),
        ):
            self.fail("it is held twice")
        self.assertNotIn("s3cret", repr(busy.exception))


if __name__ == "__main__":
    unittest.main()
