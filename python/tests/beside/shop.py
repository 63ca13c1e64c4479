"""A program for web servers and for Celery. It holds a lock when they fork, as a preloaded application does."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path

from celery import Celery
from django import http, urls
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from fastapi import FastAPI, Response

import tenure

locks = tenure.Client()
LOADED_BY = os.getpid()
leader = locks.lock(f"loaded/{LOADED_BY}").acquire()
queue = Celery("shop", broker=os.environ["REDIS_URL"], backend=os.environ["REDIS_URL"])


def sell(how: str) -> str:
    """Loses an update unless it is alone."""
    assert leader.is_held == (os.getpid() == LOADED_BY), "only the process that took a lock may hold it"
    with locks.lock("stock", ttl=3600) as lease:
        if how == "/die":
            os.kill(os.getpid(), 9)
        before = Path("sold").read_text()
        time.sleep(0.1)
        Path("sold").write_text(f"{before}{lease.token} {os.getpid()}\n")
    return "sold"


queue.task(name="sell")(sell)


def web(request: dict[str, str], respond: Callable[[str, list[tuple[str, str]]], object]) -> list[bytes]:
    """The WSGI application."""
    answer = sell(request["PATH_INFO"])
    respond("200 OK", [])
    return [answer.encode()]


exporting = locks.lock("export")


def export(lease: tenure.Lease) -> None:
    while not Path("finish").exists():
        time.sleep(0.01)
    lease.release()


def start_export() -> int:
    """Starts the export unless it is running, and returns the HTTP status."""
    lease = exporting.try_acquire()
    if lease is None:
        return 409
    threading.Thread(target=export, args=(lease,), daemon=True).start()
    return 202


settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="test", DEBUG_PROPAGATE_EXCEPTIONS=True)
urlpatterns = [
    urls.path("export", lambda _: http.HttpResponse(status=start_export())),
    urls.re_path("", lambda request: http.HttpResponse(sell(request.path))),
]
django_web = get_wsgi_application()

api = FastAPI()
stock = locks.lock("stock", ttl=3600)


@api.get("/export")
def export_view() -> Response:
    return Response(status_code=start_export())


@api.get("/{how:path}")
async def sell_async(how: str) -> Response:
    """All requests of a worker share one lock object."""
    async with stock as lease:
        if how == "die":
            os.kill(os.getpid(), 9)
        before = Path("sold").read_text()
        await asyncio.sleep(0.1)
        Path("sold").write_text(f"{before}{lease.token} {os.getpid()}\n")
    return Response("sold")
