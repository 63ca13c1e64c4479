"""The inference of ownership is frozen. This table pins its results, including the wrong guesses. Change a row only for safety.

Each step of a program is a caller, an action and its result. Leases are numbered from 1 in the order of their grants.

The callers ``A`` to ``C`` are threads, ``S`` and ``T`` are tasks, and ``U`` and ``V`` are tasks that make each call through a
pool. ``n`` is a new thread each time, and ``p`` and ``q`` are new jobs of two other pools.

``A+``   Acquires a lease of its own.
``A=``   Acquires, and enters a held lease again.
``A?``   Tries, and finds the lock busy.
``A!``   Acquires, which raises ``Deadlock``.
``A[``   Enters a block.
``A~``   Advances a generator into a block.
``A-12`` Calls ``Lock.release()``, which ends leases 1 and 2. Without a number, it ends none.
``A1-2`` Calls ``Lease.release()`` of lease 1, which ends lease 2.
"""

from __future__ import annotations

import contextlib
import unittest
import warnings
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
    ("a caller frees its own lease", MUTEX, "A+ A-1 S+ S-2 U+ U-3 A[ A-4"),
    ("a caller frees its newest lease", SHARED, "A+ A+ B+ A-2 A-1 A- B-3"),
    ("each deadlock has an empty release", MUTEX, "A+ A! A! A- A- A-1"),
    ("a holder's failed try has none", MUTEX, "A+ A? A-1"),
    ("a failed acquire frees nothing", MUTEX, "A+ B? B- B- S? S- U? U- A-1"),
    ("an earlier user frees nothing", MUTEX, "A+ A-1 S+ S-2 U+ U-3 B+ A- S- U- B-4"),
    ("a failed job takes one release of its pool", MUTEX, "A+ p? p- p-1"),
    ("a failed job takes none of other callers", MUTEX, "A+ p? q-1 A+ p? n-2"),
    ("a failed job does not affect a later lease", MUTEX, "A+ p? A-1 A+ p-2"),
    ("any new caller receives a hand-over", MUTEX, "A+ n-1 S+ T-2 U+ V-3 p+ p-4"),
    ("a consumer's next release frees the next holder", MUTEX, "A+ C-1 B+ C-2"),
    ("a lease is released only once", MUTEX, "A+ C1-1 B+ C1- B-2"),
    ("a hand-over frees a lone block", MUTEX, "A[ n-1"),
    ("a hand-over frees none of several blocks", SHARED, "A[ B[ n-"),
    ("a hand-over prefers a lease without a block", SHARED, "A[ B+ n-2"),
    ("a hand-over prefers a caller that has ended", SHARED, "A+ p+ n-2 A-1"),
    ("a displaced caller frees one other lease", SHARED, "A+ B+ C+ n-1 A-2 A- B-3"),
    ("a displaced lease frees one other lease", SHARED, "A+ B+ C+ n-1 A1-2 A1- A-"),
    ("a displaced caller outlasts hand-overs", SHARED, "A+ B+ n-1 B+ n-2 B+ n-3 A-4"),
    ("a displaced lease outlasts hand-overs", SHARED, "S+ B+ n-1 B+ n-2 S1-3"),
    ("a displacement ends with its leases", SHARED, "A+ B+ n-1 n-2 C+ A- A1- C+ n-3 A-"),
    ("a choice among one caller's leases displaces none", SHARED, "A+ A+ n-1 A1- A+ A-3 A3-"),
    ("slots are freed only when it is certain", SLOTS, "A+ B+ n- n-12 A+ B+ n- A-34"),
    ("only the same caller enters again", REENTRANT, "A+ A= B? S? A-2 A-1 S+ S= T? S-4 S-3 p+ p?"),
    ("a caller enters the lock of its generators", REENTRANT, "A~ A~ A= B?"),
    ("a block shares its permit with one acquire", REENTRANT_PERMITS, "A+ A+ B[ B= B+"),
]
KINDS = {"A": "thread", "B": "thread", "C": "thread", "S": "task", "T": "task", "U": "pool job", "V": "pool job"}


class Program:
    def __init__(self, lock: tenure.Lock, stack: contextlib.ExitStack) -> None:
        self.lock = lock
        self.stack = stack
        self.leases: list[tenure.Lease] = []
        self.callers: dict[str, Caller] = {}
        self.pools = {name: stack.enter_context(ThreadPoolExecutor(1, name)) for name in ("p", "q", "asyncio")}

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
            self.call(name, self.lock if action == "-" else self.leases[int(action) - 1], "release")
            return step.partition("-")[0] + "-" + "".join(str(number) for number, lease in held.items() if not lease.is_held)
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


class Frozen(unittest.TestCase):
    def test_each_program_has_its_pinned_results(self) -> None:
        with tenure.Client("memory:") as client, warnings.catch_warnings():
            warnings.simplefilter("ignore", RuntimeWarning)
            for rule, variants, steps in TABLE:
                for number, options in enumerate(variants):
                    with self.subTest(rule, **options), contextlib.ExitStack() as stack:
                        program = Program(client.lock(f"{rule}/{number}", ttl=HOUR, **options), stack)
                        for position, step in enumerate(steps.split(), 1):
                            self.assertEqual(program.take(step), step, f"step {position} of {steps}")
