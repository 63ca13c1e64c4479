"""Which lease a release frees."""

from __future__ import annotations

import asyncio
import contextlib
import queue
import warnings
from concurrent.futures import ThreadPoolExecutor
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


class Repeated(ReleaseCase):
    def release(self) -> tuple[bool, list[str]]:
        """Returns the result and the warnings, which free-threaded Python catches only on the thread that has asked."""
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            return self.lock.release(), [str(warning.message) for warning in caught if warning.category is RuntimeWarning]

    def assert_frees_nothing(self, release) -> None:
        worker = self.worker()
        lease = worker.call(self.lock.acquire)
        with self.assertLogs("tenure", "WARNING"):
            was_held, [warning] = release()
        self.assertIs(was_held, False)
        self.assertIn("Lease.release()", warning)
        self.assertTrue(lease.is_held and worker.call(self.lock.release))

    def test_after_a_release_a_block_or_a_release_of_the_lease(self) -> None:
        def block() -> None:
            with self.lock:
                pass

        for use in (lambda: self.lock.acquire() and self.lock.release(), block, lambda: self.lock.acquire().release()):
            caller = self.worker()
            caller.call(use)
            self.assert_frees_nothing(lambda caller=caller: caller.call(self.release))

    def test_it_ends_no_wait(self) -> None:
        self.lock.acquire()
        self.lock.release()
        with self.other.lock(self.key):
            waiter = on_a_thread(self.lock.acquire)
            until(self.is_awaited)
            self.assertFalse(self.lock.release())
        self.assertTrue(waiter.result(HANG).is_held)

    def test_it_does_not_raise_if_warnings_are_errors(self) -> None:
        self.lock.acquire()
        self.lock.release()
        lease = on_a_thread(self.lock.acquire).result(HANG)
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            self.assertEqual((self.lock.release(), lease.is_held), (False, True))

    def test_after_another_caller_has_released_the_lease(self) -> None:
        self.lock.acquire()
        self.assertTrue(on_a_thread(self.lock.release).result(HANG))
        self.assert_frees_nothing(self.release)

    def test_in_a_generator(self) -> None:
        def steps():
            yield self.lock.acquire()
            yield self.lock.release()
            yield self.lock.release()

        first, second = steps(), steps()
        self.assertTrue(next(first) and next(first))
        lease = next(second)
        with self.assertWarnsRegex(RuntimeWarning, r"Lease\.release\(\)"):
            self.assertEqual((next(first), lease.is_held), (False, True))

    def test_through_a_pool(self) -> None:
        async def main() -> None:
            await asyncio.to_thread(self.lock.acquire)
            self.assertTrue(await asyncio.to_thread(self.lock.release))
            lease = await asyncio.create_task(asyncio.to_thread(self.lock.acquire))
            self.assertEqual((await asyncio.to_thread(self.lock.release), self.lock.release()), (False, False))
            self.assertTrue(lease.is_held)

        asyncio.run(main())


