"""The examples of the fencing guide pay once, although the lock is lost and the caller retries on ``Lost``."""

from __future__ import annotations

import contextlib
import functools
import re
import subprocess
import unittest
from pathlib import Path
from unittest import mock

import psycopg
import redis
from resources import URLS

import tenure
from tenure._command import command
from tenure.fence import RedisFence, SqlFence

GUIDE = Path(__file__).parents[3] / "docs/guides/fencing.md"
KEY = "account/7"


def setUpModule():
    subprocess.run([command(), "init", "--only", "fence", URLS["postgres"]], check=True, capture_output=True)
    with psycopg.connect(URLS["postgres"]) as connection:
        connection.execute("create table accounts as select 7 as id, 1000 as balance")


class Guide(unittest.TestCase):
    def load(self, count):
        """Runs the first examples on the tests' servers, in two copies that stand for two processes."""
        source = "\n".join(re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)[:count])
        source = source.replace('"redis://localhost"', "").replace("postgres://app@127.0.0.1/shop", URLS["postgres"])
        example, rival = {}, {}
        for program in (example, rival):
            exec(source.replace("redis.Redis()", f"redis.Redis.from_url({URLS['redis']!r})"), program)
            self.addCleanup(program["locks"].close)
        self.locks, self.pay, self.rival_pay = example["locks"], example["pay"], rival["pay"]

    def force_release(self):
        self.assertEqual(len(self.locks.force_release(KEY)), 1)

    def overtake(self):
        """Lets a newer holder pay 1."""
        self.force_release()
        self.rival_pay(1)

    def calls_to_pay(self, owner, method, before=None, after=None):
        """Pays 5, and returns how many calls that took. The first call of the method is surrounded by the two functions."""
        original = getattr(owner, method)

        def disturbed(*arguments):
            setattr(owner, method, original)
            if before:
                before()
            result = original(*arguments)
            if after:
                after()
            return result

        with mock.patch.object(owner, method, disturbed):
            for calls in (1, 2):
                with contextlib.suppress(tenure.Lost):
                    self.pay(5)
                    self.assertIs(getattr(owner, method), original, "the payment must have been disturbed")
                    return calls
        return None

    def assert_each_pays_once(self, balance, cases):
        for name, (pay, calls, total) in cases.items():
            with self.subTest(name):
                start = balance()
                self.assertEqual((pay(), start - balance()), (calls, total))
                self.assertFalse(self.locks.lock(KEY).locked())

    def test_the_sql_example(self):
        def balance():
            with psycopg.connect(URLS["postgres"]) as connection:
                return connection.execute("select balance from accounts").fetchone()[0]

        self.load(1)
        commit = functools.partial(self.calls_to_pay, psycopg.Connection, "commit")
        cases = {
            "released before the commit": (lambda: commit(before=self.force_release), 1, 5),
            "released after the commit": (lambda: commit(after=self.force_release), 1, 5),
            "overtaken before the fence": (lambda: self.calls_to_pay(SqlFence, "enter", before=self.overtake), 2, 6),
            "overtaken after the commit": (lambda: commit(after=self.overtake), 1, 6),
        }
        self.assert_each_pays_once(balance, cases)

    def test_the_redis_example(self):
        self.load(2)
        run = functools.partial(self.calls_to_pay, RedisFence, "run")
        cases = {
            "released before the script": (lambda: run(before=self.force_release), 1, 5),
            "released after the script": (lambda: run(after=self.force_release), 1, 5),
            "overtaken before the script": (lambda: run(before=self.overtake), 2, 6),
            "overtaken after the script": (lambda: run(after=self.overtake), 1, 6),
        }
        with redis.Redis.from_url(URLS["redis"]) as client:
            self.assert_each_pays_once(lambda: int(client.get("balance/7") or 0), cases)
