"""Decides which lease ``Lock.release()`` means, from what each caller has done with the lock object.

1. A caller frees its own lease. An acquire that has raised ``Deadlock`` has an empty release first.
2. A caller that has ever acquired this object frees nothing else, whether that acquire failed or its lease has ended.
3. Any other caller has received a *hand-over*, and frees another caller's lease if it is certain which one.

A job of a pool also acts for the task that awaits it. The first two rules take no mutex, because only the caller changes its
record, and :meth:`Release.take` is atomic. Hand-overs are counted under a mutex, which is never held during a wait.
"""

from __future__ import annotations

import math
import os
import threading
import weakref
from typing import TYPE_CHECKING, NamedTuple

from . import _callers, _nesting, _stack
from ._callers import Job
from ._errors import Deadlock, quoted

if TYPE_CHECKING:
    import asyncio
    from types import CodeType

    from ._callers import Caller
    from ._entry import Entry
    from ._release import Release
    from ._stack import CallSite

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
    #: Where the caller has released a lease that was handed over, and who had acquired the possible leases, and where.
    site: CallSite | None = None
    producers: frozenset[_Record] = frozenset()
    producer_sites: frozenset[CallSite] = frozenset()
    has_served_orphan = False


class _FailedJob(NamedTuple):
    serial: int
    job: Job


class Ledger:
    """The entries and the callers of one lock object."""

    #: The hand-overs whose leases are not known yet, and the entries among which they are.
    undecided = 0
    _suspects: tuple[Entry, ...] = ()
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
        if not entry.is_block:
            entry.site = _stack.call_site(max_lines=1)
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
        record = self._record(task or caller)
        if self._take_own(release, caller) or (task is not None and self._take_own(release, task)):
            self._failed_jobs.pop(record, None)
        else:
            with _mutex():
                self._take_handed_over(release, record)
        self.settle(release)

    def settle(self, release: Release) -> None:
        """Takes the entries for the hand-overs that have been counted, as far as no lease that may be in use is among them."""
        if not self.undecided:
            return
        with _mutex():
            suspects = [entry for entry in self._suspects if not entry.is_ending()]
            count = min(self.undecided, len(suspects))
            certain = _certain(suspects, count, {entry.acquirer for entry in list(self.waiting)})
            self.undecided = count - len(certain)
            self._suspects = tuple(suspects) if self.undecided else ()
            for entry in certain:
                release.take(entry, is_loss=not _is_orphan(entry), is_meant=release.is_hand_over)

    def _record(self, caller: Caller) -> _Record:
        return self._records.get(caller) or self._records.setdefault(caller, _Record())

    def _awaiting_task(self, job: Job) -> Caller | None:
        task = job.awaiting_task(self._loops)
        if task is not None:
            self._loops = (task.get_loop(),)
        return task

    def _take_own(self, release: Release, caller: Caller) -> bool:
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
            return True
        record.has_acquired = True
        if any(map(release.take, reversed(own))):
            return True
        if record.has_failed:
            any(release.take(entry) for entry in self._waits() if entry.belongs_to(caller))
        else:
            _refuse(release, held, "this caller's own lease has already been released")
        return True

    def _take_handed_over(self, release: Release, record: _Record) -> None:
        release.is_counted = True
        held = self.held()
        leases = [entry for entry in held if not entry.is_block] or held
        if self._is_for_a_failed_job(release, leases):
            record.site = record.site or release.site
            _refuse(release, held, "it may belong to an acquire that has failed in another job of the pool")
            return
        if record.site is None and self._is_for_an_empty_parent(release, held):
            return
        if record.site is not None:
            # A consumer repeats its release in a loop. For a mutex, it must also be a known producer that hands over.
            leases = [entry for entry in leases if not entry.is_block and record.site == release.site]
            leases = [entry for entry in leases if entry.claim.terms.mode == "permits" or self._has_served(record, entry)]
            if not leases:
                _refuse(release, held, "this caller has already released a lease")
                return
        is_first = record.site is None
        if leases or self._waits():
            record.site = release.site
            record.producers = frozenset(self._record(entry.acquirer) for entry in leases)
            record.producer_sites |= {entry.site for entry in leases if entry.site}
            record.has_served_orphan = any(map(_is_orphan, leases))
        if self._take_by_context(release, held if is_first else leases, leases):
            return
        if not leases:
            any(map(release.take, self._waits()))
        elif not leases[0].is_block:
            release.is_hand_over = True
            self._suspects = tuple(dict.fromkeys((*self._suspects, *leases)))
            self.undecided += 1
            self.settle(release)
            if not release.has_taken():
                _refuse(release, held, "several callers have leases, so it takes effect only when it is certain which is meant")
        elif len({entry.hold for entry in leases}) == 1:
            release.take(leases[0], is_loss=True)
        else:
            _refuse(release, held, "several blocks hold it")

    def _has_served(self, record: _Record, entry: Entry) -> bool:
        """Whether a consumer has released for an entry's acquirer or line before. Acquirers that have ended count as one."""
        if entry.site in record.producer_sites:
            return True
        return self._record(entry.acquirer) in record.producers or (record.has_served_orphan and _is_orphan(entry))

    def _is_for_a_failed_job(self, release: Release, leases: list[Entry]) -> bool:
        """Counts a release against a failure that no known caller has released for. The last release then frees the lease."""
        is_from_job = isinstance(release.caller, Job)
        leases = [entry for entry in leases if is_from_job or isinstance(entry.caller, Job)]
        if leases or is_from_job:
            for entry in self._waits():
                if isinstance(entry.caller, Job) and entry.caller.is_given_up() and release.take(entry):
                    return True
        # A lease that was requested after the failure is not affected, or jobs that never release would block all hand-overs.
        earliest = min((entry.requested for entry in leases), default=math.inf)
        failed = [item for item in list(self._failed_jobs.items()) if item[1].serial > earliest and not item[1].job.is_running()]
        if failed:
            # A task that is known and still running can release for its own failure.
            record, _ = min(failed, key=lambda item: item[1].job.has_live_task())
            self._failed_jobs.pop(record, None)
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
        if record is None or not record.has_acquired or any(isinstance(entry.caller, Job) for entry in leases):
            return False
        if not record.has_failed:
            _refuse(release, held, "the lease of this caller's task has already been released")
        return True

    def _waits(self) -> list[Entry]:
        return [entry for entry in list(self.waiting) if entry.hold is not None and not entry.is_inherited()]


