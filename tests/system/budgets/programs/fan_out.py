"""A handler that calls objects in every partition concurrently.

The caller is an object too, so that keys rather than random ids choose all the partitions.
"""

import asyncio

from perdure import Object, handler


class Child(Object):
    @handler
    async def echo(self, number: int) -> int:
        return number


class Parent(Object):
    @handler
    async def fan_out(self, keys: list[str]) -> int:
        return sum(await asyncio.gather(*(Child(key).echo(1) for key in keys)))
