"""The test store, and the behavior during outages that it makes easy to test."""

from __future__ import annotations

import asyncio
import threading
import unittest
from unittest import mock

from support import HANG, on_a_thread, until

import tenure
import tenure.testing


class TestStore(unittest.TestCase):
    def setUp(self) -> None:
        self.store = tenure.testing.Store()
        self.addCleanup(self.store.close)
        self.locks = self.store.client()

    def test_captured_clients_exclude_each_other_whatever_their_urls(self) -> None:
        application = tenure.Client("nosuch:")
        with self.store.capture():
            with application.lock("k") as lease:
                self.assertGreater(lease.valid_for, 1)
                self.assertIsNone(self.locks.lock("k").try_acquire())
                self.assertEqual(self.store.holders("k"), 1)
            application.lock("k").acquire()
            other = self.locks.lock("other").acquire()
            application.close()
            self.assertTrue(other.is_held and self.store.holders("k") == 0 and not self.locks.lock("k").locked())
        with application:
            self.assertRaises(tenure.Invalid, application.inspect, "k")

    def test_a_lease_that_is_left_in_one_store_does_not_affect_the_next(self) -> None:
        lock = tenure.Client("nosuch:").lock("k", reentrant=True)
        with self.store.capture():
            lock.acquire()
        for is_closed in (False, True):
            if is_closed:
                self.store.close()
            with tenure.testing.Store() as store, store.capture(), lock:
                self.assertEqual(store.holders("k"), 1)

    def test_a_capturing_store_works_while_subprocesses_are_mocked(self) -> None:
        with self.store.capture(), mock.patch("subprocess.Popen", side_effect=OSError), self.locks.lock("k"):
            self.assertEqual(self.store.holders("k"), 1)

    def test_capturing_calls_no_mock_that_is_already_in_place(self) -> None:
        for name in ("os.pipe", "subprocess.Popen"):
            with mock.patch(name, side_effect=OSError) as function, self.store.capture():
                function.assert_not_called()

    def test_a_lock_can_be_taken_away(self) -> None:
        with self.assertRaises(tenure.Lost) as raised, self.locks.lock("k") as lease:
            self.store.take_away("k")
            self.assertFalse(lease.is_held)
        self.assertEqual((raised.exception.cause, raised.exception.key), ("taken", "k"))

        async def main() -> None:
            with self.assertRaises(tenure.Lost):
                async with self.locks.election("k").campaign():
                    self.store.take_away("k")
                    await asyncio.sleep(HANG)
            # The cancellation has been used up.
            await asyncio.sleep(0)

        asyncio.run(main())

    def test_a_lease_expires_without_renewal_or_during_an_outage(self) -> None:
        for renew in (False, True):
            told = threading.Event()
            with self.assertRaises(tenure.Lost) as raised, self.locks.lock(f"{renew}", ttl=1, renew=renew, on_lost=told.set):
                if renew:
                    self.store.start_outage()
                self.assertTrue(told.wait(HANG))
            self.assertIn(raised.exception.cause, ("expired", None))

    def test_an_outage_fails_waits_or_degrades_as_the_policy_says(self) -> None:
        with self.store.outage():
            self.assertRaises(tenure.Unavailable, self.locks.lock("k").try_acquire)
            patient = on_a_thread(self.locks.lock("patient", policy=tenure.Policy(outage_wait=HANG)).acquire)
            retrying = on_a_thread(self.locks.lock("retrying", retry=tenure.Retry(10_000, 0.01, factor=1)).acquire)
            with self.locks.lock("k", policy=tenure.Policy(run_without_lock=HANG)) as lease:
                self.assertEqual((lease.is_degraded, lease.token, lease.is_held), (True, 0, False))
                lease.check()
            lease = self.locks.lock("k", policy=tenure.Policy(run_without_lock=0.05)).acquire()
            until(lambda: on_a_thread(lease.check).exception(HANG))
            guarded = self.locks.lock("k", policy=tenure.Policy(breaker_failures=1, breaker_pause=HANG))
            self.assertRaises(tenure.Unavailable, guarded.try_acquire)
            self.assertFalse(patient.done() or retrying.done())
        self.assertTrue(patient.result(HANG).is_held and retrying.result(HANG).is_held)
        self.assertRaisesRegex(tenure.Unavailable, "breaker", guarded.try_acquire)

    def test_retries_end_with_busy(self) -> None:
        with self.store.client().lock("k"):
            self.assertRaisesRegex(tenure.Busy, "3 tries", self.locks.lock("k", retry=tenure.Retry(3, 0.001)).acquire)

    def test_events_are_logged(self) -> None:
        with self.assertLogs("tenure", "DEBUG") as logs, self.locks.lock("k"):
            self.store.start_outage()
        # Losses are logged on another thread, so one from an earlier test may come first.
        for expected in ("acquired 'k' with token", "may remain held"):
            self.assertTrue(any(expected in line for line in logs.output), logs.output)
