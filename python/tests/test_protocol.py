"""The protocol of ``tenure hold --many``, as docs/reference/protocol.md specifies it."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import select
import signal
import socket
import subprocess
import tempfile
import time
import unittest
from typing import Any

from support import HANG, Case, redis_server, reserved_port, until

import tenure
from tenure._command import command

FINAL = ("released", "cancelled", "lost", "skipped", "done", "failed")
MANY = ("--many", "--protocol", "2")
Event = dict[str, Any]


def boot_ms() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME) * 1000


class Helper:
    def __init__(self, case: unittest.TestCase, options: tuple[str, ...] = MANY, url: str | None = None) -> None:
        environment = os.environ if url is None else {**os.environ, "TENURE_URL": url}
        line = [command(), "hold", *options]
        self.process = subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment, bufsize=0)
        case.addCleanup(self.process.__exit__, None, None, None)
        assert self.process.stdin is not None and self.process.stdout is not None
        self.input = self.process.stdin
        self.output = self.process.stdout
        self.first = self.next()

    def write(self, line: bytes) -> None:
        self.input.write(line + b"\n")

    def send(self, number: object, op: str, **fields: object) -> None:
        self.write(json.dumps({"id": number, "op": op, **fields}).encode())

    def next(self, ignoring: tuple[str, ...] = ("log", "renewed", "waiting")) -> Event:
        while True:
            assert select.select([self.output], [], [], HANG)[0], "no event arrived"
            event: Event = json.loads(self.output.readline())
            if event["event"] not in ignoring:
                return event

    def ask(self, number: object, op: str, **fields: object) -> Event:
        self.send(number, op, **fields)
        event = self.next()
        assert event["id"] == number, event
        return event

    def rest(self) -> list[Event]:
        return [json.loads(line) for line in self.output.readall().splitlines()]


def fill(helper: Helper) -> None:
    """Fills the pipe of a helper's events with spaces."""
    with open(os.open(f"/proc/{helper.process.pid}/fd/1", os.O_WRONLY | os.O_NONBLOCK), "wb", buffering=0) as pipe:
        fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, 4096)
        pipe.write(b" " * 4096)


