"""One interface for the connections of database drivers, SQLAlchemy and Django. None of those packages is required.

``execute`` is a coroutine for every driver, so that the fence is written once. With a synchronous driver it never suspends.
"""

from __future__ import annotations

import contextlib
import importlib
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Any

from .._errors import Invalid, Unsupported, WrongType


class Dialect(Enum):
    POSTGRES = "postgres"
    MYSQL = "mysql"
    SQLITE = "sqlite"


#: The dialects by the name of a driver's package, of a SQLAlchemy dialect, or of a Django vendor.
_DIALECTS = {
    "postgresql": Dialect.POSTGRES,
    "psycopg": Dialect.POSTGRES,
    "psycopg2": Dialect.POSTGRES,
    "pg8000": Dialect.POSTGRES,
    "mysql": Dialect.MYSQL,
    "mariadb": Dialect.MYSQL,
    "MySQLdb": Dialect.MYSQL,
    "pymysql": Dialect.MYSQL,
    "sqlite": Dialect.SQLITE,
    "sqlite3": Dialect.SQLITE,
}

#: The module and the class of the cursor that returns tuples, for the drivers whose connections can be set to another default.
_TUPLE_CURSORS = {
    "psycopg2": ("psycopg2.extensions", "cursor"),
    "pymysql": ("pymysql.cursors", "Cursor"),
    "sqlite3": ("sqlite3", "Cursor"),
}

#: Stands for a parameter in the text of a statement. A name cannot contain it, because it is a control character.
PARAMETER = "\x1a"


class Connection(ABC):
    """Runs statements in the caller's transaction. Errors of the database keep the types that the caller expects."""

    dialect: Dialect

    @abstractmethod
    async def execute(self, statement: str, parameters: Sequence[object] = ()) -> Sequence[Any] | None:
        """Runs a statement, and returns the values of its first row, whatever row format the application has configured."""

    @abstractmethod
    def is_in_transaction(self) -> bool | None:
        """Returns whether the next statement will be part of a transaction, or ``None`` if only the server knows."""


def connection_of(given: Any) -> Connection:  # noqa: ANN401
    """Recognizes a synchronous connection, cursor or session."""
    given = unscoped(given)
    packages = _packages_of(given)
    if _is_asynchronous(given):
        raise WrongType("connection is asynchronous, so call enter_async")
    if "sqlalchemy" in packages and hasattr(given, "get_bind"):
        return _SqlAlchemy(_connection_of_session(given))
    if "sqlalchemy" in packages and hasattr(given, "exec_driver_sql"):
        return _SqlAlchemy(given)
    if "django" in packages and hasattr(given, "in_atomic_block"):
        return _Django(given)
    if "django" in packages and hasattr(given, "db"):
        return _Django(given.db)
    dialect = next((_DIALECTS[package] for package in packages if package in _DIALECTS), None)
    connection = _driver_connection_of(given)
    if dialect is None or connection is None:
        raise WrongType(
            "connection must be a DB-API connection or cursor for PostgreSQL, MySQL or SQLite, a SQLAlchemy Session or "
            f"Connection, or a Django connection, but is a {type(given).__name__}"
        )
    return _Psycopg(connection, dialect) if "psycopg" in packages else _DbApi(connection, dialect)


def async_connection_of(given: Any) -> Connection:  # noqa: ANN401
    """Recognizes a connection of asyncpg, or an asynchronous connection or cursor of psycopg."""
    packages = _packages_of(given)
    # A pool lacks this method. It would run each statement in a separate transaction.
    if "asyncpg" in packages and hasattr(given, "is_in_transaction"):
        return _Asyncpg(given)
    connection = _driver_connection_of(given)
    if "psycopg" in packages and _is_asynchronous(connection):
        return _AsyncPsycopg(connection, Dialect.POSTGRES)
    advice = "" if _is_asynchronous(given) else "; for a synchronous connection, call enter"
    raise WrongType(
        "connection must be a connection of asyncpg, an AsyncConnection or AsyncCursor of psycopg, or a SQLAlchemy AsyncSession "
        f"or AsyncConnection, but is a {type(given).__name__}{advice}"
    )


