"""A loss reaches the code that runs under the lock, whatever has become of the helper or the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import signal
import threading
import unittest
import weakref
from collections.abc import Iterator
from unittest import mock

from support import EXPECT_LOSS, HANG, HOUR, Case, helper_pid, on_a_thread, until

import tenure
import tenure.testing

#: The start of a program whose handler does not exit.
STUBBORN = """
            import signal, threading, time
            signal.signal(signal.SIGTERM, lambda *_: os.write(1, b"TERM"))
            locks.inspect(key)
            helper = locks._connect()[0]._channel.process.pid
"""


@contextlib.contextmanager
def stalled(client: tenure.Client) -> Iterator[None]:
    client.inspect("k")
    pid = helper_pid(client)
    os.kill(pid, signal.SIGSTOP)
    try:
        os.waitid(os.P_PID, pid, os.WSTOPPED)
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


class Signals(Case):
    def assert_is_killed(self, disturbance: str, options: str = "ttl=3600, grace=0.3") -> None:
        ended = self.run_program(f"""{STUBBORN}
            with locks.lock(key, on_lost="TERM", {options}):
                {disturbance}
                time.sleep(20)
        """)
        self.assertEqual(ended.returncode, -signal.SIGKILL, ended.stderr)

    def test_the_process_is_killed_after_the_death_of_the_helper(self) -> None:
        self.assert_is_killed("os.kill(helper, signal.SIGKILL)")

    def test_the_process_is_killed_after_another_thread_has_closed_the_client(self) -> None:
        self.assert_is_killed("threading.Thread(target=locks.close).start()")

    def test_the_process_is_killed_after_max_hold(self) -> None:
        self.assert_is_killed("pass", "ttl=3600, grace=0.3, max_hold=0.1")

    def test_closing_the_client_does_not_let_a_block_outlast_max_hold(self) -> None:
        self.assert_is_killed("time.sleep(0.3); locks.close()", "ttl=3600, grace=2, max_hold=0.1")

    def test_the_process_is_killed_after_max_hold_while_it_keeps_the_gil(self) -> None:
        self.assert_is_killed("import itertools; sum(itertools.repeat(0))", "max_hold=1")
        until(lambda: not self.is_locked())

    def test_max_hold_signals_once_and_keeps_the_lock_until_the_release(self) -> None:
        text = f"""{STUBBORN}
            lease = locks.lock(key, on_lost="TERM", ttl=3600, grace=600, max_hold=0.1).acquire()
            while lease.is_held:
                pass
            assert tenure.Client().lock(key).try_acquire(0.5) is None and not lease.release()
            tenure.Client().lock(key).acquire()
        """
        self.assertEqual(self.assert_program_passes(text, before=EXPECT_LOSS), "TERM")

    def test_the_process_is_killed_while_the_helper_is_stalled(self) -> None:
        # The shell resumes the helper when the program has died, so that the helper exits.
        resume = "os.popen(f'cat; kill -CONT {helper}', 'w')"
        self.assert_is_killed(f"shell = {resume}; os.kill(helper, signal.SIGSTOP)", "ttl=2")

    def test_a_release_or_a_close_after_the_signal_saves_the_process(self) -> None:
        for remedy in ("lease.release()", "locks.close()"):
            text = f"""{STUBBORN}
            signal.signal(signal.SIGTERM, lambda *_: {remedy} or os.write(1, b"TERM"))
            lease = locks.lock(key + "{remedy}", on_lost="TERM", ttl=3600, grace=600).acquire()
            os.kill(helper, signal.SIGKILL)
            while lease._hold.loss_signal or tenure._supervision._deadlines:
                time.sleep(0.01)
            """
            self.assertEqual(self.assert_program_passes(text, before=EXPECT_LOSS), "TERM")

    def test_a_close_after_the_signal_saves_the_process_while_another_block_runs(self) -> None:
        text = f"""{STUBBORN}
            lease = locks.lock(key, on_lost="TERM", ttl=6, grace=2).acquire()
            try:
                with locks.lock(key + "/block"):
                    tenure.Client().force_release(key)
                    while not tenure._supervision._deadlines:
                        time.sleep(0.01)
                    locks.close()
                    time.sleep(3)
            except tenure.Lost:
                pass
        """
        self.assertEqual(self.assert_program_passes(text, before=EXPECT_LOSS), "TERM")

    def test_no_thread_of_the_package_takes_a_signal(self) -> None:
        text = f"""{STUBBORN}
            lease = locks.lock(key, ttl=3600).acquire()
            # This stands for a main thread that has not been scheduled yet.
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
            os.kill(os.getpid(), signal.SIGUSR1)
            assert lease.release() and signal.sigwait([signal.SIGUSR1])
        """
        self.assert_program_passes(text)

    def test_callbacks_and_log_handlers_have_the_signal_mask_of_the_program(self) -> None:
        self.assert_program_passes("""
            import logging, queue, signal
            signal.pthread_sigmask(signal.SIG_SETMASK, [signal.SIGUSR2])
            masks = queue.Queue()
            def report(*_):
                masks.put(signal.pthread_sigmask(signal.SIG_BLOCK, []))
            logging.getLogger("tenure").addFilter(report)
            tenure.Client("memory:").lock(key, max_hold=0.05, on_lost=report).acquire()
            report()
            assert [masks.get() for _ in range(3)] == [{signal.SIGUSR2}] * 3
        """)


class StalledHelper(unittest.TestCase):
    def test_calls_with_a_timeout_end_and_the_client_recovers(self) -> None:
        with tenure.Client("memory:") as client:
            lease = client.lock("held", ttl=HOUR).acquire()
            with stalled(client):
                patient = on_a_thread(client.lock("patient").acquire)
                failing = [
                    on_a_thread(client.lock("k", ttl=HOUR, wait=0.1).acquire),
                    on_a_thread(client.lock("k", ttl=HOUR).try_acquire),
                    on_a_thread(lambda: asyncio.run(client.election("e").campaign(wait=0.1).acquire_async())),
                    on_a_thread(lambda: client.inspect("k")),
                    # These fill the pipe.
                    *(on_a_thread(client.lock("k", ttl=HOUR, value="v" * 4000).try_acquire) for _ in range(20)),
                ]
                releasing = on_a_thread(lease.release)
                for call in failing:
                    self.assertIsInstance(call.exception(HANG), tenure.Unavailable)
                self.assertTrue(releasing.result(HANG) and not patient.done())
            self.assertTrue(patient.result(HANG).is_held)
            until(lambda: client.held_keys() == ["patient"])


class OnATestStore(unittest.TestCase):
    def setUp(self) -> None:
        self.store = tenure.testing.Store()
        self.addCleanup(self.store.close)
        self.locks = self.store.client()
        self.events: list[object] = []


class Readers(OnATestStore):
    def test_one_readers_max_hold_harms_no_other(self) -> None:
        async def main() -> None:
            patient = self.locks.lock("k", shared=True, ttl=HOUR).acquire_async()
            limited = self.locks.lock("k", shared=True, ttl=HOUR, max_hold=0.05, on_lost=lambda *_: None)
            tasks = [asyncio.ensure_future(patient), asyncio.ensure_future(limited.acquire_async())]
            kept, ended = await asyncio.gather(*tasks)
            until(lambda: not ended.is_held)
            ended.release()
            self.assertEqual(self.store.holders("k"), 1)
            self.assertTrue(kept.release())

        on_a_thread(lambda: asyncio.run(main())).result(HANG)


class Blocks(OnATestStore):
    def test_a_block_that_has_run_may_have_taken_effect(self) -> None:
        with self.assertRaises(tenure.Lost) as raised, self.locks.lock("k"):
            self.store.take_away("k")
        self.assertTrue(raised.exception.may_have_taken_effect)

    def test_a_cancelled_block_may_have_taken_effect(self) -> None:
        async def main() -> None:
            async with self.locks.lock("k"):
                self.store.take_away("k")
                await asyncio.sleep(HANG)

        with self.assertRaises(tenure.Lost) as raised:
            asyncio.run(main())
        self.assertTrue(raised.exception.may_have_taken_effect)


class BlockedLog(OnATestStore):
    def setUp(self) -> None:
        super().setUp()
        self.may_write = threading.Event()
        handler = logging.Handler()
        handler.emit = lambda record: self.may_write.wait() and self.events.append(record.getMessage())
        logging.getLogger("tenure").addHandler(handler)
        self.addCleanup(logging.getLogger("tenure").removeHandler, handler)
        self.addCleanup(self.may_write.set)

    def test_every_loss_is_reported_and_is_logged_later(self) -> None:
        told = threading.Semaphore(0)
        with tenure.Client("memory:") as client:
            for number in range(20):
                client.lock(f"blocked/{number}", ttl=HOUR, on_lost=told.release).acquire()
            os.kill(helper_pid(client), signal.SIGKILL)
            self.assertTrue(all(told.acquire(timeout=HANG) for _ in range(20)))
        self.may_write.set()
        until(lambda: sum("blocked/" in message for message in self.events) == 20)

    def test_max_hold_cancels_a_task_and_releases_its_lock(self) -> None:
        async def main() -> None:
            async with self.locks.lock("k", ttl=HOUR, max_hold=0.05):
                await asyncio.sleep(HOUR)

        self.assertIsInstance(on_a_thread(lambda: asyncio.run(main())).exception(HANG), tenure.Lost)
        until(lambda: not self.store.holders("k"))


class Generators(OnATestStore):
    def test_a_generator_is_closed_at_the_step_after_a_loss(self) -> None:
        @self.locks.lock("k")
        def rows():
            try:
                self.events.append((yield 1))
                with contextlib.suppress(KeyError):
                    yield 2
                yield 3
                self.events.append("resumed")
            finally:
                self.events.append("closed")

        steps = rows()
        self.assertEqual((next(steps), steps.send("sent"), steps.throw(KeyError)), (1, 2, 3))
        self.store.take_away("k")
        self.assertRaises(tenure.Lost, next, steps)
        self.assertEqual(self.events, ["sent", "closed"])

    def test_a_loss_between_two_steps_does_not_cancel_the_consumer(self) -> None:
        @self.locks.lock("k")
        async def rows():
            try:
                yield
                self.events.append("resumed")
            finally:
                self.events.append("closed")

        async def main() -> None:
            with self.assertRaises(tenure.Lost):
                async for _ in rows():
                    self.store.take_away("k")
                    await asyncio.sleep(0.01)
                    self.events.append("consumed")

        asyncio.run(main())
        self.assertEqual(self.events, ["consumed", "closed"])

    def test_a_loss_cancels_the_task_that_is_inside(self) -> None:
        @self.locks.lock("k")
        async def rows(*suppressed: type[BaseException]):
            yield
            self.store.take_away("k")
            with contextlib.suppress(*suppressed):
                await asyncio.sleep(HANG)
                self.events.append("slept")
            yield

        async def step(steps) -> None:
            with self.assertRaises(tenure.Lost):
                await steps.__anext__()
            self.assertFalse(asyncio.current_task().cancelling())

        async def main() -> None:
            for steps in (rows(), rows(asyncio.CancelledError)):
                await steps.__anext__()
                await asyncio.create_task(step(steps))

        asyncio.run(main())
        self.assertEqual(self.events, [])

    def test_a_loss_cancels_the_block_of_a_decorated_context_manager(self) -> None:
        @contextlib.asynccontextmanager
        @self.locks.lock("k")
        async def locked():
            yield

        async def main() -> None:
            with self.assertRaises(tenure.Lost):
                async with locked():
                    self.store.take_away("k")
                    await asyncio.sleep(HANG)
                    self.events.append("slept")

        asyncio.run(main())
        self.assertEqual(self.events, [])


class ClosedLoop(OnATestStore):
    def test_its_blocks_and_waits_end_and_other_locks_remain(self) -> None:
        async def block() -> None:
            async with self.locks.lock("block"), self.locks.semaphore("permit", 2), self.locks.election("leader").campaign():
                await asyncio.sleep(HOUR)

        async def stack() -> None:
            async with contextlib.AsyncExitStack() as stack:
                await stack.enter_async_context(by_stack)
                await asyncio.sleep(HOUR)

        async def main() -> None:
            self.events.append(await self.locks.lock("acquired").acquire_async())
            self.events.append(await by_hand.__aenter__())
            self.events += map(asyncio.ensure_future, (block(), stack(), self.locks.lock("acquired").acquire_async()))
            while not self.store.holders("leader") or not self.store.holders("stack"):
                await asyncio.sleep(0.001)

        by_hand, by_stack = self.locks.lock("by hand"), self.locks.lock("stack")
        with contextlib.closing(asyncio.new_event_loop()) as loop:
            loop.set_exception_handler(lambda *_: None)
            loop.run_until_complete(main())
        until(lambda: self.locks.held_keys() == ["acquired", "by hand"])
        self.assertTrue(self.events[0].release() and self.events[1].release())
        until(lambda: not self.locks.held_keys())
        self.events.clear()
        gc.collect()


class LeftToExpire(OnATestStore):
    def expire(self) -> tenure.Lease:
        lease = self.locks.lock("k", ttl=1, renew=False).acquire()
        until(lambda: not lease.is_held)
        return lease

    def test_an_unreferenced_lease_is_forgotten(self) -> None:
        def drop(*keys: str, **options) -> weakref.ref:
            return weakref.ref(self.locks.lock(*keys, ttl=1, renew=False, **options).acquire()._entry)

        def are_freed() -> bool:
            with self.locks.lock("another"):
                gc.collect()
            return not any(entry() for entry in entries)

        entries = [drop("a"), drop("b", "c"), drop("d", shared=True), drop("e", permits=1, of=2)]
        entries.append(on_a_thread(lambda: drop("f")).result(HANG))
        entries.append(weakref.ref(self.expire()._entry))
        until(are_freed)
        self.assertTrue(self.locks.lock("a", reentrant=True).acquire().release())

    def test_an_unreferenced_lease_is_forgotten_after_max_hold(self) -> None:
        def are_freed() -> bool:
            with self.locks.lock("another"):
                gc.collect()
            return not any(entry() for entry in entries)

        entries = [
            weakref.ref(self.locks.lock(key, max_hold=0.3, **options).acquire()._entry)
            for key, options in (("a", {}), ("b", {"shared": True}), ("c", {"permits": 1, "of": 2}))
        ]
        kept = self.locks.lock("kept", max_hold=0.3).acquire()
        until(lambda: not kept.is_held and not self.locks.held_keys())
        self.assertTrue(self.locks.lock("a", reentrant=True).acquire().release())
        self.assertRaises(tenure.Lost, self.locks.lock("kept", reentrant=True).acquire)
        until(are_freed)

    def test_a_reentrant_acquire_reports_the_loss_while_the_program_can_release(self) -> None:
        reentrant = self.locks.lock("k", reentrant=True)
        for dropped in ("lock", "lease"):
            references = {"lock": self.locks.lock("k", ttl=HOUR, renew=False)}
            references["lease"] = references["lock"].acquire()
            del references[dropped]
            self.store.take_away("k")
            self.assertRaises(tenure.Lost, reentrant.acquire)
            references.clear()
            self.assertTrue(reentrant.acquire().release())


class MaxHold(OnATestStore):
    def test_it_ends_every_kind_of_lock_as_a_loss(self) -> None:
        for section in (
            self.locks.lock("k", "second", max_hold=0.05),
            self.locks.rw_lock("k", max_hold=0.05).read,
            self.locks.semaphore("k", 3, max_hold=0.05).permits(2),
            self.locks.election("k", max_hold=0.05).campaign(),
            self.locks.once("k", every=HOUR, max_hold=0.05).attempt(),
        ):
            told = threading.Event()
            with self.assertRaisesRegex(tenure.Lost, "max_hold") as raised, section as lease:
                lease.on_lost(told.set)
                self.assertLessEqual(lease.valid_for, 0.05)
                until(lambda: not self.locks.held_keys())
            self.assertTrue(raised.exception.cause == "expired" and told.wait(HANG))
        self.assertEqual(self.locks.once("k", every=HOUR).last_run().state, "failed")
        self.assertRaisesRegex(tenure.Invalid, "max_hold", self.locks.lock("k", max_hold=0).acquire)

    def test_it_frees_the_lock_of_a_generator_that_nobody_closes(self) -> None:
        steps = self.locks.synchronized("k", max_hold=0.5)(lambda: (yield from range(3)))()
        with self.assertRaises(tenure.Lost):
            next(steps)
            self.assertTrue(self.store.client().lock("k").acquire(HANG))
            next(steps)

    def test_it_cancels_a_task(self) -> None:
        async def main() -> None:
            with self.assertRaises(tenure.Lost):
                async with self.locks.lock("k", max_hold=0.05):
                    await asyncio.sleep(HANG)
                    self.events.append("slept")

        asyncio.run(main())
        self.assertEqual(self.events, [])
        self.assertTrue(self.locks.lock("k", max_hold=HOUR).acquire().release())


class Closing(Case):
    def wait_at_most(self, seconds: float) -> None:
        self.enterContext(mock.patch.object(tenure._closing, "_TIMEOUT", seconds))

    def test_it_waits_for_a_running_block(self) -> None:
        self.wait_at_most(HANG)
        client = tenure.Client()
        with self.assertRaises(tenure.Lost), client.lock(self.key) as lease:
            closing = on_a_thread(client.close)
            until(lambda: not lease.is_held)
            self.assertIsNone(self.other.lock(self.key).try_acquire(0.1))
        closing.result(HANG)
        self.assertFalse(self.is_locked())

    def test_a_block_that_outlasts_the_call_keeps_its_lock_and_its_helper(self) -> None:
        self.wait_at_most(0.05)
        client = tenure.Client()
        helper = client._connect()[0]._channel.process
        with self.assertRaises(tenure.Lost), client.lock(self.key, ttl=3):
            on_a_thread(client.close).result(HANG)
            # This exceeds the TTL.
            self.assertIsNone(self.worker().call(lambda: self.other.lock(self.key).try_acquire(4)))
        until(lambda: helper.returncode == 0)
        self.assertFalse(self.is_locked())

    def test_everything_but_the_running_blocks_ends(self) -> None:
        self.wait_at_most(0.05)
        client = tenure.Client()
        leaders = client.election(f"{self.key}/election").observe()
        next(leaders)
        client.lock(f"{self.key}/without a block", ttl=HOUR).acquire()
        with self.assertRaises(tenure.Lost), client.lock(self.key, ttl=HOUR):
            waiter = on_a_thread(client.lock(self.key, ttl=HOUR).acquire)
            until(lambda: len(client._connect()[0].requests()) == 4)
            client.close()
            self.assertEqual(self.other.held_keys(self.key), [self.key])
            self.assertIsInstance(waiter.exception(HANG), tenure.Unavailable)
            self.assertRaises(tenure.Unavailable, next, leaders)
            self.assertRaises(tenure.Deadlock, client.lock(self.key, wait=HANG).acquire)
        until(lambda: not self.is_locked())

    def test_a_task_keeps_its_lock_while_the_call_blocks_its_event_loop(self) -> None:
        async def main() -> None:
            async with client.lock(self.key, ttl=HOUR):
                client.close()
                self.assertTrue(self.is_locked())

        client = tenure.Client()
        self.assertRaises(tenure.Lost, asyncio.run, main())
        until(lambda: not self.is_locked())

    def test_a_client_of_a_test_store_keeps_the_lock_until_the_block_ends(self) -> None:
        with tenure.testing.Store() as store:
            client = store.client()
            lock = client.lock("k", ttl=HOUR, reentrant=True)
            with self.assertRaises(tenure.Lost), lock:
                lock.acquire()
                client.close()
                self.assertIsNone(store.client().lock("k").try_acquire(0.1))
            self.assertTrue(store.client().lock("k").acquire(HANG))

    def test_a_lease_without_a_block_is_released_silently(self) -> None:
        self.assert_program_passes("""
            import time
            locks.lock(key).acquire()
            locks.close()
            time.sleep(0.1)
        """)

    def test_a_cancelled_task_cleans_up_under_its_lock(self) -> None:
        async def work(entered: asyncio.Event) -> None:
            async with client.lock(self.key):
                entered.set()
                try:
                    await asyncio.sleep(HANG)
                finally:
                    self.assertIsNone(await self.other.lock(self.key).try_acquire_async(0.1))

        async def main() -> None:
            entered = asyncio.Event()
            holder = asyncio.create_task(work(entered))
            await entered.wait()
            await client.close_async()
            with self.assertRaises(tenure.Lost):
                await holder

        client = tenure.Client()
        asyncio.run(main())
