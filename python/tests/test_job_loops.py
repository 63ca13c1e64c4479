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
from tenure import _jobs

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
        patch = mock.patch.object(_jobs, "_RETRY_DELAY", seconds)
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
                    self.assertFalse(any(locks in loop.owners for loop in list(_jobs._loops)))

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

    def test_an_invalid_request_is_repeated_after_a_pause_that_a_stop_ends(self) -> None:
        with self.other.once(self.key, daily_at="02:00", tz="Asia/Tokyo").attempt():
            pass
        job = self.locks.once(self.key, daily_at="02:00", tz="Europe/Berlin")

        async def serve(is_async: bool, count: int) -> list[str]:
            with self.assertLogs("tenure", "WARNING") as logs:
                handle = await job.start_async(idle) if is_async else job.start(id)
                await until_async(lambda: len(logs.output) >= count)
                await asyncio.sleep(0.1)
                self.assertTrue(await handle.stop_async(HANG))
            return logs.output

        for is_async in (False, True):
            self.pause(0.01)
            self.assertIn("Invalid", asyncio.run(serve(is_async, 2))[1])
            self.pause(HOUR)
            self.assertEqual(len(asyncio.run(serve(is_async, 1))), 1)


class Stopping(LoopCase):
    def test_a_stop_lets_the_job_finish_and_can_be_repeated(self) -> None:
        runs, finish = [], threading.Event()
        handle = self.start(lambda lease: (runs.append(lease), finish.wait(HANG)))
        until(lambda: runs)
        self.assertFalse(handle.stop(0.05))
        waiting = on_a_thread(handle.stop)
        finish.set()
        self.assertEqual((waiting.result(HANG), handle.stop(0), len(runs), self.status()["state"]), (True, True, 1, "done"))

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
                (thread,) = set(threading.enumerate()) - threads
                await locks.once(f"{self.key}/2", every=OFTEN).start_async(job)
                gc.collect()
                await until_async(lambda: min(runs.count("task"), runs.count("thread")) >= 2)
            loop = asyncio.get_running_loop()
            await until_async(lambda: not thread.is_alive() and len(asyncio.all_tasks(loop)) == 1)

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
            handles = [await self.start_async(job), await self.start_async(job)]
            await until_async(lambda: events)
            return [*handles, await self.start_async(job)]

        handles = on_a_thread(lambda: asyncio.run(serve())).result(HANG)
        self.assertEqual((events, [handle.stop(0) for handle in handles]), (["began", "cleaned up"], [True] * 3))


class Exiting(LoopCase):
    before = ""

    def output(self, text: str) -> list[str]:
        imports = "import threading, time, warnings; warnings.filterwarnings('ignore', '.*fork')"
        return self.assert_program_passes(text, before=f"{self.before}\n{imports}").split()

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
