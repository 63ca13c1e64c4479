"""Decides which lease ``Lock.release()`` means, from what each caller has done with the lock object.

1. A caller frees its own lease. An acquire that has raised ``Deadlock`` has an empty release first.
2. A caller that has ever acquired this object frees nothing else, whether that acquire failed or its lease has ended.
3. Any other caller has received a *hand-over*, and frees the oldest lease, preferring those of callers that have ended. A job
   of a pool first pairs with a failed acquire of the same pool.
4. If that was a choice among several callers' permits or read locks, the caller that was *displaced* may free another of them.

These rules are frozen: they change only for safety, and ``tests/test_ownership.py`` pins their results.

A job of a pool also acts for the task that awaits it. Freeing one's own lease takes no mutex, because only the caller changes
its record, and :meth:`Release.take` is atomic. The other rules are applied under a mutex, which is never held during a wait.
"""

from __future__ import annotations

import math
import os
import threading
import weakref
from typing import TYPE_CHECKING, NamedTuple

from . import _callers, _nesting
from ._callers import Job
from ._errors import Deadlock, quoted

if TYPE_CHECKING:
    import asyncio
    from types import CodeType

    from ._callers import Caller
    from ._entry import Entry
    from ._release import Release

#: This bounds the memory for jobs that fail and never release.
_MAX_FAILED_JOBS = 10_000
#: Each process has its own mutex, because another thread may have held the parent's at the time of a fork.
_mutexes: dict[int, threading.RLock] = {}


class _Record:
    """What one caller has done."""

    has_acquired = False
    #: Whether the last acquire has not succeeded. A release that frees nothing is then expected.
    has_failed = False
    #: The serial number of the last acquire's request.
    requested = 0
    #: The serial numbers of the acquires that have raised ``Deadlock``, and have not had their releases.
    deadlocks: tuple[int, ...] = ()


class _FailedJob(NamedTuple):
    serial: int
    job: Job


