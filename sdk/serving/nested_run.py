"""Lets a program call ``asyncio.run`` while a worker imports it.

A worker imports the program inside its event loop, which objects such as an
``aiohttp.ClientSession`` need when they are created. ``asyncio.run`` refuses to start there, so the
worker's loop is hidden for the duration of that call only.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any


@contextmanager
def allowing_nested_run() -> Iterator[None]:
    """Makes ``asyncio.run`` work in the current task, which must not await inside the block."""
    loop = asyncio._get_running_loop()
    if loop is None or (task := asyncio.current_task()) is None:
        yield
        return
    original, is_importing = asyncio.run, True

    @wraps(original)
    def run(*args: Any, **options: Any) -> Any:
        # The program may keep this function, as with `from asyncio import run`.
        if not is_importing or asyncio._get_running_loop() is not loop:
            return original(*args, **options)
        asyncio._leave_task(loop, task)
        asyncio._set_running_loop(None)
        try:
            return original(*args, **options)
        finally:
            asyncio._set_running_loop(loop)
            asyncio._enter_task(loop, task)

    asyncio.run = run
    try:
        yield
    finally:
        is_importing = False
        if asyncio.run is run:  # the program may have installed its own replacement
            asyncio.run = original