class HandOver(ReleaseCase):
    def consume(self, lock: tenure.Lock) -> queue.Queue[bool]:
        items: queue.Queue[bool] = queue.Queue()

        def loop() -> None:
            while items.get():
                lock.release()

        on_a_thread(loop)
        self.addCleanup(items.put, False)
        return items

    def test_a_consumer_releases_for_its_producer_in_a_loop(self) -> None:
        items = self.consume(self.lock)
        for _ in range(3):
            self.lock.acquire()
            items.put(True)
            until(lambda: not self.is_locked())

    def test_a_consumer_releases_for_several_producers_that_run_the_same_code(self) -> None:
        def produce() -> tenure.Lease:
            return self.lock.acquire()

        consumer = self.worker()
        for producer in [self.worker() for _ in range(3)] * 2:
            producer.call(produce)
            self.assertTrue(consumer.call(self.lock.release))

    def test_a_task_releases_for_a_producer_although_its_parent_has_used_the_lock(self) -> None:
        async def consume() -> bool:
            return await self.lock.release_async()

        async def main() -> None:
            await (await self.lock.acquire_async()).release_async()
            self.worker().call(self.lock.acquire)
            self.assertTrue(await asyncio.create_task(consume()))

        asyncio.run(main())

    def test_a_callback_releases_after_a_result_and_after_an_error(self) -> None:
        results: queue.Queue[bool] = queue.Queue()

        def done(_: object) -> None:
            results.put(self.lock.release())

        with ThreadPool(1) as pool:
            for text in ("1", "not a number", "2"):
                self.lock.acquire()
                pool.apply_async(int, (text,), callback=done, error_callback=done)
                self.assertTrue(results.get(timeout=HANG))

    def test_a_generator_releases_what_an_earlier_stage_has_acquired(self) -> None:
        def source():
            for _ in range(3):
                yield self.lock.acquire()

        def sink(leases):
            for _ in leases:
                yield self.lock.release()

        self.assertEqual(list(sink(source())), [True] * 3)

    def test_a_loop_releases_what_its_jobs_have_acquired(self) -> None:
        with ThreadPoolExecutor(2) as pool:
            for _ in range(3):
                pool.submit(self.lock.acquire).result(HANG)
                self.assertTrue(self.lock.release())

    def test_a_consumer_releases_the_permits_of_several_producers(self) -> None:
        semaphore = self.locks.semaphore(self.key, 3, wait=HANG)
        items = self.consume(semaphore)
        producers = [self.worker() for _ in range(3)]
        for number in range(12):
            producers[number % 3].call(semaphore.acquire)
            if number >= 2:
                items.put(True)
        items.put(True)
        items.put(True)
        until(lambda: semaphore.available() == 3)

    def test_a_displaced_caller_frees_one_other_lease(self) -> None:
        for by_lease in (False, True):
            semaphore = self.locks.semaphore(f"{self.key}/{by_lease}", 3)
            own = semaphore.acquire()
            for _ in range(2):
                self.worker().call(semaphore.acquire)
            self.assertTrue(on_a_thread(semaphore.release).result(HANG))
            self.assertTrue(own.release() if by_lease else semaphore.release())
            self.assertEqual((own.release(), semaphore.release(), semaphore.available()), (False, False, 2))

    def test_it_prefers_the_permit_of_a_caller_that_has_ended(self) -> None:
        semaphore = self.locks.semaphore(self.key, 2)
        own = semaphore.acquire()
        with ThreadPoolExecutor(1) as pool:
            handed_over = pool.submit(semaphore.acquire).result(HANG)
        self.assertTrue(on_a_thread(semaphore.release).result(HANG))
        self.assertEqual((own.is_held, handed_over.is_held), (True, False))

    def test_a_displacement_ends_when_all_leases_are_released(self) -> None:
        semaphore = self.locks.semaphore(self.key, 2)
        first = semaphore.acquire()
        self.worker().call(semaphore.acquire)
        for _ in range(2):
            on_a_thread(semaphore.release).result(HANG)
        later = self.worker().call(semaphore.acquire)
        self.assertEqual((semaphore.release(), first.release(), later.is_held), (False, False, True))

    def test_no_slot_is_freed_on_a_guess(self) -> None:
        semaphore = self.locks.semaphore(self.key, 2, slot=True)
        leases = [semaphore.acquire(), semaphore.acquire()]
        on_a_thread(semaphore.release).result(HANG)
        self.assertTrue(all(lease.is_held for lease in leases))
        on_a_thread(semaphore.release).result(HANG)
        self.assertEqual(semaphore.available(), 2)


