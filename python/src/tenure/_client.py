"""The client, which creates locks and owns the helper process."""

from __future__ import annotations

import asyncio
import itertools
import os
import re
import threading
import time
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ClassVar, Unpack, cast

from . import _arguments, _closing, _loop, _polling, _serving, _supervision
from ._channel import working_directory
from ._claim import Claim, Terms
from ._connection import Connection, encode_fields
from ._decorator import decorate
from ._election import Election
from ._errors import Full, Invalid
from ._hold import Hold
from ._inspection import Holder, KeyState, Pruned, holder_of, pruned_of, state_of
from ._lock import Lock, ReadWriteLock, Semaphore, cached_lock_terms, lock_terms
from ._once import Once, describe_job
from ._request import FINISHED, Request
from ._template import key_of_call

if TYPE_CHECKING:
    import datetime
    from types import TracebackType

    from ._arguments import Duration, Key, Url, Value
    from ._channel import Event
    from ._claim import OnLost
    from ._inspection import Waiting
    from ._lock import LockOptions
    from ._policy import Policy, Retry
    from .testing import Store

_RELATIVE_SQLITE = re.compile(r"\s*(jdbc:)?sqlite3?:(?!/)")
_new_number = itertools.count(1).__next__


class Client:
    """A client for one store. Threads and tasks can share it, and a forked child can use it to acquire its own locks.

    The client connects when it is first used. It is pickled as its URL and the directory in which it was created.

    :param url: The store's URL, in the format of ``tenure run --engine``. By default, the client reads ``TENURE_URL`` or
        ``TENURE_URL_FILE``. If neither is set, its first use raises :class:`Invalid`. ``"local:"`` needs no server, but does
        not exclude other machines.
    """

    #: The test store that all clients currently use in place of their own.
    _capturing_store: ClassVar[Store | None] = None
    #: The test store that has created this client.
    _own_store: Store | None = None

    def __init__(self, url: Url | None = None) -> None:
        self._url = None if url is None else _url_of(url)
        #: Relative paths must name the same files for each helper that this client starts.
        self._directory = working_directory()
        self._number = _new_number()
        self._connection: Connection | None = None
        # Each process has its own mutex, because another thread may have held the parent's at the time of a fork.
        self._connecting: dict[int, threading.RLock] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        if self._own_store is not None:
            raise TypeError("the client of a test store cannot be pickled, because other processes cannot reach that store")
        return type(self), (() if self._url is None else (self._url,)), {"_directory": self._directory}

    def lock(
        self,
        key: Key,
        *others: Key,
        wait: Duration | None = None,
        ttl: Duration | None = None,
        shared: bool = False,
        permits: int | None = None,
        of: int | None = None,
        slot: bool = False,
        value: Value = "",
        on_lost: OnLost | None = None,
        grace: Duration | None = None,
        reentrant: bool = False,
        renew: bool = True,
        retry: Retry | None = None,
        policy: Policy | None = None,
        on_wait: Callable[[Waiting], object] | None = None,
        max_hold: Duration | None = None,
    ) -> Lock:
        """Returns a lock that is not yet acquired. Durations are seconds or a ``timedelta``.

        :param key: The name of the lock.
        :param others: Additional keys. The lock acquires either all keys or none.
        :param wait: The acquire timeout. With 0, try once. By default, wait indefinitely.
        :param ttl: The lock expires this long after its last renewal.
        :param shared: Acquire a read lock, which other readers can share.
        :param permits: Use the key as a semaphore, and acquire this many permits.
        :param of: The semaphore's total number of permits.
        :param slot: With ``permits``, also acquire the lowest free slot number. See :attr:`Lease.slot`.
        :param value: What other clients see when they inspect the holder.
        :param on_lost: A function to call if the lock is lost, or a signal for this process, such as ``"TERM"``. Unless the
            process releases the lock within ``grace`` of the signal, it is killed before its lease expires. This works even
            while the interpreter is blocked. After a forced release or data loss, the signal follows the next renewal.
        :param grace: The time between that signal and SIGKILL. The default is 2 s, or a third of the TTL if that is less.
        :param reentrant: If this thread, task or pool job already holds the key, enter it again with the same token.
        :param renew: With ``False``, the lock expires after one TTL unless :meth:`Lease.extend` is called.
        :param retry: Poll the lock instead of joining its queue.
        :param policy: What to do while the store is unavailable.
        :param on_wait: A function that is called on another thread during a long wait, whenever the holder changes.
        :param max_hold: The lock is lost when it has been held for this long. By default, there is no limit.
        """
        options = (
            wait,
            ttl,
            shared,
            permits,
            of,
            slot,
            value,
            on_lost,
            grace,
            reentrant,
            renew,
            retry,
            policy,
            on_wait,
            max_hold,
        )
        try:
            # A cache must not keep callbacks alive, and a value tends to differ each time.
            terms = lock_terms(*options) if on_lost or on_wait or value else cached_lock_terms(*options)
        except TypeError:
            # An argument may merely be unhashable. This call raises the error that names it.
            terms = lock_terms(*options)
        return Lock(Claim(self, terms, key, others), terms.wait)

    def rw_lock(self, key: Key, **options: Unpack[LockOptions]) -> ReadWriteLock:
        """Returns a read-write lock. The options are those of :meth:`lock`."""
        return ReadWriteLock(self, key, options)

    def semaphore(self, key: Key, permits: int, *, slot: bool = False, **options: Unpack[LockOptions]) -> Semaphore:
        """Returns a semaphore with a total of ``permits``, on which all clients of the key must agree."""
        claim = self.lock(key, permits=1, of=_arguments.count("permits", permits), slot=slot, **options)._claim
        return Semaphore(claim, claim.terms.wait)

    def synchronized[Decorated: Callable[..., Any]](
        self, key: str | Callable[..., Key], *, shared: bool = False, **options: Unpack[LockOptions]
    ) -> Callable[[Decorated], Decorated]:
        """Returns a decorator that locks a key which depends on the arguments of each call.

        :param key: A template such as ``"orders/{order_id}"``, or a function that receives the call's arguments.
        """
        if not isinstance(key, str) and not callable(key):
            raise _arguments.wrong_type("key", "a template or a function", key)
        self.lock("options", shared=shared, **options)._claim.check()

        def decorator(function: Decorated) -> Decorated:
            key_of = key_of_call(key, function) if isinstance(key, str) else lambda args, kwargs: key(*args, **kwargs)
            wrapped = decorate(function, lambda args, kwargs: self.lock(key_of(args, kwargs), shared=shared, **options))
            return cast("Decorated", wrapped)

        return decorator

    def election(
        self,
        key: Key,
        *,
        ttl: Duration | None = None,
        on_lost: OnLost | None = None,
        grace: Duration | None = None,
        policy: Policy | None = None,
        max_hold: Duration | None = None,
    ) -> Election:
        """Returns a leader election. The TTL is how long there is no leader after the leader's machine has failed."""
        options = {"ttl": ttl, "on_lost": on_lost, "grace": grace, "policy": policy, "max_hold": max_hold}
        return Election(self, _arguments.key("key", key), options)

    def once(
        self,
        key: Key,
        *,
        every: Duration | None = None,
        daily_at: str | datetime.time | None = None,
        schedule: str | None = None,
        tz: str | datetime.tzinfo | None = None,
        tick: str | int | datetime.date | None = None,
        slack: Duration | None = None,
        catch_up: Duration | None = None,
        rewind: bool = False,
        change_tz: bool = False,
        retries: int = 0,
        retry_failed: bool = False,
        keep_for: Duration | None = None,
        wait: Duration | None = None,
        ttl: Duration | None = None,
        on_lost: OnLost | None = None,
        grace: Duration | None = None,
        max_hold: Duration | None = None,
    ) -> Once:
        """Returns a job that only the first of its callers runs. A service runs it with :meth:`Once.start`.

        :param every: Run at most once per period, by the store's clock.
        :param daily_at: Run at most once a day. Each day begins at this time, such as ``"02:00"``.
        :param schedule: Run at most once for each time of a cron schedule, such as ``"0 2 * * MON"``.
        :param tz: The time zone of ``daily_at`` or ``schedule``. The default is UTC, which a call or a block rejects on a
            machine in another zone.
        :param tick: Run unless this tick has succeeded or a later one has run. See :meth:`Once.attempt`.
        :param slack: How early a run may start. The default is a tenth of the period, or five minutes for a daily job.
        :param catch_up: With ``daily_at`` or ``schedule``, run only for a scheduled time that has passed at most this long ago.
            A call within the slack before the next time waits for it. See :attr:`Lease.scheduled_at`.
        :param rewind: Run this tick even if a later one has run.
        :param change_tz: Replace the time zone that is stored with the key, instead of raising :class:`Invalid`.
        :param retries: Allow so many more attempts after a failed run, among all replicas and with a backoff, until a later time
            is due. ``start`` makes them itself. Any other call makes one, after waiting for a run in progress and the backoff.
        :param retry_failed: Like ``retries``, but without a limit on their number, and only within ``catch_up``.
        :param keep_for: Let the record of a run expire after this time. By default, it is kept.
        :param wait: How long to wait for the job's scheduled time and its lock. By default, wait indefinitely.
        """
        options = {
            "every": every,
            "daily_at": daily_at,
            "schedule": schedule,
            "tz": tz,
            "tick": tick,
            "slack": slack,
            "catch_up": catch_up,
            "rewind": rewind,
            "change_tz": change_tz,
            "retries": retries,
            "retry_failed": retry_failed,
            "keep_for": keep_for,
            "wait": wait,
            "ttl": ttl,
            "on_lost": on_lost,
            "grace": grace,
            "max_hold": max_hold,
        }
        claim = Claim(self, Terms(describe_job, options), key)
        claim.check()
        return Once(claim)

    def inspect(self, key: Key) -> KeyState:
        """Returns the holders, the waiters and the last run of a key."""
        return state_of(self._call({"op": "inspect", "key": _arguments.key("key", key)}))

    async def inspect_async(self, key: Key) -> KeyState:
        """Like :meth:`inspect`."""
        return state_of(await self._call_async({"op": "inspect", "key": _arguments.key("key", key)}))

    def held_keys(self, prefix: str = "", *, limit: int = 1000) -> list[str]:
        """Returns the held keys with a prefix, sorted. On Redis, this scans the whole database.

        :raises Full: If there are more than ``limit``.
        """
        return _keys_of(self._call(_listing(prefix, limit)), limit)

    async def held_keys_async(self, prefix: str = "", *, limit: int = 1000) -> list[str]:
        """Like :meth:`held_keys`."""
        return _keys_of(await self._call_async(_listing(prefix, limit)), limit)

    def force_release(self, key: Key, *, owner: str | None = None) -> list[Holder]:
        """Takes a lock from its holders, and returns them.

        **This breaks mutual exclusion if a holder is still alive.** It notices the loss with its next renewal.

        :param owner: Remove only the holder with this :attr:`Holder.owner`, and not one that has acquired the key since.
        """
        return [holder_of(holder) for holder in self._call(_forced_release(key, owner))["removed"]]

    async def force_release_async(self, key: Key, *, owner: str | None = None) -> list[Holder]:
        """Like :meth:`force_release`."""
        return [holder_of(holder) for holder in (await self._call_async(_forced_release(key, owner)))["removed"]]

    def prune(self, idle: Duration) -> Pruned:
        """Deletes expired run records, and the SQL rows of keys that have not been used for ``idle``."""
        return pruned_of(self._call({"op": "prune", "idle_ms": _arguments.milliseconds("idle", idle)}))

    async def prune_async(self, idle: Duration) -> Pruned:
        """Like :meth:`prune`."""
        return pruned_of(await self._call_async({"op": "prune", "idle_ms": _arguments.milliseconds("idle", idle)}))

    def run_forever(self, *, cancel_after: Duration | None = None) -> None:
        """Serves a process that only runs jobs and leaders. Call it on the main thread, after starting them.

        SIGTERM or SIGINT stops the loops of all clients, as :meth:`JobHandle.stop` does, and this returns when they have ended.
        A further SIGINT cancels their work. No other call installs signal handlers, and this one restores the earlier ones.

        :param cancel_after: How long after the signal the work is cancelled or abandoned. By default, it may finish.
        """
        if asyncio._get_running_loop() is not None:
            raise Invalid("run_forever() would block the event loop; use `await run_forever_async()`")
        with _serving.stopping_on_signals(_polling.limit("cancel_after", cancel_after)) as pauses:
            for pause in pauses:
                time.sleep(pause)

    async def run_forever_async(self, *, cancel_after: Duration | None = None) -> None:
        """Like :meth:`run_forever`."""
        with _serving.stopping_on_signals(_polling.limit("cancel_after", cancel_after)) as pauses:
            for pause in pauses:
                await asyncio.sleep(pause)

    def close(self) -> None:
        """Releases the client's locks, ends its jobs and leaders, and lets the helper process exit. The next use reconnects.

        A block that is still running is told of a loss, but keeps its lock until it ends. This waits up to 5 s for that.
        """
        connection, holds = self._disconnect()
        try:
            _closing.stop_blocks(holds)
        finally:
            ending = self._end(connection, holds)
        for owner, request in ending:
            owner.wait(request, FINISHED)

    async def close_async(self) -> None:
        """Like :meth:`close`."""
        connection, holds = self._disconnect()
        try:
            await _closing.stop_blocks_async(holds)
        finally:
            ending = self._end(connection, holds)
        for owner, request in ending:
            await owner.wait_async(request, FINISHED)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self.close_async()

    def _test_store(self) -> Store | None:
        return self._own_store or Client._capturing_store

    def _store_identity(self) -> object:
        """Returns a value that is equal for clients which are known to use the same store."""
        url = self._url or os.environ.get("TENURE_URL", "")
        # Each in-memory store is separate, and each client of a test store stands for another process.
        if url.startswith("memory:") or self._test_store() is not None:
            return self._number
        return (url, self._directory) if _RELATIVE_SQLITE.match(url) else url

    def _connect(self) -> tuple[Connection, bytes]:
        """Returns the connection of this process, and the fields that identify this client in a request."""
        store = self._own_store or Client._capturing_store
        if store is not None:
            return store._connect(), b',"client":%d' % self._number
        pid = os.getpid()
        connection = self._connection
        if connection is None or connection.pid != pid or not connection.is_open:
            with self._connecting.setdefault(pid, threading.RLock()):
                connection = self._connection
                if connection is None or connection.pid != pid or not connection.is_open:
                    connection = self._start_helper()
        return connection, b""

    def _start_helper(self) -> Connection:
        if self._url is not None and (not self._url.strip() or "\0" in self._url):
            raise Invalid("url must not be empty or contain a NUL; call Client() without an argument to use TENURE_URL")
        connection = self._connection = Connection(self._url, directory=self._directory)
        # The helper exits when its client is garbage-collected.
        weakref.finalize(self, _end_if_open, weakref.ref(connection)).atexit = False
        return connection

    def _disconnect(self) -> tuple[Connection | None, list[Hold]]:
        """Returns the client's own connection, and its holds, including those in a test store."""
        _loop.stop_loops_of(self)
        _supervision.excuse(self)
        connection, self._connection = self._connection, None
        store = self._test_store()
        requests = [*([] if connection is None else connection.requests()), *([] if store is None else store._holds())]
        holds = [hold for hold in requests if isinstance(hold, Hold) and hold.claim.client is self and not hold.is_inherited()]
        return (connection if connection is not None and connection.pid == os.getpid() else None), holds

    @staticmethod
    def _end(connection: Connection | None, holds: list[Hold]) -> list[tuple[Connection, Request]]:
        """Releases the locks that no block uses, and returns the requests to wait for. The helper of a test store continues."""
        helper_exit = None if connection is None else connection.end_after_blocks()
        ending = [] if connection is None or helper_exit is None else [(connection, helper_exit)]
        for hold in holds:
            if (helper_exit is None or hold.connection is not connection) and not hold.has_running_block():
                hold.give_back()
                ending.append((hold.connection, hold))
        return ending

    def _call(self, fields: dict[str, Any]) -> Event:
        connection, client_field = self._connect()
        return connection.call(encode_fields(fields) + client_field)

    async def _call_async(self, fields: dict[str, Any]) -> Event:
        connection, client_field = self._connect()
        return await connection.call_async(encode_fields(fields) + client_field)


