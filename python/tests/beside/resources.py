"""One value in each kind of resource that a fence protects, through each supported client.

As a program, this is a holder that writes to all of them after a line of input, and prints those that admitted it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sqlite3
import sys
from urllib.parse import urlsplit

import asyncpg
import django
import psycopg
import psycopg.rows
import psycopg2
import pymysql
import redis
import redis.asyncio
import sqlalchemy
from django.conf import settings
from django.db import connections, transaction
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import tenure
from tenure.fence import RedisFence, SqlFence, Stale

FENCE = SqlFence()
URLS = {name: os.environ[f"{name.upper()}_URL"] for name in ("postgres", "mysql", "sqlite", "redis")}
SQLITE = URLS["sqlite"].removeprefix("sqlite:")
POSTGRES, MYSQL = urlsplit(URLS["postgres"]), urlsplit(URLS["mysql"])


def connect_mysql(**options):
    login = {"user": MYSQL.username, "password": MYSQL.password or "", "database": MYSQL.path[1:]}
    return pymysql.connect(host=MYSQL.hostname, port=MYSQL.port, **login, **options)


#: The ways to connect, each with its database.
DRIVERS = {
    "psycopg": ("postgres", lambda: psycopg.connect(URLS["postgres"], row_factory=psycopg.rows.dict_row)),
    "psycopg2": ("postgres", lambda: psycopg2.connect(URLS["postgres"])),
    "pymysql": ("mysql", connect_mysql),
    "sqlite3": ("sqlite", lambda: sqlite3.connect(SQLITE)),
}
ALCHEMY = {
    "postgres": POSTGRES._replace(scheme="postgresql+psycopg").geturl(),
    "mysql": MYSQL._replace(scheme="mysql+pymysql").geturl(),
    "sqlite": f"sqlite:///{SQLITE}",
}
DJANGO_POSTGRES = {
    "ENGINE": "django.db.backends.postgresql",
    "NAME": POSTGRES.path[1:],
    "USER": POSTGRES.username,
    "PASSWORD": POSTGRES.password,
    "HOST": POSTGRES.hostname,
    "PORT": POSTGRES.port,
}
settings.configure(
    DATABASES={"default": {}, "postgres": DJANGO_POSTGRES, "sqlite": {"ENGINE": "django.db.backends.sqlite3", "NAME": SQLITE}}
)
django.setup()


def insert(name, lease):
    return f"insert into writes values ('{name}', {lease.token})"


def write_with_driver(name, lease):
    with contextlib.closing(DRIVERS[name][1]()) as connection:
        FENCE.enter(connection, name, lease)
        connection.cursor().execute(insert(name, lease))
        connection.commit()


def write_with_alchemy(name, lease):
    engine = sqlalchemy.create_engine(ALCHEMY[name.split("/")[1]], poolclass=sqlalchemy.NullPool)
    with Session(engine) as session, session.begin():
        FENCE.enter(session, name, lease)
        session.execute(sqlalchemy.text(insert(name, lease)))


async def write_with_async_alchemy(name, lease):
    engine = create_async_engine(ALCHEMY["postgres"], poolclass=sqlalchemy.NullPool)
    async with AsyncSession(engine) as session, session.begin():
        await FENCE.enter_async(session, name, lease)
        await session.execute(sqlalchemy.text(insert(name, lease)))


async def write_with_asyncpg(name, lease):
    async with asyncpg.create_pool(URLS["postgres"], min_size=1) as pool, pool.acquire() as connection, connection.transaction():
        await FENCE.enter_async(connection, name, lease)
        await connection.execute(insert(name, lease))


async def write_with_async_psycopg(name, lease):
    async with await psycopg.AsyncConnection.connect(URLS["postgres"]) as connection:
        await FENCE.enter_async(connection, name, lease)
        await connection.execute(insert(name, lease))


def write_with_django(name, lease):
    alias = name.split("/")[1]
    with transaction.atomic(using=alias):
        FENCE.enter(connections[alias], name, lease)
        connections[alias].cursor().execute(insert(name, lease))


def write_with_redis(name, lease):
    with redis.Redis.from_url(URLS["redis"], decode_responses=True) as client:
        RedisFence(client).set(name, lease.token, lease)


async def write_with_async_redis(name, lease):
    async with redis.asyncio.Redis.from_url(URLS["redis"]) as client:
        await RedisFence(client).set_async(name, lease.token, lease, ttl=3600)


#: Each resource, with its store and the function that writes the lease's token to it.
RESOURCES = {
    **{name: (store, write_with_driver) for name, (store, _) in DRIVERS.items()},
    **{f"alchemy/{store}": (store, write_with_alchemy) for store in ALCHEMY},
    **{f"django/{store}": (store, write_with_django) for store in ("postgres", "sqlite")},
    "alchemy-async": ("postgres", lambda *arguments: asyncio.run(write_with_async_alchemy(*arguments))),
    "asyncpg": ("postgres", lambda *arguments: asyncio.run(write_with_asyncpg(*arguments))),
    "psycopg-async": ("postgres", lambda *arguments: asyncio.run(write_with_async_psycopg(*arguments))),
    "redis": ("redis", write_with_redis),
    "redis-async": ("redis", lambda *arguments: asyncio.run(write_with_async_redis(*arguments))),
}


def write_to_all(lease):
    """Returns the names of the resources that admitted the holder."""
    admitted = []
    for name, (_, write) in RESOURCES.items():
        with contextlib.suppress(Stale):
            write(name, lease)
            admitted.append(name)
    return admitted


if __name__ == "__main__":
    with tenure.Client() as locks:
        held = locks.lock(sys.argv[1], ttl=3).acquire()
        print(locks.inspect(sys.argv[1]).holders[0].pid, flush=True)
        input()
        print("admitted:", write_to_all(held))
