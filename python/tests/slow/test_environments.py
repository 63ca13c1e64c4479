"""The package with gevent, eventlet, uvloop and pytest, and under load. These tests need ``tests`` in the path."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
import warnings
from pathlib import Path

import test_lifecycle
from support import EVENTLET, EXPECT_LOSS, GEVENT, HANG, HOUR, Case, on_a_thread

import tenure


class Gevent(Case):
    def test_a_call_that_does_not_yield_causes_no_false_loss(self) -> None:
        text = """
            with locks.lock(key, ttl=3) as lease:
                monkey.get_original("time", "sleep")(4)
                lease.check()
        """
        self.assert_program_passes(text, before=GEVENT)

    def test_greenlets_exclude_each_other_and_a_timeout_leaves_the_queue(self) -> None:
        text = """
            lock = locks.lock(key, ttl=3600)
            inside = []
            def work():
                for _ in range(10):
                    with lock:
                        inside.append(None)
                        gevent.sleep(0.001)
                        assert len(inside) == 1
                        inside.pop()
            def gives_up():
                with gevent.Timeout(0.1, False), lock:
                    return "entered"
            gevent.joinall([gevent.spawn(work) for _ in range(10)], raise_error=True)
            with lock:
                assert gevent.spawn(gives_up).get() is None
            assert not lock.locked()
        """
        self.assert_program_passes(text, before=GEVENT)
        # The application may also patch after it has used the client.
        self.assert_program_passes(f"\n            locks.inspect(key); {GEVENT}{text}")

    def test_another_greenlet_can_release_only_the_lease(self) -> None:
        text = """
            lock = locks.lock(key)
            lease = lock.acquire()
            def release():
                try:
                    lock.release()
                except tenure.Invalid:
                    return lease.release()
            assert gevent.spawn(release).get() and lease.release() is False and not lock.locked()
            print("rejected")
        """
        ended = self.run_program(text, before=GEVENT)
        self.assertTrue(ended.stdout == "rejected\n" and "lease.release()" in ended.stderr, ended.stderr)

    def test_a_fork_inherits_no_listener(self) -> None:
        text = """
            with locks.lock(key) as lease:
                child = os.fork()
                if child == 0:
                    gevent.sleep(0.5)
                    with locks.lock(key + "/child"):
                        gevent.sleep(0.5)
                    os._exit(0)
                for _ in range(100):
                    with locks.lock(key + "/parent"):
                        gevent.sleep(0.005)
                assert os.waitpid(child, 0)[1] == 0 and lease.is_held
        """
        self.assert_program_passes(text, before=GEVENT)


class Eventlet(Case):
    def test_green_threads_wait_give_up_hand_over_and_learn_of_a_loss(self) -> None:
        text = """
            lock = locks.lock(key, ttl=3600)
            inside = []
            def work():
                for _ in range(10):
                    with lock:
                        inside.append(None)
                        eventlet.sleep(0.001)
                        assert len(inside) == 1
                        inside.pop()
            def gives_up():
                with eventlet.Timeout(0.1, False), lock:
                    return "entered"
            for thread in [eventlet.spawn(work) for _ in range(10)]:
                thread.wait()
            lease = lock.acquire()
            assert eventlet.spawn(gives_up).wait() is None
            assert eventlet.spawn(lease.release).wait() and not lock.locked()
            told = eventlet.Event()
            locks.lock(key, max_hold=0.1, on_lost=told.send).acquire()
            told.wait()
            locks.close()
        """
        self.assert_program_passes(text, before=EVENTLET + EXPECT_LOSS)

    def test_a_block_can_sleep(self) -> None:
        text = """
            import time
            for _ in range(3):
                with locks.lock(key):
                    time.sleep(0.1)
        """
        self.assert_program_passes(text, before=EVENTLET)

    def test_a_wait_for_two_ready_pipes_does_not_end_the_next_wait_of_its_thread(self) -> None:
        text = """
            pipes = dict(os.pipe() for _ in range(2))
            for writer in pipes.values():
                os.write(writer, b"!")
            ready = tenure._channel.wait_until_readable(list(pipes), None)
            assert eventlet.spawn(lambda: "its own result").wait() == "its own result"
            assert sorted(ready) == sorted(pipes)
        """
        self.assert_program_passes(text, before=EVENTLET)

    def test_a_call_that_does_not_yield_causes_no_false_loss(self) -> None:
        text = """
            with locks.lock(key, ttl=3) as lease:
                eventlet.sleep(0.1)
                eventlet.patcher.original("time").sleep(4)
                lease.check()
        """
        self.assert_program_passes(text, before=EVENTLET)


class Pytest(Case):
    def test_the_fixture_captures_the_clients_of_the_application(self) -> None:
        source = """
import pytest, tenure
locks = tenure.Client("nosuch:")

def test_a_loss(tenure_store):
    with pytest.raises(tenure.Lost), locks.lock("k"):
        tenure_store.take_away("k")
    locks.lock("left over").acquire()

def test_an_outage_on_an_empty_store(tenure_store):
    assert locks.held_keys() == []
    tenure_store.start_outage()
    pytest.raises(tenure.Unavailable, locks.lock("k").acquire)

def test_without_the_fixture():
    pytest.raises(tenure.Invalid, locks.lock("k").acquire)
"""
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "test_application.py").write_text(source)
            line = [sys.executable, "-m", "pytest", "-W", "error", "-p", "no:tenure", "-p", "tenure.pytest_plugin"]
            ended = subprocess.run(line, cwd=folder, capture_output=True, text=True, timeout=HANG, check=False)
        self.assertTrue("3 passed" in ended.stdout, ended.stdout)

    def test_a_test_enters_the_reentrant_lock_of_its_fixture(self) -> None:
        source = """
