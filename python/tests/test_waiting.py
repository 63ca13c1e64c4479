"""Acquires that look nested, but wait: permits without a block, separate jobs of a pool, and suspended generators."""

from __future__ import annotations

import asyncio
import contextlib
import multiprocessing.pool
from concurrent.futures import ThreadPoolExecutor

from support import HANG, Case, on_a_thread, until

import tenure

SHORT = 0.02


class WaitingCase(Case):
    def assert_waits(self, lock: tenure.Lock) -> None:
        with self.assertRaises(tenure.Busy) as raised:
            lock.acquire(SHORT)
        self.assertNotIsInstance(raised.exception, tenure.Deadlock)


class Permits(WaitingCase):
    def test_a_producer_waits_for_its_workers(self) -> None:
        for reentrant in (False, True):
            semaphore = self.locks.semaphore(self.key, 3, reentrant=reentrant)
            leases = [semaphore.acquire() for _ in range(3)]
            self.assertEqual(len({lease.owner for lease in leases}), 3)
            self.assert_waits(semaphore)
            with ThreadPoolExecutor(2) as pool:
                for _ in range(5):
                    pool.submit(leases.pop(0).release)
                    leases.append(semaphore.acquire(HANG))
                for lease in leases:
                    pool.submit(lease.release)
            self.assertEqual(semaphore.available(), 3)

    def test_a_task_waits_for_its_workers(self) -> None:
        semaphore = self.locks.semaphore(self.key, 2, reentrant=True, wait=HANG)
        running = set()

        async def work(number: int, lease: tenure.Lease) -> None:
            running.add(number)
            await asyncio.sleep(0.005)
            self.assertLessEqual(len(running), 2)
            running.remove(number)
            self.assertTrue(await lease.release_async())

        async def main() -> None:
            tasks = []
            for number in range(6):
                tasks.append(asyncio.create_task(work(number, await semaphore.acquire_async())))
            await asyncio.gather(*tasks)

        asyncio.run(main())

    def test_a_block_waits_for_a_permit_without_a_block(self) -> None:
        semaphore = self.locks.semaphore(self.key, 1, reentrant=True, wait=HANG)
        lease = semaphore.acquire()
        on_a_thread(lambda: until(self.is_awaited) or lease.release())
        with semaphore as later:
            self.assertGreater(later.token, lease.token)

    def test_a_block_lends_its_permit_to_one_acquire_at_a_time(self) -> None:
        semaphore = self.locks.semaphore(self.key, 2, reentrant=True)
        with semaphore as outer:
            self.assertEqual([semaphore.acquire().token == outer.token for _ in range(2)], [True, False])
            self.assert_waits(semaphore)


class Jobs(WaitingCase):
    def test_two_jobs_on_one_thread_are_two_callers(self) -> None:
        with ThreadPoolExecutor(1) as executor, multiprocessing.pool.ThreadPool(1) as pool:
            for run in (lambda *call: executor.submit(*call).result(HANG), lambda call, *arguments: pool.apply(call, arguments)):
                for reentrant in (False, True):
                    lock = self.locks.lock(self.key, reentrant=reentrant)
                    lease = run(lock.acquire)
                    run(self.assert_waits, lock)
                    self.assertFalse(run(lock.owned))
                    lease.release()

    def test_one_job_is_one_caller(self) -> None:
        lock = self.locks.lock(self.key)

        def job() -> None:
            with lock as outer, self.locks.lock(self.key, reentrant=True) as inner:
                self.assertEqual(outer.token, inner.token)
                self.assertRaises(tenure.Deadlock, asyncio.run, self.locks.lock(self.key).acquire_async())
            lock.acquire()
            self.assertRaises(tenure.Deadlock, lock.acquire)
            self.assertTrue(lock.release())

        async def main() -> None:
            await asyncio.to_thread(job)

        asyncio.run(main())


class Generators(WaitingCase):
    def test_an_async_generator_can_be_used_again_after_a_break(self) -> None:
        async def with_a_block(lock: tenure.Lock):
            async with lock as lease:
                yield lease.token

        async def with_a_release(lock: tenure.Lock):
            lease = await lock.acquire_async()
            try:
                yield lease.token
            finally:
                await lock.release_async()

        async def numbers():
            yield object()

        async def main(rows) -> None:
            tokens = set()
            for _ in range(3):
                async for token in rows():
                    tokens.add(token)
                    break
            self.assertEqual(len(tokens), 3)
            async with self.locks.lock(self.key, wait=HANG):
                pass

        for reentrant in (False, True):
            lock = self.locks.lock(self.key, wait=HANG, reentrant=reentrant)
            for rows in (lambda lock=lock: with_a_block(lock), lambda lock=lock: with_a_release(lock), lock(numbers)):
                asyncio.run(main(rows))

    def test_an_unlimited_wait_for_the_callers_own_generator_is_logged(self) -> None:
        lock = self.locks.lock(self.key)
        steps = lock(lambda: (yield))()
        next(steps)
        on_a_thread(lambda: until(self.is_awaited) or steps.close())
        with self.assertLogs("tenure", "WARNING") as logs, lock:
            self.assertIn("which this caller has acquired", logs.output[0])

    def test_a_loop_over_a_generator_enters_its_reentrant_lock(self) -> None:
        lock = self.locks.lock(self.key, reentrant=True, wait=HANG)

        @lock
        def rows():
            yield from range(3)

        @lock
        async def async_rows():
            yield 7

        @lock
        async def update(row: int) -> int:
            return row

        async def main() -> list[int]:
            return [await update(row) async for row in async_rows()]

        self.assertEqual([lock(abs)(row) for row in rows()] + asyncio.run(main()), [0, 1, 2, 7])
        self.assertFalse(self.is_locked())

    def test_a_generator_encloses_only_what_it_calls(self) -> None:
        lock = self.locks.lock(self.key, reentrant=True)

        def rows():
            with lock as outer:
                yield
                with lock as inner:
                    self.assertEqual(inner.token, outer.token)
                self.assertRaises(tenure.Deadlock, self.locks.lock(self.key).acquire)

        for _ in rows():
            self.assert_waits(self.locks.lock(self.key))

    def test_a_context_manager_encloses_its_block(self) -> None:
        lock = self.locks.lock(self.key, reentrant=True, wait=HANG)

        @contextlib.contextmanager
        def locked():
            with lock as lease:
                yield lease

        @contextlib.asynccontextmanager
        async def locked_async():
            async with lock as lease:
                yield lease

        async def main() -> None:
            async with locked_async() as outer, locked_async() as inner:
                self.assertEqual(inner.token, outer.token)

        asyncio.run(main())
        with contextlib.ExitStack() as stack:
            self.assertEqual(stack.enter_context(locked()).token, stack.enter_context(locked()).token)
            self.assertRaises(tenure.Deadlock, self.locks.lock(self.key).acquire)
