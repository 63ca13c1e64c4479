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
class KeyState:
    """The holders and waiters of a key."""

    key: str
    holders: tuple[Holder, ...]
    #: The number of entries in the store's queue. The callers of one client that want an exclusive lock share one entry.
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
