"""Clocks, randomness, files and global state in a handler."""

import asyncio
import itertools
import random
import secrets
import tempfile
import time
import uuid
from collections import Counter, defaultdict
from datetime import UTC, datetime

from tests.integrations.differential.harness import agrees, reports
from tests.integrations.differential.steps import echo, make_note

from perdure import Service, step, sync

orders = []
visits = Counter()


@reports("uuid")
def test_uuid4(side):
    note = make_note(side)

    async def main(name):
        await note(name, str(uuid.uuid4()))  # reported

    return main


@reports("random")
def test_random_choice(side):
    note = make_note(side)

    async def main(name):
        await note(name, random.choice(name))  # reported

    return main


@agrees
def test_seeded_random(side):
    note = make_note(side)

    async def main(name):
        return await note(name, random.Random(name).random())

    return main


@reports("step")
def test_secret_token(side):
    note = make_note(side)

    async def main(name):
        await note(name, secrets.token_hex())  # reported

    return main


@reports("now()")
def test_current_time(side):
    note = make_note(side)

    async def main(name):
        await note(name, datetime.now(UTC).isoformat())  # reported

    return main


@reports("sleep")
def test_polling_with_a_blocking_sleep(side):

    async def main(name):
        for attempt in range(2):
            await echo(attempt)
            time.sleep(0)  # reported  # noqa: ASYNC251

    return main


@reports("step")
def test_writing_a_file(side, tmp_path):

    async def main(name):
        (tmp_path / name).write_text(name)  # reported

    return main


@reports("step")
def test_temporary_directory(side, tmp_path):
    note = make_note(side)

    async def main(name):
        with tempfile.TemporaryDirectory(dir=tmp_path) as folder:  # reported
            await note(name, folder)

    return main


@reports("step")
def test_global_counter(side):
    note = make_note(side)
    numbers = itertools.count()

    async def main(name):
        return await note(name, next(numbers))  # reported

    return main


@reports("step")
def test_global_cache(side):
    note = make_note(side)
    cache = {}

    async def main(name):
        if name not in cache:
            cache[name] = await note(name, "load")
        return await echo(cache[name])  # reported

    return main


@reports("orders", "Object's state")
def test_appending_to_a_global_list(side):
    orders.clear()

    async def main(name):
        orders.append(name)  # reported
        await echo(name)
        return orders.count(name)

    return main


@agrees
def test_polling_until_a_monotonic_deadline(side):
    note = make_note(side)

    async def main(name):
        deadline = time.monotonic() + 3600
        polls = 0
        while time.monotonic() < deadline and await note(name, polls) < 2:
            polls += 1
            await asyncio.sleep(0.001)
        return polls

    return main


@reports("visits", "Object's state")
def test_counting_in_a_global(side):
    visits.clear()

    def main(name):
        visits[name] += 1  # reported
        sync.step(str.upper)(name)
        return visits[name]

    return main


@agrees
def test_counting_in_a_step(side):
    visits.clear()

    @step
    async def visit(name: str) -> int:
        visits[name] += 1
        return visits[name]

    async def main(name):
        return await visit(name)

    return main


@reports("time.monotonic()", "now()")
def test_elapsed_time_in_a_send(side):
    metrics = Service("Metrics")
    side.serve(metrics)

    @metrics.handler
    async def record(seconds: int) -> None: ...

    # Stands for the durations that a clock would measure in the first run, and in any replay.
    durations = defaultdict(lambda: itertools.chain([1, 0], itertools.cycle([0, 1])))

    async def main(name):
        for _ in range(2):
            side.pick(int, record.send)(next(durations[name]))  # reported
        await echo(name)

    return main
