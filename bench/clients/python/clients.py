"""Runs the benchmark's workloads with the lock of redis-py or with Tenure's Python package.

    echo 'redis-py free 64 2000' | python clients.py URL

bench/clients/README.md describes the requests and the replies.
"""

from __future__ import annotations

import asyncio
import functools
import json
import os
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import redis
import redis.asyncio

# Tenure's default TTL. By default, a lock of redis-py never expires.
TTL_SECONDS = 30
# How long a contended lock is held.
HOLD_SECONDS = 0.001
LIBRARIES = ("redis-py", "tenure")
WORKLOADS = ("free", "reused", "threads", "contended")

# Returns the lock for a key, as a context manager.
NewLock = Callable[[str], Any]


@dataclass
class Tally:
    """What one task has done: the cycles that count toward the rate, and the wait of every cycle."""

    counted: int = 0
    waits: list[float] = field(default_factory=list)


class Round:
    """One round of lock/unlock cycles."""

    def __init__(self, number: int, workload: str, seconds: float) -> None:
        self.prefix = f"k{os.getpid()}-{number}"
        self.contended = workload == "contended"
        self.reuses_keys = workload in ("reused", "threads")
        self.seconds = seconds
        self.last_holder = -1
        print("started", flush=True)
        self.cpu_at_start = time.process_time()
        self.end = time.perf_counter() + seconds

    def continues(self, tally: Tally) -> bool:
        """Every task runs at least one cycle, so that even a short warm-up opens all connections."""
        return not tally.waits or time.perf_counter() < self.end

    def key(self, task: int, tally: Tally) -> str:
        if self.contended:
            return self.prefix
        return f"{self.prefix}-{task}" if self.reuses_keys else f"{self.prefix}-{task}-{len(tally.waits)}"

    def hold(self, task: int, requested: float, tally: Tally) -> None:
        granted = time.perf_counter()
        is_new_holder = not self.contended or self.last_holder != task
        self.last_holder = task
        tally.counted += is_new_holder and granted < self.end
        tally.waits.append(granted - requested)
        while self.contended and time.perf_counter() - granted < HOLD_SECONDS:
            pass

    def run_blocking(self, task: int, new_lock: NewLock) -> Tally:
        tally = Tally()
        while self.continues(tally):
            requested = time.perf_counter()
            with new_lock(self.key(task, tally)):
                self.hold(task, requested, tally)
        return tally

    def run_threads(self, count: int, new_lock: NewLock) -> list[Tally]:
        tallies: list[Tally] = []

        def work(task: int) -> None:
            tallies.append(self.run_blocking(task, new_lock))

        threads = [threading.Thread(target=work, args=(task,)) for task in range(count)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        if len(tallies) < count:
            sys.exit("a thread failed")
        return tallies

    async def run_tasks(self, count: int, clients: list[NewLock]) -> list[Tally]:
        return await asyncio.gather(*(self.run_task(task, clients[task % len(clients)]) for task in range(count)))

    async def run_task(self, task: int, new_lock: NewLock) -> Tally:
        tally = Tally()
        while self.continues(tally):
            requested = time.perf_counter()
            async with new_lock(self.key(task, tally)):
                self.hold(task, requested, tally)
        return tally

    def report(self, tallies: list[Tally]) -> None:
        cpu_seconds = time.process_time() - self.cpu_at_start
        waits = sorted(wait for tally in tallies for wait in tally.waits)
        shares = [len(tally.waits) for tally in tallies]
        reply = {
            "cycles": len(waits),
            "per_second": sum(tally.counted for tally in tallies) / self.seconds,
            "cpu_seconds": cpu_seconds,
            "p99_ms": waits[len(waits) * 99 // 100] * 1e3,
            "max_ms": waits[-1] * 1e3,
            "fewest": min(shares),
            "most": max(shares),
        }
        print(json.dumps(reply), flush=True)


def connect(url: str, library: str, tasks: int, is_blocking: bool) -> NewLock:
    if library == "tenure":
        # The package is installed only for its own rows.
        import tenure

        return functools.partial(tenure.Client(url).lock, ttl=TTL_SECONDS)
    client_type = redis.Redis if is_blocking else redis.asyncio.Redis
    return functools.partial(client_type.from_url(url, max_connections=tasks).lock, timeout=TTL_SECONDS)


def serve(url: str) -> None:
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    # The clients stay connected, so that one request can warm them up for the next one of the same kind.
    connected: dict[tuple[str, str, int], list[NewLock]] = {}
    for number, line in enumerate(sys.stdin):
        library, workload, count, milliseconds = line.split()
        if library not in LIBRARIES or workload not in WORKLOADS:
            sys.exit(f"a request must begin with one of {LIBRARIES} and one of {WORKLOADS}, but is {line!r}")
        tasks = int(count)
        # In `free`, redis-py runs in its fastest way: blocking for one task, and with asyncio for more.
        is_blocking = workload == "threads" or (workload == "free" and tasks == 1)
        clients = connected.setdefault((library, workload, tasks), [])
        while len(clients) < (tasks if workload == "contended" else 1):
            clients.append(connect(url, library, tasks, is_blocking))
        current = Round(number, workload, int(milliseconds) / 1e3)
        if is_blocking:
            current.report(current.run_threads(tasks, clients[0]))
        else:
            current.report(loop.run_until_complete(current.run_tasks(tasks, clients)))


if __name__ == "__main__":
    serve(sys.argv[1])
