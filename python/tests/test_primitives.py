"""The primitives and the inspection of a key. These tests run on every store."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import dataclasses
import datetime
import functools
import inspect
import io
import pickle
import queue
from typing import TYPE_CHECKING, NoReturn

from support import HANG, HOUR, Case, on_a_thread, until

import tenure

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator


class Decorators(Case):
    def test_every_kind_of_function_runs_under_the_lock(self) -> None:
        lock = self.locks.lock(self.key)

        @lock
        def function(number: int) -> tuple[int, str, bool]:
            return number, tenure.current_lease().key, self.is_locked()

        @lock
        async def coroutine() -> bool:
            await asyncio.sleep(0)
            return tenure.current_lease().is_held and self.is_locked()

        @lock
        def generator() -> Iterator[bool]:
            yield self.is_locked()

        @lock
        async def async_generator() -> AsyncIterator[bool]:
            yield self.is_locked()

        async def main() -> list[bool]:
            return [await coroutine()] + [item async for item in async_generator()]

        self.assertEqual((function(7), function.__name__), ((7, self.key, True), "function"))
        self.assertEqual(list(generator()) + asyncio.run(main()), [True] * 3)
        self.assertRaisesRegex(TypeError, "returned a coroutine", lock(lambda: coroutine()))
        self.assertRaises(LookupError, tenure.current_lease)
        self.assertFalse(self.is_locked())

    def test_a_key_can_depend_on_the_arguments(self) -> None:
        @self.locks.synchronized(self.key + "/{day.year}/{shop}")
        def report(day: datetime.date, shop: str = "{main}") -> str:
            return tenure.current_lease().key

        self.assertEqual(report(datetime.date(2026, 1, 1)), self.key + "/2026/{main}")
        self.assertEqual(self.locks.synchronized(lambda end: self.key + end)(lambda _: self.is_locked())(""), True)
        self.assertRaisesRegex(tenure.Invalid, "order", self.locks.synchronized("{order}"), lambda: None)

    def test_a_set_in_a_key_is_rejected(self) -> None:
        def key_of(field: str, tags: object) -> str:
            return self.locks.synchronized(self.key + field)(lambda tags: tenure.current_lease().key)(tags)

        class Tags(set[str]):
            pass

        class SortedTags(set[str]):
            def __repr__(self) -> str:
                return f"{{{sorted(self)}}}"

        for field, tags in (
            ("{tags}", {"a", "b"}),
            ("{tags}", set()),
            ("{tags!r}", frozenset("ab")),
            ("{tags[0]}", [{"a"}]),
            ("{tags}", (1, {"x": [{"a", "b"}]})),
            ("{tags}", Tags("ab")),
            ("{tags}", collections.defaultdict(set, x={"a"})),
            ("{tags}", collections.namedtuple("Query", "tags")({"a"})),
            ("{tags}", dataclasses.make_dataclass("Query", ["tags"])({"a"})),
            ("{tags}", dataclasses.make_dataclass("Query", ["tags"], slots=True)({"a"})),
        ):
            with self.subTest(tags):
                self.assertRaisesRegex(TypeError, "sorted", key_of, field, tags)
        cycle: list[object] = [{}]
        cycle.append(cycle)
        hidden = dataclasses.make_dataclass("Query", ["name", ("tags", set, dataclasses.field(repr=False))])("{", {"a"})
        for tags in (cycle, {"a": 1}, "{'a', 'b'}", SortedTags("ab"), hidden):
            self.assertEqual(key_of("{tags}", tags), f"{self.key}{tags}")

    def test_the_search_for_sets_runs_no_code_of_the_application(self) -> None:
        def load(*_: object) -> NoReturn:
            raise AssertionError("a lazy load was started")

        @dataclasses.dataclass
        class Order:
            items: list[str]

            def __repr__(self) -> str:
                return "{lazy}"

        class Rows(list[str]):
            __iter__ = load
            __repr__ = Order.__repr__

        class Columns(dict[str, str]):
            values = load
            __repr__ = Order.__repr__

        class Proxy:
            __class__ = property(load)
            __repr__ = Order.__repr__

        order = Order([])
        Order.items = property(load)
        nested: list[object] = []
        for _ in range(400):
            nested = [nested]
        key_of = self.locks.synchronized(self.key + "{value!s:.9}")(lambda value: tenure.current_lease().key)
        for value in (order, Rows(), Columns(), [Proxy()], {"order": order}, nested):
            self.assertEqual(key_of(value), self.key + str(value)[:9])

    def test_a_template_that_does_not_fit_the_signature_recommends_a_function(self) -> None:
        def pay(order: int, *, session: str) -> str:
            return f"{order} {session} {tenure.current_lease().key}"

        with_session = functools.wraps(pay)(lambda order: pay(order, session="s"))
        self.assertRaisesRegex(TypeError, "session.*pass a function", self.locks.synchronized("{order}")(with_session), 7)
        self.assertRaisesRegex(tenure.Invalid, "pass a function", self.locks.synchronized("{pk}"), lambda *args, **kwargs: None)
        self.assertEqual(self.locks.synchronized(lambda order: self.key)(with_session)(7), f"7 s {self.key}")

    def test_a_key_must_not_contain_an_address(self) -> None:
        class Named:
            def __str__(self) -> str:
                return "named"

        def key_of(field: str, order: object) -> str:
            return self.locks.synchronized(self.key + field)(lambda order: tenure.current_lease().key)(order)

        for field, order in (
            ("{order}", object()),
            ("{order}", [object()]),
            ("{order!r}", Named()),
            ("{order.__str__}", Named()),
        ):
            self.assertRaisesRegex(TypeError, "address", key_of, field, order)
        for field, order in (("{order}", Named()), ("{order:03}", 7), ("{order!r}", "<a at 0x1>"), ("{order[0]}", [1.5])):
            self.assertEqual(key_of(field, order), self.key + field.format(order=order))

    def test_a_result_that_runs_after_the_release_is_rejected(self) -> None:
        def rows() -> Iterator[None]:
            yield

        async def async_rows() -> AsyncIterator[None]:
            yield

        async def awaited(make) -> object:
            return make()

        lock = self.locks.lock(self.key)
        for make in (rows, async_rows, contextlib.contextmanager(rows), contextlib.asynccontextmanager(async_rows)):
            self.assertRaisesRegex(TypeError, "generator", lock(lambda make=make: make()))
            self.assertRaisesRegex(TypeError, "generator", asyncio.run, lock(awaited)(make))
        self.assertFalse(self.is_locked())
        job = self.locks.once(self.key, every=3600)
        self.assertRaisesRegex(TypeError, "return a list", job(lambda: (row for row in ())))
        self.assertEqual(job.last_run().state, "failed")
        self.assertEqual(lock(lambda: io.StringIO("a file"))().read(), "a file")

    def test_a_wrapper_names_only_globals_that_cloudpickle_can_import(self) -> None:
        async def coroutine() -> None:
            pass

        async def async_generator() -> AsyncIterator[None]:
            yield

        for function in (lambda: None, lambda: (yield), coroutine, async_generator):
            wrapper = self.locks.lock(self.key)(function)
            for value in inspect.getclosurevars(wrapper).globals.values():
                if not inspect.ismodule(value):
                    pickle.dumps(value)

    def test_an_attempt_skips_a_busy_lock(self) -> None:
        attempt = self.locks.lock(self.key).attempt()
        with self.other.lock(self.key), attempt as lease:
            self.assertIsNone(lease)
            self.assertIsNone(attempt(lambda: "ran")())
        self.assertEqual(attempt(lambda: "ran")(), "ran")


class Locks(Case):
    def test_a_semaphore_counts_its_permits(self) -> None:
        semaphore = self.locks.semaphore(self.key, 3)
        with semaphore.permits(2) as lease:
            self.assertEqual((lease.mode, semaphore.available(), semaphore.holders()[0].permits), ("permits", 1, 2))
            self.assertIsNone(self.other.semaphore(self.key, 3).permits(2).try_acquire())
        with self.locks.semaphore(self.key, 3, slot=True) as lease:
            self.assertEqual((lease.slot, lease.tokens[lease.slot_key or ""]), (0, lease.token))

    def test_a_downgrade_admits_readers_or_loses_the_lock(self) -> None:
        write = self.locks.rw_lock(self.key).write
        lease = write.acquire()
        token = lease.token
        if lease.engine in ("etcd", "zookeeper"):
            self.assertRaises(tenure.Unsupported, lease.downgrade)
            self.assertFalse(write.release())
            return
        lease.downgrade()
        self.assertTrue(lease.is_held and lease.mode == "shared" and lease.token > token)
        with self.other.lock(self.key, shared=True, wait=0):
            self.assertIsNone(self.other.lock(self.key).try_acquire())
        self.assertTrue(write.release())

    def test_an_extension_lengthens_a_lease_without_renewal(self) -> None:
        with self.locks.lock(self.key, ttl=10, renew=False) as lease:
            lease.extend(datetime.timedelta(seconds=30))
            self.assertGreater(lease.valid_for, 10)
        self.assertRaises(tenure.Lost, lease.extend, 30)

    def test_a_holder_can_be_inspected_waited_for_and_removed(self) -> None:
        lock = self.other.lock(self.key, ttl=30, value=b"\xff")
        lease = lock.acquire()
        [holder] = self.locks.inspect(self.key).holders
        self.assertEqual((holder.owner, holder.mode, holder.value), (lease.owner, "exclusive", b"\xff"))
        self.assertEqual(self.locks.held_keys(self.key), [self.key])
        self.assertEqual(self.locks.force_release(self.key, owner="0" * 32), [])
        reports: queue.Queue[tenure.Waiting] = queue.Queue()
        waiting = self.locks.lock(self.key, on_wait=reports.put)
        waiter = on_a_thread(waiting.acquire)
        until(lambda: reports.get(timeout=HANG).pid == holder.pid)
        self.assertEqual([removed.owner for removed in self.locks.force_release(self.key)], [lease.owner])
        self.assertGreater(waiter.result(HANG).token, lease.token)
        self.assertEqual((lock.release(), waiter.result().release()), (False, True))


class Elections(Case):
    def test_candidates_lead_in_turn_and_an_observer_follows(self) -> None:
        election = self.locks.election(self.key)
        with contextlib.closing(self.other.election(self.key).observe()) as leaders:

            def observe(value: str | None) -> None:
                until(lambda: getattr(next(leaders), "value", None) == value)

            observe(None)
            with election.campaign("first") as leadership:
                observe("first")
                self.assertIsNone(self.other.election(self.key).campaign().try_acquire())
                campaign = self.other.election(self.key).campaign("second")
                rival = on_a_thread(campaign.acquire)
                leadership.proclaim("moved")
                self.assertEqual(getattr(election.leader(), "value", None), "moved")
            self.assertGreater(rival.result(HANG).token, leadership.token)
            observe("second")
            rival.result().release()
        self.assertIsNone(election.leader())

    def test_a_task_can_lead_and_observe(self) -> None:
        async def main() -> None:
            election = self.locks.election(self.key)
            leaders = election.observe_async()
            async with election.campaign("a") as leadership:
                await leadership.proclaim_async("b")
                self.assertEqual(await leaders.__anext__(), await election.leader_async())
                self.assertEqual(getattr(await election.leader_async(), "owner", None), leadership.owner)
            await leaders.aclose()

        asyncio.run(main())


class Jobs(Case):
    def test_of_several_callers_one_runs_the_job(self) -> None:
        calls = [client.once(self.key, every=HOUR)(lambda: "ran") for client in (self.locks, self.other) * 2]
        futures = [on_a_thread(call) for call in calls]
        results = [future.result(HANG) for future in futures]
        self.assertEqual(sorted(results, key=bool), [None, None, None, "ran"])
        self.assertEqual(getattr(self.locks.once(self.key, every=HOUR).last_run(), "state", None), "done")

    def test_a_daily_job_runs_once_in_a_task(self) -> None:
        # The day begins long after the test has ended.
        later = (datetime.datetime.now(datetime.UTC) + datetime.timedelta(hours=6)).replace(second=0, microsecond=0)

        @self.locks.once(self.key, daily_at=later.timetz())
        async def job() -> int:
            return tenure.current_lease().token

        self.assertTrue(asyncio.run(job()))
        self.assertIsNone(asyncio.run(job()))

    def test_a_job_with_a_cron_schedule_runs_once(self) -> None:
        job = self.locks.once(self.key, schedule="0 2 29 2 *", tz="Europe/Berlin")(lambda: "ran")
        self.assertEqual([job(), job()], ["ran", None])
        self.assertRaisesRegex(tenure.Invalid, "five fields", self.locks.once(self.key, schedule="0 2 *")(lambda: "ran"))

    def test_a_job_that_catches_up_knows_its_scheduled_time(self) -> None:
        india = datetime.timezone(datetime.timedelta(hours=5, minutes=30))
        time = datetime.datetime.now(india).replace(second=0, microsecond=0) - datetime.timedelta(hours=2)

        def call(catch_up: float) -> object:
            job = self.locks.once(self.key, daily_at=f"{time:%H:%M}", tz="Asia/Kolkata", catch_up=catch_up)
            return job(lambda: tenure.current_lease().scheduled_at)()

        self.assertIsNone(call(HOUR))
        self.assertEqual(str(call(4 * HOUR)), str(time))
        self.assertIsNone(call(4 * HOUR))
        self.assertRaisesRegex(TypeError, "catch_up", call, True)
        self.assertRaisesRegex(tenure.Invalid, "catch_up", self.locks.once, self.key, every=HOUR, catch_up=HOUR)

    def test_an_exception_is_a_failed_run_which_can_be_retried(self) -> None:
        job = self.locks.once(self.key, tick=10)
        self.assertRaises(ZeroDivisionError, job(lambda: 1 / 0))
        last = job.last_run()
        self.assertEqual(last and (last.state, last.tick), ("failed", "10"))
        self.assertRaisesRegex(tenure.RunFailed, "ZeroDivisionError.*retry_failed", job.attempt().__enter__)
        self.assertEqual(self.locks.once(self.key, tick=10, retry_failed=True)(lambda: "ran")(), "ran")
        self.assertIsNone(self.locks.once(self.key, tick=9)(lambda: "ran")())
        self.assertEqual(self.locks.once(self.key, tick=9, rewind=True)(lambda: "ran")(), "ran")

    def test_a_job_runs_again_after_its_record_has_expired(self) -> None:
        job = self.locks.once(self.key, tick="only", keep_for=1)(lambda: "ran")
        self.assertEqual(job(), "ran")
        until(job)
        self.assertIsInstance(self.locks.prune(datetime.timedelta(days=30)), tenure.Pruned)

    def test_a_caller_that_is_cancelled_after_the_grant_does_not_use_up_the_period(self) -> None:
        job = self.locks.once(self.key, every=HOUR)

        @job
        async def cancelled() -> None:
            self.fail("it ran")

        async def main() -> None:
            task = asyncio.create_task(cancelled())
            for _ in range(2):
                await asyncio.sleep(0)
            # The loop is blocked meanwhile, so the task cannot resume.
            until(lambda: all(request.stage for request in self.locks._connect()[0].requests()))
            task.cancel()
            await asyncio.wait([task])

        asyncio.run(main())
        until(lambda: not self.is_locked())
        self.assertEqual(job(lambda: "ran")(), "ran")
