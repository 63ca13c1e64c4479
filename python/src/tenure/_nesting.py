"""Detects an acquire that would wait for its own caller, and finds the lock that a reentrant acquire enters again.

The *owner* of an entry is the task that acquired it, or else the job of a pool, or else the thread. A nested acquire runs on
the same thread as the enclosing one, so entries are indexed by thread and key.

Two kinds of entries cause no deadlock, because they can end while their owner waits: permits that were taken without a block,
and the entries of a suspended generator. A reentrant acquire enters the latter, unless the generator has been abandoned.
"""

from __future__ import annotations

import contextlib
import itertools
from contextvars import ContextVar
from typing import TYPE_CHECKING

from . import _callers, _generators
from ._errors import AsyncDeadlock, Deadlock, log, quoted

if TYPE_CHECKING:
    import threading

    from ._claim import Claim
    from ._entry import Entry
    from ._hold import Hold

#: The serial numbers of the last entries that were granted in this context, or in the one that it was copied from.
_latest: ContextVar[tuple[int, ...]] = ContextVar("tenure_latest_entries", default=())
#: This bounds the cost of an acquire for a caller that holds many locks.
_MAX_EARLIER_SERIALS = 16
_open_serials: set[int] = set()
new_serial = itertools.count(1).__next__


class Index:
    """The entries of one thread. It is an attribute of that thread, so that it keeps nothing alive after the thread's end."""

    def __init__(self) -> None:
        #: The entries that hold a lock: by key, and then by owner.
        self.held: dict[str, dict[object, list[Entry]]] = {}
        #: The entries that the thread removes at its next acquire.
        self.discarded: list[Entry] = []


def index_of(thread: threading.Thread) -> Index:
    index: Index = vars(thread).get("_tenure_index") or vars(thread).setdefault("_tenure_index", Index())
    return index


def remember(entry: Entry) -> None:
    entry.serial = new_serial()
    _open_serials.add(entry.serial)
    earlier = filter(_open_serials.__contains__, _latest.get()[-_MAX_EARLIER_SERIALS:])
    entry.context_token = _latest.set((*earlier, entry.serial))
    for key in _indexed_keys(entry):
        entry.index.held.setdefault(key, {}).setdefault(entry.owner, []).append(entry)


def forget(entry: Entry) -> None:
    if entry.serial in _open_serials:
        _remove(entry)
        _open_serials.discard(entry.serial)


def discard(entry: Entry, _guard: object = None) -> None:
    """Forgets an entry whose owner may be acquiring the key again, so that no other thread may update the index."""
    entry.index.discarded.append(entry)
    _open_serials.discard(entry.serial)


def _remove(entry: Entry) -> None:
    for key in _indexed_keys(entry):
        by_owner = entry.index.held.get(key)
        if by_owner is None:
            continue
        others = [other for other in by_owner.get(entry.owner, ()) if not other.has_left and other is not entry]
        if others:
            by_owner[entry.owner] = others
        else:
            by_owner.pop(entry.owner, None)
        if not by_owner:
            entry.index.held.pop(key, None)


def _indexed_keys(entry: Entry) -> tuple[str, ...]:
    return () if _is_bare_permit(entry) else entry.claim.keys


def _is_bare_permit(entry: Entry) -> bool:
    return not entry.is_block and entry.claim.terms.mode == "permits"


def is_called_by(entry: Entry, caller: object) -> bool:
    """Whether the caller acquired the entry, or runs outside any task in a context that it has from the entry's task."""
    if entry.belongs_to(caller) or (entry.generator is not None and entry.generator in _generators.running_generators()):
        return True
    return entry.is_of_task and _callers.current_task() is None and _latest.get()[-1:] == (entry.serial,)


def may_be_nested(entry: Entry) -> bool:
    while entry.index.discarded:
        # A signal handler may take the last entry first.
        with contextlib.suppress(IndexError):
            _remove(entry.index.discarded.pop())
    for key in entry.claim.keys:  # noqa: SIM110 - This is a hot path, where a generator would be measurable.
        if key in entry.index.held:
            return True
    return False


