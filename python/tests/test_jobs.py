"""Services that wait for their jobs, and the causes of failed jobs."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import json
import os
import subprocess
import threading
import time
from unittest import mock

from support import HANG, HOUR, Case, on_a_thread, reserved_port, until

import tenure


class JobCase(Case):
    def status(self) -> dict[str, object]:
        line = [os.environ["TENURE_COMMAND"], "jobs", "--json", self.key]
        return json.loads(subprocess.run(line, capture_output=True, timeout=HANG, check=False).stdout)


class ByHand(JobCase):
    def test_a_job_runs_now_and_shows_its_status(self) -> None:
        job = self.locks.once(self.key, daily_at="02:00", catch_up=1)
        self.assertIsNone(job.status())
        scheduled_at = job.run_now(lambda lease: lease.scheduled_at)
        done = job.status()
        self.assertEqual((done.state, done.schedule, done.needs_attention), ("done", "daily at 02:00 UTC", False))
        self.assertEqual(done.next_due - scheduled_at, datetime.timedelta(days=1))

        async def fail(_lease: tenure.Lease) -> None:
            raise KeyError("hunter2")

        self.assertRaises(KeyError, asyncio.run, job.run_now_async(fail))
        failed = asyncio.run(job.status_async())
        self.assertEqual((failed.cause, failed.consecutive_failures, failed.needs_attention), ("KeyError", 1, True))
        self.assertLessEqual(abs(failed.succeeded_at - done.succeeded_at), datetime.timedelta(seconds=HANG))

    def test_retries_must_be_a_count(self) -> None:
        self.assertRaises(tenure.Invalid, self.locks.once, self.key, every=1, retries=-1)
        self.assertRaises(TypeError, self.locks.once, self.key, every=1, retries=True)

    def test_run_forever_needs_a_loop(self) -> None:
        self.assertIn("nothing to run", self.run_program("locks.run_forever()").stderr)


class Causes(JobCase):
    def test_the_type_of_an_exception_is_recorded_without_its_message(self) -> None:
        job = self.locks.once(self.key, every=HOUR, retry_failed=True)
        with self.assertRaises(ValueError), job.attempt():
            raise ValueError("hunter2")
        self.assertEqual(self.status()["cause"], "ValueError")

        @job
        async def fail() -> None:
            raise KeyError("hunter2")

        self.assertRaises(KeyError, asyncio.run, fail())
        self.assertEqual(self.status()["cause"], "KeyError")

    def test_max_hold_is_recorded(self) -> None:
        async def overrun() -> None:
            async with self.locks.once(self.key, tick=2, max_hold=0.2).attempt():
                await asyncio.sleep(HANG)

        with contextlib.suppress(tenure.Lost), self.locks.once(self.key, tick=1, max_hold=0.2).attempt():
            time.sleep(0.5)
        until(lambda: self.status()["cause"] == "max_hold was reached")
        self.assertRaises(tenure.Lost, asyncio.run, overrun())
        until(lambda: self.status()["consecutive_failures"] == 2)
        self.assertEqual(self.status()["cause"], "max_hold was reached")


class Outcomes(JobCase):
    def test_a_caller_of_a_tick_waits_for_its_run_and_fails_with_it(self) -> None:
        follow = self.other.once(self.key, tick=1)(lambda: "ran")
        with self.assertRaises(ValueError), self.locks.once(self.key, tick=1).attempt():
            self.assertRaises(tenure.Busy, self.other.once(self.key, tick=1, wait=0).attempt().__enter__)
            waiting = on_a_thread(follow)
            until(lambda: self.locks.inspect(self.key).waiting)
            raise ValueError
        self.assertRaises(tenure.RunFailed, waiting.result, HANG)

    def test_a_tick_that_only_sorts_earlier_is_invalid(self) -> None:
        self.assertEqual(self.locks.once(self.key, tick="9abcdef")(lambda: "ran")(), "ran")
        self.assertRaisesRegex(tenure.Invalid, "one key per name", self.locks.once(self.key, tick="10ffe21")(lambda: "ran"))

    def test_a_call_must_name_its_zone_on_a_machine_that_is_not_on_utc(self) -> None:
        with mock.patch.dict(os.environ, TZ="Europe/Berlin"), tenure.Client() as locks:
            self.assertRaisesRegex(tenure.Invalid, "time zone", locks.once(self.key, daily_at="02:00")(lambda: "ran"))
            self.assertEqual(locks.once(self.key, daily_at="02:00", tz="UTC", retry_failed=True)(lambda: "ran")(), "ran")


class Waiting(JobCase):
    def test_the_block_waits_for_a_whole_period(self) -> None:
        job = self.locks.once(self.key, every=1, slack=0.9, wait=0)
        began = time.monotonic()

        async def run() -> int:
            async with job.next_run() as lease:
                return lease.token

        with job.next_run() as lease:
            first = lease.token
        self.assertGreater(asyncio.run(run()), first)
        self.assertGreaterEqual(time.monotonic() - began, 0.99)

    def test_a_calendar_job_catches_up_and_has_its_time(self) -> None:
        with self.locks.once(self.key, schedule="* * * * *").next_run() as lease:
            self.assertEqual(lease.scheduled_at.second, 0)

    def test_the_stop_ends_a_wait_but_not_a_run(self) -> None:
        stop = threading.Event()
        block = self.locks.once(self.key, every=HOUR).next_run(stop=stop)
        with block:
            stop.set()
            time.sleep(0.5)
        self.assertEqual(self.status()["state"], "done")
        self.assertRaises(tenure.Stopped, block.__enter__)
        stop.clear()
        waiting = on_a_thread(block.__enter__)
        until(self.is_awaited)
        stop.set()
        self.assertRaises(tenure.Stopped, waiting.result, HANG)

    def test_a_grant_that_races_with_the_end_of_the_wait_leaves_the_job_due(self) -> None:
        job = self.locks.once(self.key, every=HOUR)

        async def end_after_the_grant(stop: asyncio.Event | None) -> None:
            async def wait() -> None:
                async with job.next_run(stop=stop):
                    self.fail("the block was entered")

            task = asyncio.create_task(wait())
            for _ in range(2):
                await asyncio.sleep(0)
            # The loop is blocked, so the task cannot take its grant.
            until(lambda: any(getattr(request, "grant", None) for request in self.locks._connect()[0].requests()))
            if stop is None:
                task.cancel()
            else:
                stop.set()
            with self.assertRaises(asyncio.CancelledError if stop is None else tenure.Stopped):
                await task

        async def both() -> None:
            for stop in (None, asyncio.Event()):
                await end_after_the_grant(stop)
                until(lambda: not self.locks._connect()[0].requests() and not self.is_locked())
                self.assertIsNone(job.last_run())

        self.locks.inspect(self.key)
        asyncio.run(both())

    def test_the_wait_outlasts_an_outage(self) -> None:
        with tenure.testing.Store() as store:
            job = store.client().once(self.key, every=HOUR)

            def run() -> None:
                with job.next_run():
                    pass

            with store.outage():
                waiting = on_a_thread(run)
                time.sleep(0.3)
                self.assertFalse(waiting.done())
            waiting.result(HANG)

    def test_a_wrong_schedule_is_rejected_without_the_store(self) -> None:
        with reserved_port() as port, tenure.Client(f"redis://127.0.0.1:{port}") as locks:
            locks.once(self.key, daily_at="02:00", tz="Europe/Berlin", ttl=5, max_hold=60).validate_schedule()
            for wrong in ({"daily_at": "02:00", "tz": "Europe/Berln"}, {"schedule": "0 0 2 * * *"}, {"tick": 1}):
                job = locks.once(self.key, **wrong)
                self.assertRaisesRegex(tenure.Invalid, "is invalid", job.validate_schedule)
                self.assertRaises(tenure.Invalid, job.next_run().__enter__)
