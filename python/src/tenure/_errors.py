"""The exceptions of this package."""

from __future__ import annotations


class Error(Exception):
    """Any error of this package."""


class Busy(Error):
    """Another client held the lock until the wait timed out."""


class Lost(Error):
    """The lock was lost: another client may hold it, or may soon."""


class Unavailable(Error):
    """The store could not be reached, or refused."""


class Invalid(Error, ValueError):
    """An argument is invalid: a key, a duration, or the URL of the store."""


def of_code(code: int, message: str) -> Error:
    """The exception for an exit code of ``tenure``."""
    kinds: dict[int, type[Error]] = {64: Invalid, 69: Unavailable, 75: Busy, 76: Lost}
    return kinds.get(code, Error)(message)