import pytest, tenure
lock = tenure.Client("memory:").lock("k", reentrant=True, wait=20)

@pytest.fixture
def held():
    with lock as lease:
        yield lease

def test_it(held):
    with lock as lease:
        assert lease.token == held.token
"""
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "test_application.py").write_text(source)
            line = [sys.executable, "-m", "pytest"]
            ended = subprocess.run(line, cwd=folder, capture_output=True, text=True, timeout=HANG, check=False)
        self.assertIn("1 passed", ended.stdout)


class EveryBytecode(test_lifecycle.Interrupts):
    STEP = 1

    def test_an_interrupt_at_any_bytecode_of_an_async_block_releases_the_lock(self) -> None:
        with tenure.Client("memory:") as client, contextlib.closing(asyncio.new_event_loop()) as loop:
            shared = client.lock(self.key, ttl=HOUR)
            # An interrupt of a callback is reported here, and the task must continue regardless.
            loop.set_exception_handler(lambda *_: None)

            async def cycle() -> None:
                async with shared:
                    pass

            # Python warns about a coroutine that was interrupted before it was awaited.
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", RuntimeWarning)
                self.sweep(lambda: loop.run_until_complete(cycle()), test_lifecycle.interrupt, lambda: self.assert_free(client))
                gc.collect()


class Load(Case):
    def test_tasks_that_are_cancelled_at_random_leave_nothing_under_uvloop(self) -> None:
        text = """
            import asyncio, random, uvloop
            async def work():
                async with locks.lock(f"{key}/{random.randrange(5)}", ttl=3600):
                    await asyncio.sleep(0)
            async def main():
                tasks = [asyncio.create_task(work()) for _ in range(1500)]
                for task in tasks:
                    asyncio.get_running_loop().call_later(random.random() / 5, task.cancel)
                await asyncio.wait(tasks)
                for number in range(5):
                    async with locks.lock(f"{key}/{number}", wait=50):
                        pass
            uvloop.run(main())
        """
        self.assert_program_passes(text)

    def test_twenty_thousand_tasks_all_acquire_the_lock(self) -> None:
        # On a busy machine, the burst outlasts the default TTL. The nightly run uses that TTL.
        ttl = 30 if os.environ.get("TENURE_FIGURES") == "1" else HOUR

        async def work(key: str) -> int:
            async with self.locks.lock(key, ttl=ttl) as lease:
                return lease.token

        async def main() -> None:
            tokens = await asyncio.gather(*(work(self.key) for _ in range(20_000)))
            self.assertEqual(tokens, sorted(set(tokens)))
            await asyncio.gather(*(work(f"{self.key}/{number}") for number in range(20_000)))

        asyncio.run(main())

    def test_real_interrupts_of_the_main_thread_harm_neither_it_nor_other_threads(self) -> None:
        def cycle(key: str) -> None:
            with self.locks.lock(key, ttl=HOUR):
                pass

        def in_the_background() -> None:
            while is_running:
                cycle(f"{self.key}/background")
                time.sleep(0.002)

        is_running = True
        threads = [on_a_thread(in_the_background) for _ in range(2)]
        self.addCleanup(signal.signal, signal.SIGALRM, signal.signal(signal.SIGALRM, lambda *_: test_lifecycle.interrupt()))
        for _ in range(600):
            try:
                signal.setitimer(signal.ITIMER_REAL, 0.001 + random.random() * 0.002)
                while True:
                    cycle(self.key)
            except test_lifecycle.Interrupt:
                pass
            with self.other.lock(self.key, wait=HANG):
                pass
        is_running = False
        for thread in threads:
            thread.result(HANG)

    def test_leases_survive_a_stall_that_fills_the_pipe(self) -> None:
        text = """
            import ctypes
            leases = [locks.lock(f"{key}/{number}", ttl=3).acquire() for number in range(300)]
            # This keeps the GIL.
            ctypes.PyDLL(None).sleep(8)
            print(sum(lease.is_held for lease in leases))
        """
        self.assertEqual(self.assert_program_passes(text), "300\n")

    def test_threads_and_loops_that_share_a_client_exclude_each_other_and_miss_no_wakeup(self) -> None:
        locks = [self.locks.lock(f"{self.key}/{number}", ttl=HOUR) for number in range(4)]
        inside = [threading.Lock() for _ in locks]
        deadline = time.monotonic() + 4

        def in_a_thread() -> None:
            while time.monotonic() < deadline:
                number = random.randrange(4)
                with locks[number].attempt(random.choice((0, 0.001, None))) as lease:
                    if lease:
                        self.assertTrue(inside[number].acquire(blocking=False))
                        time.sleep(random.choice((0, 0, 0.001)))
                        inside[number].release()
                time.sleep(random.choice((0, 0, 0.02)))

        async def in_a_task() -> None:
            number = random.randrange(4)
            async with locks[number]:
                self.assertTrue(inside[number].acquire(blocking=False))
                await asyncio.sleep(0)
                inside[number].release()

        async def in_a_loop() -> None:
            await asyncio.gather(*(in_a_task() for _ in range(5)))

        def in_many_loops() -> None:
            while time.monotonic() < deadline:
                asyncio.run(in_a_loop())

        for worker in [on_a_thread(work) for work in [in_a_thread] * 6 + [in_many_loops] * 2]:
            worker.result(HANG)
        self.assertEqual(self.locks._connect()[0].requests(), [])
