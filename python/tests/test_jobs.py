"""The causes of failed jobs."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import subprocess
import time
from unittest import mock

from support import HANG, HOUR, Case, until

import tenure


class JobCase(Case):
    def status(self) -> dict[str, object]:
        line = [os.environ["TENURE_COMMAND"], "jobs", "--json", self.key]
        return json.loads(subprocess.run(line, capture_output=True, timeout=HANG, check=False).stdout)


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

    def test_a_helper_that_does_not_announce_the_field_gets_no_cause(self) -> None:
        self.locks.inspect(self.key)
        older = mock.patch.object(self.locks._connect()[0], "features", ())
        with older, self.assertRaises(ValueError), self.locks.once(self.key, every=HOUR).attempt():
            raise ValueError
        self.assertEqual((self.status()["consecutive_failures"], self.status()["cause"]), (1, None))