class AfterAFailure(ReleaseCase):
    def test_a_holder_frees_its_own_lease(self) -> None:
        for wait in (0, "soon"):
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

    def test_each_deadlock_has_its_own_empty_release(self) -> None:
        self.lock.acquire()
        for _ in range(2):
            self.assertRaises(tenure.Deadlock, self.lock.acquire)
        self.assertEqual([self.lock.release() for _ in range(3)], [False, False, True])
        with self.lock:
            self.assertRaises(tenure.Deadlock, self.lock.acquire)
        self.lock.acquire()
        self.assertTrue(self.lock.release())

    def test_no_later_release_frees_the_lease_of_another(self) -> None:
        lease = on_a_thread(self.lock.acquire).result(HANG)
        with self.lock.attempt() as nothing:
            self.assertIsNone(nothing)
        self.assertEqual((self.lock.release(), self.lock.release(), lease.is_held), (False, False, True))

    def test_tasks_that_acquire_and_release_through_a_pool(self) -> None:
        async def fail(run) -> bool:
            with self.assertRaises(tenure.Busy):
                await run(lambda: self.lock.acquire(0))
            return await run(self.lock.release)

        async def main(run) -> None:
            lease = await run(self.lock.acquire)
            self.assertEqual(await asyncio.gather(*(fail(run) for _ in range(6))), [False] * 6)
            self.assertTrue(lease.is_held and await run(self.lock.release))

        with ThreadPoolExecutor(8) as pool:
            for run in (
                asyncio.to_thread,
                lambda call: asyncio.get_running_loop().run_in_executor(pool, call),
                # Each call has a task of its own, which hides the caller.
                lambda call: asyncio.create_task(asyncio.to_thread(call)),
            ):
                self.lock = self.locks.lock(self.key)
                asyncio.run(main(run))

    def test_a_shielded_cleanup_frees_only_the_lease_of_its_task(self) -> None:
        async def clean_up() -> bool:
            return await self.lock.release_async()

        async def fail() -> bool:
            self.assertIsNone(await self.lock.try_acquire_async())
            return await asyncio.shield(clean_up())

        async def main() -> None:
            lease = await self.lock.acquire_async()
            self.assertEqual((await asyncio.create_task(fail()), lease.is_held), (False, True))
            self.assertTrue(await asyncio.shield(clean_up()))
            lease = await asyncio.to_thread(self.worker().call, self.lock.acquire)
            with self.assertWarnsRegex(RuntimeWarning, r"Lease\.release\(\)"):
                self.assertEqual((await asyncio.shield(clean_up()), lease.is_held), (False, True))

        asyncio.run(main())

    def test_a_task_frees_its_lease_although_others_have_failed_and_not_released(self) -> None:
        async def main() -> None:
            await asyncio.to_thread(self.lock.acquire)
            self.assertIsNone(await asyncio.create_task(asyncio.to_thread(self.lock.try_acquire)))
            self.assertTrue(await asyncio.to_thread(self.lock.release))

        asyncio.run(main())

    def test_a_task_whose_job_ran_under_a_timeout_or_a_shield_frees_nothing(self) -> None:
        async def attempt() -> object:
            return await asyncio.to_thread(self.lock.try_acquire)

        async def fail(wrap) -> bool:
            self.assertIsNone(await wrap(attempt()))
            return await self.lock.release_async()

        async def main() -> None:
            for wrap in (asyncio.shield, lambda call: asyncio.wait_for(call, HANG)):
                lease = await asyncio.to_thread(self.lock.acquire)
                self.assertEqual((await asyncio.create_task(fail(wrap)), lease.release()), (False, True))
                async with self.lock:
                    self.assertFalse(await asyncio.create_task(fail(wrap)))

        asyncio.run(main())

    def test_a_task_that_has_given_up_its_job_ends_only_that_wait(self) -> None:
        async def give_up() -> bool:
            acquiring = asyncio.create_task(asyncio.to_thread(self.lock.acquire))
            await asyncio.to_thread(until, self.is_awaited)
            acquiring.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await acquiring
            return await asyncio.to_thread(self.lock.release)

        lease = self.worker().call(self.lock.acquire)
        self.assertEqual((asyncio.run(give_up()), lease.is_held), (False, True))

    def test_the_last_release_frees_the_lease_if_no_caller_is_known(self) -> None:
        def release_in_vain() -> None:
            # Free-threaded Python catches only the warnings of the current thread.
            with self.assertWarnsRegex(RuntimeWarning, r"Lease\.release\(\)"):
                self.assertFalse(self.lock.release())

        with ThreadPoolExecutor(2) as pool:
            lease = self.lock.acquire()
            self.assertIsNone(pool.submit(self.lock.try_acquire).result(HANG))
            pool.submit(release_in_vain).result(HANG)
            self.assertTrue(lease.is_held and pool.submit(self.lock.release).result(HANG))
