"""Locks: the mutex, the two sides of a read-write lock, and the permits of a semaphore."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple, TypedDict, cast, overload

from . import _arguments, _callers, _generators
from ._claim import Terms
from ._decorator import decorate
from ._errors import Invalid, quoted
from ._lease import Lease
from ._policy import policy_fields, retry_fields
from ._release import Release
from ._section import Section
from ._template import reject_fields

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from typing_extensions import TypedDict

    from ._arguments import Duration, Key, Value
    from ._claim import OnLost
    from ._client import Client
    from ._entry import Entry
    from ._inspection import Holder, Waiting
    from ._policy import Policy, Retry

    class LockOptions(TypedDict, total=False):
        """The keyword arguments of :meth:`Client.lock` that do not select the mode."""

        wait: Duration | None
        ttl: Duration | None
        value: Value
        on_lost: OnLost | None
        grace: Duration | None
        reentrant: bool
        renew: bool
        retry: Retry | None
        policy: Policy | None
        on_wait: Callable[[Waiting], object] | None
        max_hold: Duration | None


#: Stands for the ``wait`` with which the lock was created.
_OWN_WAIT: Any = object()
#: PostgreSQL stores this in place of a larger total.
_PORTABLE_PERMITS = 2**31 - 1


class LockArguments(NamedTuple):
    """The keyword arguments of :meth:`Client.lock`, as they were passed."""

    wait: object
    ttl: object
    shared: object
    permits: object
    of: object
    slot: object
    value: object
    on_lost: object
    grace: object
    reentrant: object
    renew: object
    retry: object
    policy: object
    on_wait: object
    max_hold: object


def lock_terms(*arguments: object) -> Terms:
    """Converts the values of :class:`LockArguments`."""
    return Terms(_describe_lock, LockArguments(*arguments))


#: Most programs use a few combinations of options for many keys.
cached_lock_terms = functools.lru_cache(maxsize=256, typed=True)(lock_terms)


def _describe_lock(terms: Terms, options: LockArguments) -> dict[str, Any]:
    terms.is_lock = True
    fields = terms.describe_lease("acquire", options.ttl, options.on_lost, options.grace, options.max_hold)
    terms.wait = _arguments.wait(options.wait)
    terms.is_reentrant = bool(options.reentrant)
    if options.shared:
        terms.mode = "shared"
        fields["shared"] = True
    if options.permits is not None or options.of is not None:
        if options.permits is None or options.of is None:
            raise Invalid("permits and of must be passed together")
        terms.mode = "permits"
        terms.permits = fields["permits"] = _arguments.count("permits", options.permits)
        terms.total_permits = fields["of"] = _arguments.count("of", options.of)
    if options.slot:
        terms.has_slot = True
        fields["slot"] = True
    if options.value:
        fields.update(_arguments.value_field(options.value))
    if not options.renew:
        terms.is_renewed = fields["renew"] = False
    if options.retry is not None:
        terms.has_retry = True
        fields["retry"] = retry_fields(options.retry)
    if options.policy is not None:
        fields["policy"] = policy_fields(options.policy)
    if options.on_wait is not None:
        terms.wait_callback = _arguments.callback("on_wait", options.on_wait)
        fields["report_holder"] = True
    return fields


class Attempt(Section[Lease | None]):
    """A block that is entered with ``None`` instead of a lease if the lock is busy, or if the job has already run.

    As a decorator, it skips the call in those cases and returns ``None``.
    """

    _is_optional = True

    @overload
    def __call__[**Parameters, Result](
        self, function: Callable[Parameters, Coroutine[Any, Any, Result]]
    ) -> Callable[Parameters, Coroutine[Any, Any, Result | None]]: ...

    @overload
    def __call__[**Parameters, Result](self, function: Callable[Parameters, Result]) -> Callable[Parameters, Result | None]: ...

    def __call__(self, function: Callable[..., Any]) -> Any:
        reject_fields(self._claim.keys, function)
        return decorate(function, lambda _args, _kwargs: self)


class Acquirable[LeaseType: Lease](Section[LeaseType]):
    """A section that can also be acquired and released without a block."""

    def __call__[Decorated: Callable[..., Any]](self, function: Decorated) -> Decorated:
        """Holds the lock during each call of a function. :func:`current_lease` returns the lease."""
        reject_fields(self._claim.keys, function)
        return cast("Decorated", decorate(function, lambda _args, _kwargs: self))

    def acquire(self, wait: Duration | None = _OWN_WAIT) -> LeaseType:
        """Blocks until the lock is acquired, and returns its lease. Call :meth:`Lease.release` to release the lock.

        :param wait: The timeout for this call, in place of the lock's own.
        """
        return cast("LeaseType", self._acquire_unguarded(wait, is_optional=False))

    def try_acquire(self, wait: Duration | None = 0) -> LeaseType | None:
        """Like :meth:`acquire`, but returns ``None`` if the lock is busy. An outage still raises :class:`Unavailable`."""
        return self._acquire_unguarded(wait, is_optional=True)

    def acquire_async(self, wait: Duration | None = _OWN_WAIT) -> Coroutine[Any, Any, LeaseType]:
        """Like :meth:`acquire`. Cancelling it leaves the queue. Unlike ``async with``, a loss does not cancel the task."""
        entry = self._new_entry(is_block=False)
        return cast("Coroutine[Any, Any, LeaseType]", self._acquire_unguarded_async(entry, wait, False))

    def try_acquire_async(self, wait: Duration | None = 0) -> Coroutine[Any, Any, LeaseType | None]:
        """Like :meth:`try_acquire`."""
        return self._acquire_unguarded_async(self._new_entry(is_block=False), wait, True)

    def release(self) -> bool:
        """Releases the newest lease that the caller has acquired from this object, and waits for the result.

        The caller is the current task, pool job or thread. Any other caller must use :meth:`Lease.release`.

        :return: False if the lock had been lost.
        :raises Invalid: If the caller has no such lease. The error is a ``RuntimeError`` too, and is also logged.
        """
        return self._new_release().run()

    def release_async(self) -> Coroutine[Any, Any, bool]:
        """Like :meth:`release`. The release continues if this is cancelled."""
        return self._new_release().run_async()

    def _new_release(self) -> Release:
        return Release(self._own_entries(), required_key=self._claim.keys[0])

    def _own_entries(self) -> list[Entry]:
        """Returns the caller's entries, newest first. Those of a running generator precede the others."""
        entries = list(self._granted)[::-1]
        running = _generators.running_generators() if any(entry.generator for entry in entries) else []
        caller = _callers.current_caller()
        # A generator keeps its leases when another caller advances it, or when its event loop closes it in a new task.
        of_generators = [entry for entry in entries if entry.generator in running]
        # One caller can advance several calls of a generator function, and each works under its own lease.
        running_code = [frame.f_code for frame in running]
        others = [entry for entry in entries if getattr(entry.generator, "f_code", None) not in running_code]
        return of_generators + [entry for entry in others if entry.belongs_to(caller)]

    def _wait_of(self, wait: object) -> float | None:
        return self._wait if wait is _OWN_WAIT else _arguments.wait(wait)

    def _acquire_unguarded(self, wait: object, is_optional: bool) -> LeaseType | None:
        entry = self._new_entry(is_block=False)
        try:
            return cast("LeaseType | None", self._acquire(entry, self._wait_of(wait), is_optional))
        except BaseException:
            entry.abandon()
            raise

    async def _acquire_unguarded_async(self, entry: Entry, wait: object, is_optional: bool) -> LeaseType | None:
        """The entry is created by the caller, because a timeout or a shield can run this coroutine in another task."""
        try:
            entry.set_owner()
            return cast("LeaseType | None", await self._acquire_async(entry, self._wait_of(wait), is_optional))
        except BaseException:
            entry.abandon()
            raise


