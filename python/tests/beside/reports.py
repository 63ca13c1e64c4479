"""The service of the Python guide, with a job that is due every two seconds. It logs its runs to the file ``runs``."""

from __future__ import annotations

import asyncio
import os
import re
from pathlib import Path

from fastapi import FastAPI, HTTPException

import tenure

GUIDE = Path(__file__).parents[3] / "docs/guides/python.md"


async def work(lease: tenure.Lease) -> None:
    def log(event: str) -> None:
        with open("runs", "a") as runs:
            runs.write(f"{event} {os.getpid()} {lease.token}\n")

    log("began")
    while Path("busy").exists():
        await asyncio.sleep(0.02)
    log("ended")


async def lead(leadership: tenure.Leadership) -> None:
    await leadership.wait_for_stop_async()
    Path("resigned").touch()


source = next(block for block in re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL) if "start_async" in block)
source = re.sub(r"daily_at=.*\)", "every=2, ttl=3, max_hold=600)", source)
names = {"asyncio": asyncio, "app": FastAPI(), "HTTPException": HTTPException, "tenure": tenure, "locks": tenure.Client()}
exec(source, names)
names.update(write_report=work, send_messages=lead)
api = names["app"]


@api.get("/slow")
async def slow() -> None:
    Path("slow").touch()
    while Path("slow").exists():
        await asyncio.sleep(0.02)
