"""The exceptions and the logger of this package."""

from __future__ import annotations

import logging
from typing import Any

#: It has no handler, so Python prints its warnings and errors unless the program configures logging.
log = logging.getLogger("tenure")


class Error(Exception):
    """The base class of this package's exceptions."""

    #: The kind of failure that the helper has reported, such as ``"denied"``, or ``None`` for the package's own errors.
    kind: str | None = None
    #: The key that the failed operation was about, if it is known.
    key: str | None = None
    #: Whether the failed request may have reached the store and taken effect.
    may_have_taken_effect: bool = False


class Busy(Error):
    """The lock was not acquired within ``wait`` seconds."""


class Full(Busy):
    """A limit was reached, such as the length of a queue or the ``max_waiting`` of a policy."""


class Deadlock(Busy, RuntimeError):
    """The caller would wait for a lock that cannot be released until the caller continues."""


class Stopped(Error):
    """The wait of :meth:`Once.next_run` has ended, because its ``stop`` event was set. The job has not started."""


class RunFailed(Error):
    """The run of the job's tick has failed, and has no retry left. See also :attr:`JobHandle.last_error`."""


class RunUnknown(Error):
    """The job was not run, because the store may have lost the record of a run for its scheduled time."""


class Lost(Error):
    """The lock was lost. Another client may already hold it, or may acquire it soon."""

    #: ``"expired"``, ``"taken"``, ``"closed"``, ``"stopped"``, ``"released"``, ``"forked"``, ``"helper_exited"`` or
    #: ``"downgrade_failed"``.
    cause: str | None = None


class Unavailable(Error):
    """The store could not be reached, or it rejected the request."""


class Invalid(Error, ValueError):
    """An argument is invalid, such as a key, a duration or the store's URL."""


class Unsupported(Invalid):
    """The engine cannot perform the operation safely."""


class WrongType(Invalid, TypeError):
    """An argument has the wrong type."""


class NotOwned(Invalid, RuntimeError):
    """The caller has tried to release a lock that it does not hold."""


class AsyncDeadlock(Deadlock, TimeoutError):
    """A deadlock of a task. It is also a timeout, because a surrounding timeout would have been the only way out."""


_CLASSES: dict[str, type[Error]] = {
    "busy": Busy,
    "closed": Unavailable,
    "denied": Unavailable,
    "full": Full,
    "invalid": Invalid,
    "lost": Lost,
    "not_a_lock": Unavailable,
    "run_failed": RunFailed,
    "run_unknown": RunUnknown,
    "unavailable": Unavailable,
    "unsupported": Unsupported,
}


def error_of(problem: dict[str, Any]) -> Error:
    """Returns the exception for a failure that the helper has reported."""
    error = _CLASSES.get(problem["kind"], Error)(problem["message"])
    error.kind = problem["kind"]
    error.key = problem.get("key")
    error.may_have_taken_effect = problem.get("may_have_taken_effect", False)
    return error


def quoted(key: str) -> str:
    """Quotes a key for a message. A URL that was passed in place of a key may contain a password."""
    scheme, separator, rest = key.partition("://")
    may_have_secret = "@" in rest or "=" in rest
    return repr(f"{scheme}{separator}..." if may_have_secret else key)
