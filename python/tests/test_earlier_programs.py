"""Correct programs of 0.1.1 that 0.1.2 broke. The nightly run also passes them to the package of 0.1.1."""

from __future__ import annotations

import asyncio
import queue
import threading
from concurrent.futures import ThreadPoolExecutor

from support import HANG, Case, on_a_thread, until


class HandOver(Case):
    def test_a_view_starts_its_work_unless_it_is_running(self) -> None:
        lock = self.locks.lock(self.key)
        with ThreadPoolExecutor(2, "pool") as handlers, ThreadPoolExecutor(1, "pool") as workers:
            for start in (on_a_thread, workers.submit) * 2:
                self.assertTrue(handlers.submit(lock.try_acquire).result(HANG))
                for _ in range(3):
                    self.assertIsNone(handlers.submit(lock.try_acquire).result(HANG))
                self.assertTrue(start(lock.release).result(HANG))

    def test_an_async_view_acquires_through_a_pool_and_starts_a_task(self) -> None:
        lock = self.locks.lock(self.key)

        async def view() -> bool:
            return bool(await asyncio.to_thread(lock.try_acquire))

        async def work() -> bool:
            return await lock.release_async()

        async def main() -> list[bool]:
            return [await asyncio.create_task(step()) for step in (view, view, work, view, work)]

        self.assertEqual(asyncio.run(main()), [True, False, True, True, True])

    def test_a_consumer_releases_from_any_line_and_for_any_producer(self) -> None:
        lock = self.locks.lock(self.key)
        consumer = self.worker()
        self.worker().call(lambda: lock.acquire())
        self.assertTrue(consumer.call(lambda: lock.release()))
        self.worker().call(lambda: lock.acquire())
        self.assertTrue(consumer.call(lambda: lock.release()))

    def test_a_waiter_releases_both_of_its_permits(self) -> None:
        semaphore = self.locks.semaphore(self.key, 2, wait=HANG)
        waiter = self.worker()
        waiter.call(semaphore.acquire)
        self.worker().call(semaphore.acquire)
        on_a_thread(lambda: until(self.is_awaited) or semaphore.release())
        waiter.call(semaphore.acquire)
        self.assertEqual([waiter.call(semaphore.release) for _ in range(2)], [True, True])
        self.assertEqual(semaphore.available(), 2)

    def test_a_worker_releases_for_one_of_two_idle_threads(self) -> None:
        for lock in (self.locks.semaphore(self.key, 2), self.locks.rw_lock(self.key).read):
            for keeper in range(2):
                threads = [self.worker(), self.worker()]
                for thread in threads:
                    thread.call(lock.acquire)
                self.assertTrue(on_a_thread(lock.release).result(HANG))
                self.assertEqual(len(lock.holders()), 1)
                self.assertTrue(threads[keeper].call(lock.release))
                self.assertFalse(self.is_locked())

    def test_a_holder_outlasts_any_number_of_hand_overs_of_another_thread(self) -> None:
        producer = self.worker()
        for lock in (self.locks.semaphore(self.key, 2), self.locks.rw_lock(self.key).read):
            for count in (1, 2, 5):
                lock.acquire()
                for _ in range(count):
                    producer.call(lock.acquire)
                    on_a_thread(lock.release).result(HANG)
                lock.release()
                self.assertFalse(self.is_locked())

    def test_it_is_no_loss(self) -> None:
        told = threading.Event()
        lock = self.locks.lock(self.key, on_lost=told.set)
        lock.acquire()
        self.assertTrue(on_a_thread(lock.release).result(HANG))
        self.assertFalse(told.wait(0.2))


class Generators(Case):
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

    def test_a_decorated_function_returns_a_generator_expression(self) -> None:
        items: queue.Queue[str] = queue.Queue()
        items.put("12")

        @self.locks.lock(self.key)
        def drain():
            return (int(digit) for digit in items.get())

        self.assertEqual(list(drain()), [1, 2])
