"""A three-step handler whose worker records the CPU time of its garbage collections."""

import gc
import time

from perdure import Service, step

service = Service("Collections")
_totals = {"started_s": 0.0, "collections_s": 0.0}


def _on_collection(phase: str, _: dict[str, int]) -> None:
    if phase == "start":
        _totals["started_s"] = time.thread_time()
    else:
        _totals["collections_s"] += time.thread_time() - _totals["started_s"]


gc.callbacks.append(_on_collection)


@step
async def increment(number: int) -> int:
    return number + 1


@step
async def read_clocks() -> tuple[float, float]:
    return _totals["collections_s"], time.process_time()


@service.handler
async def count(number: int) -> int:
    for _ in range(3):
        number = await increment(number)
    return number


@service.handler
async def clocks() -> tuple[float, float]:
    """Returns the worker's CPU seconds so far: in collections, and in total."""
    return await read_clocks()
