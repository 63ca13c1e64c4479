"""The fence for data in Redis, over a client of redis-py."""

from __future__ import annotations

import functools
import inspect
import math
from collections.abc import Sequence
from importlib import resources
from typing import TYPE_CHECKING, Any

from .._arguments import milliseconds
from .._errors import Error, Invalid, Unavailable, WrongType, quoted
from .._lease import Lease
from ._errors import mismatch, stale
from ._stamp import MAX_NAME_BYTES, Stamp, check_text, fenceable

if TYPE_CHECKING:
    from .._arguments import Duration

_SET = "redis.call('SET', KEYS[1], ARGV[1])"
_SET_EXPIRING = "redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])"
_DELETE = "return redis.call('DEL', KEYS[1])"
_HSET = "return redis.call('HSET', KEYS[1], ARGV[1], ARGV[2])"


class RedisFence:
    """Checks a fencing token and writes, in one atomic script.

    ``client`` is a ``redis.Redis`` or a ``redis.RedisCluster``, or one from ``redis.asyncio`` for the methods that end in
    ``_async``. ``realm`` names the deployment of the lock's store. With ``keep_for``, a high-water mark expires if no holder has
    entered for that long, and a holder that has paused for longer is then admitted again.

    Each method raises ``Stale`` if a newer holder has entered, and ``Mismatch`` if the mark belongs to another lock.
    """

    def __init__(self, client: Any, *, realm: str | None = None, keep_for: Duration | None = None) -> None:  # noqa: ANN401
        # A pipeline would only queue the check, and the caller would continue as if it had passed.
        if not hasattr(client, "register_script") or "Pipeline" in type(client).__name__:
            raise WrongType(f"client must be a client of redis-py, but is a {type(client).__name__}")
        self._client = client
        self._realm = "" if realm is None else check_text("realm", realm, MAX_NAME_BYTES)
        self._expiry_ms = 0 if keep_for is None else _whole_milliseconds("keep_for", keep_for)

    def enter(self, key: str, lease: Lease | Stamp) -> None:
        """Raises the high-water mark of ``key`` without writing. Call this before you read what a write depends on."""
        self.run("", [key], [], lease)

    def set(self, key: str, value: object, lease: Lease | Stamp, *, ttl: Duration | None = None) -> None:
        """Sets a string, which expires after ``ttl`` if that is given."""
        self.run(*_set_call(key, value, ttl), lease)

    def delete(self, key: str, lease: Lease | Stamp) -> bool:
        """Deletes a key, and returns whether it existed. Its high-water mark remains."""
        return bool(self.run(_DELETE, [key], [], lease))

    def hset(self, key: str, field: object, value: object, lease: Lease | Stamp) -> bool:
        """Sets a field of a hash, and returns whether the field is new."""
        return bool(self.run(_HSET, [key], [field, value], lease))

    def run(self, script: str, keys: Sequence[str], args: Sequence[object], lease: Lease | Stamp) -> Any:  # noqa: ANN401
        """Runs a Lua script if the holder is admitted to the first key, and returns its result. The keys must share a slot.

        An error that the script raises or returns is raised as an exception of redis-py. The script's earlier writes remain.
        """
        if self._is_async():
            raise WrongType("the client is from redis.asyncio, so call the method that ends in _async")
        stamp = fenceable(lease)
        return self._result(self._send(script, keys, args, stamp), keys[0], stamp)

    async def enter_async(self, key: str, lease: Lease | Stamp) -> None:
        await self.run_async("", [key], [], lease)

    async def set_async(self, key: str, value: object, lease: Lease | Stamp, *, ttl: Duration | None = None) -> None:
        await self.run_async(*_set_call(key, value, ttl), lease)

    async def delete_async(self, key: str, lease: Lease | Stamp) -> bool:
        return bool(await self.run_async(_DELETE, [key], [], lease))

    async def hset_async(self, key: str, field: object, value: object, lease: Lease | Stamp) -> bool:
        return bool(await self.run_async(_HSET, [key], [field, value], lease))

    async def run_async(self, script: str, keys: Sequence[str], args: Sequence[object], lease: Lease | Stamp) -> Any:  # noqa: ANN401
        if not self._is_async():
            raise WrongType("the client is not from redis.asyncio, so call the method that does not end in _async")
        stamp = fenceable(lease)
        return self._result(await self._send(script, keys, args, stamp), keys[0], stamp)

    def _is_async(self) -> bool:
        return inspect.iscoroutinefunction(self._client.execute_command)

    def _send(self, script: str, keys: Sequence[str], args: Sequence[object], stamp: Stamp) -> Any:  # noqa: ANN401
        if isinstance(keys, str) or not all(isinstance(key, str) for key in keys):
            raise WrongType("keys must be a sequence of str")
        if isinstance(args, (str, bytes)):
            raise WrongType(f"args must be a sequence of arguments, but is a {type(args).__name__}")
        if not keys:
            raise Invalid("a fenced script must have at least one key")
        for key in keys:
            if _slot_part(key) != _slot_part(keys[0]):
                raise Invalid(
                    f"the keys {quoted(keys[0])} and {quoted(key)} must be in the same hash slot; "
                    "give them the same hash tag, as in {account/7}:balance and {account/7}:history"
                )
        # The names are sent as UTF-8, whatever encoding the client uses for the application's data.
        lock = [text.encode() for text in (stamp.engine, self._realm, stamp.key)]
        mode = "x" if stamp.mode == "exclusive" else "s"
        fenced = self._client.register_script(f"{_source('before.lua')}{script}\n{_source('after.lua')}")
        return fenced(keys=[_mark_key(keys[0]), *keys], args=[*lock, mode, str(stamp.token), self._expiry_ms, *args])

    def _result(self, reply: Sequence[Any], key: str, stamp: Stamp) -> Any:  # noqa: ANN401
        status = _text(reply[0])
        if status == "ok":
            result = reply[1] if len(reply) > 1 else None
            # The fence nests the script's reply, and redis-py raises only an error that is the whole reply.
            if isinstance(result, Exception):
                raise result
            return result
        if status == "stale":
            raise stale(key, max(int(reply[1]), int(reply[2])), stamp.token)
        if status == "mismatch":
            bound = (_text(reply[1]), _text(reply[2]), _text(reply[3]))
            raise mismatch(key, bound, (stamp.engine, self._realm, stamp.key))
        if status == "foreign":
            raise Unavailable(
                f"the value at {quoted(_mark_key(key))} is not a high-water mark; it was not modified; "
                "remove it, or store your data under another key"
            )
        raise Error("the fenced script returned an unexpected reply, and may have taken effect")


