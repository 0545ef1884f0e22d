"""Takes a soak's samples at regular intervals, and reports its progress."""

import asyncio
import json
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from bench.soak.clients import Load
from bench.soak.growth import Sample
from bench.soak.timeline import Timeline

_SAMPLE_SECONDS = 7  # out of step with the snapshots and the garbage collections
_SAMPLES_PER_LINE = 8
_PROGRESS = ("minute", "calls", "node-1 server MB", "log records", "table rows MB", "store MB")


async def take_samples(
    load: Load,
    timeline: Timeline,
    done: asyncio.Event,
    read_usage: Callable[[], Awaitable[Sample]] | None = None,
) -> list[Sample]:
    """Returns the samples once ``done`` is set. They are also appended to ``samples.jsonl``."""
    started, samples = time.monotonic(), list[Sample]()
    while True:
        sample = {
            "minute": (time.monotonic() - started) / 60,
            "clock": time.monotonic(),
            "calls": load.completed,
            "timed calls": len(load.latencies),
        }
        if read_usage is not None:
            sample |= await read_usage()
        with (timeline.folder / "samples.jsonl").open("a") as file:
            print(json.dumps(sample), file=file)
        samples.append(sample)
        if len(samples) % _SAMPLES_PER_LINE == 0:
            cells = [f"{name} {sample[name]:.0f}" for name in _PROGRESS if name in sample]
            timeline.note(", ".join([*cells, f"errors {timeline.failures.total()}"]))
        if done.is_set():
            return samples
        with suppress(TimeoutError):
            async with asyncio.timeout(started + len(samples) * _SAMPLE_SECONDS - time.monotonic()):
                await done.wait()
