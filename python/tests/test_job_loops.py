"""The loops of ``Once.start`` and ``Once.start_async``."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import gc
import logging
import os
import queue
import signal
import threading
from unittest import mock

from support import EXPECT_LOSS, HANG, HOUR, helper_pid, on_a_thread, redis_server, reserved_port, until
from test_jobs import JobCase

import tenure
from tenure import _loop

OFTEN = 0.02
FAILURES = (ValueError("hunter2"), SystemExit(0), KeyboardInterrupt(), BaseException(), asyncio.CancelledError(), GeneratorExit())


async def idle(_lease: object = None) -> None:
    pass


def generator(_lease: object = None):
    yield


async def async_generator(_lease: object = None):
    yield


class Awaitable:
    def __await__(self):
        yield


async def until_async(condition) -> None:
    await asyncio.to_thread(until, condition)


class LoopCase(JobCase):
    def setUp(self) -> None:
        super().setUp()
        self.pause(0.01)

    def pause(self, seconds: float) -> None:
        patch = mock.patch.object(_loop, "_RETRY_DELAY", seconds)
        patch.start()
        self.addCleanup(patch.stop)

    def start(self, function, client: tenure.Client | None = None, **options) -> tenure.JobHandle:
        handle = (client or self.locks).once(self.key, **{"every": OFTEN, **options}).start(function)
        self.addCleanup(handle.stop, HANG)
        return handle

    async def start_async(self, function, **options) -> tenure.JobHandle:
        return await self.locks.once(self.key, **{"every": OFTEN, **options}).start_async(function)

    def causes(self, steps, is_async: bool) -> list[object]:
        """Runs one step in each run of one loop, and returns the recorded causes."""
        causes = []
        request = tenure.NextRun._request
        remaining = list(steps)
        has_ended = threading.Event()

        def before_each_wait(block, *arguments):
            if len(causes) < len(steps) - len(remaining):
                until(lambda: self.status()["state"] != "running")
                causes.append(self.status()["cause"])
            if not remaining:
                has_ended.set()
                raise tenure.Unavailable("no step is left")
            return request(block, *arguments)

        async def serve() -> None:
            handle = await self.start_async(lambda lease: remaining.pop(0)(lease))
            await until_async(has_ended.is_set)
            self.assertTrue(await handle.stop_async(HANG))

        with mock.patch.object(tenure.NextRun, "_request", before_each_wait):
            if is_async:
                asyncio.run(serve())
            else:
                handle = self.start(lambda lease: remaining.pop(0)(lease))
                until(has_ended.is_set)
                self.assertTrue(handle.stop(HANG))
        return causes


class Starting(LoopCase):
    def test_a_wrong_schedule_or_function_is_rejected_without_the_store(self) -> None:
        with reserved_port() as port, tenure.Client(f"redis://127.0.0.1:{port}") as locks:
            wrong = locks.once(self.key, daily_at="02:00", tz="Europe/Berln")
            self.assertRaises(tenure.Invalid, wrong.start, print)
            self.assertRaises(tenure.Invalid, asyncio.run, wrong.start_async(idle))
            job = locks.once(self.key, daily_at="02:00")
            self.assertRaisesRegex(TypeError, "start_async", job.start, idle)
            for function in (None, generator, async_generator, lambda: None):
                self.assertRaises(TypeError, job.start, function)
                self.assertRaises(TypeError, asyncio.run, job.start_async(function))
            self.assertTrue(job.start(print).stop(HANG))

    def test_a_wrong_url_or_login_is_raised(self) -> None:
        with redis_server() as (_, path):
            for url, kind in (
                ("reddis://127.0.0.1", "invalid"),
                (f"redis+unix://{path}?nosuch=1", "invalid"),
                (f"redis+unix://nobody:hunter2@{path}?timeout=60s", "denied"),
            ):
                with tenure.Client(url) as locks:
                    job = locks.once(self.key, every=HOUR)
                    for start in (lambda job=job: job.start(print), lambda job=job: asyncio.run(job.start_async(idle))):
                        with self.assertRaises(tenure.Error) as raised:
                            start()
                        self.assertEqual(raised.exception.kind, kind)
                        self.assertNotIn("hunter2", str(raised.exception))
                    self.assertFalse(any(locks in loop.owners for loop in list(_loop.loops)))

    def test_a_second_loop_for_a_key_is_rejected_until_the_first_stops(self) -> None:
        first = self.start(id)
        self.assertRaisesRegex(tenure.Invalid, "already started", self.start, id, every=HOUR)
        self.assertRaisesRegex(tenure.Invalid, "already started", asyncio.run, self.start_async(idle))
        self.assertRaisesRegex(tenure.Invalid, "already started", self.locks.election(self.key).start, "", id)
        self.start(id, self.other)
        first.stop()
        self.start(id)

    def test_a_setting_without_an_effect_is_rejected(self) -> None:
        for options in ({"slack": 1}, {"wait": 1}, {"rewind": True}, {"change_tz": True}, {"retries": 1, "retry_failed": True}):
            self.assertRaisesRegex(tenure.Invalid, next(iter(options)), self.start, id, every=HOUR, **options)

    def test_a_function_that_the_job_decorates_is_rejected(self) -> None:
        job = self.locks.once(self.key, every=HOUR)
        self.assertRaisesRegex(TypeError, "remove the decorator", job.start, job(lambda lease: None))
        self.assertRaisesRegex(TypeError, "remove the decorator", asyncio.run, job.start_async(job(idle)))

    def test_annotations_may_name_what_is_not_defined(self) -> None:
        self.assert_program_passes("""
            def report(lease: Lease) -> Nothing: ...
            locks.once(key, every=3600).start(report).stop()

            class Account:
                @locks.synchronized(key + "/{amount}")
                @locks.lock("{shop}/" + key)
                def transfer(self, to: Account, amount: int): ...

            Account().transfer(None, 1)
        """)

    def test_the_job_gets_its_lease_and_not_the_context_of_its_starter(self) -> None:
        variable = contextvars.ContextVar("request", default=None)
        seen = queue.Queue()

        def job(lease: tenure.Lease) -> None:
            nested = self.locks.lock(f"{self.key}/outer", reentrant=True).try_acquire()
            seen.put((lease.token > 0, lease.scheduled_at.second, variable.get(), nested))

        async def async_job(lease: tenure.Lease) -> None:
            job(lease)

        async def serve() -> None:
            variable.set("of the starter")
            async with self.locks.lock(f"{self.key}/outer"):
                handles = [self.locks.once(self.key, schedule="* * * * *").start(job)]
                handles.append(await self.locks.once(f"{self.key}/async", schedule="* * * * *").start_async(async_job))
                await until_async(lambda: seen.qsize() >= 2)
                for handle in handles:
                    self.assertTrue(await handle.stop_async(HANG))

        asyncio.run(serve())
        self.assertEqual([seen.get(), seen.get()], [(True, 0, None, None)] * 2)


class Failures(LoopCase):
    def test_they_reach_standard_error_without_any_configuration(self) -> None:
        ended = self.run_program("""
            import threading
            began = threading.Event()
            locks.once(key, every=3600).start(lambda lease: began.set() or 1 / 0)
            began.wait()
        """)
        self.assertEqual(ended.returncode, 0)
        self.assertRegex(ended.stderr, f"(?s){self.key}.*has failed.*Traceback.*ZeroDivisionError")

    def test_any_exception_fails_one_run_of_a_thread(self) -> None:
        with self.assertLogs("tenure", "ERROR") as logs:
            causes = self.causes([*(mock.Mock(side_effect=error) for error in FAILURES), id], is_async=False)
        self.assertEqual(causes, [*(type(error).__name__ for error in FAILURES), None])
        self.assertEqual([record.exc_info[1] for record in logs.records], list(FAILURES))

    def test_any_exception_fails_one_run_of_a_task(self) -> None:
        def raising(error: BaseException):
            async def step(_lease: tenure.Lease) -> None:
                await asyncio.sleep(0)
                raise error

            return step

        async def cancel_itself(_lease: tenure.Lease) -> None:
            asyncio.current_task().cancel()
            await asyncio.sleep(HANG)

        with self.assertLogs("tenure", "ERROR") as logs:
            causes = self.causes([*map(raising, FAILURES), cancel_itself, idle], is_async=True)
        self.assertEqual(causes, [*(type(error).__name__ for error in FAILURES), "CancelledError", None])
        self.assertEqual(len(logs.records), len(FAILURES) + 1)

    def test_work_that_nobody_runs_is_no_success(self) -> None:
        lazy = [idle, generator, async_generator, lambda _: Awaitable()]

        def returning(function):
            async def step(lease: tenure.Lease) -> object:
                return function(lease)

            return step

        self.assertEqual(self.causes(lazy, is_async=False), ["TypeError"] * 4)
        self.assertEqual(self.causes([*map(returning, lazy), generator], is_async=True), ["TypeError"] * 5)

    def test_a_cause_replaces_the_type_for_one_failed_run(self) -> None:
        def explain(lease: tenure.Lease) -> None:
            lease.set_cause("é" * 1_000_000)
            raise ValueError

        steps = [explain, mock.Mock(side_effect=KeyError), lambda lease: lease.set_cause("unused")]
        first, *others = self.causes(steps, is_async=False)
        self.assertEqual((first, others), ("é" * 200, ["KeyError", None]))

    def test_max_hold_ends_a_hung_job_and_the_loop_continues(self) -> None:
        runs = []

        def hang(lease: tenure.Lease) -> None:
            runs.append(lease)
            until(lease.check)

        async def hang_async(lease: tenure.Lease) -> None:
            runs.append(lease)
            await asyncio.sleep(HOUR)

        async def serve() -> None:
            handle = await self.start_async(hang_async, max_hold=0.2)
            await until_async(lambda: len(runs) >= 2)
            self.assertTrue(await handle.stop_async(HANG))

        asyncio.run(serve())
        runs.clear()
        self.start(hang, max_hold=0.2)
        until(lambda: len(runs) >= 2)

    def test_hung_threads_are_abandoned_up_to_a_limit(self) -> None:
        runs, finish = [], threading.Event()
        self.addCleanup(finish.set)

        def hang_in_a_socket(lease: tenure.Lease) -> None:
            runs.append(lease)
            finish.wait()

        with mock.patch.object(_loop, "_MAX_ABANDONED_RUNS", 3), self.assertLogs("tenure", "ERROR") as logs:
            handle = self.start(hang_in_a_socket, max_hold=0.1, ttl=1)
            until(lambda: "stuck" in str(handle.last_error))
            self.assertEqual((len(runs), handle.is_active), (3, False))
            self.assertEqual(sum("in hang_in_a_socket" in line for line in logs.output), 3)
            finish.set()
            until(lambda: len(runs) > 3)

    def test_a_task_that_survives_its_cancellation_is_abandoned(self) -> None:
        runs = []

        async def hang_in_cleanup(lease: tenure.Lease) -> None:
            runs.append(lease)
            if len(runs) == 1:
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.sleep(HOUR)
                await asyncio.sleep(HOUR)

        async def serve() -> None:
            handle = await self.start_async(hang_in_cleanup, max_hold=0.2, ttl=1)
            await until_async(lambda: len(runs) > 1)
            self.assertTrue(await handle.stop_async(HANG))

        with self.assertLogs("tenure", "ERROR") as logs:
            asyncio.run(serve())
        self.assertIn("hang_in_cleanup", logs.output[0])

    def test_a_run_inherits_no_thread_local_state(self) -> None:
        local, seen = threading.local(), []
        self.start(lambda _: (seen.append(vars(local).copy()), setattr(local, "connection", "broken")))
        until(lambda: len(seen) > 1)
        self.assertEqual(seen[:2], [{}, {}])

    def test_retries_are_shared_by_all_replicas(self) -> None:
        runs = []
        handles = [
            self.start(lambda _: runs.append(0) or 1 / 0, client, every=HOUR, retries=1) for client in (self.locks, self.other)
        ]
        job = self.other.once(self.key, every=HOUR, retries=1)
        until(lambda: (status := job.status()) and status.consecutive_failures == 2)
        with job.attempt() as lease:
            self.assertEqual((lease, len(runs), job.status().attempt), (None, 2, 2))
        until(lambda: any(isinstance(getattr(handle.last_error, "__cause__", None), ZeroDivisionError) for handle in handles))

    def test_a_stuck_event_loop_blocks_nobody_and_does_not_run_without_its_lock(self) -> None:
        options = {"every": HOUR, "max_hold": 0.5, "retry_failed": True}

        async def serve() -> None:
            async def wait() -> None:
                async with self.locks.once(self.key, **options).next_run():
                    self.fail("the block was entered")

            task = asyncio.create_task(wait())
            for _ in range(2):
                await asyncio.sleep(0)
            until(lambda: any(getattr(request, "grant", None) for request in self.locks._connect()[0].requests()))
            self.start(id, self.other, **options)
            until(lambda: getattr(self.other.inspect(self.key).last_run, "state", None) == "done")
            with self.assertRaises(tenure.Lost):
                await task

        self.locks.inspect(self.key)
        asyncio.run(serve())
        self.assertEqual(self.status()["state"], "done")

    def test_the_loop_outlasts_its_helper_and_an_outage(self) -> None:
        runs = queue.Queue()
        with tenure.Client() as locks, self.assertLogs("tenure", "WARNING") as logs:
            with self.other.once(self.key, every=OFTEN).next_run():
                handle = self.start(runs.put, locks)
                until(lambda: handle._loop.stop.hold)
                os.kill(helper_pid(locks), signal.SIGKILL)
                until(lambda: any("will be repeated" in line for line in logs.output))
            runs.get(timeout=HANG)
        runs = queue.Queue()
        with tenure.testing.Store() as store:
            with store.outage():
                self.start(runs.put, store.client())
                self.assertRaises(queue.Empty, runs.get, timeout=0.2)
            runs.get(timeout=HANG)

    def test_the_handle_shows_an_outage_during_the_wait(self) -> None:
        with tenure.testing.Store() as store:
            # The replica checks a run in progress every second.
            running = store.client().once(self.key, every=HOUR, ttl=HOUR).next_run()
            with running:
                handle = self.start(id, store.client(), every=HOUR, ttl=1)
                until(lambda: handle._loop.stop.hold)
                with store.outage():
                    until(lambda: isinstance(handle.last_error, tenure.Unavailable))
                until(lambda: handle.last_error is None)

    def test_a_result_is_recorded_when_the_store_returns(self) -> None:
        with tenure.testing.Store() as store, self.assertLogs("tenure", "WARNING"):
            job = store.client().once(self.key, every=HOUR, ttl=3)
            handle = job.start(lambda _: store.start_outage())
            until(lambda: isinstance(handle.last_error, tenure.Unavailable))
            store.end_outage()
            until(lambda: job.status().state == "done")

    def test_an_invalid_request_is_logged_once_and_repeated_after_a_pause_that_a_stop_ends(self) -> None:
        with self.other.once(self.key, daily_at="02:00", tz="Asia/Tokyo").attempt():
            pass
        job = self.locks.once(self.key, daily_at="02:00", tz="Europe/Berlin")

        async def serve(is_async: bool, count: int) -> int:
            """Returns the number of requests."""
            requests = mock.patch.object(tenure.NextRun, "_request", autospec=True, side_effect=tenure.NextRun._request)
            with self.assertLogs("tenure", "WARNING") as logs, requests as request:
                handle = await job.start_async(idle) if is_async else job.start(id)
                await until_async(lambda: request.call_count >= count and isinstance(handle.last_error, tenure.Invalid))
                await asyncio.sleep(0.1)
                self.assertTrue(await handle.stop_async(HANG))
            self.assertEqual(["Invalid" in line for line in logs.output], [True])
            return request.call_count

        for is_async in (False, True):
            self.pause(0.01)
            asyncio.run(serve(is_async, 3))
            self.pause(HOUR)
            self.assertEqual(asyncio.run(serve(is_async, 1)), 1)


class Stopping(LoopCase):
    def test_a_stop_lets_the_job_finish_and_can_be_repeated(self) -> None:
        runs, finish = [], threading.Event()
        handle = self.start(lambda lease: (runs.append(lease), finish.wait(HANG)))
        until(lambda: runs)
        self.assertFalse(handle.stop(0.05))
        waiting = on_a_thread(handle.stop)
        finish.set()
        self.assertEqual((waiting.result(HANG), handle.stop(0), len(runs), self.status()["state"]), (True, True, 1, "done"))

    def test_another_replica_resumes_a_run_that_is_handed_back(self) -> None:
        times = []

        def job(lease: tenure.Lease) -> None:
            self.assertRaises(tenure.Invalid, lease.hand_back)
            times.append(lease.scheduled_at)
            lease.wait_for_stop()
            lease.hand_back()

        async def async_job(lease: tenure.Lease) -> None:
            times.append(lease.scheduled_at)
            await lease.wait_for_stop_async()
            lease.hand_back()

        async def serve() -> None:
            handle = await self.start_async(async_job, **yearly, catch_up=1)
            await until_async(lambda: len(times) == 2)
            self.assertTrue(await handle.stop_async(HANG))

        yearly = {"every": None, "schedule": "0 0 1 1 *"}
        # With retries, the time is due even on a store that has started since.
        handle = self.start(job, **yearly, catch_up=366 * 24 * HOUR, retries=1)
        until(lambda: times)
        self.assertTrue(handle.is_active and handle.stop(HANG))
        status = self.other.once(self.key, **yearly).status()
        self.assertEqual((status.is_handed_back, status.is_overdue, status.consecutive_failures), (True, True, 0))
        asyncio.run(serve())
        self.start(lambda lease: times.append(lease.scheduled_at), **yearly, catch_up=1)
        until(lambda: self.status()["state"] == "done")
        self.assertEqual(times, [status.next_due] * 3)

    def test_a_deadline_cancels_a_task(self) -> None:
        async def serve() -> None:
            handle = await self.start_async(lambda _: asyncio.sleep(HOUR))
            await until_async(lambda: handle.is_active)
            self.assertFalse(await handle.stop_async(0, cancel_after=0.05))
            self.assertTrue(await handle.stop_async(HANG))

        with self.assertLogs("tenure", "ERROR"):
            asyncio.run(serve())
        until(lambda: not self.is_locked())
        self.assertEqual(self.status()["cause"], "the deadline of the stop has passed")

    def test_a_deadline_abandons_a_thread_and_records_its_hand_back(self) -> None:
        runs, finish = [], threading.Event()
        self.addCleanup(finish.set)

        def job(lease: tenure.Lease) -> None:
            runs.append(lease)
            lease.wait_for_stop()
            lease.hand_back()
            finish.wait()

        with self.assertLogs("tenure", "ERROR"):
            handle = self.start(job, every=HOUR)
            until(lambda: runs)
            self.assertTrue(handle.stop(HANG, cancel_after=0))
        with self.assertRaises(tenure.Lost) as raised:
            runs[0].check()
        self.assertEqual((raised.exception.cause, type(handle.last_error)), ("stopped", tenure.RunFailed))
        until(lambda: self.status()["handed_back"] and not self.is_locked())

    def test_a_stop_wakes_the_wait_itself(self) -> None:
        handle = self.start(id, every=HOUR)
        until(lambda: self.other.inspect(self.key).last_run and not self.is_locked() and self.is_awaited())
        with mock.patch("tenure._hold.Hold.watch", return_value=False):
            self.assertTrue(handle.stop(HANG))

    def test_no_way_of_stopping_cancels_a_task(self) -> None:
        async def serve() -> None:
            began, finish = asyncio.Event(), asyncio.Event()

            async def job(_lease: tenure.Lease) -> None:
                began.set()
                await finish.wait()

            handle = await self.start_async(job)
            await began.wait()
            self.assertFalse(handle.stop())
            self.assertFalse(await handle.stop_async(0.05))
            with self.assertRaises(TimeoutError):
                await asyncio.wait_for(handle.stop_async(), 0.05)
            finish.set()
            self.assertTrue(await asyncio.to_thread(handle.stop, HANG))

        on_a_thread(lambda: asyncio.run(serve())).result(HANG)
        self.assertEqual(self.status()["state"], "done")

    def test_jobs_stop_themselves_and_each_other(self) -> None:
        handles, results, barrier = [], queue.Queue(), threading.Barrier(3)

        def job(other: int) -> None:
            barrier.wait(HANG)
            handles[other].stop()
            results.put(handles[1 - other].stop())

        handles += [self.start(lambda _: job(1)), self.locks.once(f"{self.key}/2", every=OFTEN).start(lambda _: job(0))]
        barrier.wait(HANG)
        self.assertEqual([results.get(timeout=HANG) for _ in handles], [False, False])
        self.assertTrue(all(handle.stop(HANG) for handle in handles))

    def test_a_task_stops_itself(self) -> None:
        results = []

        async def serve() -> None:
            async def job(_lease: tenure.Lease) -> None:
                results.extend(await asyncio.gather(handle.stop_async(), asyncio.to_thread(handle.stop)))

            handle = await self.start_async(job)
            await until_async(lambda: results)
            results.append(await handle.stop_async())

        on_a_thread(lambda: asyncio.run(serve())).result(HANG)
        self.assertEqual((results, self.status()["state"]), ([False, False, True], "done"))

    def test_a_signal_handler_stops_the_loop_even_if_it_holds_the_lock_of_the_log(self) -> None:
        began, has_handle, results = threading.Event(), threading.Event(), []

        def job(_lease: tenure.Lease) -> None:
            began.set()
            has_handle.wait(HANG)
            until(lambda: handle._loop.stop.is_set())
            logger.warning("from the job")

        class Interrupted(logging.Handler):
            def emit(self, record: logging.LogRecord) -> None:
                if record.msg == "from the main thread":
                    signal.raise_signal(signal.SIGUSR1)

        logger = logging.Logger("program")
        logger.addHandler(Interrupted())
        previous = signal.signal(signal.SIGUSR1, lambda *_: results.append(handle.stop()))
        self.addCleanup(signal.signal, signal.SIGUSR1, previous)
        handle = self.start(job)
        has_handle.set()
        began.wait(HANG)
        logger.warning("from the main thread")
        signal.raise_signal(signal.SIGUSR1)
        self.assertEqual(results, [False, True])

    def test_a_dropped_handle_stops_nothing_and_closing_the_client_does(self) -> None:
        runs = []

        async def job(_lease: tenure.Lease) -> None:
            runs.append("task")

        async def serve() -> None:
            threads = set(threading.enumerate())
            async with tenure.Client() as locks:
                locks.once(self.key, every=OFTEN).start(lambda _: runs.append("thread"))
                await locks.once(f"{self.key}/2", every=OFTEN).start_async(job)
                gc.collect()
                await until_async(lambda: min(runs.count("task"), runs.count("thread")) >= 2)
            loop = asyncio.get_running_loop()
            await until_async(
                lambda: not any(thread.name.startswith("tenure-") for thread in set(threading.enumerate()) - threads)
            )
            await until_async(lambda: len(asyncio.all_tasks(loop)) == 1)

        asyncio.run(serve())

    def test_closing_a_test_store_ends_its_loops(self) -> None:
        with tenure.testing.Store() as store, store.capture():
            handle = self.start(id)
        until(handle._loop.has_ended)

    def test_the_end_of_the_event_loop_cancels_a_job_once(self) -> None:
        events = []

        async def job(_lease: tenure.Lease) -> None:
            events.append("began")
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(HOUR)
            await asyncio.sleep(0.05)
            events.append("cleaned up")

        async def serve() -> list[tenure.JobHandle]:
            replicas = [client.once(self.key, every=OFTEN) for client in (self.locks, self.other, third)]
            handles = [await replicas[0].start_async(job), await replicas[1].start_async(job)]
            await until_async(lambda: events)
            return [*handles, await replicas[2].start_async(job)]

        with tenure.Client() as third:
            handles = on_a_thread(lambda: asyncio.run(serve())).result(HANG)
        self.assertEqual((events, [handle.stop(0) for handle in handles]), (["began", "cleaned up"], [True] * 3))


class Exiting(LoopCase):
    before = ""

    def output(self, text: str) -> list[str]:
        imports = "import threading, time, warnings; warnings.filterwarnings('ignore', '.*fork')"
        expect_exit = "import logging; logging.getLogger('tenure').addFilter(lambda record: 'main thread' not in record.msg)"
        return self.assert_program_passes(text, before=f"{self.before}\n{imports}\n{expect_exit}").split()

    def test_a_program_that_only_starts_a_job_is_told_to_run_forever(self) -> None:
        self.assertIn("call run_forever()", self.run_program("locks.once(key, every=1).start(id)", before=self.before).stderr)

    def test_run_forever_stops_all_loops_at_a_signal_and_restores_the_handlers(self) -> None:
        program = """
            import signal
            def lead(leadership):
                while signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
                    time.sleep(0.01)
                os.kill(os.getpid(), signal.SIGTERM)
                print(leadership.wait_for_stop())
            locks.once(key, every=0.02).start(id)
            tenure.Client().election(key + "/leader").start("", lead)
            locks.run_forever()
            print(signal.getsignal(signal.SIGTERM) == signal.SIG_DFL)
        """
        self.assertEqual(self.output(program), ["True", "True"])

    def test_the_exit_stops_all_loops_first_and_waits_for_a_job_that_uses_a_pool(self) -> None:
        program = """
            began, runs = threading.Event(), []
            def new_pool():
                from concurrent.futures import ThreadPoolExecutor
                return ThreadPoolExecutor(1)
            def slow(lease):
                began.set()
                while "first" not in globals() or not first._loop.stop.is_set():
                    time.sleep(0.01)
                while "second" not in globals() or not second._loop.has_ended():
                    time.sleep(0.01)
                count = len(runs)
                time.sleep(0.3)
                with new_pool() as pool:
                    print(pool.submit(len, runs).result() - count)
            first = locks.once(key, every=0.02).start(slow)
            second = locks.once(key + "/2", every=0.02).start(runs.append)
            began.wait()
        """
        self.assertEqual((self.output(program), self.status()["state"]), (["0"], "done"))

    def test_the_exit_does_not_wait_for_a_job_that_has_lost_its_lock(self) -> None:
        self.output(f"""
            {EXPECT_LOSS}
            began = threading.Event()
            locks.once(key, every=1, max_hold=0.5).start(lambda lease: (began.set(), time.sleep(3600)))
            began.wait()
        """)
        self.assertEqual(self.status()["cause"], "max_hold was reached")

    def test_a_signal_handler_stops_the_loop(self) -> None:
        self.output("""
            import signal
            handle = locks.once(key, every=0.02).start(id)
            signal.signal(signal.SIGALRM, lambda *_: handle.stop())
            signal.setitimer(signal.ITIMER_REAL, 0.2)
            while not handle._loop.has_ended():
                time.sleep(0.3)
        """)

    def test_a_forked_child_neither_runs_nor_joins_the_loop(self) -> None:
        program = """
            began, finish, parent = threading.Event(), threading.Event(), os.getpid()
            running = locks.once(key, every=3600).start(lambda lease: (began.set(), finish.wait()))
            waiting = locks.once(key + "/2", every=0.2).start(lambda lease: os.getpid() == parent or print("inherited"))
            began.wait()
            time.sleep(0.1)
            child = os.fork()
            if not child:
                time.sleep(0.5)
                print(running.stop(), waiting.stop())
                sys.exit()
            print(os.waitpid(child, 0)[1], running.stop(0))
            finish.set()
        """
        self.assertEqual((self.output(program), self.status()["state"]), (["True", "True", "0", "False"], "done"))
