"""Key templates, such as ``"orders/{order.id}"``."""

from __future__ import annotations

import annotationlib
import collections
import dataclasses
import gc
import inspect
import re
import string
import types
from collections.abc import Callable
from typing import Any

from ._errors import Invalid, WrongType, quoted

#: The end of the default text of an object, a function or a generator.
_ADDRESS = re.compile(r" at 0x[0-9a-f]+>")
#: A part of the text of every set.
_SET_TEXT = re.compile(r"\{|set\(")
_CONTAINERS = (list, tuple, dict, collections.deque, types.SimpleNamespace)
#: The name with which a field begins. Unlike a template, a literal key need not have balanced braces.
_FIELD_NAME = re.compile(r"\{(\w+)(?:[.\[!:][^}]*)?\}")
_USE_A_FUNCTION = "if another decorator hides or adds parameters, pass a function as the key, which gets the call's arguments"


def reject_fields(keys: tuple[str, ...], function: Callable[..., Any]) -> None:
    """Rejects a literal key that looks like a template for the function's arguments. Other braces may be a Redis hash tag."""
    for key in keys:
        for name in _FIELD_NAME.findall(key):
            if _has_parameter(function, name):
                raise WrongType(
                    f"{{{name}}} in the key {quoted(key)} would not be replaced by the argument, so all calls would share one "
                    "key; use a block with an f-string inside the function, or Client.synchronized for a lock"
                )


def _has_parameter(function: Callable[..., Any], name: str) -> bool:
    try:
        return name in _signature(function).parameters
    except TypeError, ValueError:
        return False


def _signature(function: Callable[..., Any]) -> inspect.Signature:
    # An annotation may name what is not defined yet.
    return inspect.signature(getattr(function, "__func__", function), annotation_format=annotationlib.Format.FORWARDREF)


def key_of_call(template: str, function: Callable[..., Any]) -> Callable[[tuple[Any, ...], dict[str, Any]], str]:
    """Returns a function that fills a template such as ``"orders/{order.id}"`` with the arguments of a call."""
    signature = _signature(function)
    for _, field, _, _ in string.Formatter().parse(template):
        name = None if field is None else re.split(r"[.\[]", field)[0]
        if name is not None and name not in signature.parameters:
            raise Invalid(f"the key refers to {{{name}}}, which the function's signature lacks; {_USE_A_FUNCTION}")

    def fill(args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        try:
            bound = signature.bind(*args, **kwargs)
        except TypeError as error:
            raise TypeError(f"the call does not fit the function's signature: {error}; {_USE_A_FUNCTION}") from None
        bound.apply_defaults()
        return _KeyFormatter().vformat(template, (), bound.arguments)

    return fill


class _KeyFormatter(string.Formatter):
    """Checks for fields whose text can differ between equal calls, which would then get different locks."""

    def convert_field(self, value: object, conversion: str | None) -> object:
        return value if conversion is None else _checked(value, super().convert_field(value, conversion))

    def format_field(self, value: object, format_spec: str) -> str:
        return _checked(value, format(value, format_spec))


def _checked(value: object, text: str) -> str:
    if not isinstance(value, (str, bytes)) and _ADDRESS.search(text):
        raise WrongType(
            f"the key would contain the memory address of an object of type {type(value).__name__}; "
            "name one of its attributes in the template, as in {order.id}"
        )
    if _SET_TEXT.search(text) and _shows_set(value):
        raise WrongType(
            "the key would contain a set, whose order differs between processes, so equal calls could get different locks; "
            "pass a sorted list, or a function as the key"
        )
    return text


def _shows_set(value: object) -> bool:
    """Looks into standard containers and dataclasses. It calls none of their methods, which could start a lazy load."""
    pending = [value]
    visited: dict[int, object] = {}
    while pending:
        part = pending.pop()
        if id(part) in visited:
            continue
        visited[id(part)] = part
        kind = type(part)
        # A subclass with a text of its own may sort its elements.
        if kind.__repr__ in (set.__repr__, frozenset.__repr__) and kind.__str__ is object.__str__:
            return True
        if issubclass(kind, _CONTAINERS):
            pending.extend(gc.get_referents(part))
        elif dataclasses.is_dataclass(kind):
            pending.extend(_stored_field(part, field.name) for field in dataclasses.fields(kind) if field.repr)
    return False


def _stored_field(instance: object, name: str) -> object:
    stored = inspect.getattr_static(instance, name, None)
    if type(stored) is types.MemberDescriptorType:
        # The class has slots, and this one may be empty.
        return getattr(instance, name, None)
    return stored