class Lock(Acquirable[Lease]):
    """A lock that is held for the duration of a ``with`` or ``async with`` block. Create it with :meth:`Client.lock`.

    If the lock is lost, a ``with`` block keeps running and raises :class:`Lost` at its end. An ``async with`` block is
    cancelled and then raises :class:`Lost`. Threads and tasks can share one ``Lock``, and then wait for each other.
    """

    def attempt(self, wait: Duration | None = 0) -> Attempt:
        """Returns a block or a decorator that does not raise :class:`Busy`. See :class:`Attempt`."""
        return Attempt(self._claim, _arguments.wait(wait), self._granted)

    def owned(self) -> bool:
        """Whether the caller holds this lock object. No request is sent."""
        return any(entry.hold is not None and Lease(entry, entry.hold, self).is_held for entry in self._own_entries())

    def locked(self) -> bool:
        """Whether any client holds one of the keys, in any mode."""
        return bool(self.holders())

    async def locked_async(self) -> bool:
        """Like :meth:`locked`."""
        return bool(await self.holders_async())

    def holders(self) -> list[Holder]:
        """Returns the current holders of the keys."""
        self._claim.check()
        return [holder for key in self._claim.keys for holder in self._claim.client.inspect(key).holders]

    async def holders_async(self) -> list[Holder]:
        """Like :meth:`holders`."""
        self._claim.check()
        return [holder for key in self._claim.keys for holder in (await self._claim.client.inspect_async(key)).holders]


class ReadWriteLock:
    """A lock that admits many readers or one writer. Create it with :meth:`Client.rw_lock`."""

    def __init__(self, client: Client, key: Key, options: LockOptions) -> None:
        #: The lock that readers share.
        self.read = client.lock(key, shared=True, **options)
        #: The exclusive lock. It is the same lock as :meth:`Client.lock` of the key.
        self.write = client.lock(key, **options)


class Semaphore(Lock):
    """A counting semaphore. Used as a lock, it acquires one permit. Create it with :meth:`Client.semaphore`."""

    def permits(self, count: int) -> Lock:
        """Returns a lock on several permits, which are acquired and released together."""
        return Lock(self._claim.with_permits(_arguments.count("count", count)), self._wait)

    def available(self) -> int:
        """Returns the number of permits that are not held. Raises :class:`Invalid` if the holders use another total."""
        return self._free_permits(self._claim.client._call(self._inspection())["holders"])

    async def available_async(self) -> int:
        """Like :meth:`available`."""
        return self._free_permits((await self._claim.client._call_async(self._inspection()))["holders"])

    def _inspection(self) -> dict[str, str]:
        self._claim.check()
        return {"op": "inspect", "key": self._claim.keys[0]}

    def _free_permits(self, holders: list[dict[str, Any]]) -> int:
        total = self._claim.terms.total_permits
        stored = holders[0].get("of") if holders else None
        if stored not in (None, total, min(total, _PORTABLE_PERMITS)):
            key = quoted(self._claim.keys[0])
            raise Invalid(
                f"{key} has a total of {stored} permits, not {total}; all clients of a key must use the same total; "
                "to change the total, use a new key, and acquire both keys until every client uses the new one"
            )
        return max(0, total - sum(int(holder.get("take") or total) for holder in holders))
