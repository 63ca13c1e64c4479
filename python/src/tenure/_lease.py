"""The lease, which is the holder's handle to an acquired lock."""

from __future__ import annotations

import asyncio
import datetime
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NoReturn

from . import _arguments, _callers, _nesting, _polling
from ._connection import boot_clock_ms, encode_fields
from ._errors import Invalid, Lost, quoted
from ._release import Release

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from ._arguments import Duration
    from ._channel import Event
    from ._entry import Entry
    from ._hold import Hold

_MAX_CAUSE_LENGTH = 200


class Lease:
    """An acquired lock. It is renewed in the background until it is released or lost."""

    def __init__(self, entry: Entry, hold: Hold, lock: object) -> None:
        assert hold.grant is not None
        self._entry = entry
        self._hold = hold
        self._grant = hold.grant
        # An entry that nobody may release is tracked for as long as its lock object lives, or this lease.
        self._lock = lock
        self.key: str = entry.claim.keys[0]

    def __repr__(self) -> str:
        return f"<Lease of {quoted(self.key)}, token {self.token}, {'held' if self.is_held else 'not held'}>"

    if not TYPE_CHECKING:

        def __await__(self) -> NoReturn:
            self._reject("acquire() blocks the event loop and cannot be awaited; use acquire_async() or `async with`")

        def __enter__(self, *_: object) -> NoReturn:
            self._reject("a lease is not a context manager; use the lock as the block, as in `with locks.lock(key, wait=5):`")

        # Python looks for the exit method before it calls the enter method.
        __exit__ = __aenter__ = __aexit__ = __enter__

    def _reject(self, message: str) -> NoReturn:
        """Raises for a misuse. The caller may have no name for its own lease, but any other lease has an owner at work."""
        if not self._entry.is_block and self._entry.belongs_to(_callers.current_caller()):
            self._entry.abandon()
            raise TypeError(f"{message}; {quoted(self.key)} has been released")
        raise TypeError(message)

    def __reduce__(self) -> NoReturn:
        raise TypeError("a lease belongs to its process and cannot be pickled; pass lease.token instead")

    @property
    def token(self) -> int:
        """The fencing token, which is greater than those of all earlier leases that this one excludes.

        Send it with every write, so that the resource can reject a stale holder.
        """
        return int(self._grant["token"]) if self.key == self._hold.claim.keys[0] else self.tokens[self.key]

    @property
    def tokens(self) -> dict[str, int]:
        """The fencing token of each key, for a lock with several keys."""
        tokens = self._grant.get("tokens", {self.key: self._grant["token"]})
        return {key: int(token) for key, token in tokens.items()}

    @property
    def slot(self) -> int | None:
        """The holder's slot number in the semaphore, or ``None`` if no slot was requested."""
        return self._grant.get("slot")

    @property
    def slot_key(self) -> str | None:
        """The key of the exclusive lock that stands for the slot. With a slot, :attr:`token` belongs to this key."""
        return self._grant.get("slot_key")

    @property
    def scheduled_at(self) -> datetime.datetime | None:
        """The scheduled time that the run of a daily or cron job serves, with the offset of the job's time zone."""
        text = self._grant.get("scheduled_at")
        return None if text is None else datetime.datetime.fromisoformat(text)

    @property
    def mode(self) -> str:
        """``"exclusive"``, ``"shared"`` or ``"permits"``."""
        return str(self._grant["mode"])

    @property
    def engine(self) -> str:
        """The engine that granted the lease, such as ``"redis"``."""
        return str(self._grant["engine"])

    @property
    def owner(self) -> str:
        """The ID under which the store lists this holder."""
        return str(self._grant["owner"])

    @property
    def is_degraded(self) -> bool:
        """Whether **no lock** backs this lease, because the store was unavailable and the policy allows running without it.

        A degraded lease has token 0 and is never held. It counts as lost when the time that the policy allows has passed.
        """
        return "degraded" in self._grant

    @property
    def valid_for(self) -> float:
        """The remaining validity in seconds. The lock cannot expire sooner, even if the store stops replying."""
        while self._entry.current_loss() is None and not self._entry.has_left and not self.is_degraded:
            remaining = min(self._hold.valid_until, self._hold.held_until) - boot_clock_ms()
            # Otherwise the lease has just become overdue, and the next round decides whether it is lost.
            if remaining > 0 or not self._hold.is_overdue(boot_clock_ms()):
                return max(0.0, remaining / 1000)
        return 0.0

    @property
    def is_held(self) -> bool:
        """Whether the lease is still valid. A forced release or data loss in the store is detected with the next renewal."""
        return self.valid_for > 0

    def check(self) -> None:
        """Raises :class:`Lost` if the lease was lost or released."""
        self._entry.raise_if_lost()
        if self._entry.has_left:
            error = Lost(f"{quoted(self.key)} has been released")
            error.key = self.key
            error.cause = "released"
            raise error

    @property
    def is_stopping(self) -> bool:
        """Whether the service is stopping, because the loop of this job or leader was told to. The lease stays valid.

        A loss does not set it. It is always false for a lease that neither ``start`` nor ``next_run`` has acquired.
        """
        return self._hold.stop is not None and self._hold.stop.is_set()

    def wait_for_stop(self, timeout: Duration | None = None) -> bool:
        """Sleeps until the service is stopping, at most for ``timeout``, and returns :attr:`is_stopping`.

        :raises Lost: If the lease is lost first.
        """
        for pause in _polling.pauses(_polling.limit("timeout", timeout), self._check_for_stop):
            time.sleep(pause)
        return self.is_stopping

    async def wait_for_stop_async(self, timeout: Duration | None = None) -> bool:
        """Like :meth:`wait_for_stop`."""
        # A loop around this call must let other tasks run, even without a timeout.
        await asyncio.sleep(0)
        for pause in _polling.pauses(_polling.limit("timeout", timeout), self._check_for_stop):
            await asyncio.sleep(pause)
        return self.is_stopping

    def _check_for_stop(self) -> bool:
        if not self.is_stopping:
            self.check()
        return self.is_stopping

    def hand_back(self) -> None:
        """Leaves the run of a job to another replica. Return from the job afterwards.

        Within about one TTL, another replica **starts the job from its beginning**, for the same scheduled time and even after
        ``catch_up``. The run counts as no failure, but the job is overdue until then. A later time that has passed runs instead.

        :raises Invalid: Unless this is the lease of a job whose service :attr:`is_stopping`.
        """
        if not self._hold.claim.terms.is_job or not self.is_stopping:
            raise Invalid("only a job whose service is stopping can hand its run back; check lease.is_stopping first")
        self._hold.is_handed_back = True

    def on_lost(self, call: Callable[[], object]) -> None:
        """Runs ``call`` on another thread when the lock is lost, or immediately if it is already lost."""
        self._entry.callbacks.append(_arguments.callback("call", call))
        if self._entry.loss is not None:
            self._entry.run_callbacks()

    def set_cause(self, text: str) -> None:
        """Sets what a job's run record shows if this run fails, in place of the exception's type. It does not fail the run.

        The record keeps 200 characters, and every user of the store can read them. Other locks record nothing.
        """
        self._hold.cause = _arguments.text("text", text)[:_MAX_CAUSE_LENGTH]

    def release(self) -> bool:
        """Releases exactly this lease, from any thread or task, and waits for the result. A second call does nothing.

        If the store does not reply, the lock expires after its TTL. For a block that another caller is running, this is a loss.

        :return: False if the lease had been lost or released.
        """
        return self._new_release().run()

    def release_async(self) -> Coroutine[Any, Any, bool]:
        """Like :meth:`release`. The release continues if this is cancelled."""
        return self._new_release().run_async()

    def _new_release(self) -> Release:
        entry = self._entry
        return Release([entry], is_loss=entry.is_block and not _nesting.is_called_by(entry, _callers.current_caller()))

    def extend(self, ttl: Duration) -> None:
        """Renews the lease now with a new TTL, which later renewals also use. Validity is never shortened."""
        self._renewed(self._hold.connection.call(self._extension(ttl)))

    async def extend_async(self, ttl: Duration) -> None:
        """Like :meth:`extend`."""
        self._renewed(await self._hold.connection.call_async(self._extension(ttl)))

    def downgrade(self) -> None:
        """Turns a write lock into a read lock, so that no other writer gets in between. The lease gets a greater token.

        If the store fails or the engine cannot do this, the lock is released and the lease is lost.
        """
        self._downgraded(self._hold.connection.call(self._begin_downgrade()))

    async def downgrade_async(self) -> None:
        """Like :meth:`downgrade`."""
        self._downgraded(await self._hold.connection.call_async(self._begin_downgrade()))

    def _request(self, operation: str, fields: dict[str, Any]) -> bytes:
        self.check()
        return encode_fields({"op": operation, "lease": self._hold.id, **fields})

    def _extension(self, ttl: Duration) -> bytes:
        return self._request("extend", {"ttl_ms": _arguments.milliseconds("ttl", ttl)})

    def _renewed(self, event: Event) -> None:
        self._hold.update({**event, "event": "renewed"})

    def _begin_downgrade(self) -> bytes:
        fields = self._request("downgrade", {})
        claim = self._hold.claim
        is_plain = claim.terms.is_lock and len(claim.keys) == 1 and claim.terms.loss_signal is None
        if self.mode != "exclusive" or not is_plain or len(self._hold.entries) > 1:
            raise Invalid(
                f"{quoted(self.key)} cannot be downgraded: it must be an exclusive lock on one key, "
                "without an on_lost signal, and must not have been entered again"
            )
        # From here on, readers may be admitted, even if this caller is interrupted before the reply.
        self._grant["mode"] = "shared"
        return fields

    def _downgraded(self, event: Event) -> None:
        self._grant["token"] = event["token"]
        self._renewed(event)
