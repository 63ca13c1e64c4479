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

def test_the_leader_loop_outlasts_missing_tables_and_an_expired_certificate(monkeypatch, caplog):
    from tenure._errors import error_of
    kinds = ["unavailable", "unsupported", "invalid", "internal", "denied", "closed"]
    class Failing:
        def campaign(self, value):
            raise error_of({"kind": kinds.pop(0), "message": "the cause"})
    monkeypatch.setitem(globals(), "election", Failing())
    with pytest.raises(tenure.Unavailable):
        asyncio.run(lead())
    assert (kinds, caplog.text.count("the cause")) == ([], 6)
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
        examples = "\n".join(re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL))
        source = examples.replace("redis://localhost", "memory:") + LIFESPAN_TEST + HANDLER_TEST
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "test_examples.py").write_text(source)
            line = [sys.executable, "-m", "pytest", "-W", "error", "-p", "no:tenure", "-p", "tenure.pytest_plugin"]
            ended = subprocess.run(line, cwd=folder, capture_output=True, text=True, timeout=HANG, check=False)
        self.assertTrue("6 passed" in ended.stdout, ended.stdout)
