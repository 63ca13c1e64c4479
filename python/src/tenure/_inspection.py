"""What the store reports about a key. These are snapshots, which may be out of date as soon as they arrive."""

from __future__ import annotations

import base64
from dataclasses import dataclass
from datetime import datetime
from typing import Any


@dataclass(frozen=True)
class Holder:
    """One holder of a key."""

    #: The holder's owner ID, or ``None`` if it is not a Tenure client.
    owner: str | None
    #: ``"exclusive"``, ``"shared"`` or ``"permits"``.
    mode: str
    #: The number of permits that it holds, or ``None`` if the key is not a semaphore.
    permits: int | None
    host: str | None
    #: The holder's process. For a Python program, this is its helper process.
    pid: int | None
    #: When it acquired the key, by its own clock.
    since: datetime | None
    #: Seconds until the lock expires, unless it is renewed.
    remaining: float
    #: The value that it has published. A value that is not UTF-8 is returned as bytes.
    value: str | bytes


@dataclass(frozen=True)
class LastRun:
    """The last run of a run-once job."""

    #: ``"running"``, ``"done"`` or ``"failed"``.
    state: str
    #: Seconds since the run started, by the store's clock. It is ``None`` if etcd has no clock to date the run.
    started_ago: float | None
    host: str | None
    pid: int | None
    tick: str | None


@dataclass(frozen=True)
class JobStatus:
    """What the run record of a job says about it. A field is ``None`` if its value is unknown."""

    key: str
    #: ``"running"``, ``"done"`` or ``"failed"``, or ``"registered"`` before the first run.
    state: str
    #: Whether the last run was handed back. Its state is then ``"failed"``, but it counts as no failure, and the job is overdue.
    is_handed_back: bool
    #: The number of the last run among the attempts for its scheduled time, if the job has ``retries``. The first is 1.
    attempt: int | None
    #: How many runs have failed since the last success.
    consecutive_failures: int
    host: str | None
    #: The process of the last run. For a Python program, this is its helper process.
    pid: int | None
    tick: str | None
    started_at: datetime | None
    #: How many seconds the last run took, or has taken so far.
    duration: float | None
    exit_status: int | None
    #: Why the last run failed.
    cause: str | None
    #: When the last successful run ended.
    succeeded_at: datetime | None
    #: The schedule, as text for people.
    schedule: str | None
    #: When the next run is or was due.
    next_due: datetime | None
    is_overdue: bool
    #: Whether the record is dated in the future, because the store's clock is or was wrong.
    is_from_future: bool

    @property
    def needs_attention(self) -> bool:
        """Whether an operator should look at the job, because a failure stands or it is overdue."""
        return self.consecutive_failures > 0 or self.is_overdue


@dataclass(frozen=True)
class KeyState:
    """The holders and waiters of a key."""

    key: str
    holders: tuple[Holder, ...]
    #: The number of entries in the store's queue. The callers of one client share their entries.
    waiting: int
    last_run: LastRun | None


@dataclass(frozen=True)
class Leader:
    """The leader of an election."""

    value: str | bytes
    #: The leader's owner ID, which changes with each election. ``None`` if the leader is not a Tenure client.
    owner: str | None
    host: str | None
    pid: int | None


@dataclass(frozen=True)
class Waiting:
    """The holder that an acquire waits for, as far as it is known."""

    host: str | None
    pid: int | None
    since: datetime | None
    #: The number of clients ahead in the store's queue.
    ahead: int | None


@dataclass(frozen=True)
class Pruned:
    """How many rows of idle keys and how many expired run records were deleted."""

    keys: int
    records: int


def pruned_of(fields: dict[str, Any]) -> Pruned:
    return Pruned(fields["keys"], fields["records"])


def holder_of(fields: dict[str, Any]) -> Holder:
    return Holder(
        owner=fields["owner"],
        mode=fields["mode"],
        permits=fields.get("take"),
        host=fields["host"],
        pid=fields["pid"],
        since=_time_of(fields["since"]),
        remaining=fields["remaining_ms"] / 1000,
        value=_value_of(fields),
    )


def last_run_of(fields: dict[str, Any]) -> LastRun:
    milliseconds = fields["started_ago_ms"]
    started_ago = None if milliseconds is None else milliseconds / 1000
    return LastRun(fields["state"], started_ago, fields["host"], fields["pid"], fields["tick"])


def job_status_of(fields: dict[str, Any] | None) -> JobStatus | None:
    if fields is None:
        return None
    return JobStatus(
        key=fields["key"],
        state=fields["state"],
        is_handed_back=fields["handed_back"],
        attempt=fields["attempt"],
        consecutive_failures=fields["consecutive_failures"],
        host=fields["host"],
        pid=fields["pid"],
        tick=fields["tick"],
        started_at=_time_of(fields["started_at"]),
        duration=None if fields["duration_ms"] is None else fields["duration_ms"] / 1000,
        exit_status=fields["exit_status"],
        cause=fields["cause"],
        succeeded_at=_time_of(fields["last_success_at"]),
        schedule=fields["schedule"],
        next_due=_time_of(fields["next_due_at"]),
        is_overdue=fields["overdue"],
        is_from_future=fields["from_future"],
    )


def state_of(fields: dict[str, Any]) -> KeyState:
    last_run = last_run_of(fields["last_run"]) if "last_run" in fields else None
    return KeyState(fields["key"], tuple(map(holder_of, fields["holders"])), fields["waiting"], last_run)


def leader_of(fields: dict[str, Any]) -> Leader:
    return Leader(_value_of(fields), fields["owner"], fields["host"], fields["pid"])


def waiting_of(fields: dict[str, Any]) -> Waiting:
    return Waiting(fields.get("host"), fields.get("pid"), _time_of(fields.get("since")), fields.get("ahead"))


def _value_of(fields: dict[str, Any]) -> str | bytes:
    return base64.b64decode(fields["value_base64"]) if "value_base64" in fields else str(fields.get("value", ""))


def _time_of(timestamp: str | None) -> datetime | None:
    return None if timestamp is None else datetime.fromisoformat(timestamp)