class Protocol(Case):
    def test_ready_has_the_version_the_features_the_limits_and_the_clock(self) -> None:
        before = boot_ms()
        ready = Helper(self).first
        self.assertEqual((ready["event"], ready["protocol"], ready["protocols"]), ("ready", 2, [2]))
        self.assertEqual(ready["limits"]["line_bytes"], 2**20)
        self.assertTrue(ready["features"] and ready["version"])
        self.assertTrue(before - 1 <= ready["boot_ms"] <= boot_ms())

    def test_max_hold_ends_a_lock_that_its_client_never_releases(self) -> None:
        helper = Helper(self)
        self.assertEqual(helper.ask(1, "acquire", key=self.key, max_hold_ms=0)["kind"], "invalid")
        before = boot_ms()
        granted = helper.ask(1, "acquire", key=self.key, ttl_ms=3_600_000, max_hold_ms=100)
        self.assertTrue(before + 99 <= granted["held_until_boot_ms"] <= boot_ms() + 100)
        self.assertEqual(helper.next(), {"v": 1, "id": 1, "event": "lost", "cause": "max_hold"})
        self.other.lock(self.key).acquire(HANG).release()
        self.assertGreaterEqual(boot_ms(), granted["held_until_boot_ms"] + 2000)

    def test_max_hold_keeps_the_lock_until_the_program_has_died(self) -> None:
        helper = Helper(self)
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as program:
            stop = {"pid": program.pid, "signal": "WINCH", "grace_ms": 600_000}
            helper.ask(1, "once", key=self.key, tick="1", ttl_ms=3_600_000, max_hold_ms=1, program=stop)
            self.assertEqual(helper.next()["cause"], "max_hold")
            self.assertIsNone(self.other.lock(self.key).try_acquire(0.3))
        until(lambda: not self.is_locked())
        self.assertEqual(self.other.inspect(self.key).last_run.state, "failed")

    def test_each_end_of_a_request_has_its_own_event(self) -> None:
        helper = Helper(self)
        self.assertEqual(helper.ask(1, "acquire", key=self.key, ttl_ms=3_600_000.5)["ttl_ms"], 3_600_001)
        busy = helper.ask("try", "acquire", key=self.key, wait_ms=0, report_holder=True)
        self.assertEqual((busy["kind"], busy["key"], busy["holder"]["pid"]), ("busy", self.key, helper.process.pid))
        self.assertNotIn("acquire_within", busy["message"])
        helper.send(2, "acquire", key=self.key)
        self.assertEqual(helper.ask(2, "release")["event"], "cancelled")
        self.assertEqual(helper.ask(1, "release"), {"v": 1, "id": 1, "event": "released"})
        # A release of a finished request has no event, and the id is free again.
        helper.send(1, "release")
        self.assertEqual(helper.ask(1, "acquire", key=self.key)["event"], "granted")
        helper.send(2, "acquire", key=self.key)
        helper.input.close()
        ends = {event["id"]: (event["event"], event.get("cause") or event["kind"]) for event in helper.rest() if "id" in event}
        self.assertEqual(ends, {1: ("lost", "closed"), 2: ("failed", "closed")})
        self.assertEqual(helper.process.wait(HANG), 0)
        self.assertFalse(self.is_locked())

    def test_an_invalid_line_gets_one_event_with_its_id_and_harms_no_other(self) -> None:
        helper = Helper(self)
        helper.ask(1, "acquire", key=self.key, ttl_ms=3_600_000)
        for line, name, number, why in (
            (b'{"id":2,"op":"acquire","key":"k","colour":1}', "failed", 2, '"colour" is unknown'),
            (b'{"id":2,"op":"acquire","key":"k","wait_ms":"s3cret"}', "failed", 2, '"wait_ms" must be a number'),
            (b'{"id":2,"op":"acquire","key":"k","retry":{}}', "failed", 2, 'in "retry", the field "attempts" is missing'),
            (b'{"id":2,"op":"acquire","key":""}', "failed", 2, "must not be empty"),
            (b'{"id":2,"op":"acquire","key":"k","program":{"pid":1}}', "failed", 2, "start the container with an init"),
            (b'{"id":2,"op":"take_away","key":"k"}', "failed", 2, "--test-store"),
            (b'{"id":2,"op":"steal"}', "failed", 2, '"steal" is unknown'),
            (b'{"op":"acquire","key":"\\ud83d","id":"x"}', "failed", "x", "valid Unicode"),
            (b'{"id":2,"op":"acquire","key":"\xff"}', "failed", 2, "valid Unicode"),
            (b'{"id":2,"op":"acq', "failed", 2, "valid JSON"),
            (b'{"id":2,"op":"acquire","key":"' + b"k" * 3 * 2**20 + b'"}', "failed", 2, "1048576 bytes"),
            (b" " * 2**21 + b'{"id":1,"op":"release"}', "rejected", None, "1048576 bytes"),
            (b'{"id":1,"op":"acquire","key":"k"}', "rejected", 1, "still open"),
            (b'{"id":1}', "rejected", 1, '"op" is missing'),
            (b'{"id":[],"op":"ping"}', "rejected", None, '"id" must be'),
            (b"release 1", "rejected", None, "valid JSON"),
        ):
            helper.write(line)
            event = helper.next()
            self.assertEqual((event["event"], event.get("id"), event["kind"]), (name, number, "invalid"), line[:80])
            self.assertIn(why, event["message"])
            self.assertNotIn("s3cret", event["message"])
        self.assertEqual(helper.ask(2, "check", lease=1)["event"], "done")
        self.assertEqual(helper.ask(1, "release")["event"], "released")
        self.assertEqual(helper.ask(2, "check", lease=1)["kind"], "lost")

    def test_requests_that_cross_each_get_exactly_one_final_event(self) -> None:
        helper = Helper(self)
        for number in range(0, 90, 3):
            helper.send(number, "acquire", key=f"{self.key}/{number % 2}")
            helper.send(number + 1, "extend", lease=number - 6, ttl_ms=60_000)
            helper.send(number + 2, "observe", key=self.key)
            helper.send(number - 6, "release")
        helper.write(b'{"op":"close"}')
        events = [event for event in helper.rest() if "id" in event]
        self.assertEqual(sorted(event["id"] for event in events if event["event"] in FINAL), list(range(90)))
        self.assertTrue(all(name in FINAL for name in {event["id"]: event["event"] for event in events}.values()))

    def test_the_newest_renewal_follows_a_full_pipe(self) -> None:
        ttl = 9000
        with (
            redis_server() as (server_pid, path),
            tenure.Client(url := f"redis+unix://{path}?restart_wait=0&timeout=60s") as observer,
        ):
            single = Helper(self, ("--renewals", f"--ttl={ttl}ms", "1"), url)
            many = Helper(self, url=url)
            helpers = [single, many]
            grants = [single.first, many.ask(1, "acquire", key="2", ttl_ms=ttl)]
            for helper in helpers:
                fill(helper)

            def is_renewed(key: str, grant: Event) -> bool:
                expiry = boot_ms() + observer.inspect(key).holders[0].remaining * 1000
                return bool(expiry > grant["valid_until_boot_ms"] + ttl / 5)

            until(lambda: all(map(is_renewed, "12", grants, strict=True)))
            # The helpers notice the renewal within a twelfth of the TTL. Without the store, no later one can replace it.
            time.sleep(ttl / 1000 / 10)
            os.kill(server_pid, signal.SIGSTOP)
            renewals = [helper.next(ignoring=("log",)) for helper in helpers]
            os.kill(server_pid, signal.SIGCONT)
            for helper, grant, renewal in zip(helpers, grants, renewals, strict=True):
                self.assertEqual(renewal["event"], "renewed")
                self.assertGreater(renewal["valid_until_boot_ms"], grant["valid_until_boot_ms"])
                helper.input.close()
                helper.process.wait(HANG)

    def test_a_store_that_starts_late_needs_no_new_helper(self) -> None:
        reservation = contextlib.ExitStack()
        self.addCleanup(reservation.close)
        port = reservation.enter_context(reserved_port())
        helper = Helper(self, url=f"redis://127.0.0.1:{port}?restart_wait=0&timeout=60s")
        self.assertEqual(helper.first["event"], "ready")
        self.assertEqual(helper.ask(1, "acquire", key="k", wait_ms=0)["kind"], "unavailable")
        helper.send(2, "acquire", key="patient", policy={"outage_wait_ms": HANG * 1000})
        self.assertEqual(helper.ask(3, "ping")["event"], "done")
        with redis_server(port):
            granted = helper.next()
            self.assertEqual((granted["id"], granted["event"]), (2, "granted"))
            # An earlier request could have shared the failure of an attempt to connect that was still in progress.
            self.assertEqual(helper.ask(1, "acquire", key="k", wait_ms=0)["event"], "granted")
            helper.input.close()
            helper.process.wait(HANG)

    def test_a_missing_url_is_fatal(self) -> None:
        helper = Helper(self, url="")
        self.assertEqual((helper.first["event"], helper.first["kind"], helper.process.wait(HANG)), ("fatal", "invalid", 64))

    def test_a_socket_or_a_file_can_replace_the_pipes(self) -> None:
        line = [command(), "hold", *MANY]
        ours, theirs = socket.socketpair()
        with ours, theirs, subprocess.Popen(line, stdin=theirs, stdout=theirs), ours.makefile() as events:
            ours.sendall(b'{"id":1,"op":"ping"}\n')
            self.assertEqual([json.loads(events.readline())["event"] for _ in range(2)], ["ready", "done"])
            ours.shutdown(socket.SHUT_WR)
        with tempfile.TemporaryFile(buffering=0) as file:
            file.write(b'{"id":1,"op":"ping"}\n')
            file.seek(0)
            self.assertIn(b'"id":1,"event":"done"', subprocess.check_output(line, stdin=file, timeout=HANG))
