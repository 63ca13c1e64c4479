"""The SQL fence, on the database that needs no driver. ``beside/test_fences.py`` has the other databases and Redis."""

from __future__ import annotations

import contextlib
import sqlite3
import subprocess
import tempfile
from pathlib import Path

from support import Case

import tenure
from tenure._command import command
from tenure.fence import Mismatch, SqlFence, Stale, Stamp

FENCE = SqlFence()


class Fence(Case):
    def setUp(self) -> None:
        super().setUp()
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        path = f"{folder.name}/shop.db"
        Path(path).touch()
        subprocess.run([command(), "init", "--only", "fence", f"sqlite:{path}"], check=True, capture_output=True)
        self.database = sqlite3.connect(path)
        self.addCleanup(self.database.close)

    def is_admitted(self, mode: str, token: int) -> bool:
        with contextlib.suppress(Stale), self.database:
            FENCE.enter(self.database, "r", Stamp("redis", "k", token, mode))
            return True
        return False

    def test_no_holder_is_admitted_until_the_table_has_its_key(self) -> None:
        self.database.executescript(
            "drop table tenure_marks; create table tenure_marks (name, engine, realm, lock_key, writers, readers)"
        )
        self.assertRaises(sqlite3.OperationalError, self.is_admitted, "exclusive", 1)
        path = self.database.execute("pragma database_list").fetchone()[2]
        with contextlib.closing(sqlite3.connect(path)) as operator:
            operator.execute("create unique index any_name on tenure_marks (name)")
        self.assertTrue(self.is_admitted("exclusive", 1))

    def test_writers_and_readers_follow_the_rule(self) -> None:
        steps = [
            ("exclusive", 10, True),
            ("exclusive", 10, True),
            ("exclusive", 9, False),
            ("shared", 9, False),
            ("shared", 20, True),
            ("shared", 15, True),
            ("exclusive", 10, False),
            ("exclusive", 20, False),
            ("exclusive", 2**63 - 1, True),
            ("shared", 2**63 - 2, False),
        ]
        self.assertEqual([(mode, token, self.is_admitted(mode, token)) for mode, token, _ in steps], steps)

    def test_a_high_water_mark_belongs_to_one_lock(self) -> None:
        FENCE.enter(self.database, "r", Stamp("redis", "k", 5))
        for fence, engine, key in [(FENCE, "etcd", "k"), (FENCE, "redis", "K"), (SqlFence(realm="eu"), "redis", "k")]:
            self.assertRaises(Mismatch, fence.enter, self.database, "r", Stamp(engine, key, 9))
        self.assertTrue(self.is_admitted("exclusive", 6))

    def test_a_slot_is_fenced_but_permits_and_degraded_leases_are_not(self) -> None:
        with self.locks.semaphore(self.key, 2) as lease:
            self.assertRaises(tenure.Unsupported, FENCE.enter, self.database, "r", lease)
        self.assertRaisesRegex(tenure.Invalid, "degraded", FENCE.enter, self.database, "r", Stamp("redis", "k", 0))
        with self.locks.semaphore(self.key, 2, slot=True) as lease:
            FENCE.enter(self.database, "r", lease)
        marks = self.database.execute("select lock_key, writers from tenure_marks").fetchall()
        self.assertEqual(marks, [(f"{self.key} (slot {lease.slot})", lease.token)])

    def test_each_key_of_a_set_has_its_own_stamp(self) -> None:
        other = f"{self.key}/other"
        with self.locks.lock(self.key, other) as lease:
            self.assertEqual(Stamp.of(lease, other), Stamp(lease.engine, other, lease.tokens[other]))
            self.assertRaises(tenure.Invalid, Stamp.of, lease, "absent")

    def test_it_needs_a_transaction(self) -> None:
        self.database.isolation_level = None
        stamp = Stamp("redis", "k", 5)
        self.assertRaisesRegex(tenure.Invalid, "no open transaction", FENCE.enter, self.database, "r", stamp)
        self.database.execute("begin")
        FENCE.enter(self.database.cursor(), "r", stamp)
        self.database.execute("rollback")
        self.database.isolation_level = "DEFERRED"
        self.assertTrue(self.is_admitted("exclusive", 1))

    def test_it_ignores_the_row_factory_and_leaves_it_in_place(self) -> None:
        factories = [sqlite3.Row, lambda _, row: row[0], lambda _, row: row[::-1], lambda _, row: object()]
        for token, factory in enumerate(factories, 10):
            with self.subTest(token):
                self.database.row_factory = factory
                self.assertTrue(self.is_admitted("exclusive", token))
                self.assertFalse(self.is_admitted("exclusive", token - 1))
                self.assertIs(self.database.row_factory, factory)

    def test_wrong_arguments_are_named(self) -> None:
        stamp = Stamp("redis", "k", 5)
        self.assertRaisesRegex(TypeError, "^connection", FENCE.enter, "shop.db", "r", stamp)
        self.assertRaisesRegex(TypeError, "^name", FENCE.enter, self.database, 7, stamp)
        self.assertRaisesRegex(TypeError, "^lease", FENCE.enter, self.database, "r", 5)
        self.assertRaisesRegex(ValueError, "^name", FENCE.enter, self.database, "r" * 1025, stamp)

    def test_the_redis_scripts_are_those_of_the_rust_library(self) -> None:
        rust = Path(__file__).parents[2] / "crates/tenure/src/fence/redis"
        for name in ("before.lua", "after.lua"):
            self.assertEqual(Path(tenure.fence.__file__).with_name(name).read_text(), (rust / name).read_text())
