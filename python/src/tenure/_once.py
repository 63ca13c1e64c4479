"""Jobs that many processes start and only one runs."""

from __future__ import annotations

import asyncio
import datetime
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, overload

from . import _arguments
from ._errors import Invalid, quoted
from ._inspection import job_status_of
from ._lease import Lease
from ._lock import Attempt
from ._section import Section
from ._stop import Stoppable
from ._task_loop import TaskLoop
from ._thread_loop import ThreadLoop
from ._work import check_function, reject_lazy

if TYPE_CHECKING:
    from collections.abc import Awaitable, Coroutine

    from ._claim import Claim, Terms
    from ._inspection import JobStatus, LastRun
    from ._loop import JobHandle


def describe_job(terms: Terms, options: dict[str, Any]) -> dict[str, Any]:
    """Converts the arguments of :meth:`Client.once`."""
    terms.is_job = True
    fields = terms.describe_lease("once", options["ttl"], options["on_lost"], options["grace"], options["max_hold"])
    terms.wait = _arguments.wait(options["wait"])
    if sum(options[name] is not None for name in ("every", "daily_at", "schedule", "tick")) != 1:
        raise Invalid("a job needs exactly one schedule: every, daily_at, schedule or tick")
    for name in ("tz", "catch_up"):
        if options[name] is not None and options["daily_at"] is None and options["schedule"] is None:
            raise Invalid(f"{name} applies only to daily_at and schedule")
    if isinstance(options["catch_up"], bool):
        raise _arguments.wrong_type("catch_up", "a number of seconds or a timedelta", options["catch_up"])
    if options["schedule"] is not None:
        fields["schedule"] = _in_zone(_arguments.text("schedule", options["schedule"]), options["tz"])
    if options["daily_at"] is not None:
        fields["daily_at"] = _time_of_day(options["daily_at"], options["tz"])
    if options["tick"] is not None:
        fields["tick"] = _tick(options["tick"])
    for name in ("every", "slack", "catch_up", "keep_for"):
        if options[name] is not None:
            fields[f"{name}_ms"] = _arguments.milliseconds(name, options[name])
    if isinstance(options["retries"], bool):
        raise _arguments.wrong_type("retries", "a whole number", options["retries"])
    fields["retries"] = _arguments.count("retries", options["retries"], minimum=0)
    for name in ("rewind", "retry_failed", "change_tz"):
        if options[name]:
            fields[name] = True
    return fields


def _time_of_day(given: object, zone: object) -> str:
    if isinstance(given, datetime.time):
        if given.second or given.microsecond:
            raise Invalid("daily_at must be a whole minute")
        zone = given.tzinfo if zone is None else zone
        given = f"{given:%H:%M}"
    if not isinstance(given, str):
        raise _arguments.wrong_type("daily_at", 'a string such as "02:00", or a datetime.time', given)
    return _in_zone(given, zone)


def _in_zone(given: str, zone: object) -> str:
    if zone is None:
        return given
    if not isinstance(zone, (str, datetime.tzinfo)):
        raise _arguments.wrong_type("tz", 'a name such as "Europe/Berlin", or a ZoneInfo', zone)
    # The text of a ZoneInfo, of a pytz zone and of timezone.utc is the zone's name.
    return f"{given} {zone}"


def _tick(given: object) -> str:
    if isinstance(given, datetime.datetime):
        if given.utcoffset() is None:
            raise Invalid("a tick that is a datetime must have a time zone, because a local time can occur twice")
        # A fixed width and one zone make the order of the texts equal to the order of the times.
        return f"{given.astimezone(datetime.UTC):%Y-%m-%dT%H:%M:%S.%fZ}"
    if isinstance(given, (datetime.date, int)) and not isinstance(given, bool):
        return str(given)
    if isinstance(given, str):
        return _arguments.text("tick", given)
    raise _arguments.wrong_type("tick", "a string, a whole number, a date or a datetime", given)


class NextRun(Stoppable[Lease]):
    """A block that is entered when its job is due. Create it with :meth:`Once.next_run`."""


