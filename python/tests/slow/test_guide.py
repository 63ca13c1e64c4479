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
            while not (await ready())["is_leader"]:
                await asyncio.sleep(0.01)
        assert len(asyncio.all_tasks()) == 1
    asyncio.run(serve())
    assert outbox.leader() is None

def test_the_job_runs_now(tenure_store):
    asyncio.run(report.run_now_async(write_report))
    assert report.status().state == "done"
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
        # The tests in `beside` run the files of the threaded service, alone and under gunicorn.
        examples = "\n".join(block for block in blocks if not block.startswith(("# worker.py", "# gunicorn.conf.py")))
        source = examples.replace("redis://localhost", "memory:") + LIFESPAN_TEST + HANDLER_TEST
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "test_examples.py").write_text(source)
            line = [sys.executable, "-m", "pytest", "-W", "error", "-p", "no:tenure", "-p", "tenure.pytest_plugin"]
            ended = subprocess.run(line, cwd=folder, capture_output=True, text=True, timeout=HANG, check=False)
        self.assertTrue("6 passed" in ended.stdout, ended.stdout)