def unscoped(given: Any) -> Any:  # noqa: ANN401
    """Returns the current session of SQLAlchemy's ``scoped_session`` or ``async_scoped_session``, and anything else as it is."""
    return given() if callable(given) and hasattr(given, "session_factory") else given


def _packages_of(given: object) -> list[str]:
    return [kind.__module__.partition(".")[0] for kind in type(given).__mro__]


def _is_asynchronous(given: object) -> bool:
    return hasattr(given, "run_sync") or hasattr(given, "__aenter__") or "asyncpg" in _packages_of(given)


def _driver_connection_of(given: Any) -> Any:  # noqa: ANN401
    # A cursor refers to its connection.
    return given if callable(getattr(given, "cursor", None)) else getattr(given, "connection", None)


def _connection_of_session(session: Any) -> Any:  # noqa: ANN401
    try:
        return session.connection()
    except importlib.import_module("sqlalchemy.exc").UnboundExecutionError as error:
        # The attribute is private before SQLAlchemy 2.1.
        binds = getattr(session, "binds", None) or getattr(session, "_Session__binds", {})
        engines = set(binds.values())
        if not engines:
            raise
        # A mark in another database would not be committed together with the write.
        if len(engines) > 1:
            raise Invalid(
                "the session is bound to several engines, and the fence must use the one that holds the data; "
                "pass session.connection(bind_arguments={'mapper': Model}) instead of the session"
            ) from error
    return session.connection(bind_arguments={"bind": engines.pop()})


class _DbApi(Connection):
    def __init__(self, connection: Any, dialect: Dialect) -> None:  # noqa: ANN401
        self._connection = connection
        self.dialect = dialect

    async def execute(self, statement: str, parameters: Sequence[object] = ()) -> Sequence[Any] | None:
        text = statement.replace(PARAMETER, "?") if self.dialect is Dialect.SQLITE else _with_format_style(statement)
        with contextlib.closing(self._cursor()) as cursor:
            return _first_row(cursor, text, parameters)

    def is_in_transaction(self) -> bool | None:
        return _driver_is_in_transaction(self._connection, self.dialect)

    def _cursor(self) -> Any:  # noqa: ANN401
        for package in _packages_of(self._connection):
            if package in _TUPLE_CURSORS:
                module, name = _TUPLE_CURSORS[package]
                return getattr(importlib.import_module(module), name)(self._connection)
        return self._connection.cursor()


class _Psycopg(_DbApi):
    async def execute(self, statement: str, parameters: Sequence[object] = ()) -> Sequence[Any] | None:
        with self._cursor() as cursor:
            with self._connection.pipeline() if self._is_in_pipeline() else contextlib.nullcontext():
                cursor.execute(self._text(cursor, statement), tuple(parameters))
            return cursor.fetchone() if cursor.description else None

    def _cursor(self) -> Any:  # noqa: ANN401
        # The cursor's class stays, because it does not decide the row format, and a pooler may need its client-side binding.
        cursor = self._connection.cursor()
        cursor.row_factory = importlib.import_module("psycopg.rows").tuple_row
        return cursor

    def _is_in_pipeline(self) -> bool:
        """A statement then needs a nested pipeline, which synchronizes at both ends.

        The first synchronization ends an implicit transaction, which must not pass for an open one. The second gets the result.
        """
        return bool(getattr(self._connection.pgconn, "pipeline_status", 0))

    def _text(self, cursor: object, statement: str) -> str:
        psycopg = importlib.import_module("psycopg")
        # These classes exist from psycopg 3.2 on.
        raw_cursors = tuple(getattr(psycopg, name, ()) for name in ("RawCursor", "AsyncRawCursor"))
        return _with_numbered_style(statement) if isinstance(cursor, raw_cursors) else _with_format_style(statement)


