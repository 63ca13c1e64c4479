"""Runs each call of a function in a critical section."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import types
from collections.abc import Callable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from . import _arguments, _generators
from ._errors import quoted

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Generator

    from ._entry import Entry
    from ._lease import Lease
    from ._section import Section

Function = Callable[..., Any]
#: Returns the section for a call, given its positional and keyword arguments.
SectionOfCall = Callable[[tuple[Any, ...], dict[str, Any]], "Section[Any]"]

#: Results whose code has not run yet. Other context managers, such as an open file, are finished results.
_GENERATOR_TYPES = (types.GeneratorType, types.AsyncGeneratorType, contextlib._GeneratorContextManagerBase)
#: What another decorator returns if it has not run the generator that it wraps.
_WRAPPED_GENERATOR_TYPES = (*_GENERATOR_TYPES, contextlib.ContextDecorator, contextlib.AbstractAsyncContextManager)

_current: ContextVar[Lease] = ContextVar("tenure_current_lease")


def current_lease() -> Lease:
    """Returns the lease of the innermost decorated function that is running. Generators have none.

    :raises LookupError: If no decorated function is running.
    """
    try:
        return _current.get()
    except LookupError:
        raise LookupError(
            "current_lease() must be called inside a function that a lock or a job decorates, and not in a generator"
        ) from None


def decorate(function: Function, section_of: SectionOfCall) -> Any:  # noqa: ANN401
    """Wraps a function of any kind. A call is skipped if its section is entered without a lease."""
    if isinstance(function, (staticmethod, classmethod)):
        return type(function)(decorate(function.__func__, section_of))
    if not callable(function) or isinstance(function, type):
        raise _arguments.wrong_type("the decorated object", "a function", function)
    if inspect.isasyncgenfunction(function):
        wrap = _wrap_async_generator
    elif inspect.isgeneratorfunction(function):
        wrap = _wrap_generator
    elif inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__):
        wrap = _wrap_coroutine
    else:
        wrap = _wrap_function
    return functools.wraps(function)(wrap(function, section_of))


# cloudpickle copies a wrapper together with the globals that it names. These must be importable, which a ContextVar is not.


def _wrap_function(function: Function, section_of: SectionOfCall) -> Function:
    innermost = inspect.unwrap(function)
    wraps_generator = inspect.isgeneratorfunction(innermost) or inspect.isasyncgenfunction(innermost)

    def call(*args: object, **kwargs: object) -> object:
        with section_of(args, kwargs) as lease:
            if lease is None:
                return None
            return _run(functools.partial(function, *args, **kwargs), lease, wraps_generator)

    return call


def _run(call: Callable[[], object], lease: Lease, wraps_generator: bool) -> object:
    token = _current.set(lease)
    try:
        result = call()
    finally:
        _current.reset(token)
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError(
            "the decorated function returned a coroutine, which would run after the lock is released; "
            "decorate the `async def` itself"
        )
    if wraps_generator and isinstance(result, _WRAPPED_GENERATOR_TYPES):
        raise TypeError(
            "the decorated function wraps a generator, which would run after the lock is released; "
            "put the lock's decorator directly above the generator's `def`"
        )
    _reject_generator(result, lease)
    return result


def _wrap_coroutine(function: Function, section_of: SectionOfCall) -> Function:
    async def call(*args: object, **kwargs: object) -> object:
        async with section_of(args, kwargs) as lease:
            if lease is None:
                return None
            return await _run_async(functools.partial(function, *args, **kwargs), lease)

    return call


async def _run_async(call: Callable[[], Awaitable[object]], lease: Lease) -> object:
    token = _current.set(lease)
    try:
        result = await call()
    finally:
        _current.reset(token)
    _reject_generator(result, lease)
    return result


def _reject_generator(result: object, lease: Lease) -> None:
    """Call this inside the section, so that a job whose code has not run is recorded as failed."""
    if isinstance(result, _GENERATOR_TYPES):
        raise TypeError(
            "the decorated function returned a generator, or a context manager made of one, which would run after "
            f"{quoted(lease.key)} is released; put the decorator directly above the generator's `def`, or return a list"
        )


def _wrap_generator(function: Function, section_of: SectionOfCall) -> Function:
    def call(*args: object, **kwargs: object) -> Generator[object, object, object]:
        with section_of(args, kwargs) as lease:
            if lease is None:
                return None
            generator = function(*args, **kwargs)
            return (yield from _CheckedSteps(generator, lease._entry) if _is_stepped(lease._entry) else generator)

    return call


def _wrap_async_generator(function: Function, section_of: SectionOfCall) -> Function:
    async def call(*args: object, **kwargs: object) -> AsyncIterator[object]:
        async with section_of(args, kwargs) as lease:
            if lease is None:
                return
            is_stepped = _is_stepped(lease._entry)
            # There is no `yield from` for asynchronous generators, so values and exceptions are passed on by hand.
            generator = function(*args, **kwargs)
            step = functools.partial(generator.asend, None)
            try:
                while True:
                    try:
                        item = await (_checked_step(step, lease._entry) if is_stepped else step())
                    except StopAsyncIteration:
                        return
                    try:
                        step = functools.partial(generator.asend, (yield item))
                    except GeneratorExit:
                        raise
                    except BaseException as error:
                        step = functools.partial(generator.athrow, error)
            finally:
                await generator.aclose()

    return call


def _is_stepped(entry: Entry) -> bool:
    """Whether the calling generator has a consumer. If it implements a context manager, it is a block like any other."""
    return entry.generator is _generators.running_generators()[0]


class _CheckedSteps:
    """Stands for a generator in ``yield from``, and closes it instead of resuming it after a loss."""

    def __init__(self, generator: Generator[object, object, object], entry: Entry) -> None:
        self._generator = generator
        self._entry = entry
        self.close = generator.close

    def __iter__(self) -> _CheckedSteps:
        return self

    def __next__(self) -> object:
        return self.send(None)

    def send(self, value: object) -> object:
        return self._resumable().send(value)

    def throw(self, kind: Any, error: object = None, _trace: object = None) -> object:  # noqa: ANN401
        return self._resumable().throw(error if isinstance(error, BaseException) else kind)

    def _resumable(self) -> Generator[object, object, object]:
        if self._entry.current_loss() is not None:
            self.close()
            self._entry.raise_if_lost()
        return self._generator


async def _checked_step(step: Callable[[], Awaitable[object]], entry: Entry) -> object:
    """Takes one step of a generator. A loss cancels the task that takes it, and no task between two steps."""
    entry.loop = asyncio.get_running_loop()
    entry.task = asyncio.current_task()
    try:
        entry.raise_if_lost()
        item = await step()
    finally:
        entry.task = None
    # The generator may have suppressed the cancellation, which must be taken back in this task.
    if entry.cancelled_task is not None:
        entry.raise_if_lost()
    return item