def entry_to_reenter(entry: Entry) -> Entry | None:
    """Returns an entry of the same owner that covers the entry's claim. Raises :class:`Lost` if its lock is lost."""
    for outer in _own_entries(entry, entry.claim.keys[0]):
        if outer.hold is None or not _covers(outer.hold, entry.claim):
            continue
        if _generators.is_abandoned(outer.generator) and not _enclosing([outer]):
            continue
        # Each permit without a block may go to a worker of its own, so two of them never share a hold.
        if _is_bare_permit(entry) and any(_is_bare_permit(other) and not other.has_left for other in outer.hold.entries[:]):
            continue
        loss = outer.current_loss()
        if loss is None:
            return outer
        if outer.expiring_lock is None or outer.expiring_lock() is not None:
            raise outer.loss_error(loss)
    return None


def check(entry: Entry, wait: float | None, blocks_thread: bool) -> Deadlock | None:
    """Raises :class:`Deadlock` if the acquire cannot succeed while its caller waits.

    A nested read lock can succeed, unless a writer is queued. In that case the error is returned instead. The caller must then
    try only once, and raise the error if the lock is busy.
    """
    claim = entry.claim
    is_unbounded = wait is None and not claim.terms.has_retry
    error_if_busy = None
    for key in claim.keys:
        stalled = [outer for outer in _stalled_entries(entry, key, blocks_thread) if _keeps_lock(outer)]
        # Another client of the same store may stand for another process, so a bounded wait for it is left alone.
        stalled = [outer for outer in stalled if is_unbounded or outer.claim.client is claim.client]
        # Without a block, another thread may be about to release the lock.
        certain = [outer for outer in stalled if _is_certain(outer, entry, is_unbounded)]
        if _conflict(certain, claim):
            raise _deadlock(key, entry, certain[0], blocks_thread)
        if is_unbounded and _conflict(stalled + [outer for outer in _own_entries(entry, key) if outer.loss is None], claim):
            log.warning("waiting for %s, which this caller has acquired and not released", quoted(key))
        elif is_unbounded and claim.terms.mode == "shared" and any(set(claim.keys) <= set(outer.claim.keys) for outer in certain):
            error_if_busy = _deadlock(key, entry, certain[0], blocks_thread)
    return error_if_busy


def check_queue(entry: Entry, holds: list[Hold]) -> None:
    """Raises :class:`Deadlock` if a call that blocks an event loop would queue behind one of that loop's tasks.

    The task would be granted the lock, and could never run to release it.
    """
    queued = [other for hold in holds for other in hold.entries[:] if other.thread is entry.thread and not other.serial]
    queued = _on_the_same_store(entry, queued)
    for key in entry.claim.keys:
        if _conflict([other for other in queued if key in other.claim.keys], entry.claim):
            error = Deadlock(
                f"{quoted(key)} is awaited by another task of this event loop, so waiting might never end; "
                "use `async with` or acquire_async(), which do not block the event loop"
            )
            error.key = key
            raise error


def _keeps_lock(outer: Entry) -> bool:
    return outer.loss is None or (outer.loss == "closed" and outer.hold is not None and outer.hold.has_running_block())


def _is_certain(outer: Entry, entry: Entry, is_unbounded: bool) -> bool:
    is_of_another_task = outer.owner is not entry.owner and outer.is_of_task
    return outer.is_block or outer.registry is entry.registry or (is_of_another_task and is_unbounded)


def _own_entries(entry: Entry, key: str) -> list[Entry]:
    own = _on_the_same_store(entry, entry.index.held.get(key, {}).get(entry.owner, []))
    return own if entry.is_of_task else [outer for outer in own if _is_in_this_context(outer)]


def _enclosing(entries: list[Entry]) -> list[Entry]:
    """Omits the entries of suspended generators."""
    running = _generators.running_generators() if any(outer.generator for outer in entries) else []
    return [outer for outer in entries if outer.generator is None or outer.generator in running]


