"""Interpreter exit, forks, interrupts and the other ways in which a lease can end."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import signal
import sys
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from unittest import mock

from support import HANG, HOUR, Case, helper_pid, on_a_thread, redis_server, until

import tenure

if TYPE_CHECKING:
    from types import FrameType

AS_PID_1 = ("unshare", "--map-root-user", "--pid", "--fork")


class Exit(Case):
    def test_a_generator_that_holds_a_lock_does_not_keep_the_process_alive(self) -> None:
        ended = self.run_program("""
            def rows():
                with locks.lock(key, ttl=3600):
                    yield from range(10)
            cursor = rows()
            next(cursor)
            raise ValueError("a bad row")
        """)
        self.assertEqual((ended.returncode, ended.stderr.splitlines()[-1]), (1, "ValueError: a bad row"))
        self.assertFalse(self.is_locked())

    def test_exit_handlers_and_finalizers_can_use_locks(self) -> None:
        before = "import atexit; atexit.register(lambda: print(lease.is_held and locks.lock(key).locked()))"
        text = """
            import threading
            lease = locks.lock(key, ttl=3600).acquire()
            class Late:
                def __init__(self):
                    self.locks, self.key, self.lock = locks, key, locks.lock(key + "/late", ttl=3600)
                    self.lock.acquire()
                def __del__(self, write=os.write):
                    self.lock.release()
                    with self.lock:
                        self.locks.close()
                        write(1, b"finalized")
            late = Late()
            threading.Thread(target=locks.lock(key).acquire, daemon=True).start()
        """
        ended = self.run_program(text, before=before)
        self.assertEqual(ended.returncode, 0, ended.stderr)
        self.assertIn("True", ended.stdout)
        self.assertIn("finalized", ended.stdout)
        self.assertEqual(self.other.held_keys(self.key), [])

    def test_a_task_that_never_ends_does_not_keep_the_process_alive(self) -> None:
        text = """
            import asyncio
            async def forever():
                async with locks.lock(key, ttl=3600):
                    loop.stop()
                    await asyncio.sleep(3600)
            loop = asyncio.new_event_loop()
            task = loop.create_task(forever())
            loop.run_forever()
        """
        self.assertEqual(self.run_program(text).returncode, 0)
        self.assertFalse(self.is_locked())

    def test_process_1_releases_before_it_exits_and_cannot_ask_to_be_killed(self) -> None:
        text = """
            assert os.getpid() == 1
            # On a busy machine, the helper may need longer than the exit normally waits.
            tenure._shutdown._ExitGuard._TIMEOUT += 45
            try:
                locks.lock(key, on_lost="TERM").acquire()
            except tenure.Invalid as error:
                print(error)
            locks.lock(key, ttl=3600).acquire()
        """
        self.assertIn("start the container with an init", self.assert_program_passes(text, AS_PID_1))
        self.assertFalse(self.is_locked())


class Forks(Case):
    def test_a_fork_without_hooks_has_its_own_helper_and_does_not_keep_the_parents_locks(self) -> None:
        self.assert_program_passes("""
            import ctypes, time
            lock = locks.lock(key, ttl=3600)
            lease = lock.acquire()
            done, is_done = os.pipe()
            # CPython itself deadlocks in the child if another thread is still waiting for the GIL at such a fork.
            time.sleep(0.3)
            if ctypes.PyDLL(None).fork() != 0:
                os.close(is_done)
                os.read(done, 1)
                assert lease.is_held
                os._exit(0)
            assert not lease.is_held and not lock.release() and lock.try_acquire() is None
            os.write(is_done, b"!")
            # This is granted only if the parent's helper notices the parent's exit, although its input is still open here.
            with locks.lock(key, wait=50) as later:
                assert later.token > lease.token
            os._exit(0)
        """)


class Interrupt(BaseException):
    """Stands for KeyboardInterrupt, which would end the test run."""


@contextlib.contextmanager
def at_bytecode(number: int, action: Callable[[], object]) -> Any:
    """Runs an action before one bytecode of this thread, as a signal handler can. Yields a list that tells whether it did."""
    countdown = iter(range(number, -1, -1))
    has_run: list[bool] = []

    def trace(frame: FrameType, event: str, _: object) -> Any:
        if not frame.f_globals.get("__name__", "").startswith("tenure") and frame.f_code.co_name != "cycle":
            return None
        frame.f_trace_opcodes = True
        if event == "opcode" and next(countdown, None) == 0:
            has_run.append(True)
            action()
        return trace

    sys.settrace(trace)
    try:
        yield has_run
    finally:
        sys.settrace(None)


def interrupt() -> None:
    raise Interrupt


class Interrupts(Case):
    #: The slow tests try every bytecode.
    STEP = 7

    def sweep(self, cycle: Callable[[], object], action: Callable[[], object], afterwards: Callable[[], object]) -> None:
        cycle()
        # A notebook keeps the last traceback, and with it the frames.
        errors = []
        for number in range(0, 100_000, self.STEP):
            try:
                with at_bytecode(number, action) as has_run:
                    cycle()
            except Interrupt as error:
                errors.append(error)
            if not has_run:
                self.assertGreater(number, 500)
                return
            afterwards()

    def assert_free(self, client: tenure.Client) -> None:
        with client.lock(self.key, wait=HANG):
            pass

    def test_an_interrupt_at_any_bytecode_of_a_block_releases_the_lock(self) -> None:
        with tenure.Client("memory:") as client:
            shared = client.lock(self.key, ttl=HOUR)

            def cycle() -> None:
                with shared:
                    pass

            self.sweep(cycle, interrupt, lambda: self.assert_free(client))
            self.assertEqual(shared._entries, {})

    def test_an_interrupt_of_acquire_or_release_leaves_the_lock_free_or_owned(self) -> None:
        with tenure.Client("memory:") as client:
            lock = client.lock(self.key, ttl=HOUR)

            def cycle() -> None:
                lock.acquire()
                lock.release()

            def afterwards() -> None:
                while lock.owned():
                    lock.release()
                self.assert_free(client)

            self.sweep(cycle, interrupt, afterwards)

    def test_a_signal_handler_can_use_locks_at_any_bytecode(self) -> None:
        with tenure.Client("memory:") as client:

            def cycle() -> None:
                with client.lock(self.key):
                    pass

            def handler() -> None:
                with client.lock("of the handler") as lease:
                    lease.check()

            self.sweep(cycle, handler, lambda: None)

    def test_cancelled_tasks_leave_no_lock_and_log_nothing(self) -> None:
        async def work() -> None:
            async with self.locks.lock(self.key, ttl=HOUR):
                await asyncio.sleep(0)

        async def main() -> None:
            asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context))
            for steps in range(40):
                task = asyncio.create_task(work())
                for _ in range(steps % 10):
                    await asyncio.sleep(steps // 10 / 10_000)
                task.cancel()
                await asyncio.wait([task])
                # The client's own abandoned request does not make the lock busy.
                async with self.locks.lock(self.key, wait=0):
                    pass
            gc.collect()

        logged: list[object] = []
        asyncio.run(main())
        self.assertEqual(logged, [])


class Losses(Case):
    def test_closing_the_client_is_a_loss_for_a_running_block(self) -> None:
        client = tenure.Client()
        told = threading.Event()

        async def work(entered: asyncio.Event) -> None:
            async with client.lock(self.key, on_lost=told.set):
                entered.set()
                await asyncio.sleep(HANG)

        async def main() -> None:
            entered = asyncio.Event()
            holder = asyncio.create_task(work(entered))
            await entered.wait()
            waiter = asyncio.create_task(work(entered))
            await asyncio.sleep(0)
            await client.close_async()
            with self.assertRaises(tenure.Lost) as raised:
                await holder
            self.assertEqual(raised.exception.cause, "closed")
            with self.assertRaises(tenure.Unavailable):
                await waiter

        asyncio.run(main())
        self.assertTrue(told.wait(HANG))
        self.assertFalse(self.is_locked())
        with self.assertRaises(tenure.Lost), client.lock(self.key):
            client.close()

    def test_a_bare_release_reports_a_loss_without_raising(self) -> None:
        lock = self.locks.lock(self.key, ttl=HOUR)
        with self.assertLogs("tenure", "WARNING") as logs:
            lease = lock.acquire()
            self.other.force_release(self.key)
            self.assertIs(lock.release(), False)
            until(lambda: any(f"'{self.key}' was lost" in line for line in logs.output))
        self.assertRaisesRegex(tenure.Lost, "no longer lists", lease.check)

    def test_the_death_of_the_helper_is_a_loss_and_the_client_recovers(self) -> None:
        with tenure.Client("memory:") as client:
            with self.assertRaises(tenure.Lost) as raised, client.lock(self.key) as lease:
                os.kill(helper_pid(client), signal.SIGKILL)
                until(lambda: not lease.is_held)
            self.assertEqual(raised.exception.cause, "helper_exited")
            with client.lock(self.key, wait=0):
                pass

    def test_a_block_that_ends_while_its_loss_is_being_reported_raises(self) -> None:
        has_ended = threading.Event()
        with tenure.Client("memory:") as client, contextlib.ExitStack() as stack:
            stack.callback(has_ended.set)
            lock = client.lock(self.key, reentrant=True)
            with self.assertRaises(tenure.Lost), lock, self.assertRaises(tenure.Lost), lock as lease:
                # The listener pauses where it hands the warning to another thread.
                stack.enter_context(mock.patch("tenure._connection.start_thread", lambda _: has_ended.wait(HANG)))
                os.kill(helper_pid(client), signal.SIGKILL)
                until(lambda: not lease.is_held)

    def test_a_stopped_helper_is_a_loss_that_is_never_reversed(self) -> None:
        told = threading.Event()
        with tenure.Client("memory:") as client:
            pid = helper_pid(client)
            with self.assertRaises(tenure.Lost), client.lock(self.key, ttl=1.5, on_lost=told.set) as lease:
                os.kill(pid, signal.SIGSTOP)
                was_told = told.wait(HANG)
                os.kill(pid, signal.SIGCONT)
                client.inspect(self.key)
                self.assertTrue(was_told and not lease.is_held)

    def test_a_frozen_store_is_never_a_busy_lock(self) -> None:
        with redis_server() as (server_pid, path), tenure.Client(f"redis+unix://{path}") as client:
            until(lambda: on_a_thread(client.lock("job").locked).exception(HANG) is None)
            os.kill(server_pid, signal.SIGSTOP)
            self.assertRaises(tenure.Unavailable, client.lock("job", wait=0.3).acquire)
            self.assertRaises(tenure.Unavailable, client.lock("job").try_acquire)
            os.kill(server_pid, signal.SIGCONT)
