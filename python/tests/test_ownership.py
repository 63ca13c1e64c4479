"""A table of programs, with the lease that each release frees.

Each step of a program is a caller, an action and its result. Leases are numbered from 1 in the order of their grants.

The callers ``A`` to ``C`` are threads, ``S`` and ``T`` are tasks, and ``U`` is a task that makes each call through a pool.
``n`` is a new thread each time, and ``p`` is a new job of another pool.

``A+``   Acquires a lease of its own.
``A=``   Acquires, and enters a held lease again.
``A?``   Tries, and finds the lock busy.
``A!``   Acquires, which raises ``Deadlock``.
``A[``   Enters a block.
``A~``   Advances a generator into a block.
``A-1``  Calls ``Lock.release()``, which ends lease 1.
``A-!``  Calls ``Lock.release()``, which raises and ends no lease.
``A1-1`` Calls ``Lease.release()`` of lease 1, which ends it. Without the second number, it ends none.
"""

from __future__ import annotations

import contextlib
import unittest
from concurrent.futures import ThreadPoolExecutor

from support import HANG, HOUR, on_a_thread
from test_model import Caller

import tenure

MUTEX = [{}]
REENTRANT = [{"reentrant": True}]
SHARED = [{"permits": 1, "of": 4}, {"shared": True}]
REENTRANT_PERMITS = [{"permits": 1, "of": 4, "reentrant": True}]
SLOTS = [{"permits": 1, "of": 4, "slot": True}]

TABLE = [
    ("a caller frees its own lease", MUTEX, "A+ A-1 S+ S-2 A[ A-3"),
    ("a caller frees its newest lease", SHARED + SLOTS, "A+ A+ B+ A-2 A-1 A-! B-3"),
    ("a holder's failed acquire changes nothing", MUTEX, "A+ A! A? A-1 A-!"),
    ("a failed acquire frees nothing", MUTEX, "A+ B? B-! B-! S? S-! U? U-! p? p-! A-1"),
    ("an earlier user frees nothing", MUTEX, "A+ A-1 S+ S-2 B+ A-! S-! B-3"),
    ("a new caller frees nothing", MUTEX + SHARED + SLOTS, "A+ n-! T-! U-! p-! A-1 S+ n-! T-! S-2 A[ n-!"),
    ("each job of a pool is a new caller", MUTEX, "U+ U-! U1-1 p+ p-! p2-2"),
    ("a lease is released only once", MUTEX, "A+ C1-1 B+ C1- A-! B-2"),
    ("a lease frees no other", SHARED + SLOTS, "A+ B+ C+ n1-1 A1- A-! n3-3 B-2"),
    ("only the same caller enters again", REENTRANT, "A+ A= B? S? A-2 A-1 S+ S= T? S-4 S-3 p+ p?"),
    ("a caller enters the lock of its generators", REENTRANT, "A~ A~ A= B?"),
    ("a block shares its permit with one acquire", REENTRANT_PERMITS, "A+ A+ B[ B= B+"),
]
KINDS = {"A": "thread", "B": "thread", "C": "thread", "S": "task", "T": "task", "U": "pool job"}


class Program:
    def __init__(self, lock: tenure.Lock, stack: contextlib.ExitStack) -> None:
        self.lock = lock
        self.stack = stack
        self.leases: list[tenure.Lease] = []
        self.callers: dict[str, Caller] = {}
        self.pools = {name: stack.enter_context(ThreadPoolExecutor(1, name)) for name in ("p", "asyncio")}

    def call(self, name: str, target: object, method: str):
        if name not in KINDS:
            start = on_a_thread if name == "n" else self.pools[name].submit
            return start(getattr(target, method)).result(HANG)
        if name not in self.callers:
            self.callers[name] = Caller(KINDS[name], self.pools["asyncio"])
            self.stack.callback(self.callers[name].stop)
        return self.callers[name].call(target, method)

    def generate(self):
        with self.lock as lease:
            yield lease

    def take(self, step: str) -> str:
        """Returns the step with the result that it has had."""
        name, action = step[:2]
        held = {number: lease for number, lease in enumerate(self.leases, 1) if lease.is_held}
        if "-" in step:
            result = step.partition("-")[0] + "-"
            try:
                self.call(name, self.lock if action == "-" else self.leases[int(action) - 1], "release")
            except tenure.Invalid:
                result += "!"
            return result + "".join(str(number) for number, lease in held.items() if not lease.is_held)
        if action == "[":
            self.leases.append(self.call(name, self.lock, "__enter__"))
            self.stack.callback(self.leases[-1].release)
            return step
        if action == "~":
            self.leases.append(self.call(name, self.stack.enter_context(contextlib.closing(self.generate())), "__next__"))
            return step
        try:
            lease = self.call(name, self.lock, "try_acquire" if action == "?" else "acquire")
        except tenure.Deadlock:
            return name + "!"
        if lease is None:
            return name + "?"
        self.leases.append(lease)
        return name + ("=" if any(other._hold is lease._hold for other in held.values()) else "+")


class Ownership(unittest.TestCase):
    def test_each_program_has_its_results(self) -> None:
        with tenure.Client("memory:") as client, self.assertLogs("tenure", "ERROR"):
            for rule, variants, steps in TABLE:
                for number, options in enumerate(variants):
                    with self.subTest(rule, **options), contextlib.ExitStack() as stack:
                        program = Program(client.lock(f"{rule}/{number}", ttl=HOUR, **options), stack)
                        for position, step in enumerate(steps.split(), 1):
                            self.assertEqual(program.take(step), step, f"step {position} of {steps}")
