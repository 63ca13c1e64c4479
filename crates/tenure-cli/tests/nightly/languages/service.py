"""The Python services of ``story.rs``. The argument is ``asyncio`` or ``thread``."""

import asyncio
import logging
import os
import signal
import sys
import time
from pathlib import Path

import tenure


def note(log: str, lease: tenure.Lease) -> None:
    assert lease.scheduled_at is not None
    with Path(log).open("a") as file:
        file.write(f"{os.environ['TENURE_TEST_REPLICA']} {lease.token} {lease.scheduled_at.timestamp():.0f}\n")


def begin(lease: tenure.Lease) -> str:
    behavior = Path("behavior").read_text()
    note("started", lease)
    if behavior == "fail":
        raise ValueError("secret")
    if behavior == "panic":
        sys.exit("secret")
    return behavior


def report(lease: tenure.Lease) -> None:
    behavior = begin(lease)
    while behavior == "hang" or Path("pause").exists():
        lease.check()
        time.sleep(0.02)
    note("finished", lease)


async def report_async(lease: tenure.Lease) -> None:
    behavior = begin(lease)
    while behavior == "hang" or Path("pause").exists():
        await asyncio.sleep(0.02)
    note("finished", lease)


def serve(job: tenure.Once) -> None:
    """Like a WSGI worker, this exits without stopping the loop."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    job.start(report)
    while True:
        time.sleep(0.1)


async def serve_async(job: tenure.Once) -> None:
    terminated = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, terminated.set)
    handle = await job.start_async(report_async)
    await terminated.wait()
    await handle.stop_async()


if __name__ == "__main__":
    logging.basicConfig()
    every_minute = tenure.Client().once("report", schedule="* * * * *", max_hold=8)
    if sys.argv[1] == "asyncio":
        asyncio.run(serve_async(every_minute))
    else:
        serve(every_minute)
