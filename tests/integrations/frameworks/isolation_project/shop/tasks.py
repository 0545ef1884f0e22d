"""Steps, and a handler that runs any of them by name."""

import asyncio
import os
import sqlite3
import threading
from contextlib import suppress
from importlib import import_module
from typing import Any

from django.conf import settings
from django.core.cache import cache
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.core.mail import send_mail
from django.db import IntegrityError, transaction

from perdure import Retry, Service, resource, step
from perdure.django import arun_task, task_options, tasks_api
from shop.models import Order

shop = Service("Shop")
IMPORTED_BY = os.getpid()
task = import_module(tasks_api.Task.__module__).task
ONCE = Retry(tries=1)


@task
def notify() -> None: ...


@resource
def greeting():
    yield settings.GREETING


@step(process=True, retry=ONCE)
def delete(alias: str) -> int:
    return Order.objects.using(alias).all().delete()[0]


@step(process=True, retry=ONCE)
async def count_in_process() -> int:
    return await Order.objects.acount()


@step(process=True, retry=ONCE)
def greet() -> list[Any]:
    send_mail(settings.GREETING, "", None, ["ada@example.com"])
    cache.set("greeting", settings.GREETING)
    notify.enqueue()
    return [settings.GREETING, os.getpid()]


@step(process="fork", retry=ONCE)
def store() -> str:
    send_mail(settings.GREETING, "", None, ["ada@example.com"])
    return default_storage.save(settings.GREETING, ContentFile(b""))


@step(process=True, retry=ONCE)
def crash() -> None:
    os._exit(3)


@step(process=True, retry=ONCE, timeout=0.05, stop_grace=0.05)
def freeze() -> None:
    threading.Event().wait()


@step(retry=ONCE)
def add(name: str) -> None:
    with suppress(IntegrityError):
        Order.objects.create(name="first")
    with suppress(ZeroDivisionError), transaction.atomic():
        Order.objects.create(name=f"{name} rolled back")
        raise ZeroDivisionError
    with transaction.atomic(durable=True):
        Order.objects.create(name=name)
        transaction.on_commit(lambda: Order.objects.create(name=f"{name} committed"))


@step
async def count() -> list[int]:
    return [await Order.objects.acount(), await asyncio.to_thread(Order.objects.count)]


@step(once=transaction.atomic, retry=ONCE)
def add_once() -> int:
    Order.objects.create(name=f"once {Order.objects.count()}")
    notify.enqueue()
    return Order.objects.count()


@step(once=lambda: sqlite3.connect("other.db"))
def write_to_real_database(connection: sqlite3.Connection) -> None:
    connection.execute("delete from shop_order")


@step
def read_resource() -> str:
    return greeting()


@task
@task_options(process="fork", tries=1)
def describe_fork() -> list[Any]:
    return [settings.GREETING, os.getppid() == IMPORTED_BY]


async def run_forked_task() -> Any:
    return await arun_task(describe_fork)


@shop.handler
async def run(name: str, args: list[str]) -> Any:
    return await globals()[name](*args)


@shop.handler
async def add_many(number: int) -> None:
    await asyncio.gather(*(add(str(each)) for each in range(number)))


@task
@task_options(name="orders.place")
async def place_order(name):
    await Order.objects.acreate(name=name)
