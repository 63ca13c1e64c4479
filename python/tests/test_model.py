"""Threads, pool jobs and tasks share lock objects. A seed selects their steps, and a model says which leases must be held."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import unittest
from concurrent.futures import ThreadPoolExecutor

from support import HANG, HOUR, Worker, on_a_thread

import tenure

#: Set TENURE_MODEL_SEEDS to try more.
SEEDS = int(os.environ.get("TENURE_MODEL_SEEDS", "20"))
STEPS = 60


class Caller:
    """A thread, a task, or a task that makes each call as a job of a pool. It has one event loop for its whole life."""

    def __init__(self, kind: str, pool: ThreadPoolExecutor) -> None:
        self.kind = kind
        self._worker = Worker()
        self._loop = asyncio.new_event_loop()
        self._loop.set_default_executor(pool)
        self._calls = self._run(self._new_queue())
        self._task = self._loop.create_task(self._serve())

    async def _new_queue(self) -> asyncio.Queue:
        return asyncio.Queue()

    def _run(self, awaitable):
        return self._worker.call(lambda: self._loop.run_until_complete(awaitable))

    async def _serve(self) -> None:
        while True:
            call, result = await self._calls.get()
            try:
                result.set_result(await call())
            except Exception as error:
                result.set_exception(error)

    def in_task(self, call):
        result = self._loop.create_future()
        self._calls.put_nowait((call, result))
        return self._run(result)

    def call(self, target: object, name: str, *arguments: object):
        if self.kind == "thread":
            return self._worker.call(lambda: getattr(target, name)(*arguments))
        if self.kind == "task":
            return self.in_task(lambda: getattr(target, f"{name}_async")(*arguments))
        return self.in_task(lambda: self._loop.run_in_executor(None, getattr(target, name), *arguments))

    def stop(self) -> None:
        self._task.cancel()
        self._run(asyncio.wait([self._task]))
        self._loop.close()
        self._worker.stop()


class Model:
    """One lock object, and the leases that it must have."""

    def __init__(self, lock: tenure.Lock, capacity: int) -> None:
        self.lock = lock
        self.capacity = capacity
        self.held: list[tuple[Caller, tenure.Lease]] = []
        self.ended: list[tenure.Lease] = []

    def acquire(self, caller: Caller, _: random.Random) -> None:
        try:
            lease = caller.call(self.lock, "acquire", 0 if len(self.held) == self.capacity else HANG)
        except tenure.Busy:
            assert len(self.held) == self.capacity, "a free lock was busy"
            # This is the release in a finally clause.
            self._release(caller, f"the release after a failed acquire of a {caller.kind}")
        else:
            self.held.append((caller, lease))
            assert len(self.held) <= self.capacity, "too many holders"

    def cancel(self, caller: Caller, _: random.Random) -> None:
        if caller.kind == "task" and len(self.held) == self.capacity and not self._own(caller):
            with contextlib.suppress(TimeoutError):
                caller.in_task(lambda: asyncio.wait_for(self.lock.acquire_async(), 0.001))
            self._release(caller, "the release after a cancellation")

    def release(self, caller: Caller, _: random.Random) -> None:
        self._release(caller, f"the release of a {caller.kind}")

    def release_as_a_stranger(self, _caller: Caller, choices: random.Random) -> None:
        with ThreadPoolExecutor(1) as pool:
            error = choices.choice((on_a_thread, pool.submit))(self.lock.release).exception(HANG)
        assert isinstance(error, tenure.Invalid), "the release of a new caller was accepted"

    def release_lease(self, caller: Caller, choices: random.Random) -> None:
        leases = [lease for _, lease in self.held] + self.ended[-1:]
        if leases:
            lease = choices.choice(leases)
            assert caller.call(lease, "release") is (lease not in self.ended), "the release of a lease had the wrong result"
            self.held = [pair for pair in self.held if pair[1] is not lease]
            self.ended.append(lease)

    def _own(self, caller: Caller) -> list[tuple[Caller, tenure.Lease]]:
        # Each call through a pool is a new job, and so a new caller.
        return [pair for pair in self.held if pair[0] is caller and caller.kind != "pool job"]

    def _release(self, caller: Caller, what: str) -> None:
        own = self._own(caller)
        try:
            assert caller.call(self.lock, "release") and own, f"{what} has raised no error"
        except tenure.Invalid:
            assert not own, f"{what} was rejected"
        else:
            self.held.remove(own[-1])
            self.ended.append(own[-1][1])

    def check(self) -> None:
        assert all(lease.is_held for _, lease in self.held), "the wrong lease was freed"
        assert not any(lease.is_held for lease in self.ended), "a released lease is still held"


def run(client: tenure.Client, seed: int) -> None:
    choices = random.Random(seed)
    models = [Model(client.lock(f"{seed}/mutex", ttl=HOUR), 1), Model(client.semaphore(f"{seed}/permits", 2, ttl=HOUR), 2)]
    actions = [Model.acquire] * 4 + [Model.release] * 3 + [Model.cancel, Model.release_as_a_stranger, Model.release_lease]
    # This stands for asyncio's default executor, which all loops share here.
    with ThreadPoolExecutor(3, "asyncio") as pool, contextlib.ExitStack() as stack:
        callers = [Caller(kind, pool) for kind in ("thread", "task", "pool job") * 2]
        for caller in callers:
            stack.callback(caller.stop)
        for step in range(1, STEPS + 1):
            model = choices.choice(models)
            try:
                choices.choice(actions)(model, choices.choice(callers), choices)
                model.check()
            except (AssertionError, tenure.Error) as error:
                raise AssertionError(f"seed {seed}, step {step}: {error}") from error


class SharedObjects(unittest.TestCase):
    def test_each_release_frees_the_lease_that_the_model_expects(self) -> None:
        with tenure.Client("memory:") as client, self.assertLogs("tenure", "ERROR"):
            for seed in range(SEEDS):
                with self.subTest(seed=seed):
                    run(client, seed)