def _mutex() -> threading.RLock:
    return _mutexes.setdefault(os.getpid(), threading.RLock())


def _is_orphan(entry: Entry) -> bool:
    """Whether the acquirer has ended, and therefore cannot be working under the lease."""
    return _callers.has_ended(entry.acquirer)


def _certain(suspects: list[Entry], count: int, waiting: set[Caller]) -> list[Entry]:
    """Returns the entries that ``count`` hand-overs free. One acquirer's leases are interchangeable, except for slots."""
    if suspects and suspects[0].claim.terms.has_slot:
        return suspects if count == len(suspects) else []
    # An acquirer that has ended, or that is waiting for another lease, is not working under its leases.
    certain = [entry for entry in suspects if entry.acquirer in waiting or _is_orphan(entry)][:count]
    by_acquirer: dict[Caller, list[Entry]] = {}
    for entry in suspects:
        if entry not in certain:
            by_acquirer.setdefault(entry.acquirer, []).append(entry)
    # Only so many leases remain in use. An acquirer that has more than that must have handed over the rest.
    in_use = len(suspects) - count
    return certain + [entry for own in by_acquirer.values() for entry in own[: max(0, len(own) - in_use)]]


def _refuse(release: Release, held: list[Entry], reason: str) -> None:
    if held:
        release.warning = (
            f"release() has freed no lease of {quoted(held[0].claim.keys[0])}, because {reason}; "
            "call Lease.release() on the lease that acquire() returns"
        )
