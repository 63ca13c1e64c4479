"""One lock object among several callers, and nested acquires."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import gc
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from support import HANG, HOUR, Case, on_a_thread, until

import tenure


class SharedObject(Case):
    def test_threads_wait_for_each_other(self) -> None:
        lock = self.locks.lock(self.key)
        inside = threading.Lock()

        def work() -> list[int]:
            tokens = []
            for round_number in range(6):
                with contextlib.ExitStack() as stack:
                    if round_number % 2:
                        tokens.append(stack.enter_context(lock).token)
                    else:
                        tokens.append(lock.acquire().token)
                        stack.callback(lock.release)
                    self.assertTrue(inside.acquire(blocking=False))
                    self.assertTrue(lock.owned() and lock.locked())
                    inside.release()
            return tokens

        futures = [on_a_thread(work) for _ in range(4)]
        self.assertEqual(len({token for future in futures for token in future.result(HANG)}), 24)
        self.assertFalse(lock.owned() or lock.locked())

    def test_a_block_can_release_early_after_an_earlier_failure(self) -> None:
        lock = self.locks.lock(self.key)
        with self.other.lock(self.key):
            self.assertIsNone(lock.try_acquire())
        with lock:
            self.assertTrue(lock.release())

    def test_an_exit_stack_does_not_end_the_block_of_a_with_statement(self) -> None:
        semaphore = self.locks.semaphore(self.key, 2)
        stack = contextlib.ExitStack()
        stacked = stack.enter_context(semaphore)
        with semaphore as lease:
            stack.close()
            self.assertEqual((stacked.is_held, lease.is_held), (False, True))

    def test_a_block_learns_that_another_thread_has_released_its_lease(self) -> None:
        told = threading.Event()
        with self.assertRaises(tenure.Lost) as raised, self.locks.lock(self.key) as lease:
            lease.on_lost(told.set)
            on_a_thread(lease.release).result(HANG)
        self.assertEqual(raised.exception.cause, "released")
        self.assertTrue(told.wait(HANG))

    def test_a_worker_that_releases_a_lease_without_a_block_causes_no_loss(self) -> None:
        told = threading.Event()
        lease = self.locks.lock(self.key, on_lost=told.set).acquire()
        self.assertTrue(on_a_thread(lease.release).result(HANG))
        self.assertFalse(told.wait(0.2))

    def test_a_block_can_release_its_own_lock_and_acquire_it_again(self) -> None:
        lock = self.locks.lock(self.key)
        with lock:
            lock.release()
            self.assertFalse(self.is_locked())
        with lock:
            lock.release()
            lock.acquire()
        self.assertFalse(self.is_locked())

    def test_each_block_of_a_shared_semaphore_releases_its_own_permit(self) -> None:
        semaphore = self.locks.semaphore(self.key, 2, slot=True)

        async def hold(until_set: asyncio.Event, leases: list[tenure.Lease]) -> None:
            async with semaphore as lease:
                leases.append(lease)
                await until_set.wait()

        async def main() -> None:
            leases: list[tenure.Lease] = []
            events = [asyncio.Event(), asyncio.Event()]
            tasks = []
            for event in events:
                tasks.append(asyncio.create_task(hold(event, leases)))
                await asyncio.to_thread(until, lambda: len(leases) == len(tasks))
            events[0].set()
            await tasks[0]
            self.assertEqual([lease.is_held for lease in leases], [False, True])
            events[1].set()
            await tasks[1]

        asyncio.run(main())

    def test_tasks_wait_for_each_other_without_blocking_the_loop(self) -> None:
        lock = self.locks.lock(self.key)
        order = []

        async def work(number: int) -> None:
            await lock.acquire_async()
            order.append(number)
            await asyncio.sleep(0)
            order.append(number)
            self.assertTrue(await lock.release_async())

        async def main() -> None:
            await asyncio.gather(*map(work, range(4)))
            with self.assertRaisesRegex(TypeError, "acquire_async"):
                await lock.acquire()  # type: ignore[misc]

        asyncio.run(main())
        self.assertEqual(order, [0, 0, 1, 1, 2, 2, 3, 3])
        until(lambda: not self.is_locked())


class Nesting(Case):
    def assert_deadlock(self, lock: tenure.Lock) -> None:
        with self.assertRaisesRegex(tenure.Deadlock, self.key), lock:
            self.fail("it was entered twice")

    def test_a_nested_block_fails_and_names_the_key(self) -> None:
        lock = self.locks.lock(self.key)
        with lock as lease:
            self.assert_deadlock(lock)
            self.assert_deadlock(self.locks.lock(self.key, wait=HOUR))
            self.assert_deadlock(self.locks.lock("another", self.key))
            self.assert_deadlock(self.locks.lock(self.key, shared=True))
            self.assert_deadlock(self.other.lock(self.key))
            contextvars.copy_context().run(self.assert_deadlock, lock)
            lease.check()
        with self.locks.lock(self.key, shared=True):
            self.assert_deadlock(self.locks.lock(self.key, reentrant=True))
        semaphore = self.locks.semaphore(self.key, 3)
        with semaphore.permits(2), semaphore:
            self.assert_deadlock(semaphore)

    def test_a_nested_block_in_an_event_loop_fails_too(self) -> None:
        async def enter() -> None:
            async with self.locks.lock(self.key):
                self.fail("it was entered twice")

        async def block_the_loop() -> None:
            self.assert_deadlock(self.locks.lock(self.key))

        async def main() -> None:
            async with self.locks.lock(self.key):
                with self.assertRaisesRegex(tenure.Deadlock, self.key):
                    await enter()
                await asyncio.create_task(block_the_loop())

        asyncio.run(main())
        with self.locks.lock(self.key), self.assertRaises(tenure.Deadlock):
            asyncio.run(enter())

    def test_a_nested_block_in_a_copied_context_fails_too(self) -> None:
        with self.locks.lock(self.key), self.locks.lock(f"{self.key}/other"), self.assertRaises(tenure.Deadlock):
            contextvars.copy_context().run(self.locks.lock(self.key, wait=1).acquire)

    def test_a_blocking_call_does_not_queue_behind_a_task_of_its_own_loop(self) -> None:
        async def main() -> None:
            queued = asyncio.ensure_future(self.locks.lock(self.key).acquire_async())
            await asyncio.sleep(0)
            with self.assertRaisesRegex(tenure.Deadlock, self.key):
                self.locks.lock(self.key, wait=1).acquire()
            await queued

        asyncio.run(main())

    def test_a_nested_reader_does_not_wait_behind_a_writer(self) -> None:
        config = self.locks.rw_lock(self.key)
        with config.read as outer:
            with config.read as inner:
                self.assertGreater(inner.token, outer.token)
            write = self.other.lock(self.key)
            writer = on_a_thread(write.acquire)
            until(lambda: self.locks.inspect(self.key).waiting)
            time.sleep(0.05)  # Until then, a further reader would share the lock.
            self.assert_deadlock(config.read)
        writer.result(HANG).release()

    def test_a_reentrant_block_has_the_same_token_and_the_last_exit_releases(self) -> None:
        lock = self.locks.lock(self.key, reentrant=True)
        with self.locks.lock("another/" + self.key, self.key) as outer:
            with lock as inner, self.locks.lock(self.key, shared=True, reentrant=True) as reader:
                self.assertEqual((inner.token, reader.token), (outer.tokens[self.key],) * 2)
                self.assertIsNone(on_a_thread(lock.try_acquire).result(HANG))
            self.assertTrue(outer.is_held and not inner.is_held and self.is_locked())
        self.assertFalse(self.is_locked())

    def test_a_child_task_does_not_enter_the_lock_of_its_parent(self) -> None:
        lock = self.locks.lock(self.key, reentrant=True)

        async def child() -> tenure.Lease | None:
            return await lock.try_acquire_async()

        async def main() -> None:
            async with lock as outer, lock as inner:
                self.assertEqual(outer.token, inner.token)
                self.assertIsNone(await asyncio.create_task(child()))

        asyncio.run(main())

    def test_unrelated_jobs_on_one_worker_thread_are_not_nested(self) -> None:
        """A web framework enters a dependency's block on a pool, and reuses the thread for the next request."""
        lock = self.locks.lock(self.key, reentrant=True)
        with ThreadPoolExecutor(1) as pool, contextlib.ExitStack() as first, contextlib.ExitStack() as second:
            lease = pool.submit(contextvars.Context().run, first.enter_context, lock).result(HANG)
            # Other tests leave requests open on this client.
            connection = self.locks._connect()[0]
            earlier = set(connection.requests())
            later = pool.submit(contextvars.Context().run, second.enter_context, lock)
            until(lambda: set(connection.requests()) - earlier or later.done())
            first.close()
            self.assertGreater(later.result(HANG).token, lease.token)