class Once:
    """A job that runs once per period, however many processes start it. Create it with :meth:`Client.once`.

    A run fails if it raises an exception, loses its lock, or its process dies.
    """

    def __init__(self, claim: Claim) -> None:
        self._claim = claim

    def __repr__(self) -> str:
        return f"<Once of {quoted(self._claim.keys[0])}>"

    @overload
    def __call__[**Parameters, Result](
        self, function: Callable[Parameters, Coroutine[Any, Any, Result]]
    ) -> Callable[Parameters, Coroutine[Any, Any, Result | None]]: ...

    @overload
    def __call__[**Parameters, Result](self, function: Callable[Parameters, Result]) -> Callable[Parameters, Result | None]: ...

    def __call__(self, function: Callable[..., Any]) -> Any:
        """Decorates the job's function. A call returns ``None`` without running it if the job is not due."""
        decorated = self.attempt()(function)
        # Other decorators copy this attribute, by which `start` rejects the function.
        vars(getattr(decorated, "__func__", decorated))["_tenure_job"] = self._claim.keys[0]
        return decorated

    def attempt(self) -> Attempt:
        """Returns a block that is entered with the run's lease, or with ``None`` if the job is not due.

        With a tick, the block waits for a run in progress. Unless the job retries failed runs, it raises :class:`RunFailed` if
        its tick has failed, and :class:`RunUnknown` if the store may have lost the run for its scheduled time.
        """
        return Attempt(self._claim, self._claim.terms.wait)

    def start(self, function: Callable[[Lease], object]) -> JobHandle:
        """Starts a thread that calls ``function`` with the lease of each run that this process gets.

        Any exception fails only that run. It is logged, as is a failure of the store, and the loop continues until it is stopped
        or the client is closed. A thread cannot be cancelled, so the job must call :meth:`Lease.check` between its steps.

        When the main thread ends, the loop stops, and Python waits until a running job has ended or lost its lock. A process
        without another task calls :meth:`Client.run_forever`.

        :raises Invalid: If the key, the schedule, the function or the URL is wrong, which includes a missing database. Also if
            the job has ``slack`` or ``wait``, which would have no effect, or if this client already has a loop for the key.
        :raises Unavailable: If the store rejects the login. An outage raises nothing.
        """
        check_function(function, self._claim.keys[0], can_await=False)
        claim = self._claim_of_loop()
        self.validate_schedule()
        return ThreadLoop(claim, NextRun, function).start()

    async def start_async(self, function: Callable[[Lease], Awaitable[object]]) -> JobHandle:
        """Like :meth:`start`, but awaits ``function`` in a task of the running event loop. A loss or ``max_hold`` cancels it.

        Await :meth:`JobHandle.stop_async` before the event loop ends, which would cancel a running job.
        """
        check_function(function, self._claim.keys[0], can_await=True)
        claim = self._claim_of_loop()
        await self._claim.client._call_async(self._validation())
        return await TaskLoop(claim, NextRun, function).start()

    def _claim_of_loop(self) -> Claim:
        for name, is_set in (("slack", "slack_ms" in self._claim.fields()), ("wait", self._claim.terms.wait is not None)):
            if is_set:
                raise Invalid(f"{name} would have no effect, because start() runs the job exactly on schedule; remove it")
        return self._claim.with_fields(op="next_run")

    def run_now[Result](self, function: Callable[[Lease], Result]) -> Result:
        """Calls ``function`` with the lease of a new run, even if the job is not due, and returns its result.

        It waits for a run in progress. The run is recorded, and counts for the latest scheduled time that has passed.
        """
        check_function(function, self._claim.keys[0], can_await=False)
        with self._forced_run() as lease:
            result = function(lease)
            reject_lazy(result)
        return result

    async def run_now_async[Result](self, function: Callable[[Lease], Awaitable[Result]]) -> Result:
        """Like :meth:`run_now`."""
        check_function(function, self._claim.keys[0], can_await=True)
        async with self._forced_run() as lease:
            result = await function(lease)
            reject_lazy(result)
        return result

    def _forced_run(self) -> Section[Lease]:
        return Section(self._claim.with_fields(op="run_now"), self._claim.terms.wait)

    def next_run(self, *, stop: threading.Event | asyncio.Event | None = None) -> NextRun:
        """Returns a block that waits until the job is due, and is entered with the run's lease.

        :meth:`start` enters it in a loop, and one replica gets each run. It waits through outages, and starts no run early, so
        ``slack`` and ``wait`` do not apply. ``catch_up`` defaults to five minutes. Cancelling a task ends its wait. If the lock
        is already known to be lost, it raises :class:`Lost` without entering the block.

        :param stop: Setting this event ends the wait with :class:`Stopped`, and sets :attr:`Lease.is_stopping`.
        """
        if stop is not None and not isinstance(stop, (threading.Event, asyncio.Event)):
            raise _arguments.wrong_type("stop", "a threading.Event or an asyncio.Event", stop)
        return NextRun(self._claim.with_fields(op="next_run"), stop)

    def validate_schedule(self) -> None:
        """Raises :class:`Invalid` if the key or the schedule is wrong for :meth:`next_run`. This does not use the store."""
        self._claim.client._call(self._validation())

    def _validation(self) -> dict[str, Any]:
        return {**self._claim.fields(), "op": "validate_schedule", "key": self._claim.keys[0]}

    def status(self) -> JobStatus | None:
        """Returns what ``tenure jobs`` shows about the job, or ``None`` if it has no run record."""
        return job_status_of(self._claim.client._call(self._status_request())["status"])

    async def status_async(self) -> JobStatus | None:
        """Like :meth:`status`."""
        return job_status_of((await self._claim.client._call_async(self._status_request()))["status"])

    def _status_request(self) -> dict[str, Any]:
        return {"op": "job_status", "key": self._claim.keys[0]}

    def last_run(self) -> LastRun | None:
        """Returns the last run, or ``None`` if the job has never run."""
        return self._claim.client.inspect(self._claim.keys[0]).last_run

    async def last_run_async(self) -> LastRun | None:
        """Like :meth:`last_run`."""
        return (await self._claim.client.inspect_async(self._claim.keys[0])).last_run
