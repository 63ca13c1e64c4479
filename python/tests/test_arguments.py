"""The types and values that callers pass."""

from __future__ import annotations

import decimal
import enum
import math
import os
import pickle
import signal
import tempfile
import uuid
from datetime import datetime, timedelta
from functools import partial
from pathlib import PurePosixPath
from typing import Any, get_args, get_type_hints
from unittest import mock

from support import HOUR, Case, redis_server

import tenure


class Name(str, enum.Enum):  # noqa: UP042 (unlike a StrEnum, this formats as its name)
    ORDERS = "orders"


class Arguments(Case):
    def test_durations_are_numbers_or_timedeltas(self) -> None:
        for ttl in (timedelta(hours=1), decimal.Decimal(HOUR), HOUR + 0.0004):
            with self.locks.lock(self.key, ttl=ttl, wait=math.inf) as lease:  # type: ignore[arg-type]
                self.assertTrue(HOUR * 0.7 < lease.valid_for <= HOUR)
        for wait in (timedelta.max, 1e300):
            with self.locks.lock(self.key, wait=wait, on_lost=signal.SIGTERM, grace=timedelta(seconds=1)):
                pass

    def test_keys_of_common_types_name_the_same_lock_as_their_text(self) -> None:
        identifier = uuid.uuid4()
        for key, text in ((b"a", "a"), (identifier, str(identifier)), (PurePosixPath("/a"), "/a"), (Name.ORDERS, "orders")):
            with self.locks.lock(key) as lease:
                self.assertEqual(lease.key, text)
            with self.locks.lock(self.key, key) as lease:
                self.assertEqual(set(lease.tokens), {self.key, text})

    def test_a_wrong_type_names_the_argument(self) -> None:
        wrong: dict[str, Any] = {"key": None, "ttl": "30", "wait": [], "grace": "1", "on_lost": 1.5, "retry": 3, "policy": {}}
        for name, value in {**wrong, "on_wait": 1}.items():
            with self.assertRaisesRegex(TypeError, f"^{name} must be"):
                self.locks.lock(**{"key": self.key, name: value})
        self.assertRaisesRegex(TypeError, "^permits must be", self.locks.semaphore, self.key, 1.5)
        self.assertRaisesRegex(TypeError, "^daily_at must be", self.locks.once, self.key, daily_at=2)
        self.assertRaisesRegex(TypeError, "^ttl must be", self.locks.election, self.key, ttl="1m")
        self.assertRaisesRegex(TypeError, "^url must be", tenure.Client, 6379)

    def test_a_wrong_value_is_explained_without_the_flags_of_the_command(self) -> None:
        table: list[tuple[dict[str, Any], str]] = [
            ({"ttl": math.inf}, "ttl must be finite"),
            ({"wait": math.nan}, "wait must be"),
            ({"grace": 1}, "on_lost"),
            ({"on_lost": "STOPP"}, "on_lost must be a signal"),
            ({"on_lost": "TERM", "grace": 2, "ttl": 3}, "a third of the TTL"),
            ({"permits": 3, "of": 2}, "permits"),
            ({"slot": True}, "permits"),
            ({"retry": tenure.Retry(), "wait": 1}, "cannot be combined with wait"),
            ({"value": "v" * 5000}, "4096 bytes"),
            ({"value": "v" * 2**21}, "1048576 bytes"),
        ]
        for options, why in table:
            with self.assertRaisesRegex(tenure.Invalid, why) as raised:
                self.locks.lock(self.key, **options).acquire()
            self.assertNotIn("--", str(raised.exception))
        self.assertRaisesRegex(tenure.Invalid, "one schedule", self.locks.once, self.key)
        self.assertRaisesRegex(tenure.Invalid, "time zone", self.locks.once, self.key, tick=datetime(2026, 1, 1))

    def test_an_additional_key_of_another_type_is_rejected(self) -> None:
        for other in (30, ["a", "b"], {"a", "b"}):
            self.assertRaisesRegex(TypeError, "ttl=", self.locks.lock, self.key, other)

    def test_a_client_without_a_url_fails_and_says_what_to_set(self) -> None:
        with tempfile.TemporaryDirectory() as home, mock.patch.dict(os.environ, HOME=home, XDG_STATE_HOME=home):
            with tenure.Client(None) as client, client.lock(self.key):
                self.assertTrue(self.is_locked())
            del os.environ["TENURE_URL"]
            for client in (tenure.Client(), tenure.Client(None)):
                job = client.once(self.key, every=HOUR)
                for use in (client.lock(self.key).acquire, client.held_keys, partial(job.start, print)):
                    with self.assertRaisesRegex(tenure.Invalid, "TENURE_URL.*local:") as raised:
                        use()
                    self.assertNotIn("--", str(raised.exception))
                with tenure.testing.Store() as store, store.capture(), client.lock(self.key):
                    self.assertIsNone(store.client().lock(self.key).try_acquire())
            self.assertEqual(os.listdir(home), [])
            with tenure.Client("local:") as first, tenure.Client("local:") as second, first.lock(self.key):
                self.assertIsNone(second.lock(self.key).try_acquire())

    def test_an_error_blames_the_variable_only_if_the_url_came_from_it(self) -> None:
        for url in ("nosuch:", "redis://127.0.0.1:1", "redis://127.0.0.1?nosuch=1", ""):
            with tenure.Client(url) as client, self.assertRaises(tenure.Error) as raised:
                client.inspect(self.key)
            self.assertFalse(str(raised.exception).startswith("TENURE_URL"), raised.exception)
        with mock.patch.dict(os.environ, TENURE_URL="nosuch:"), tenure.Client() as client:
            self.assertRaisesRegex(tenure.Invalid, "^TENURE_URL", client.inspect, self.key)

    def test_the_urls_of_redis_py_work(self) -> None:
        with redis_server() as (_, path), tenure.Client(f"unix://{path}?db=1&socket_timeout=5&timeout=60s") as client:
            self.assertTrue(client.lock(self.key).acquire().is_held)

    def test_clients_locks_and_errors_can_be_pickled_while_in_use(self) -> None:
        lock = self.locks.lock(self.key)
        with lock as lease:
            client, copy = pickle.loads(pickle.dumps((self.locks, lock)))
            with client, self.assertRaises(tenure.Busy) as raised:
                copy.acquire(wait=0)
            self.assertEqual(pickle.loads(pickle.dumps(raised.exception)).key, self.key)
            self.assertRaisesRegex(TypeError, "lease.token", pickle.dumps, lease)

    def test_true_as_a_timeout_warns(self) -> None:
        with self.assertWarnsRegex(RuntimeWarning, "1 s"):
            self.locks.lock(self.key).acquire(True).release()

    def test_a_relative_path_refers_to_the_directory_in_which_the_client_was_created(self) -> None:
        with tempfile.TemporaryDirectory() as first, tempfile.TemporaryDirectory() as second:
            self.assert_program_passes(f"""
                import pickle
                os.environ["TENURE_COMMAND"] = os.path.abspath(tenure._command.command())
                os.chdir({first!r})
                holder, late = tenure.Client("sqlite:locks.db"), tenure.Client("sqlite:locks.db")
                with holder, late, holder.lock(key):
                    os.chdir({second!r})
                    with pickle.loads(pickle.dumps(holder)) as copy, tenure.Client("sqlite:locks.db") as elsewhere:
                        assert late.lock(key).locked() and copy.lock(key).locked()
                        with elsewhere.lock(key, reentrant=True):
                            assert elsewhere.lock(key).locked()
                os.mkdir("gone")
                os.chdir("gone")
                relative, absolute = tenure.Client("sqlite:locks.db"), tenure.Client()
                os.chdir("..")
                os.rmdir("gone")
                assert not absolute.lock(key).locked()
                try:
                    sys.exit(f"another file was used: {{relative.inspect(key)}}")
                except tenure.Error:
                    pass
            """)

    def test_a_closed_client_leaves_no_descriptor_and_no_warning(self) -> None:
        text = """
            import gc, time, warnings
            warnings.simplefilter("error")
            count = lambda: len(os.listdir("/proc/self/fd"))
            before = count()
            with locks, locks.lock(key):
                pass
            tenure.Client().inspect(key)
            while count() > before:
                gc.collect()
                time.sleep(0.01)
        """
        self.assert_program_passes(text)


class Aliases(Case):
    def test_a_wrapper_in_another_module_can_resolve_them(self) -> None:
        def wrapper(key: tenure.Key, wait: tenure.Duration) -> None: ...

        hints = get_type_hints(wrapper, {"tenure": tenure})
        self.assertTrue(bytes in get_args(hints["key"]) and float in get_args(hints["wait"]))
