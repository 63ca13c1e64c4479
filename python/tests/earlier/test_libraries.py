"""Correct programs that a later release broke, and that need other libraries. ``tests`` must be in the path."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

from support import EVENTLET, GEVENT, HANG, Case


class OfVersion010(Case):
    def test_blocks_under_eventlet(self) -> None:
        text = """
            import time
            for _ in range(3):
                with locks.lock(key):
                    time.sleep(0.1)
        """
        self.assert_program_passes(text, before=EVENTLET)


class OfVersion011(Case):
    def test_a_hand_over_under_gevent(self) -> None:
        text = """
            lock = locks.lock(key)
            lock.acquire()
            assert gevent.spawn(lock.release).get() and not lock.locked()
        """
        self.assert_program_passes(text, before=GEVENT)

    def test_a_test_enters_the_reentrant_lock_of_its_fixture(self) -> None:
        source = """
import pytest, tenure
lock = tenure.Client("memory:").lock("k", reentrant=True, wait=20)

@pytest.fixture
def held():
    with lock as lease:
        yield lease

def test_it(held):
    with lock as lease:
        assert lease.token == held.token
"""
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "test_application.py").write_text(source)
            line = [sys.executable, "-m", "pytest"]
            ended = subprocess.run(line, cwd=folder, capture_output=True, text=True, timeout=HANG, check=False)
        self.assertIn("1 passed", ended.stdout)
