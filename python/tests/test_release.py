"""Which lease a release frees."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import sys
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from multiprocessing.pool import ThreadPool

from support import HANG, HOUR, Case, on_a_thread, until

import tenure


class ReleaseCase(Case):
    def setUp(self) -> None:
        super().setUp()
        self.lock = self.locks.lock(self.key, ttl=HOUR)


class OfALease(ReleaseCase):
    def test_it_frees_that_lease_from_any_thread_and_only_once(self) -> None:
        for acquire in (
            self.lock.acquire,
            self.locks.lock(self.key, self.key + "/second").acquire,
            self.locks.rw_lock(self.key).read.acquire,
            self.locks.semaphore(self.key, 4).permits(4).acquire,
            self.locks.election(self.key).campaign().acquire,
        ):
            first = acquire()
            self.assertIs(on_a_thread(first.release).result(HANG), True)
            second = acquire()
            self.assertIs(first.release(), False)
            self.assertIs(asyncio.run(first.release_async()), False)
            self.assertTrue(second.is_held and self.is_locked())
            self.assertIs(asyncio.run(second.release_async()), True)
            self.assertFalse(self.is_locked())

    def test_of_concurrent_calls_one_succeeds(self) -> None:
        lease = self.lock.acquire()
        calls = [on_a_thread(lease.release) for _ in range(8)]
        self.assertEqual(sum(call.result(HANG) for call in calls), 1)

    def test_it_ends_one_level_of_a_reentrant_lock(self) -> None:
        lock = self.locks.lock(self.key, reentrant=True)
        outer, inner = lock.acquire(), lock.acquire()
        self.assertEqual((outer.release(), outer.release(), inner.is_held, self.is_locked()), (True, False, True, True))
        self.assertTrue(inner.release())
        self.assertFalse(self.is_locked())

    def test_it_reports_a_loss(self) -> None:
        lease = self.lock.acquire()
        self.other.force_release(self.key)
        self.assertIs(lease.release(), False)

    def test_it_is_a_loss_only_for_the_block_of_another_caller(self) -> None:
        with self.lock as lease:
            self.assertTrue(lease.release())
            later = self.other.lock(self.key).acquire()
        self.assertTrue(later.release())
        with self.assertRaises(tenure.Lost), self.lock as lease:
            on_a_thread(lease.release).result(HANG)

        async def main() -> None:
            async with self.lock as lease:
                self.assertTrue(await asyncio.shield(lease.release_async()))
            async with self.lock as lease:
                self.assertTrue(await asyncio.to_thread(lease.release))

        asyncio.run(main())

    def test_it_ends_a_run_with_its_outcome(self) -> None:
        job = self.locks.once(self.key, every=HOUR, retry_failed=True)
        with self.assertRaises(KeyError), job.attempt() as lease:
            try:
                raise KeyError
            finally:
                lease.release()
        self.assertEqual(job.last_run().state, "failed")
        with job.attempt() as lease:
            lease.release()
        self.assertEqual(job.last_run().state, "done")

    def test_a_forked_child_frees_nothing(self) -> None:
        text = """
            lease = locks.lock(key).acquire()
            if os.fork() == 0:
                os._exit(lease.release())
            assert os.wait()[1] == 0 and locks.lock(key).locked() and lease.release()
        """
        self.assert_program_passes(text, before="import warnings; warnings.simplefilter('ignore', DeprecationWarning)")

    def test_an_attempt_belongs_to_its_lock_object(self) -> None:
        with self.lock.attempt():
            self.assertTrue(self.lock.owned() and self.lock.release())
            self.assertFalse(self.is_locked())


class OfALock(ReleaseCase):
    def test_it_frees_the_callers_newest_lease(self) -> None:
        for lock in (self.locks.semaphore(self.key, 4), self.locks.lock(f"{self.key}/read", shared=True)):
            leases = [lock.acquire(), lock.acquire(), self.worker().call(lock.acquire)]
            self.assertIs(lock.release(), True)
            self.assertEqual([lease.is_held for lease in leases], [True, False, True])
            self.assertIs(lock.release(), True)
            self.assertEqual([lease.is_held for lease in leases], [False, False, True])

    def test_a_holder_frees_its_own_lease_after_a_failed_acquire(self) -> None:
        for wait in (0, HANG, "soon"):
            self.lock.acquire()
            self.assertRaises((tenure.Busy, TypeError), self.lock.acquire, wait)
            self.assertTrue(self.lock.release())

        async def main() -> None:
            semaphore = self.locks.semaphore(self.key, 1)
            await semaphore.acquire_async()
            with self.assertRaises(TimeoutError):
                await asyncio.wait_for(semaphore.acquire_async(), 0.01)
            self.assertTrue(await semaphore.release_async())

        asyncio.run(main())

    def test_a_timeout_or_a_shield_does_not_change_the_caller(self) -> None:
        async def main() -> None:
            for wrap in (asyncio.shield, asyncio.create_task, lambda call: asyncio.wait_for(call, HANG)):
                await wrap(self.lock.acquire_async())
                self.assertTrue(self.lock.owned() and await wrap(self.lock.release_async()))

        asyncio.run(main())

    def test_a_generator_keeps_its_lease_when_another_caller_advances_it(self) -> None:
        def steps():
            yield self.lock.acquire()
            yield self.lock.release()

        generator = steps()
        lease = self.worker().call(generator.__next__)
        self.assertEqual((self.worker().call(generator.__next__), lease.is_held), (True, False))

    def test_a_generator_that_is_dropped_releases(self) -> None:
        def steps(cycle: list[object]):
            self.lock.acquire()
            try:
                yield
            finally:
                self.lock.release()

        cycle: list[object] = []
        cycle.append(steps(cycle))
        on_a_thread(cycle[0].__next__).result(HANG)
        del cycle
        until(lambda: gc.collect() is None or not self.is_locked())

    def test_a_generator_releases_what_an_earlier_stage_of_its_thread_has_acquired(self) -> None:
        def source():
            for _ in range(3):
                yield self.lock.acquire()

        def sink(leases):
            for _ in leases:
                yield self.lock.release()

        self.assertEqual(list(sink(source())), [True] * 3)


class OfAnotherCaller(ReleaseCase):
    def assert_rejected(self, release: Callable[[], object], *leases: tenure.Lease) -> None:
        with self.assertLogs("tenure", "ERROR") as logs, self.assertRaisesRegex(tenure.Invalid, r"lease\.release\(\)") as raised:
            release()
        self.assertIsInstance(raised.exception, RuntimeError)
        self.assertEqual([record.getMessage() for record in logs.records], [str(raised.exception)])
        self.assertTrue(all(lease.is_held for lease in leases))

    def test_no_kind_of_caller_frees_any_kind_of_lock(self) -> None:
        async def in_a_task(lock: tenure.Lock) -> None:
            await lock.release_async()

        with ThreadPoolExecutor(1) as executor, ThreadPool(1) as pool:
            for lock in (
                self.lock,
                self.locks.lock(self.key, reentrant=True),
                self.locks.rw_lock(self.key).read,
                self.locks.semaphore(self.key, 2),
                self.locks.semaphore(self.key, 2, slot=True),
                self.locks.election(self.key).campaign(),
            ):
                for release in (
                    lambda lock=lock: self.worker().call(lock.release),
                    lambda lock=lock: executor.submit(lock.release).result(HANG),
                    lambda lock=lock: pool.apply(lock.release),
                    lambda lock=lock: asyncio.run(in_a_task(lock)),
                ):
                    lease = lock.acquire()
                    self.assert_rejected(release, lease)
                    self.assertTrue(lock.release())
                    with lock as lease:
                        self.assert_rejected(release, lease)

    def test_a_lock_that_nobody_holds(self) -> None:
        self.assert_rejected(self.lock.release)

    def test_a_repeated_release(self) -> None:
        def block() -> None:
            with self.lock:
                pass

        for use in (lambda: self.lock.acquire() and self.lock.release(), block, lambda: self.lock.acquire().release()):
            use()
            lease = self.worker().call(self.lock.acquire)
            self.assert_rejected(self.lock.release, lease)
            lease.release()

    def test_a_release_after_a_failed_acquire(self) -> None:
        async def is_cancelled(timeout: float) -> None:
            with self.assertRaises(TimeoutError):
                await asyncio.wait_for(self.lock.acquire_async(), timeout)
            await self.lock.release_async()

        lease = self.worker().call(self.lock.acquire)
        for wait in (0, 0.01, "soon"):
            self.assertRaises((tenure.Busy, TypeError), self.lock.acquire, wait)
            self.assert_rejected(self.lock.release, lease)
        for timeout in (0, 0.02):
            self.assert_rejected(lambda timeout=timeout: asyncio.run(is_cancelled(timeout)), lease)

    def test_a_later_job_on_the_same_thread(self) -> None:
        with ThreadPoolExecutor(1) as pool:
            lease = pool.submit(self.lock.acquire).result(HANG)
            self.assert_rejected(lambda: pool.submit(self.lock.release).result(HANG), lease)

    def test_a_task_or_a_thread_that_the_holder_has_started(self) -> None:
        async def child() -> None:
            await self.lock.release_async()

        async def main(start) -> None:
            async with self.lock as lease:
                [error] = await asyncio.gather(start(), return_exceptions=True)
                self.assertTrue(lease.is_held)
            raise error

        for start in (child, lambda: asyncio.to_thread(self.lock.release)):
            self.assert_rejected(lambda start=start: asyncio.run(main(start)))

    def test_another_call_of_the_same_generator(self) -> None:
        def steps(acquires: bool):
            if acquires:
                yield self.lock.acquire()
            yield self.lock.release()

        # The first generator is freed, so the second can get its address.
        lease = next(steps(True))
        self.assert_rejected(lambda: next(steps(False)), lease)

    def test_it_ends_no_wait(self) -> None:
        with self.other.lock(self.key):
            waiter = on_a_thread(self.lock.acquire)
            until(self.is_awaited)
            self.assert_rejected(self.lock.release)
        self.assertTrue(waiter.result(HANG).is_held)

    def test_an_error_that_a_pool_swallows_reaches_standard_error(self) -> None:
        ended = self.run_program("""
            from concurrent.futures import ThreadPoolExecutor
            lock = locks.lock(key)
            lease = lock.acquire()
            with ThreadPoolExecutor() as pool:
                pool.submit(lock.release)
            assert lease.is_held
        """)
        self.assertEqual(ended.returncode, 0, ended.stderr)
        self.assertIn("lease.release()", ended.stderr)

    @unittest.skipIf(sys.version.startswith("3.14"), "the tests without the GIL run on 3.14, whose exit stacks bind no method")
    def test_an_exit_stack_that_another_caller_closes_ends_its_own_block(self) -> None:
        semaphore = self.locks.semaphore(self.key, 3)

        async def enter(stack: contextlib.AsyncExitStack) -> tenure.Lease:
            return await stack.enter_async_context(semaphore)

        async def main() -> None:
            stacks = [contextlib.AsyncExitStack() for _ in range(3)]
            leases = await asyncio.gather(*map(enter, stacks))
            await stacks[1].aclose()
            self.assertEqual([lease.is_held for lease in leases], [True, False, True])
            await asyncio.gather(*(stack.aclose() for stack in stacks))

        asyncio.run(main())
        stacks = [contextlib.ExitStack() for _ in range(3)]
        leases = [self.worker().call(partial(stack.enter_context, semaphore)) for stack in stacks]
        stacks[1].close()
        self.assertEqual([lease.is_held for lease in leases], [True, False, True])

    def test_an_exit_method_does_not_choose_among_blocks(self) -> None:
        semaphore = self.locks.semaphore(self.key, 2)
        leave = partial(type(semaphore).__exit__, semaphore, None, None, None)
        with semaphore as lease:
            self.worker().call(leave)
            self.assertTrue(lease.is_held)
        callers = [self.worker(), self.worker()]
        leases = [caller.call(semaphore.__enter__) for caller in callers]
        self.assert_rejected(leave, *leases)
        callers[1].call(leave)
        self.assertEqual([lease.is_held for lease in leases], [True, False])
        leave()
        self.assertEqual(semaphore.available(), 2)
