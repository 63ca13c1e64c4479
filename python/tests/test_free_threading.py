"""Threads that really run in parallel. These tests pass trivially on an interpreter that has the GIL."""

from __future__ import annotations

import asyncio
import sys
from concurrent.futures import wait

from support import HANG, HOUR, Case, on_a_thread

import tenure

ROUNDS = 20 if sys._is_gil_enabled() else 400


class FreeThreading(Case):
    def test_threads_and_loops_that_share_a_client_lose_no_request(self) -> None:
        completed_rounds = [0] * 16

        def lock(number: int) -> tenure.Lock:
            # A long value keeps a writer busy with its buffer while other threads add their lines.
            return client.lock(f"{number}", ttl=HOUR, wait=HANG, value="v" * 4000)

        def in_a_thread(number: int) -> None:
            for _ in range(ROUNDS):
                with lock(number):
                    pass
                completed_rounds[number] += 1

        async def in_a_task(number: int) -> None:
            for _ in range(ROUNDS):
                async with lock(number):
                    pass
                completed_rounds[number] += 1

        with tenure.Client("memory:") as client:
            workers = [on_a_thread(lambda number=number: in_a_thread(number)) for number in range(12)]
            workers += [on_a_thread(lambda number=number: asyncio.run(in_a_task(number))) for number in range(12, 16)]
            for number, worker in enumerate(workers):
                # All rounds together can take longer than HANG on a busy machine, so only a lack of progress is a hang.
                earlier = 0
                while not wait([worker], HANG).done:
                    self.assertGreater(completed_rounds[number], earlier, f"worker {number} hangs")
                    earlier = completed_rounds[number]
                worker.result()
            self.assertEqual(client.held_keys(), [])
