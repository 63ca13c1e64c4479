"""Checks the function that a job or a leader runs, and what it returns."""

from __future__ import annotations

import annotationlib
import inspect
from typing import TYPE_CHECKING

from . import _arguments
from ._errors import WrongType

if TYPE_CHECKING:
    from collections.abc import Callable


def check_function(function: Callable[..., object], key: str, *, can_await: bool) -> None:
    """Rejects a function whose every run would fail."""
    if not callable(function):
        raise _arguments.wrong_type("function", "a function that takes the lease", function)
    if getattr(function, "_tenure_job", None) == key:
        raise WrongType("the function is decorated with this job, so each run would wait for itself; remove the decorator")
    for candidate in (function, type(function).__call__):
        if inspect.isgeneratorfunction(candidate) or inspect.isasyncgenfunction(candidate):
            raise WrongType("the function must not be a generator, because nothing would run its code")
        if inspect.iscoroutinefunction(candidate) and not can_await:
            raise WrongType("this call cannot run an `async def`; use `await start_async()` or `await run_now_async()`")
    try:
        # A decorator may supply arguments of the function that it wraps. An annotation may name what is not defined.
        signature = inspect.signature(function, follow_wrapped=False, annotation_format=annotationlib.Format.FORWARDREF)
    except TypeError, ValueError:
        return
    try:
        signature.bind(None)
    except TypeError as error:
        raise WrongType(f"the function must take the lease as its only argument: {error}") from None


def reject_lazy(result: object) -> None:
    if inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
        if inspect.iscoroutine(result):
            result.close()
        raise TypeError(f"the work returned an object of type {type(result).__name__}, which it must await or iterate itself")