class _AsyncPsycopg(_Psycopg):
    async def execute(self, statement: str, parameters: Sequence[object] = ()) -> Sequence[Any] | None:
        async with self._cursor() as cursor:
            async with self._connection.pipeline() if self._is_in_pipeline() else contextlib.nullcontext():
                await cursor.execute(self._text(cursor, statement), tuple(parameters))
            return await cursor.fetchone() if cursor.description else None


class _Asyncpg(Connection):
    dialect = Dialect.POSTGRES

    def __init__(self, connection: Any) -> None:  # noqa: ANN401
        self._connection = connection

    async def execute(self, statement: str, parameters: Sequence[object] = ()) -> Sequence[Any] | None:
        record = importlib.import_module("asyncpg").Record
        row = await self._connection.fetchrow(_with_numbered_style(statement), *parameters, record_class=record)
        return None if row is None else tuple(row)

    def is_in_transaction(self) -> bool | None:
        # asyncpg never begins a transaction implicitly.
        return bool(self._connection.is_in_transaction())


class _SqlAlchemy(Connection):
    def __init__(self, connection: Any) -> None:  # noqa: ANN401
        self._connection = connection
        self.dialect = _dialect_named(connection.dialect.name)

    async def execute(self, statement: str, parameters: Sequence[object] = ()) -> Sequence[Any] | None:
        text = statement.replace(":", "\\:")
        for number in range(len(parameters)):
            text = text.replace(PARAMETER, f":p{number}", 1)
        values = {f"p{number}": value for number, value in enumerate(parameters)}
        result = self._connection.execute(importlib.import_module("sqlalchemy").text(text), values)
        row: Sequence[Any] | None = result.first() if result.returns_rows else None
        return row

    def is_in_transaction(self) -> bool | None:
        # SQLAlchemy reports a transaction even at the isolation level AUTOCOMMIT, so the driver must decide.
        return _driver_is_in_transaction(self._connection.connection.driver_connection, self.dialect)


class _Django(Connection):
    def __init__(self, connection: Any) -> None:  # noqa: ANN401
        self._connection = connection
        self.dialect = _dialect_named(connection.vendor)

    async def execute(self, statement: str, parameters: Sequence[object] = ()) -> Sequence[Any] | None:
        with self._connection.cursor() as cursor:
            return _first_row(cursor, _with_format_style(statement), parameters)

    def is_in_transaction(self) -> bool | None:
        return bool(self._connection.in_atomic_block or not self._connection.get_autocommit())


def _dialect_named(name: str) -> Dialect:
    if name not in _DIALECTS:
        raise Unsupported(f"a fence needs PostgreSQL, MySQL, MariaDB or SQLite, but the database is {name}")
    return _DIALECTS[name]


def _with_format_style(statement: str) -> str:
    return statement.replace("%", "%%").replace(PARAMETER, "%s")


def _with_numbered_style(statement: str) -> str:
    first, *others = statement.split(PARAMETER)
    return first + "".join(f"${number}{text}" for number, text in enumerate(others, 1))


def _first_row(cursor: Any, text: str, parameters: Sequence[object]) -> Sequence[Any] | None:  # noqa: ANN401
    cursor.execute(text, tuple(parameters))
    rows = cursor.fetchall() if cursor.description else []
    if not rows:
        return None
    # A default cursor, as with Django or mysqlclient, may return dictionaries.
    return list(rows[0].values() if isinstance(rows[0], Mapping) else rows[0])


def _driver_is_in_transaction(connection: Any, dialect: Dialect) -> bool | None:  # noqa: ANN401
    autocommit = getattr(connection, "autocommit", None)
    if dialect is Dialect.SQLITE:
        begins_implicitly = autocommit is not True and connection.isolation_level is not None
        return bool(connection.in_transaction or begins_implicitly)
    if hasattr(connection, "get_autocommit"):
        autocommit = bool(connection.get_autocommit())
    # With autocommit, the application may still have sent BEGIN.
    return True if autocommit is False else None
