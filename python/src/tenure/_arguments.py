"""Converts the types that callers pass to the fields of a request.

A wrong type raises :class:`WrongType`, and a wrong value raises :class:`Invalid`. Both name the argument.
"""

from __future__ import annotations

import base64
import inspect
import math
import operator
import os
import signal
import sys
import uuid
import warnings
from collections.abc import Callable
from datetime import timedelta
from typing import Any, Protocol, SupportsFloat

from ._errors import Invalid, WrongType


class _SqlAlchemyUrl(Protocol):
    def render_as_string(self, hide_password: bool) -> str: ...


class _UrlObject(Protocol):
    @property
    def scheme(self) -> object: ...


Url = str | bytes | os.PathLike[str] | _SqlAlchemyUrl | _UrlObject
Key = str | bytes | uuid.UUID | os.PathLike[str]
#: Seconds, or a ``timedelta``.
Duration = float | timedelta
Value = str | bytes

_KEY_TYPES = (str, bytes, uuid.UUID, os.PathLike)
_MAX_COUNT = 2**32 - 1


def wrong_type(name: str, expected: str, given: object) -> WrongType:
    """Returns the error for an argument of the wrong type. It never shows the value, which may be a secret."""
    return WrongType(f"{name} must be {expected}, not {type(given).__name__}")


def warn(message: str) -> None:
    """Warns about the first call outside this package."""
    level = 1
    frame = sys._getframe()
    while frame.f_back is not None and frame.f_globals.get("__package__") == __package__:
        frame = frame.f_back
        level += 1
    warnings.warn(message, RuntimeWarning, stacklevel=level)


def text(name: str, given: object) -> str:
    """Accepts a string that can be encoded as UTF-8, or its encoding."""
    if type(given) is str and given.isascii():
        return given
    try:
        if isinstance(given, bytes):
            return given.decode()
        if isinstance(given, str):
            # This also turns a member of a string enum into its value.
            return given.encode().decode()
    except UnicodeError as error:
        raise Invalid(f"{name} must be valid Unicode text") from error
    raise wrong_type(name, "a string", given)


def key(name: str, given: object) -> str:
    if isinstance(given, (str, bytes)):
        return text(name, given)
    if isinstance(given, uuid.UUID):
        return str(given)
    if isinstance(given, os.PathLike):
        return text(name, os.fspath(given))
    raise wrong_type(name, "a string, bytes, a UUID or a path", given)


def other_key(given: object) -> str:
    if isinstance(given, _KEY_TYPES):
        return key("an additional key", given)
    raise WrongType(
        f"a positional argument of type {type(given).__name__} is not a key; "
        "pass a duration as ttl= or wait=, unpack a list of keys with *, or convert a key with str()"
    )


def milliseconds(name: str, given: object) -> float:
    """Converts a finite duration that is not negative."""
    millis = _any_milliseconds(name, given)
    if millis == math.inf:
        raise Invalid(f"{name} must be finite")
    return millis


def wait(given: object) -> float | None:
    """Converts a timeout. ``None`` and infinity both mean no limit."""
    if given is None:
        return None
    if given is True:
        warn("wait is a number of seconds, so True waits for 1 s; pass None to wait without a limit")
    millis = _any_milliseconds("wait", given)
    return None if millis == math.inf else millis


def _any_milliseconds(name: str, given: object) -> float:
    if isinstance(given, timedelta):
        seconds = given.total_seconds()
    elif isinstance(given, (float, int, SupportsFloat)):
        seconds = float(given)
    else:
        raise wrong_type(name, "a number of seconds or a timedelta", given)
    if math.isnan(seconds) or seconds < 0:
        raise Invalid(f"{name} must be a duration that is not negative, but it is {seconds} s")
    # The helper rounds up, so the binary error of a number such as 0.1 must be removed first.
    return round(seconds * 1000, 6)


def count(name: str, given: Any, minimum: int = 1) -> int:  # noqa: ANN401
    """Accepts a whole number, also in the form in which it comes from an environment variable."""
    try:
        number = int(given) if isinstance(given, str) and given.isdecimal() else operator.index(given)
    except TypeError:
        raise wrong_type(name, "a whole number", given) from None
    if not minimum <= number <= _MAX_COUNT:
        raise Invalid(f"{name} must be from {minimum} to {_MAX_COUNT}, but it is {number}")
    return number


def value_field(given: object) -> dict[str, str]:
    """Returns the field that publishes a value. An object that is neither text nor bytes is published as its text."""
    if isinstance(given, (bytes, bytearray)):
        return {"value_base64": base64.b64encode(given).decode()}
    return {"value": text("value", given if isinstance(given, str) else f"{given}")}


def callback(name: str, given: object) -> Callable[..., object]:
    if not callable(given):
        raise wrong_type(name, "a function", given)
    if inspect.iscoroutinefunction(given):
        raise WrongType(
            f"{name} must not be an `async def`, because it is called on a thread where nothing would await it; "
            "pass a function that calls asyncio.run_coroutine_threadsafe"
        )
    return given


def signal_of(name: str, given: object) -> signal.Signals:
    if not isinstance(given, (str, int)) or isinstance(given, bool):
        raise wrong_type(name, 'a signal such as "TERM", or a function', given)
    try:
        if isinstance(given, int):
            return signal.Signals(given)
        return signal.Signals["SIG" + given.upper().removeprefix("SIG")]
    except KeyError, ValueError:
        raise Invalid(f'{name} must be a signal such as "TERM", but it is {given!r}') from None
