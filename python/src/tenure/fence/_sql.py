"""The fence for rows in PostgreSQL, MySQL, MariaDB and SQLite."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

from .._errors import Error, Invalid, quoted
from .._lease import Lease
from ._connections import PARAMETER, Connection, Dialect, async_connection_of, connection_of, unscoped
from ._errors import mismatch, stale
from ._stamp import MAX_KEY_BYTES, MAX_NAME_BYTES, Stamp, check_text, fenceable

_COLUMNS = "name, engine, realm, lock_key, writers, readers"
#: The SQLSTATE of PostgreSQL and the error number of MySQL with which the check for a transaction fails.
_NO_TRANSACTION = ("25P01", 1305)
#: The engine, realm and key of the row with which MySQL's unique key is probed. It sorts before every real engine.
_PROBE = "\0"
_MISSING_KEY = "the table of marks lacks its unique key on (name); roll back; for the repair, run: tenure init URL --only fence"


class SqlFence:
    """Checks a fencing token inside the caller's transaction. ``tenure init --only fence URL`` creates its table.

    ``schema`` is the schema or database that has the table. ``realm`` names the deployment of the lock's store, so that a
    process that is connected to another one is rejected.
    """

    def __init__(self, *, schema: str | None = None, realm: str | None = None) -> None:
        self._schema = None if schema is None else check_text("schema", schema, MAX_NAME_BYTES)
        self._realm = "" if realm is None else check_text("realm", realm, MAX_NAME_BYTES)

    def enter(self, connection: object, name: str, lease: Lease | Stamp) -> None:
        """Raises the high-water mark of the resource ``name``, and locks it until the transaction ends.

        Call this before you read the data that your write depends on, and roll back if it raises. It raises ``Stale`` if a newer
        holder has entered, ``Mismatch`` if the mark belongs to another lock, and ``Invalid`` outside a transaction.
        """
        # A synchronous connection never suspends the coroutine, so its first step is also its last.
        with contextlib.suppress(StopIteration):
            self._enter(connection_of, connection, name, lease).send(None)
            raise AssertionError("a synchronous connection has suspended the fence")

    async def enter_async(self, connection: Any, name: str, lease: Lease | Stamp) -> None:  # noqa: ANN401
        """Like ``enter``, for asyncpg, and for the asynchronous connections, cursors and sessions of psycopg and SQLAlchemy."""
        connection = unscoped(connection)
        if hasattr(connection, "run_sync"):
            await connection.run_sync(self.enter, name, lease)
        else:
            await self._enter(async_connection_of, connection, name, lease)

    async def _enter(self, adapt: Callable[[Any], Connection], connection: object, name: str, lease: Lease | Stamp) -> None:
        stamp = fenceable(lease)
        check_text("name", name, MAX_KEY_BYTES)
        database = adapt(connection)
        table = self._table(database.dialect)
        if not await _is_in_transaction(database, table):
            raise Invalid(
                f"fence {quoted(name)}: there is no open transaction, so the high-water mark would be committed before the "
                "write; start a transaction, and write in that transaction"
            )
        lock = (stamp.engine, self._realm, stamp.key)
        await _upsert(database, table, name, lock, stamp)
        # Drivers disagree about the row count of an upsert, so the row decides. This transaction has locked it.
        row = await database.execute(*_read_mark(database.dialect, table, name))
        if row is None:
            raise _unconfirmed(name)
        bound = (_text(row[0]), _text(row[1]), _text(row[2]))
        if bound[0] == _PROBE:
            # The driver then raises the same type of error as for a missing table.
            await database.execute(f"SIGNAL SQLSTATE '42S02' SET MYSQL_ERRNO = 1146, MESSAGE_TEXT = '{_MISSING_KEY}'")
            raise _unconfirmed(name)
        if bound != lock:
            raise mismatch(name, bound, lock)
        writers, readers = int(row[3]), int(row[4])
        is_writer = stamp.mode == "exclusive"
        if stamp.token < writers or (is_writer and stamp.token <= readers):
            raise stale(name, max(writers, readers), stamp.token)
        if (writers if is_writer else readers) < stamp.token:
            raise _unconfirmed(name)

    def _table(self, dialect: Dialect) -> str:
        names = [self._schema or "tenure", "marks"] if dialect is Dialect.POSTGRES else [self._schema, "tenure_marks"]
        quote = "`" if dialect is Dialect.MYSQL else '"'
        return ".".join(quote + name.replace(quote, quote * 2) + quote for name in names if name is not None)


async def _is_in_transaction(database: Connection, table: str) -> bool:
    known = database.is_in_transaction()
    if known is not None:
        return known
    # These statements fail outside a transaction, and change nothing inside one. The upsert takes the same table lock.
    if database.dialect is Dialect.POSTGRES:
        statements = [f"lock table {table} in row exclusive mode"]
    else:
        statements = ["SAVEPOINT tenure_fence", "RELEASE SAVEPOINT tenure_fence"]
    try:
        for statement in statements:
            await database.execute(statement)
    except Exception as error:
        if _error_code(error) in _NO_TRANSACTION:
            return False
        raise
    return True


async def _upsert(database: Connection, table: str, name: str, lock: tuple[str, str, str], stamp: Stamp) -> None:
    statement = _raise_mark(database.dialect, table, name, lock, stamp)
    try:
        try:
            await database.execute(*statement)
        except Exception as error:
            if database.dialect is not Dialect.SQLITE or not _is_key_missing(error):
                raise
            # SQLite reports this from its cached schema, which only a statement that runs refreshes.
            await database.execute(*_read_mark(database.dialect, table, name))
            await database.execute(*statement)
    except Exception as error:
        # The error keeps the driver's type, as that of a missing table does.
        if _is_key_missing(error):
            error.add_note(_MISSING_KEY)
        raise


def _is_key_missing(error: Exception) -> bool:
    # SQLAlchemy's own message would quote the statement.
    return "ON CONFLICT" in str(getattr(error, "orig", error))


def _error_code(error: Exception) -> object:
    # SQLAlchemy wraps the driver's error.
    error = getattr(error, "orig", error)
    detail = error.args[0] if error.args else None
    if isinstance(detail, dict):
        return detail.get("C")
    if isinstance(detail, int):
        return detail
    return getattr(error, "errno", None) or getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)


def _raise_mark(dialect: Dialect, table: str, name: str, lock: tuple[str, str, str], stamp: Stamp) -> tuple[str, list[object]]:
    """Returns the statement that raises the mark if the holder is admitted, and locks its row in any case."""
    is_writer = stamp.mode == "exclusive"
    column = "writers" if is_writer else "readers"
    tokens = [stamp.token, 0] if is_writer else [0, stamp.token]
    values: list[object] = [*(_stored(dialect, text) for text in (name, *lock)), *tokens]
    if dialect is Dialect.MYSQL:
        # With sql_mode EMPTY_STRING_IS_NULL, MariaDB reads an empty realm as null.
        realm = f"COALESCE({PARAMETER}, x'')"
        placeholders = ", ".join([PARAMETER, PARAMETER, realm, PARAMETER, PARAMETER, PARAMETER])
        same_lock = " AND ".join(f"{part} = VALUES({part})" for part in ("engine", "realm", "lock_key"))
        is_newest = f"writers <= VALUES({column}) AND readers < VALUES({column})"
        update = f"{column} = IF({same_lock} AND {is_newest}, VALUES({column}), {column})"
        # MySQL's upsert cannot name its key. With the key, the second row changes nothing. Without it, it is inserted.
        rows = f"({placeholders}), ({PARAMETER}, x'00', x'00', x'00', -1, -1)"
        return f"INSERT INTO {table} ({_COLUMNS}) VALUES {rows} ON DUPLICATE KEY UPDATE {update}", [*values, values[0]]
    placeholders = ", ".join([PARAMETER] * len(values))
    same_lock = " and ".join(f"mark.{part} = excluded.{part}" for part in ("engine", "realm", "lock_key"))
    is_newest = f"mark.writers <= excluded.{column} and mark.readers < excluded.{column}"
    update = f"set {column} = excluded.{column} where {same_lock} and {is_newest}"
    return f"insert into {table} as mark ({_COLUMNS}) values ({placeholders}) on conflict (name) do update {update}", values


def _read_mark(dialect: Dialect, table: str, name: str) -> tuple[str, list[object]]:
    # On MySQL, a plain read would use the transaction's snapshot, which may be older than the row. A probe comes first.
    locking = " order by engine for update" if dialect is Dialect.MYSQL else ""
    statement = f"select engine, realm, lock_key, writers, readers from {table} where name = {PARAMETER}{locking}"
    return statement, [_stored(dialect, name)]


def _stored(dialect: Dialect, text: str) -> str | bytes:
    """MySQL stores names as UTF-8 bytes, whatever the character set of the connection is."""
    return text.encode() if dialect is Dialect.MYSQL else text


def _text(value: str | bytes) -> str:
    return value if isinstance(value, str) else bytes(value).decode(errors="replace")


def _unconfirmed(name: str) -> Error:
    return Error(
        f"fence {quoted(name)}: the database did not confirm that the high-water mark was raised; "
        "roll back, and check whether a proxy rewrites statements or sends reads to a replica"
    )