class LeaseAsABlock(Case):
    def misuses(self) -> list:
        def enter(lease: tenure.Lease) -> None:
            with lease:
                self.fail("the block was entered")

        async def enter_async(lease: tenure.Lease) -> None:
            async with lease:
                self.fail("the block was entered")

        async def wait(lease: tenure.Lease) -> None:
            await lease

        return [enter, lambda lease: enter_async(lease).send(None), lambda lease: wait(lease).send(None)]

    def test_the_callers_own_acquire_is_released(self) -> None:
        lock = self.locks.lock(self.key)
        for misuse in self.misuses():
            for acquire in (lock.acquire, lock.try_acquire, self.locks.election(self.key).campaign().acquire):
                lease = acquire()
                self.assertRaisesRegex(TypeError, "with", misuse, lease)
                self.assertFalse(lease.is_held)
                until(lambda: not self.is_locked())

    def test_a_tasks_own_acquire_is_released_but_not_that_of_another_task(self) -> None:
        async def main() -> None:
            lock = self.locks.lock(self.key)
            lease = await lock.acquire_async()
            for wrap in (asyncio.gather, asyncio.shield):
                with self.assertRaises(TypeError):
                    await wrap(lease)
                self.assertTrue(lease.is_held)
            with self.assertRaises(TypeError):
                async with lease:
                    pass
            self.assertFalse(lease.is_held)

        asyncio.run(main())

    def test_the_lease_of_a_block_or_of_another_caller_is_kept(self) -> None:
        lock = self.locks.lock(self.key)
        for misuse in self.misuses():
            with lock as lease:
                self.assertRaises(TypeError, misuse, lease)
                self.assertTrue(lease.is_held)
            lease = self.worker().call(lock.acquire)
            self.assertRaises(TypeError, misuse, lease)
            self.assertTrue(lease.release())


