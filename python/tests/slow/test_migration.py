"""The manual's examples for users of redis-py run as they are printed, and keep no lock for good."""

from __future__ import annotations

import re
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

from support import HANG, until

import tenure

PAGE = Path(__file__).parents[3] / "docs/start/alternatives.md"


class FromRedisPy(unittest.TestCase):
    def setUp(self) -> None:
        source = "\n".join(re.findall(r"```python\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL))
        self.examples = {}
        exec(source.replace("redis://localhost", "memory:"), self.examples)
        self.locks = self.examples["locks"]
        self.addCleanup(self.locks.close)

    def test_a_reminder_is_sent_once_in_each_period(self) -> None:
        remind = self.examples["remind"]
        sent = []
        for _ in range(3):
            remind("ann", sent.append, period=3600)
        self.assertEqual(sent, ["ann"])

        def is_sent_again() -> bool:
            remind("bob", sent.append, period=1)
            return sent.count("bob") == 2

        until(is_sent_again)

    def test_a_stuck_holder_loses_its_lock(self) -> None:
        with self.assertRaises(tenure.Lost):
            self.examples["export"](lambda: until(lambda: not self.locks.lock("export").locked()), timeout=0.2)

    def test_another_thread_releases_the_lock(self) -> None:
        start_import = self.examples["start_import"]
        may_finish = threading.Event()
        with ThreadPoolExecutor() as pool:
            running = start_import(pool, lambda: may_finish.wait(HANG))
            self.assertIsNone(start_import(pool, self.fail))
            may_finish.set()
            running.result(HANG)
        self.assertFalse(self.locks.lock("import").locked())

    def test_the_lock_is_free_when_the_result_is_ready(self) -> None:
        pool = Mock()
        self.examples["start_import"](pool, lambda: "imported")
        # A future has its result when this function returns, and runs its callbacks only later.
        (work,) = pool.submit.call_args.args
        self.assertEqual(work(), "imported")
        self.assertFalse(self.locks.lock("import").locked())

    def test_an_import_that_never_starts_keeps_no_lock(self) -> None:
        start_import = self.examples["start_import"]
        may_finish = threading.Event()
        with ThreadPoolExecutor(max_workers=1) as pool:
            pool.submit(may_finish.wait, HANG)
            self.assertTrue(start_import(pool, self.fail).cancel())
            may_finish.set()
        self.assertFalse(self.locks.lock("import").locked())

        with self.assertRaises(RuntimeError):
            start_import(pool, self.fail)
        self.assertFalse(self.locks.lock("import").locked())
