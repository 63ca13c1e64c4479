"""The loops of ``Election.start`` and ``Election.start_async``."""

import asyncio
import threading

from support import HANG, HOUR, until
from test_job_loops import LoopCase, until_async

import tenure


class Leaders(LoopCase):
    def lead(self, function, client: tenure.Client | None = None) -> tenure.JobHandle:
        handle = (client or self.locks).election(self.key, ttl=3).start("here", function)
        self.addCleanup(handle.stop, HANG)
        return handle

    def test_a_leader_finishes_its_step_before_the_next_is_elected(self) -> None:
        events, finish = [], threading.Event()

        def step(leadership: tenure.Leadership) -> None:
            events.append("began")
            leadership.wait_for_stop()
            finish.wait(HANG)
            leadership.check()
            events.append("ended")

        first = self.lead(step)
        until(lambda: events)
        second = self.lead(step, self.other)
        self.assertEqual(self.other.election(self.key).leader().value, "here")
        self.assertEqual((first.stop(0.1), first.is_active, second.is_active), (False, True, False))
        finish.set()
        until(lambda: len(events) == 3)
        self.assertEqual((events, first.stop(HANG), first.last_error), (["began", "ended", "began"], True, None))

    def test_a_follower_stops(self) -> None:
        with self.other.election(self.key).campaign():
            handle = self.lead(self.fail)
            until(self.is_awaited)
            self.assertTrue(handle.stop(HANG))

    def test_a_task_campaigns_again_after_its_end_and_any_exception(self) -> None:
        errors = [None, KeyError("the cause"), KeyError("the cause"), asyncio.CancelledError(), SystemExit()]
        has_recovered = threading.Event()

        async def work(leadership: tenure.Leadership) -> None:
            if not errors:
                has_recovered.set()
                await leadership.wait_for_stop_async()
            elif error := errors.pop(0):
                raise error

        async def serve() -> None:
            handle = await self.locks.election(self.key).start_async("here", work)
            await until_async(has_recovered.is_set)
            self.assertEqual((handle.is_active, handle.last_error), (True, None))
            self.assertTrue(await handle.stop_async(HANG))

        with self.assertLogs("tenure", "ERROR") as logs:
            asyncio.run(serve())
        self.assertEqual([record.exc_info[0] for record in logs.records], [KeyError, asyncio.CancelledError, SystemExit])
        self.assertFalse(self.is_locked())

    def test_the_next_campaign_waits_for_a_thread_that_has_missed_its_loss(self) -> None:
        terms, finish = [], threading.Event()
        self.addCleanup(finish.set)

        def work(leadership: tenure.Leadership) -> None:
            terms.append(leadership)
            finish.wait(HANG)
            leadership.wait_for_stop()

        with tenure.testing.Store() as store, self.assertLogs("tenure", "ERROR"):
            handle = self.lead(work, store.client())
            until(lambda: terms)
            store.take_away(self.key)
            until(lambda: isinstance(handle.last_error, tenure.Lost))
            self.assertEqual((len(terms), handle.is_active, store.holders(self.key)), (1, False, 0))
            finish.set()
            until(lambda: len(terms) == 2)
            self.assertTrue(handle.last_error is None and handle.stop(HANG))

    def test_the_handle_of_a_follower_shows_an_outage_until_it_ends(self) -> None:
        with tenure.testing.Store() as store, self.assertLogs("tenure", "WARNING"):
            leadership = store.client().election(self.key, ttl=HOUR).campaign().acquire()
            handle = self.lead(self.fail, store.client())
            until(lambda: store.client().inspect(self.key).waiting)
            with store.outage():
                until(lambda: isinstance(handle.last_error, tenure.Unavailable))
            until(lambda: handle.last_error is None)
            self.assertTrue(handle.stop(HANG) and leadership.release())