class SilentMistakes(Case):
    def test_a_deadlock_without_a_block_does_not_advise_reentrancy(self) -> None:
        lock = self.locks.lock(self.key)
        lock.acquire()
        with self.assertRaisesRegex(tenure.Deadlock, "a new lock object for each acquire") as raised:
            lock.acquire(20)
        self.assertNotIn("reentrant", str(raised.exception))

    def test_a_literal_key_that_names_a_parameter_is_rejected(self) -> None:
        def invoice(customer: str) -> str:
            return tenure.current_lease().key

        for decorator in (
            self.locks.once("invoice/{customer}", every=HOUR),
            self.locks.lock("k", "{{tag}/{customer.id}"),
            self.locks.semaphore("{customer!r:>9}", 2).attempt(),
            self.locks.election("{customer[0]}").campaign(),
        ):
            self.assertRaisesRegex(TypeError, "{customer}.*f-string", decorator, invoice)
        key = self.key + "{tag}/{customers}/{customer"
        self.assertEqual(self.locks.lock(key)(invoice)("ada"), key)

    def test_no_permits_are_counted_with_another_total(self) -> None:
        with self.locks.semaphore(self.key, 3):
            self.assertRaisesRegex(tenure.Invalid, "total of 3", self.other.semaphore(self.key, 5).available)

    def test_the_submodules_need_no_import(self) -> None:
        self.assert_program_passes("assert tenure.testing.Store and tenure.fence.Stale")

    def test_a_callback_must_not_be_a_coroutine_function(self) -> None:
        async def callback(*_: object) -> None:
            pass

        for name in ("on_lost", "on_wait"):
            with self.subTest(name), self.assertRaisesRegex(TypeError, name):
                self.locks.lock(self.key, **{name: callback})
        with self.locks.lock(self.key) as lease, self.assertRaisesRegex(TypeError, "call"):
            lease.on_lost(callback)

    def test_a_decorated_context_manager_does_not_run_without_its_lock(self) -> None:
        def section() -> object:
            yield self.is_locked()

        lock = self.locks.lock(self.key)
        with self.assertRaisesRegex(TypeError, "generator"):
            lock(contextlib.contextmanager(section))()
        with contextlib.contextmanager(lock(section))() as is_locked:
            self.assertTrue(is_locked)

    def test_a_discarded_exit_stack_keeps_the_lock_while_its_object_lives(self) -> None:
        lock = self.locks.lock(self.key)
        with contextlib.ExitStack() as stack:
            lease = stack.enter_context(lock)
            stack.pop_all()
        self.assertTrue(lease.is_held and self.is_locked())
        lock.__exit__(None, None, None)
        self.assertFalse(self.is_locked())

    def test_a_discarded_asynchronous_exit_stack_keeps_the_lock_too(self) -> None:
        async def work() -> None:
            lock = self.locks.lock(self.key)
            async with contextlib.AsyncExitStack() as stack:
                lease = await stack.enter_async_context(lock)
                stack.pop_all()
            self.assertTrue(lease.is_held and self.is_locked())
            await lock.__aexit__(None, None, None)
            self.assertFalse(self.is_locked())

        asyncio.run(work())

    def test_a_block_that_is_dropped_keeps_its_lock_until_the_client_is_closed(self) -> None:
        for enter in (lambda lock: contextlib.ExitStack().enter_context(lock), tenure.Lock.__enter__):
            with tenure.Client() as client:
                enter(client.lock(self.key))
                gc.collect()
                self.assertIsNone(self.other.lock(self.key).try_acquire(0.1))
            self.assertFalse(self.is_locked())
