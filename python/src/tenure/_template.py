"""Key templates, such as ``"orders/{order.id}"``."""

from __future__ import annotations

import inspect
import re
import string
from collections.abc import Callable
from typing import Any

from . import _arguments
from ._errors import Invalid, WrongType, quoted

#: The end of the default text of an object, a function or a generator.
_ADDRESS = re.compile(r" at 0x[0-9a-f]+>")
#: The name with which a field begins. Unlike a template, a literal key need not have balanced braces.
_FIELD_NAME = re.compile(r"\{(\w+)(?:[.\[!:][^}]*)?\}")
_USE_A_FUNCTION = "if another decorator hides or adds parameters, pass a function as the key, which gets the call's arguments"


def warn_of_fields(keys: tuple[str, ...], function: Callable[..., Any]) -> None:
    """Warns if a literal key looks like a template for the function's arguments. It may also be a Redis hash tag."""
    for key in keys:
        for name in _FIELD_NAME.findall(key):
            if _has_parameter(function, name):
                _arguments.warn_and_continue(
                    f"{{{name}}} in the key {quoted(key)} is not replaced by the argument, so all calls share one key; "
                    "use a block with an f-string inside the function, or Client.synchronized for a lock"
                )
                return


def _has_parameter(function: Callable[..., Any], name: str) -> bool:
    try:
        return name in _signature(function).parameters
    except TypeError, ValueError:
        return False


def _signature(function: Callable[..., Any]) -> inspect.Signature:
    return inspect.signature(getattr(function, "__func__", function))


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
    if _contains_set(value):
        _arguments.warn_and_continue(
            "the key contains a set, whose order differs between processes, so equal calls can get different locks; "
            "pass a sorted list, or a function as the key"
        )
    return text


def _contains_set(value: object) -> bool:
    """Looks only into the exact built-in containers. Any other type could run the application's code, such as a lazy load."""
    pending = [value]
    visited: set[int] = set()
    while pending:
        part = pending.pop()
        if id(part) in visited:
            continue
        visited.add(id(part))
        if type(part) is set or type(part) is frozenset:
            return True
        if type(part) is list or type(part) is tuple or type(part) is dict:
            pending.extend(part)
        if type(part) is dict:
            pending.extend(part.values())
    return False
