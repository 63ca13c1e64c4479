"""The Python services of ``story.rs`` and ``deployment.rs``. The argument is ``asyncio`` or ``thread``."""

import asyncio
import logging
import os
import signal
import sys
import time
from pathlib import Path

import tenure

REPLICA = os.environ["TENURE_TEST_REPLICA"]


def note(log: str, lease: tenure.Lease) -> None:
    assert lease.scheduled_at is not None
    with Path(log).open("a") as file:
        file.write(f"{REPLICA} {lease.token} {lease.scheduled_at.timestamp():.0f}\n")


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


def work_for_long(lease: tenure.Lease) -> None:
    note("started", lease)
    while Path("pause").exists():
        if lease.wait_for_stop(0.02):
            return lease.hand_back()
    return note("finished", lease)


async def work_for_long_async(lease: tenure.Lease) -> None:
    note("started", lease)
    while Path("pause").exists():
        if await lease.wait_for_stop_async(0.02):
            return lease.hand_back()
    return note("finished", lease)


def send_next() -> int:
    number = int(Path("unsent").read_text())
    with Path("sent").open("a") as file:
        file.write(f"{REPLICA} {number}\n")
    return number + 1


def send(leadership: tenure.Leadership) -> None:
    while not leadership.is_stopping:
        unsent = send_next()
        time.sleep(0.3)
        Path("unsent").write_text(str(unsent))


async def send_async(leadership: tenure.Leadership) -> None:
    while not leadership.is_stopping:
        unsent = send_next()
        await asyncio.sleep(0.3)
        Path("unsent").write_text(str(unsent))


def deploy(locks: tenure.Client, is_async: bool) -> None:
    nightly = locks.once("nightly", daily_at="02:00", catch_up=7200 if REPLICA == "0" else 300, ttl=10)
    outbox = locks.election("outbox")

    async def run_tasks() -> None:
        await nightly.start_async(work_for_long_async)
        await outbox.start_async("", send_async)
        await locks.run_forever_async()

    if is_async:
        asyncio.run(run_tasks())
    else:
        nightly.start(work_for_long)
        outbox.start("", send)
        locks.run_forever()


if __name__ == "__main__":
    logging.basicConfig()
    client = tenure.Client()
    every_minute = client.once("report", schedule="* * * * *", max_hold=8)
    if "TENURE_TEST_DEPLOYMENT" in os.environ:
        deploy(client, sys.argv[1] == "asyncio")
    elif sys.argv[1] == "asyncio":
        asyncio.run(serve_async(every_minute))
    else:
        serve(every_minute)
