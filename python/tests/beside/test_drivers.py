"""The SQL fence on connections that the application has configured in its own way."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import subprocess
import types
import unittest
import uuid

import asyncpg
import psycopg
import psycopg2
import psycopg2.extras
import pymysql.cursors
import sqlalchemy
from psycopg import rows
from resources import ALCHEMY, FENCE, POSTGRES, URLS, connect_mysql
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import tenure
from tenure._command import command
from tenure.fence import Mismatch, SqlFence, Stale, Stamp

URL = URLS["postgres"]
# A timeout for hangs only: no test asserts on elapsed time.
HANG = 120
#: It has the placeholders of every driver.
SCHEMA = 'c"d %s $1 :p0 ?'
ODD_FENCE = SqlFence(schema=SCHEMA)
OLD, NEW = Stamp("redis", "café", 2**62), Stamp("redis", "café", 2**62 + 1)
FOREIGN = Stamp("etcd", "café", 2**62 + 2)
ACCOUNTS, ORDERS = (sqlalchemy.Table(name, sqlalchemy.MetaData()) for name in ("accounts", "orders"))


@dataclasses.dataclass
class Account:
    balance: int


ROW_FACTORIES = [rows.tuple_row, rows.scalar_row, rows.dict_row, rows.namedtuple_row, rows.class_row(Account)]


def setUpModule():
    for store in ("postgres", "mysql"):
        subprocess.run([command(), "init", "--only", "fence", URLS[store]], check=True, capture_output=True)
    quoted = '"' + SCHEMA.replace('"', '""') + '"'
    with psycopg.connect(URL) as connection:
        connection.execute(f"create schema {quoted}; create table {quoted}.marks (like tenure.marks including all)")


def new_name():
    return f"50% of $1 {uuid.uuid4()}"


class Synchronous(unittest.TestCase):
    def assert_fences(self, connection, fence=ODD_FENCE):
        name = new_name()
        fence.enter(connection, name, NEW)
        self.assertRaises(Stale, fence.enter, connection, name, OLD)
        self.assertRaisesRegex(Mismatch, "'café' on redis", fence.enter, connection, name, FOREIGN)

    def assert_needs_transaction(self, connection):
        self.assertRaisesRegex(tenure.Invalid, "no open transaction", ODD_FENCE.enter, connection, new_name(), NEW)

    def test_psycopg(self):
        cursors = [psycopg.Cursor, psycopg.ClientCursor, psycopg.RawCursor]
        for factory, cursor, is_piped, autocommit in itertools.product(ROW_FACTORIES, cursors, [False, True], [False, True]):
            options = {"row_factory": factory, "cursor_factory": cursor, "autocommit": autocommit}
            with self.subTest(is_piped=is_piped, **options), psycopg.connect(URL, **options) as connection:
                with connection.pipeline() if is_piped else contextlib.nullcontext():
                    if autocommit:
                        # In a pipeline, this begins an implicit transaction, which any later synchronization commits.
                        connection.execute("select 1")
                        self.assert_needs_transaction(connection)
                    with connection.transaction() if autocommit else contextlib.nullcontext():
                        self.assert_fences(connection)
                        self.assert_fences(connection.cursor())
                self.assertIs(connection.row_factory, factory)

    def test_psycopg2(self):
        class Objects(psycopg2.extras.RealDictCursor):
            def fetchall(self):
                return [types.SimpleNamespace(**row) for row in super().fetchall()]

        extras = psycopg2.extras
        for cursor in (extras.DictCursor, extras.RealDictCursor, extras.NamedTupleCursor, Objects):
            with self.subTest(cursor), contextlib.closing(psycopg2.connect(URL, cursor_factory=cursor)) as connection:
                connection.autocommit = True
                self.assert_needs_transaction(connection)
                connection.cursor().execute("begin")
                self.assert_fences(connection)

    def test_pymysql(self):
        class Sorted(pymysql.cursors.DictCursor):
            dict_type = staticmethod(lambda pairs: dict(sorted(pairs)))

        cursors = pymysql.cursors
        for cursor in (cursors.DictCursor, cursors.SSCursor, cursors.SSDictCursor, Sorted):
            with self.subTest(cursor), contextlib.closing(connect_mysql(cursorclass=cursor)) as connection:
                self.assert_fences(connection, FENCE)

    def test_a_session_with_binds_for_one_database(self):
        engine = sqlalchemy.create_engine(ALCHEMY["postgres"], poolclass=sqlalchemy.NullPool)
        sessions = sessionmaker(binds={ACCOUNTS: engine, ORDERS: engine})
        for session in (sessions(), scoped_session(sessions)):
            with contextlib.closing(session):
                name = new_name()
                FENCE.enter(session, name, NEW)
                session.rollback()
                FENCE.enter(session, name, OLD)
                self.assert_fences(session)

    def test_a_session_with_binds_for_several_databases(self):
        postgres, mysql = (sqlalchemy.create_engine(ALCHEMY[s], poolclass=sqlalchemy.NullPool) for s in ("postgres", "mysql"))
        with Session(binds={ACCOUNTS: postgres, ORDERS: mysql}) as session:
            self.assertRaisesRegex(tenure.Invalid, "bind_arguments", FENCE.enter, session, "r", NEW)
            self.assert_fences(session.connection(bind_arguments={"bind": postgres}))
        with Session(postgres, binds={ORDERS: mysql}) as session:
            self.assert_fences(session)


class Asynchronous(unittest.IsolatedAsyncioTestCase):
    async def connect_asyncpg(self, **options):
        connection = await asyncpg.connect(URL, **options)
        self.addAsyncCleanup(connection.close)
        return connection

    async def connect_psycopg(self, **options):
        connection = await psycopg.AsyncConnection.connect(URL, **options)
        self.addAsyncCleanup(connection.close)
        return connection

    async def assert_fences(self, connection):
        name = new_name()
        await ODD_FENCE.enter_async(connection, name, NEW)
        with self.assertRaises(Stale):
            await ODD_FENCE.enter_async(connection, name, OLD)
        with self.assertRaisesRegex(Mismatch, "'café' on redis"):
            await ODD_FENCE.enter_async(connection, name, FOREIGN)

    async def assert_needs_transaction(self, connection):
        with self.assertRaisesRegex(tenure.Invalid, "no open transaction"):
            await ODD_FENCE.enter_async(connection, new_name(), NEW)

    async def test_asyncpg(self):
        class Keys(asyncpg.Record):
            def __iter__(self):
                return self.keys()

            def __getitem__(self, _):
                raise KeyError

        for options in ({}, {"record_class": Keys}, {"statement_cache_size": 0}):
            async with asyncpg.create_pool(URL, min_size=1, **options) as pool, pool.acquire() as proxy:
                for connection in (await self.connect_asyncpg(**options), proxy):
                    await self.assert_needs_transaction(connection)
                    async with connection.transaction(isolation="serializable"):
                        await self.assert_fences(connection)
                    await connection.execute("begin")
                    await self.assert_fences(connection)
                    await connection.execute("rollback")
                    await self.assert_needs_transaction(connection)

    async def test_psycopg(self):
        cursors = [psycopg.AsyncCursor, psycopg.AsyncClientCursor, psycopg.AsyncRawCursor]
        for factory, cursor, is_piped, autocommit in itertools.product(ROW_FACTORIES, cursors, [False, True], [False, True]):
            options = {"row_factory": factory, "cursor_factory": cursor, "autocommit": autocommit}
            with self.subTest(is_piped=is_piped, **options):
                async with await self.connect_psycopg(**options) as connection, contextlib.AsyncExitStack() as stack:
                    if is_piped:
                        await stack.enter_async_context(connection.pipeline())
                    if autocommit:
                        await connection.execute("select 1")
                        await self.assert_needs_transaction(connection)
                        await stack.enter_async_context(connection.transaction())
                    await self.assert_fences(connection)
                    await self.assert_fences(connection.cursor())

    async def test_sqlalchemy(self):
        for driver in ("asyncpg", "psycopg"):
            engine = create_async_engine(POSTGRES._replace(scheme=f"postgresql+{driver}").geturl(), poolclass=sqlalchemy.NullPool)
            scoped = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
            for session in (AsyncSession(binds={ACCOUNTS: engine}), scoped):
                await self.assert_fences(session)
                self.assertRaisesRegex(TypeError, "enter_async", FENCE.enter, session, "r", NEW)
                await session.close()
            async with engine.execution_options(isolation_level="AUTOCOMMIT").begin() as connection:
                await self.assert_needs_transaction(connection)

    async def test_an_older_holder_waits_for_the_transaction_of_a_newer_one(self):
        observer = await self.connect_asyncpg()
        for connect in (self.connect_asyncpg, self.connect_psycopg):
            for end, outcome in (("commit", Stale), ("rollback", type(None))):
                name, old, new = new_name(), await connect(), await self.connect_asyncpg()
                await old.execute("begin")
                await new.execute("begin")
                await FENCE.enter_async(new, name, NEW)
                entering = asyncio.ensure_future(FENCE.enter_async(old, name, OLD))
                blocked = "select count(*) from pg_stat_activity where $1 = any(pg_blocking_pids(pid))"
                while not await observer.fetchval(blocked, new.get_server_pid()):
                    self.assertFalse(entering.done())
                await new.execute(end)
                results = await asyncio.wait_for(asyncio.gather(entering, return_exceptions=True), HANG)
                self.assertIsInstance(results[0], outcome)

    async def test_the_wrong_method_and_a_pool_are_rejected(self):
        for connection in (await self.connect_asyncpg(), await self.connect_psycopg()):
            self.assertRaisesRegex(TypeError, "call enter_async", FENCE.enter, connection, "r", NEW)
        with psycopg.connect(URL) as connection, self.assertRaisesRegex(TypeError, "call enter$"):
            await FENCE.enter_async(connection, "r", NEW)
        async with asyncpg.create_pool(URL, min_size=1) as pool:
            for wrong in (pool, URL, None):
                with self.assertRaisesRegex(TypeError, "^connection must be"):
                    await FENCE.enter_async(wrong, "r", NEW)
