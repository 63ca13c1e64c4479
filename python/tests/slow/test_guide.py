"""The examples of the Python guide run as they are printed."""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from support import HANG

GUIDE = Path(__file__).parents[3] / "docs/guides/python.md"

LIFESPAN_TEST = """
def test_the_lifespan_leads_and_resigns():
    async def serve():
        async with lifespan(None):
            while await election.leader_async() is None:
                await asyncio.sleep(0.01)
    asyncio.run(serve())
    assert election.leader() is None

def test_the_leader_campaigns_again_after_any_exception(monkeypatch, caplog):
    errors = [tenure.Invalid("the cause"), KeyError("the cause"), asyncio.CancelledError()]
    async def serve():
        has_recovered = asyncio.Event()
        async def work():
            async with election.campaign("here"):
                if errors:
                    raise errors.pop(0)
                has_recovered.set()
                await asyncio.sleep(3600)
        monkeypatch.setitem(globals(), "lead", work)
        async with lifespan(None):
            await asyncio.wait_for(has_recovered.wait(), 30)
    asyncio.run(serve())
    assert (caplog.text.count("not the leader"), election.leader()) == (3, None)

def test_the_lifespan_starts_and_stops_the_job():
    async def serve():
        async with reporting(None):
            assert len(asyncio.all_tasks()) > 1
        assert len(asyncio.all_tasks()) == 1
    asyncio.run(serve())
"""

HANDLER_TEST = """
def test_the_handler_tells_a_busy_lock_from_an_outage(tenure_store):
    with tenure_store.client().lock("orders/42"), pytest.raises(HTTPException, match="409"):
        asyncio.run(ship(42))
    assert asyncio.run(ship(42)) == {"shipped": 42}
    with tenure_store.outage(), pytest.raises(HTTPException, match="503"):
        asyncio.run(ship(42))
"""


class Guide(unittest.TestCase):
    def test_its_examples_run(self) -> None:
        blocks = re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)
        # The tests in `beside` run the files of the Flask service under gunicorn.
        examples = "\n".join(block for block in blocks if not block.startswith(("# app.py", "# gunicorn.conf.py")))
        source = examples.replace("redis://localhost", "memory:") + LIFESPAN_TEST + HANDLER_TEST
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "test_examples.py").write_text(source)
            line = [sys.executable, "-m", "pytest", "-W", "error", "-p", "no:tenure", "-p", "tenure.pytest_plugin"]
            ended = subprocess.run(line, cwd=folder, capture_output=True, text=True, timeout=HANG, check=False)
        self.assertTrue("7 passed" in ended.stdout, ended.stdout)