class Ledger:
    """The entries and the callers of one lock object."""

    #: The hand-overs of slots that are not known yet, and the entries among which they are.
    _undecided = 0
    _suspects: tuple[Entry, ...] = ()
    #: How many leases of each caller were freed by hand-overs that may have meant another.
    _displaced: weakref.WeakKeyDictionary[Caller, int] | None = None
    #: The serial number of the newest lease that such a hand-over may have meant.
    _newest_choice = 0
    #: The event loop that has last used this object through a pool.
    _loops: tuple[asyncio.AbstractEventLoop, ...] = ()
    #: The code of the generators that have called an acquire. Any other generator releases for the caller that runs it.
    _acquiring_code: frozenset[CodeType] = frozenset()

    def __init__(self) -> None:
        #: The entries whose callers have received their leases, oldest first.
        self.granted: dict[Entry, None] = {}
        #: The calls of ``acquire`` that are in progress.
        self.waiting: dict[Entry, None] = {}
        self._records: weakref.WeakKeyDictionary[Caller, _Record] = weakref.WeakKeyDictionary()
        #: Another job of the pool may carry the release for such a failure, and must not be taken for a hand-over.
        self._failed_jobs: dict[_Record, _FailedJob] = {}

    def held(self) -> list[Entry]:
        return [entry for entry in list(self.granted) if not entry.is_ending() and not entry.is_inherited()]

    def owned_by(self, caller: Caller) -> list[Entry]:
        held = self.held()
        task = self._awaiting_task(caller) if held and isinstance(caller, Job) else None
        return [entry for entry in held if _nesting.is_called_by(entry, caller) or entry.belongs_to(task)]

    def begin(self, entry: Entry) -> None:
        """Notes an acquire. It counts as failed until it is admitted, because a task can be cancelled before it starts."""
        if isinstance(entry.caller, Job) and not entry.is_block:
            entry.acquirer = self._awaiting_task(entry.caller) or entry.caller
        if entry.generator is not None and entry.generator[1] not in self._acquiring_code:
            with _mutex():
                self._acquiring_code |= {entry.generator[1]}
        for caller in {entry.caller, entry.acquirer}:
            record = self._record(caller)
            record.has_acquired = record.has_failed = True
            record.requested = entry.requested
            if record.deadlocks and not any(other.belongs_to(caller) for other in self.held()):
                record.deadlocks = ()
            self._failed_jobs.pop(record, None)

    def admit(self, entry: Entry) -> None:
        self.granted[entry] = None
        for caller in {entry.caller, entry.acquirer}:
            self._record(caller).has_failed = False
        self.waiting.pop(entry, None)

    def fail(self, entry: Entry, error: BaseException | None) -> None:
        """Notes a call of ``acquire`` that has not returned a lease."""
        self.waiting.pop(entry, None)
        if isinstance(error, Deadlock):
            self._record(entry.caller).deadlocks += (_nesting.new_serial(),)
        elif isinstance(entry.caller, Job) and not entry.is_ending():
            self._failed_jobs[self._record(entry.acquirer)] = _FailedJob(_nesting.new_serial(), entry.caller)
            if len(self._failed_jobs) > _MAX_FAILED_JOBS:
                for record in list(self._failed_jobs)[: _MAX_FAILED_JOBS // 2]:
                    self._failed_jobs.pop(record, None)

    def choose(self, release: Release) -> None:
        """Lets a release take the entries that it ends."""
        caller = release.caller
        task = self._awaiting_task(caller) if isinstance(caller, Job) else None
        acquirer = task or caller
        if self._take_own(release, caller, acquirer) or (task is not None and self._take_own(release, task, acquirer)):
            self._failed_jobs.pop(self._record(acquirer), None)
        else:
            with _mutex():
                self._take_handed_over(release)
        self._settle_slots(release)

    def choose_lease(self, release: Release, entry: Entry) -> None:
        """Lets a release take the entry that it names. That is a loss only for a block that another caller is running."""
        is_own = entry.generator in release.generators or _nesting.is_called_by(entry, release.caller)
        if not release.take(entry, is_loss=entry.is_block and not is_own):
            with _mutex():
                if entry.is_displaced:
                    entry.is_displaced = False
                    self._take_substitute(release, entry.acquirer)
        self._settle_slots(release)

    def _record(self, caller: Caller) -> _Record:
        return self._records.get(caller) or self._records.setdefault(caller, _Record())

    def _awaiting_task(self, job: Job) -> Caller | None:
        task = job.awaiting_task(self._loops)
        if task is not None:
            self._loops = (task.get_loop(),)
        return task

    def _take_own(self, release: Release, caller: Caller, acquirer: Caller) -> bool:
        """Applies the first two rules. Returns false if neither applies."""
        record = self._record(caller)
        held = self.held()
        own = [entry for entry in held if entry.generator in release.generators]
        if not own:
            own = [entry for entry in held if entry.belongs_to(caller)]
            # The lease of a suspended generator is not the one that a failed acquire or another generator means.
            if record.has_failed or any(code in self._acquiring_code for _, code in release.generators):
                own = [entry for entry in own if entry.generator is None]
        if not own and not record.has_acquired:
            return False
        if record.deadlocks and (not own or own[-1].serial < record.deadlocks[-1]):
            release.is_counted = True
            record.deadlocks = record.deadlocks[:-1]
            release.kept = own[-1] if own else None
            return True
        record.has_acquired = True
        if any(map(release.take, reversed(own))) or self._take_substitute(release, acquirer):
            return True
        if record.has_failed:
            any(release.take(entry) for entry in self._waits() if entry.belongs_to(caller))
        else:
            _refuse(release, held, "this caller's own lease has already been released")
        return True

    def _take_handed_over(self, release: Release) -> None:
        release.is_counted = True
        held = self.held()
        leases = [entry for entry in held if not entry.is_block] or held
        if self._is_for_a_failed_job(release, leases):
            _refuse(release, held, "it may belong to an acquire that has failed in another job of the pool")
        elif self._is_for_an_empty_parent(release, held) or self._take_by_context(release, held, leases):
            return
        elif not leases:
            any(map(release.take, self._waits()))
        elif leases[0].is_block and len({entry.hold for entry in leases}) > 1:
            _refuse(release, held, "several blocks hold it")
        elif leases[0].is_block:
            release.take(leases[0], is_loss=True)
        elif leases[0].claim.terms.has_slot:
            self._count_slot(release, leases)
        else:
            if not self._substitutes():
                self._displaced = None
            self._take_oldest(release, leases)

    def _take_oldest(self, release: Release, leases: list[Entry]) -> bool:
        # A caller that is still running may be working under its lease.
        running = set(filter(_callers.is_running, {entry.acquirer for entry in leases}))
        taken = next(filter(release.take, sorted(leases, key=lambda entry: entry.acquirer in running)), None)
        if taken is None:
            return False
        if taken.claim.terms.mode != "exclusive" and any(entry.acquirer is not taken.acquirer for entry in leases):
            taken.is_displaced = True
            displaced = self._displaced = self._displaced or weakref.WeakKeyDictionary()
            displaced[taken.acquirer] = displaced.get(taken.acquirer, 0) + 1
        # The freed lease may also be the one that was left for a caller that an earlier hand-over has displaced.
        if self._displaced is not None:
            self._newest_choice = max(self._newest_choice, *(entry.serial for entry in leases))
        return True

    def _substitutes(self) -> list[Entry]:
        return [entry for entry in self.held() if not entry.is_block and entry.serial <= self._newest_choice]

    def _take_substitute(self, release: Release, acquirer: Caller) -> bool:
        """Applies the fourth rule."""
        with _mutex():
            displaced = self._displaced
            if not displaced or not displaced.get(acquirer):
                return False
            release.is_counted = True
            displaced[acquirer] -= 1
            return self._take_oldest(release, self._substitutes())

    def _count_slot(self, release: Release, leases: list[Entry]) -> None:
        """Slots are not interchangeable, so none is freed while it may be in use."""
        self._suspects = tuple(dict.fromkeys((*self._suspects, *leases)))
        self._undecided += 1
        self._settle_slots(release, is_meant=True)
        if not release.has_taken():
            _refuse(release, leases, "several slots are held, so it takes effect only when it is certain which is meant")

    def _settle_slots(self, release: Release, is_meant: bool = False) -> None:
        if not self._undecided:
            return
        with _mutex():
            suspects = self._suspects = tuple(entry for entry in self._suspects if not entry.is_ending())
            if self._undecided >= len(suspects):
                self._undecided = 0
                self._suspects = ()
                for entry in suspects:
                    release.take(entry, is_meant=is_meant)

    def _is_for_a_failed_job(self, release: Release, leases: list[Entry]) -> bool:
        """Counts a release against a failure that no known caller has released for. The last release then frees the lease."""
        caller = release.caller
        leases = [entry for entry in leases if entry.is_block or isinstance(caller, Job) or isinstance(entry.caller, Job)]
        if leases or isinstance(caller, Job):
            for entry in self._waits():
                job = entry.caller
                if isinstance(job, Job) and job.is_given_up() and job.may_continue_in(caller) and release.take(entry):
                    return True
        # A lease that was requested after the failure is not affected, or jobs that never release would block all hand-overs.
        earliest = min((entry.requested for entry in leases), default=math.inf)
        failed = {
            record: job
            for record, (serial, job) in list(self._failed_jobs.items())
            if serial > earliest and job.may_continue_in(caller) and not job.is_running()
        }
        if failed:
            # A task that is known and still running can release for its own failure.
            self._failed_jobs.pop(min(failed, key=lambda record: failed[record].has_live_task()), None)
        return bool(failed)

    def _is_for_an_empty_parent(self, release: Release, held: list[Entry]) -> bool:
        """Applies the second rule to a task that another has started after its last acquire, as ``asyncio.shield`` does."""
        parent, requested = _callers.acquire_of_context()
        record = None if parent is None or _callers.current_task() is None else self._records.get(parent)
        if record is None or record.requested != requested or any(entry.belongs_to(parent) for entry in held):
            return False
        if record.has_failed:
            return True
        # Any other task may be a consumer. Another hand-over may have freed the parent's permit or read lock in place of its own.
        if not _callers.is_shielded() or any(entry.claim.terms.mode != "exclusive" for entry in held):
            return False
        _refuse(release, held, "the lease of the task that has started this one has already been released")
        return True

    def _take_by_context(self, release: Release, held: list[Entry], leases: list[Entry]) -> bool:
        """Applies the first two rules to the task whose context a worker thread has copied."""
        task = _callers.task_of_context()
        own = [entry for entry in held if _nesting.is_called_by(entry, release.caller)]
        if any(map(release.take, reversed(own))):
            return True
        # That task may also be an ancestor of the real caller, which has acquired through a job.
        record = None if task is None else self._records.get(task)
        if task is None or record is None or not record.has_acquired or any(isinstance(entry.caller, Job) for entry in leases):
            return False
        if not self._take_substitute(release, task) and not record.has_failed:
            _refuse(release, held, "the lease of this caller's task has already been released")
        return True

    def _waits(self) -> list[Entry]:
        return [entry for entry in list(self.waiting) if entry.hold is not None and not entry.is_inherited()]


def _mutex() -> threading.RLock:
    return _mutexes.setdefault(os.getpid(), threading.RLock())


def _refuse(release: Release, held: list[Entry], reason: str) -> None:
    if held:
        release.warning = (
            f"release() has freed no lease of {quoted(held[0].claim.keys[0])}, because {reason}; "
            "call Lease.release() on the lease that acquire() returns"
        )
