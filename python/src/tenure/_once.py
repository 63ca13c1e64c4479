"""Jobs that many processes start and only one runs."""

from __future__ import annotations

import datetime
from typing import TYPE_CHECKING, Any, Callable, TypeVar, overload

from . import _arguments
from ._errors import Invalid, quoted
from ._lock import Attempt

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from typing_extensions import ParamSpec

    from ._claim import Claim, Terms
    from ._inspection import LastRun

    Parameters = ParamSpec("Parameters")

Result = TypeVar("Result")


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
        return f"{given.astimezone(datetime.timezone.utc):%Y-%m-%dT%H:%M:%S.%fZ}"
    if isinstance(given, (datetime.date, int)) and not isinstance(given, bool):
        return str(given)
    if isinstance(given, str):
        return _arguments.text("tick", given)
    raise _arguments.wrong_type("tick", "a string, a whole number, a date or a datetime", given)


class Once:
    """A job that runs once per period, however many processes start it. Create it with :meth:`Client.once`.

    A run fails if it raises an exception, loses its lock, or its process dies.
    """

    def __init__(self, claim: Claim) -> None:
        self._claim = claim

    def __repr__(self) -> str:
        return f"<Once of {quoted(self._claim.keys[0])}>"

    @overload
    def __call__(
        self, function: Callable[Parameters, Coroutine[Any, Any, Result]]
    ) -> Callable[Parameters, Coroutine[Any, Any, Result | None]]: ...

    @overload
    def __call__(self, function: Callable[Parameters, Result]) -> Callable[Parameters, Result | None]: ...

    def __call__(self, function: Callable[..., Any]) -> Any:
        """Decorates the job's function. A call returns ``None`` without running it if the job is not due."""
        return self.attempt()(function)

    def attempt(self) -> Attempt:
        """Returns a block that is entered with the run's lease, or with ``None`` if the job is not due."""
        return Attempt(self._claim, self._claim.terms.wait)

    def last_run(self) -> LastRun | None:
        """Returns the last run, or ``None`` if the job has never run."""
        return self._claim.client.inspect(self._claim.keys[0]).last_run

    async def last_run_async(self) -> LastRun | None:
        """Like :meth:`last_run`."""
        return (await self._claim.client.inspect_async(self._claim.keys[0])).last_run
