"""A claim: the validated description of what a lock, a campaign or a job asks of the helper.

An argument of the wrong type is raised when the claim is created. A wrong value is raised when it is used.
"""

from __future__ import annotations

import copy
import json
import os
from collections.abc import Callable
from json.encoder import encode_basestring_ascii
from typing import TYPE_CHECKING, Any

from . import _arguments
from ._connection import encode_fields
from ._errors import Invalid, WrongType

if TYPE_CHECKING:
    import signal

    from ._client import Client
    from ._inspection import Waiting

#: A signal for this process, or a function to call.
OnLost = str | int | Callable[[], object]


class Terms:
    """The part of a claim that depends neither on the keys nor on the client."""

    #: Terms describe a lock, a job, or else a campaign.
    is_lock = False
    is_job = False
    #: ``"exclusive"``, ``"shared"`` or ``"permits"``.
    mode = "exclusive"
    permits = 0
    total_permits = 0
    has_slot = False
    #: The default timeout in milliseconds, or ``None`` for no limit.
    wait: float | None = None
    is_reentrant = False
    is_renewed = True
    #: Whether a retry policy bounds the acquire.
    has_retry = False
    loss_signal: signal.Signals | None = None
    loss_callback: Callable[[], object] | None = None
    wait_callback: Callable[[Waiting], object] | None = None
    grace: float | None = None
    fields = b""
    problem: str | None = None

    def __init__(self, describe: Callable[..., dict[str, Any]], *arguments: object) -> None:
        """``describe`` sets the attributes of the terms, and returns the fields of their request."""
        try:
            self.fields = encode_fields(describe(self, *arguments))
        except WrongType:
            raise
        except Invalid as error:
            self.problem = str(error)

    def describe_lease(self, operation: str, ttl: object, on_lost: object, grace: object, max_hold: object) -> dict[str, Any]:
        """Converts the arguments that all primitives have."""
        fields: dict[str, Any] = {"op": operation}
        if ttl is not None:
            fields["ttl_ms"] = _arguments.milliseconds("ttl", ttl)
        if max_hold is not None:
            fields["max_hold_ms"] = _arguments.milliseconds("max_hold", max_hold)
            if not fields["max_hold_ms"]:
                raise Invalid("max_hold must be greater than zero")
        if callable(on_lost):
            self.loss_callback = _arguments.callback("on_lost", on_lost)
        elif on_lost is not None:
            self.loss_signal = _arguments.signal_of("on_lost", on_lost)
        if grace is not None:
            self.grace = _arguments.milliseconds("grace", grace)
            if self.loss_signal is None:
                raise Invalid('grace is the time between a signal and SIGKILL, so it needs a signal, such as on_lost="TERM"')
        return fields


class Claim:
    """Terms, together with the keys and the client."""

    def __init__(self, client: Client, terms: Terms, key: object, others: tuple[object, ...] = ()) -> None:
        self.client = client
        self.terms = terms
        self.problem = terms.problem
        self.keys: tuple[str, ...]
        if type(key) is str and key.isascii() and not others:
            self.keys = (key,)
            return
        try:
            self.keys = (_arguments.key("key", key), *map(_arguments.other_key, others))
        except WrongType:
            raise
        except Invalid as error:
            self.keys = ("",)
            self.problem = str(error)

    def with_permits(self, permits: int) -> Claim:
        claim = self.with_fields(permits=permits)
        claim.terms.permits = permits
        return claim

    def with_fields(self, **fields: object) -> Claim:
        claim = copy.copy(self)
        terms = claim.terms = copy.copy(self.terms)
        terms.fields = encode_fields({**self.fields(), **fields})
        return claim

    def fields(self) -> dict[str, Any]:
        return dict(json.loads(b"{%b}" % self.terms.fields))

    def check(self) -> None:
        if self.problem is not None:
            raise Invalid(self.problem)

    def request_fields(self, wait: float | None) -> bytes:
        terms = self.terms
        fields = b'%b,"key":%b' % (terms.fields, encode_basestring_ascii(self.keys[0]).encode())
        if len(self.keys) > 1:
            fields += b"," + encode_fields({"and": self.keys[1:]})
        if wait is not None:
            if terms.has_retry:
                raise Invalid("retry decides how long to try, so it cannot be combined with wait or with a single try")
            fields += b',"wait_ms":%a' % wait
        if terms.loss_signal is not None:
            # The process is named late, because a claim can be inherited by a fork.
            program = {"pid": os.getpid(), "signal": terms.loss_signal.name, "grace_ms": terms.grace}
            fields += b"," + encode_fields({"program": program})
        return fields
