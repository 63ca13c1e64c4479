"""The fences on real servers. FENCE_PROBE names the Rust library's example of that name."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import unittest
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
import psycopg2
import pymysql
import redis
import redis.asyncio
import resources
import sqlalchemy
from django.db import connections
from resources import ALCHEMY, DRIVERS, FENCE, RESOURCES, URLS

import tenure
from tenure._command import command
from tenure.fence import Mismatch, RedisFence, SqlFence, Stale, Stamp

# A timeout for hangs only: no test asserts on elapsed time.
HANG = 120
DATABASES = {"postgres": DRIVERS["psycopg2"][1], "mysql": DRIVERS["pymysql"][1], "sqlite": DRIVERS["sqlite3"][1]}


def run(store, statement):
    with contextlib.closing(DATABASES[store]()) as connection:
        cursor = connection.cursor()
        cursor.execute(statement)
        rows = list(cursor.fetchall()) if cursor.description else []
        connection.commit()
        return rows


def setUpModule():
    Path(resources.SQLITE).touch()
    for store in DATABASES:
        subprocess.run([command(), "init", "--only", "fence", URLS[store]], check=True, capture_output=True)
        run(store, "create table writes (name varchar(99), token bigint)")


class Fences(unittest.TestCase):
    def setUp(self):
        self.redis = redis.Redis.from_url(URLS["redis"])
        self.addCleanup(self.redis.close)

    def enter(self, store, name, stamp):
        if store == "redis":
            RedisFence(self.redis).enter(name, stamp)
            return
        with contextlib.closing(DATABASES[store]()) as connection:
            FENCE.enter(connection, name, stamp)
            connection.commit()

    def test_a_paused_holder_writes_to_no_resource(self):
        key = f"paused/{uuid.uuid4()}"
        line = [sys.executable, resources.__file__, key]
        with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder, tenure.Client() as locks:
            paused = [holder.pid, int(holder.stdout.readline())]
            try:
                for pid in paused:
                    os.kill(pid, signal.SIGSTOP)
                with locks.lock(key, wait=HANG) as lease:
                    self.assertEqual(resources.write_to_all(lease), list(RESOURCES))
            finally:
                for pid in paused:
                    os.kill(pid, signal.SIGCONT)
            self.assertEqual(holder.communicate("\n", HANG)[0], "admitted: []\n")
        for store in DATABASES:
            self.assertEqual(run(store, "select distinct token from writes"), [(lease.token,)])
        self.assertEqual(self.redis.mget("redis", "redis-async"), [b"%d" % lease.token] * 2)

    def test_rust_and_python_share_the_high_water_marks(self):
        name = "50% of 'café' ?:x \\"

        def rust(store, token, mode):
            stamp = f'"{token}";engine="etcd";key="caf%C3%A9";mode={mode}'
            line = [os.environ["FENCE_PROBE"], URLS[store], name, stamp]
            return subprocess.run(line, check=True, capture_output=True, text=True).stdout.strip()

        for store in URLS:
            with self.subTest(store):
                self.enter(store, name, Stamp("etcd", "café", 2**62 + 10))
                self.assertEqual(rust(store, 2**62 + 9, "exclusive"), f"stale {2**62 + 10}")
                self.assertEqual(rust(store, 2**62 + 20, "shared"), "accepted")
                with self.assertRaises(Stale) as raised:
                    self.enter(store, name, Stamp("etcd", "café", 2**62 + 20))
                self.assertEqual(raised.exception.seen, 2**62 + 20)
                self.enter(store, name, Stamp("etcd", "café", 2**62 + 15, "shared"))
                self.assertRaises(Mismatch, self.enter, store, name, Stamp("etcd", "CAFÉ", 2**62 + 30))
                self.assertEqual(rust(store, 2**62 + 19, "exclusive"), f"stale {2**62 + 20}")

    def test_an_older_transaction_sees_a_high_water_mark_committed_after_its_snapshot(self):
        for store in ("postgres", "mysql"):
            connect = DATABASES[store]
            with contextlib.closing(connect()) as old, contextlib.closing(connect()) as new, ThreadPoolExecutor() as thread:
                old.cursor().execute("select count(*) from writes")
                FENCE.enter(new, "race", Stamp("redis", "k", 2))
                entering = thread.submit(FENCE.enter, old, "race", Stamp("redis", "k", 1))
                new.commit()
                self.assertRaises(Stale, entering.result, HANG)

    def test_autocommit_is_rejected_unless_a_transaction_was_begun(self):
        stamp = Stamp("redis", "k", 1)
        old_driver = psycopg2.connect(URLS["postgres"])
        old_driver.autocommit = True
        for connection in [
            psycopg.connect(URLS["postgres"], autocommit=True),
            old_driver,
            resources.connect_mysql(autocommit=True),
        ]:
            with contextlib.closing(connection):
                self.assertRaisesRegex(tenure.Invalid, "no open transaction", FENCE.enter, connection, "auto", stamp)
                connection.cursor().execute("begin")
                FENCE.enter(connection, "auto", stamp)
        for url in ALCHEMY.values():
            engine = sqlalchemy.create_engine(url, isolation_level="AUTOCOMMIT", poolclass=sqlalchemy.NullPool)
            with engine.begin() as connection:
                self.assertRaisesRegex(tenure.Invalid, "no open transaction", FENCE.enter, connection, "auto", stamp)
        self.assertRaisesRegex(tenure.Invalid, "no open transaction", FENCE.enter, connections["postgres"], "auto", stamp)

    def test_a_missing_key_fails_like_a_missing_table(self):
        for store, table, error in [
            ("postgres", "tenure.marks", psycopg2.ProgrammingError),
            ("mysql", "tenure_marks", pymysql.ProgrammingError),
        ]:
            with self.subTest(store):
                self.enter(store, "keyless", Stamp("redis", "k", 2))
                run(store, f"alter table {table} drop " + ("primary key" if store == "mysql" else "constraint marks_pkey"))
                try:
                    for name in ("keyless", "keyless/new"):
                        self.assertRaisesRegex(error, "unique", self.enter, store, name, Stamp("redis", "k", 3))
                finally:
                    run(store, f"alter table {table} add primary key (name)")
                self.assertRaises(Stale, self.enter, store, "keyless", Stamp("redis", "k", 1))

    def test_a_schema_name_stays_text(self):
        schema = 'a"b %s :p0 ?'
        quoted = '"' + schema.replace('"', '""') + '"'
        run("postgres", f"create schema {quoted}; create table {quoted}.marks (like tenure.marks including all)")
        engine = sqlalchemy.create_engine(ALCHEMY["postgres"], poolclass=sqlalchemy.NullPool)
        with engine.begin() as connection:
            SqlFence(schema=schema).enter(connection, "r", Stamp("redis", "k", 2))
        with psycopg.connect(URLS["postgres"]) as connection:
            self.assertRaises(Stale, SqlFence(schema=schema).enter, connection, "r", Stamp("redis", "k", 1))

    def test_fenced_redis_commands(self):
        fence = RedisFence(self.redis, keep_for=3600)
        stamp = Stamp("redis", "k", 7)
        self.assertTrue(fence.hset("{a}:hash", "field", 1, stamp))
        self.assertEqual(fence.run("return redis.call('INCRBY', KEYS[2], ARGV[1])", ["{a}:hash", "{a}:n"], [5], stamp), 5)
        self.assertRaises(Stale, fence.delete, "{a}:hash", Stamp("redis", "k", 6))
        self.assertTrue(fence.delete("{a}:hash", stamp))
        self.assertGreater(self.redis.ttl("tenure:fence:{a}:{a}:hash"), 0)
        self.assertRaisesRegex(tenure.Invalid, "hash slot", fence.run, "", ["a", "b"], [], stamp)
        self.assertRaises(TypeError, RedisFence, self.redis.pipeline())

    def test_the_error_of_a_script_is_raised(self):
        stamp = Stamp("redis", "k", 7)
        scripts = {
            "return redis.error_reply('ERR insufficient funds')": "insufficient funds",
            "return {err = 'FUNDS too low'}": "FUNDS too low",
            "return redis.pcall('INCRBY', KEYS[1], 'five')": "not an integer",
            "return redis.call('INCRBY', KEYS[1], 'five')": "not an integer",
        }

        def run_sync(script, protocol):
            with redis.Redis.from_url(URLS["redis"], protocol=protocol) as client:
                return RedisFence(client).run(script, ["failing"], [], stamp)

        async def run_async(script, protocol):
            async with redis.asyncio.Redis.from_url(URLS["redis"], protocol=protocol, decode_responses=True) as client:
                return await RedisFence(client).run_async(script, ["failing"], [], stamp)

        for protocol in (2, 3):
            for run_script in (run_sync, lambda *arguments: asyncio.run(run_async(*arguments))):
                for script, message in scripts.items():
                    with self.subTest(script, protocol=protocol):
                        self.assertRaisesRegex(redis.ResponseError, message, run_script, script, protocol)
                # As with redis-py's eval, an error inside a table is a part of the result.
                self.assertIsInstance(run_script("return {1, {err = 'ERR one of two'}}", protocol)[1], redis.ResponseError)

    def test_a_timeout_ends_the_transaction_of_a_paused_holder(self):
        settings = {"postgres": "idle_in_transaction_session_timeout = '3s'", "mysql": "session wait_timeout = 3"}
        for store, setting in settings.items():
            with self.subTest(store), contextlib.closing(DATABASES[store]()) as paused:
                FENCE.enter(paused, "idle", Stamp("redis", "k", 1))
                paused.cursor().execute(f"set {setting}")
                self.enter(store, "idle", Stamp("redis", "k", 2))
                self.assertRaises((psycopg2.Error, pymysql.Error), paused.commit)