@functools.cache
def _source(name: str) -> str:
    return resources.files(__package__).joinpath(name).read_text()


def _set_call(key: str, value: object, ttl: Duration | None) -> tuple[str, list[str], list[object]]:
    if ttl is None:
        return _SET, [key], [value]
    return _SET_EXPIRING, [key], [value, _whole_milliseconds("ttl", ttl)]


def _whole_milliseconds(argument: str, duration: Duration) -> int:
    count = math.ceil(milliseconds(argument, duration))
    if not count:
        raise Invalid(f"{argument} must be greater than zero")
    return count


def _slot_part(key: str) -> str:
    """Returns the part of a key that determines its hash slot."""
    tag, closing_brace, _ = key.partition("{")[2].partition("}")
    return tag if tag and closing_brace else key


def _mark_key(key: str) -> str:
    """Returns the name of a key's high-water mark, which is in the same hash slot."""
    part = _slot_part(key)
    if not part or "}" in part:
        raise Invalid(
            f"a high-water mark cannot be stored in the hash slot of {quoted(key)}; "
            "give the key a hash tag such as {account/7}, or use a non-empty key without braces"
        )
    return f"tenure:fence:{{{key}}}" if part == key else f"tenure:fence:{{{part}}}:{key}"


def _text(value: str | bytes) -> str:
    return value if isinstance(value, str) else value.decode(errors="replace")
