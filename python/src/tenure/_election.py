"""Leader election, and observing the leader."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from . import _arguments
from ._claim import Claim, Terms
from ._connection import Connection, encode_fields
from ._errors import quoted
from ._inspection import KeyState, Leader, leader_of
from ._lease import Lease
from ._lock import Acquirable
from ._policy import policy_fields
from ._request import ANSWERED, PENDING, Request
from ._stop import Stoppable
from ._task_loop import TaskLoop
from ._thread_loop import ThreadLoop
from ._work import check_function

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable, Generator

    from ._arguments import Duration, Value
    from ._channel import Event
    from ._client import Client
    from ._loop import JobHandle


class Leadership(Lease):
    """The lease of a leader."""

    def proclaim(self, value: Value) -> None:
        """Changes the value that other clients see. The fencing token stays the same."""
        self._hold.connection.call(self._request("proclaim", _arguments.value_field(value)))

    async def proclaim_async(self, value: Value) -> None:
        """Like :meth:`proclaim`."""
        await self._hold.connection.call_async(self._request("proclaim", _arguments.value_field(value)))


class Campaign(Acquirable[Leadership]):
    """A candidacy, which is used like a :class:`Lock`. Entering it waits until elected, and leaving it resigns."""

    _lease_class = Leadership


class _StoppableCampaign(Stoppable[Leadership]):
    _lease_class = Leadership


class Election:
    """An election among all candidates that campaign for one key. Create it with :meth:`Client.election`."""

    def __init__(self, client: Client, key: str, options: dict[str, Any]) -> None:
        self._client = client
        self._key = key
        self._options = options
        # This reports an argument of the wrong type now, rather than at the first campaign.
        self.campaign()

    def __repr__(self) -> str:
        return f"<Election of {quoted(self._key)}>"

    def campaign(self, value: Value = "", *, wait: Duration | None = None) -> Campaign:
        """Returns a candidacy that has not begun yet. By default, a candidate waits through an outage of up to a day.

        :param value: What other clients see while this candidate leads, such as its address.
        :param wait: The timeout in seconds. With 0, lead only if there is no leader. By default, wait indefinitely.
        """
        claim = Claim(self._client, Terms(self._describe, value, wait), self._key)
        return Campaign(claim, claim.terms.wait)

    def start(self, value: Value, function: Callable[[Leadership], object]) -> JobHandle:
        """Starts a thread that calls ``function`` whenever this process is elected, and resigns when that returns.

        The function must return once :attr:`Lease.is_stopping` is set. A thread cannot be cancelled, so it must also call
        :meth:`Lease.check` between its steps. :meth:`Lease.wait_for_stop` does both.

        The loop campaigns again after a loss, an error of the store, and the end or exception of the function, but never before
        the function has ended. Its pause grows from 1 s to 10 s, until a leadership has lasted that long.

        :param value: What other clients see while this process leads, such as its address.
        :raises Invalid: If the key, the value, the function or the URL is wrong, or this client already has a loop for the key.
        :raises Unavailable: If the store rejects the login. An outage raises nothing.
        """
        check_function(function, self._key, can_await=False)
        return ThreadLoop(self._claim_of_loop(value), _StoppableCampaign, function).start()

    async def start_async(self, value: Value, function: Callable[[Leadership], Awaitable[object]]) -> JobHandle:
        """Like :meth:`start`, but awaits ``function`` in a task of the running event loop. A loss cancels it."""
        check_function(function, self._key, can_await=True)
        return await TaskLoop(self._claim_of_loop(value), _StoppableCampaign, function).start()

    def _claim_of_loop(self, value: Value) -> Claim:
        claim = self.campaign(value)._claim
        claim.check()
        # The loop repeats a failed campaign itself, and the default policy would hide an outage from its handle.
        return claim.with_fields(policy={}) if self._options["policy"] is None else claim

    def _describe(self, terms: Terms, value: object, wait: object) -> dict[str, Any]:
        options = self._options
        fields = terms.describe_lease("campaign", options["ttl"], options["on_lost"], options["grace"], options["max_hold"])
        terms.wait = _arguments.wait(wait)
        if options["policy"] is not None:
            fields["policy"] = policy_fields(options["policy"])
        return {**fields, **_arguments.value_field(value)}

    def leader(self) -> Leader | None:
        """Returns the current leader, or ``None`` if there is none."""
        return _leader_in(self._client.inspect(self._key))

    async def leader_async(self) -> Leader | None:
        """Like :meth:`leader`."""
        return _leader_in(await self._client.inspect_async(self._key))

    def observe(self) -> Generator[Leader | None]:
        """Yields the current leader, and then each change. ``None`` means that there is no leader.

        A consumer that is slower than the changes sees only the latest. An outage is logged, and yields nothing.
        """
        connection, client_field = self._client._connect()
        observation = _Observation(connection.new_id())
        try:
            connection.open(observation, encode_fields({"op": "observe", "key": self._key}) + client_field)
            while True:
                connection.wait(observation, ANSWERED)
                yield from observation.take_change(connection)
        finally:
            connection.cancel(observation)

    async def observe_async(self) -> AsyncGenerator[Leader | None]:
        """Like :meth:`observe`."""
        connection, client_field = self._client._connect()
        observation = _Observation(connection.new_id())
        fields = encode_fields({"op": "observe", "key": self._key}) + client_field
        try:
            connection.open(observation, fields, asyncio.get_running_loop())
            while True:
                await connection.wait_async(observation, ANSWERED)
                for leader in observation.take_change(connection):
                    yield leader
        finally:
            connection.cancel(observation)


def _leader_in(state: KeyState) -> Leader | None:
    if not state.holders:
        return None
    holder = state.holders[0]
    return Leader(holder.value, holder.owner, holder.host, holder.pid)


class _Observation(Request):
    """An ``observe`` request. It returns to the first stage whenever its latest event has been taken."""

    __slots__ = ("_latest", "_yielded")

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self._latest: Event | None = None
        self._yielded: Event | None = None

    def update(self, event: Event) -> None:
        if event["event"] in ("leader", "unknown"):
            self._latest = event
            self.advance(ANSWERED)

    def client_is_closing(self) -> None:
        self.finish({"event": "failed", "kind": "closed", "message": "the client was closed"})

    def watch(self, now_ms: float, silence_ms: float) -> bool:
        return False

    def take_change(self, connection: Connection) -> list[Leader | None]:
        """Returns the leader if it has changed. Raises the failure that has ended the observation, if any."""
        self.stage = PENDING
        if self.final is not None:
            self.result()
        event = self._latest
        if event is None or event == self._yielded:
            return []
        if event["event"] == "unknown":
            # A blocked log must not keep the observer from learning of the next leader.
            connection.defer_warning(f"the leader is unknown: {event['message']}")
            return []
        self._yielded = event
        return [None if event["leader"] is None else leader_of(event["leader"])]