def _stalled_entries(entry: Entry, key: str, blocks_thread: bool) -> list[Entry]:
    """Returns the entries for a key whose owners cannot continue while the entry waits."""
    stalled = _enclosing(_own_entries(entry, key))
    by_owner = entry.index.held.get(key, {})
    if entry.is_of_task:
        # A block of the thread or the job surrounds the event loop. A blocking call stops the loop's other tasks too.
        stalled += _enclosing(_on_the_same_store(entry, by_owner.get(_callers.current_scope(entry.thread), [])))
        for owner in list(by_owner) if blocks_thread else ():
            if owner is not entry.owner:
                stalled += [outer for outer in _on_the_same_store(entry, by_owner.get(owner, [])) if outer.is_of_task]
    return stalled


def _on_the_same_store(entry: Entry, entries: list[Entry]) -> list[Entry]:
    active = [outer for outer in entries if not outer.has_left and not outer.is_inherited()]
    active = [outer for outer in active if outer.test_store is entry.test_store]
    return [outer for outer in active if outer.claim.client._store_identity() == entry.claim.client._store_identity()]


def _is_in_this_context(outer: Entry) -> bool:
    """Tells nested code from an unrelated job of a pool that this package does not know.

    A framework may enter a block on a worker thread, and reuse that thread while the block is open. Each of its jobs then
    usually has its own context.
    """
    latest = _latest.get()
    if outer.serial in latest or outer.context_token is None:
        return True
    try:
        # Only the context that has created a token accepts it.
        _latest.reset(outer.context_token)
    except ValueError:
        return False
    outer.context_token = None
    outer.context_token = _latest.set(latest)
    return True


def _mode_of(hold: Hold) -> str:
    return hold.claim.terms.mode if hold.grant is None else str(hold.grant["mode"])


def _covers(hold: Hold, claim: Claim) -> bool:
    outer = hold.claim.terms
    inner = claim.terms
    if not set(claim.keys) <= set(hold.claim.keys) or (inner.has_slot and not outer.has_slot):
        return False
    # Only code that has chosen the same policy may run without the lock.
    if hold.grant is not None and "degraded" in hold.grant and inner.fields != outer.fields:
        return False
    if inner.mode == "permits":
        return outer.total_permits == inner.total_permits and outer.permits >= inner.permits
    return _mode_of(hold) in ("exclusive", inner.mode)


def _conflict(entries: list[Entry], claim: Claim) -> bool:
    holds = {entry.hold for entry in entries if entry.hold is not None}
    if not holds:
        return False
    if claim.terms.mode == "exclusive" or any(_mode_of(hold) != claim.terms.mode for hold in holds):
        return True
    return (
        claim.terms.mode == "permits"
        and sum(hold.claim.terms.permits for hold in holds) + claim.terms.permits > claim.terms.total_permits
    )


def _deadlock(key: str, entry: Entry, outer: Entry, blocks_thread: bool) -> Deadlock:
    if outer.owner is entry.owner:
        if entry.claim.terms.is_reentrant:
            advice = "this mode cannot be entered again"
        elif outer.is_block:
            advice = "pass reentrant=True to enter it again"
        else:
            # With reentrant=True, all workers to which the leases are handed would hold the lock together.
            advice = "release it first, or, if another thread or task will, create a new lock object for each acquire"
        reason = f"is already held by this {'task' if entry.is_of_task else 'thread'}"
    elif not outer.is_of_task:
        advice = "acquire it either outside the event loop or inside"
        reason = "is held by the code that runs this event loop"
    else:
        advice = "use `async with` or acquire_async(), which do not block the event loop"
        reason = "is held by another task of this event loop"
    error = (Deadlock if blocks_thread else AsyncDeadlock)(f"{quoted(key)} {reason}, so waiting would never end; {advice}")
    error.key = key
    return error
