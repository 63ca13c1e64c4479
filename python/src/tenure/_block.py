"""Notices that a ``with`` statement has ended, even if an interrupt kept its exit method from running.

A ``with`` statement looks up the exit method before it calls the enter method, and keeps the result until the statement ends.
Here that lookup creates a new object each time. The enter method attaches its entry to that object. If the object is freed
while the entry is still open, the entry is abandoned, which releases the lock.

This also tells the exit method which entry is its own, when many threads and tasks share one lock object.
``contextlib.ExitStack`` looks up the method in the same order. Like a caller of the enter method, it may be discarded while the
program keeps working, so its entry is never abandoned.
"""

from __future__ import annotations

import contextlib
import dis
import sys
import threading
import weakref
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ._entry import Entry

#: The instruction with which a ``with`` statement looks up its methods.
_LOAD_SPECIAL = dis.opmap["LOAD_SPECIAL"]
_STACK_METHODS = (contextlib.ExitStack.enter_context.__code__, contextlib.AsyncExitStack.enter_async_context.__code__)


class _Upcoming(threading.local):
    #: The exit method that this thread looked up last, and whether a ``with`` statement did so.
    exit: tuple[weakref.ref[partial[Any]], bool] | None = None


_upcoming = _Upcoming()


class GuardedExit:
    """An exit method. ``function`` receives the lock, a list with the statement's entry if it is known, and the exception."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function

        def call_through_class(lock: object, *exception: object) -> object:
            return function(lock, [], *exception)

        self._call_through_class = call_through_class

    def __get__(self, lock: object, _class: object = None) -> Callable[..., Any]:
        if lock is None:
            return self._call_through_class
        # Unlike a bound method, a partial stays alive for the whole call, and no traceback refers to it.
        bound = partial(self._function, lock, [])
        caller = sys._getframe().f_back
        is_statement = caller is not None and caller.f_code.co_code[caller.f_lasti] == _LOAD_SPECIAL
        _upcoming.exit = (weakref.ref(bound), is_statement)
        return bound


def guard(entry: Entry, lock: object) -> None:
    """Ties an entry to the ``with`` statement or the exit stack that is calling the enter method."""
    reference, is_statement = _upcoming.exit or (None, False)
    bound = None if reference is None else reference()
    if bound is not None and bound.args[0] is lock and not bound.args[1]:
        if is_statement:
            bound.args[1].append(entry)
            entry.has_statement = True
            entry.guard = weakref.ref(bound, entry.abandon)
            return
        caller = sys._getframe(1).f_back
        if caller is not None and caller.f_code in _STACK_METHODS:
            bound.args[1].append(entry)
    entry.guard = weakref.ref(lock)