def _end_if_open(reference: weakref.ref[Connection]) -> None:
    connection = reference()
    if connection is not None and connection.is_open:
        connection.end()


def _url_of(given: object) -> str:
    if isinstance(given, (str, bytes, os.PathLike)):
        return os.fsdecode(given)
    # The text of a SQLAlchemy URL hides its password.
    if hasattr(given, "render_as_string"):
        return str(given.render_as_string(hide_password=False))
    # The URL types of pydantic, yarl and httpx have a scheme, and their text is the URL.
    if hasattr(given, "scheme") and not isinstance(given, tuple):
        return str(given)
    raise _arguments.wrong_type("url", 'a string such as "redis://localhost"', given)


def _listing(prefix: object, limit: object) -> dict[str, Any]:
    return {"op": "list", "prefix": _arguments.text("prefix", prefix), "limit": _arguments.count("limit", limit)}


def _keys_of(listing: Event, limit: int) -> list[str]:
    if not listing["complete"]:
        raise Full(f"more than {limit} keys are held; pass a longer prefix or a greater limit")
    return list(listing["keys"])


def _forced_release(key: object, owner: object) -> dict[str, Any]:
    owners = None if owner is None else [_arguments.text("owner", owner)]
    return {"op": "force_release", "key": _arguments.key("key", key), "owners": owners}
