"""A job uses Django's connection to a PostgreSQL server that ends it."""

import asyncio
import unittest
import uuid

import psycopg
from asgiref.sync import sync_to_async
from django import db
from resources import URLS
from test_replicas import HANG, until

import tenure


class Connections(unittest.TestCase):
    def setUp(self) -> None:
        self.locks = self.enterContext(tenure.Client())
        self.job = self.locks.once(f"django/{uuid.uuid4()}", every=0.1)
        self.server = self.enterContext(psycopg.connect(URLS["postgres"], autocommit=True))
        self.sessions = []

    def query(self, _lease=None) -> None:
        with db.connections["postgres"].cursor() as cursor:
            cursor.execute("select pg_backend_pid()")
            self.sessions.append(cursor.fetchone()[0])
        if len(self.sessions) == 1:
            self.server.execute("select pg_terminate_backend(%s, 10000)", self.sessions)

    def assert_each_run_had_its_own(self) -> None:
        self.assertEqual(len(set(self.sessions)), len(self.sessions))
        open_sessions = "select count(*) from pg_stat_activity where pid = any(%s)"
        until(lambda: self.server.execute(open_sessions, [self.sessions]).fetchone() == (0,))

    def test_threads(self) -> None:
        handle = self.job.start(self.query)
        until(lambda: len(self.sessions) >= 3)
        handle.stop(HANG)
        self.assert_each_run_had_its_own()

    def test_tasks(self) -> None:
        async def serve() -> None:
            handle = await self.job.start_async(sync_to_async(self.query))
            await asyncio.to_thread(until, lambda: len(self.sessions) >= 3)
            await handle.stop_async(HANG)

        asyncio.run(serve())
        self.assert_each_run_had_its_own()
