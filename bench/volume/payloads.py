"""What calls with 100 kB cost the volume, the server and other calls, compared with a commit."""

import base64
import json
import random
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from bench.volume.log_files import pass_first_files
from bench.volume.model import CLOUD
from bench.volume.rows import Row, Target
from bench.volume.run import Run, Side, make_program, take_turns

_PAYLOAD_BYTES = 100_000
_LARGE_PER_S, _SMALL_PER_S = 60, 40
_LOG_FILE_SECONDS = 3.7  # The large calls fill one log file in this time.


def measure_neighbours(run: Run) -> Iterator[Row]:
    """Measures small calls alongside large ones, whose payloads don't compress."""
    text = b'"%s"' % base64.b64encode(random.Random(0).randbytes(_PAYLOAD_BYTES * 3 // 4))
    seconds = run.size(10, 2)

    def measure(side: Side) -> float:
        small = side.paced("/Bench/steps", b"1", _SMALL_PER_S, seconds)
        outcome, _ = run.drive(small, side.paced("/Bench/echo", text, _LARGE_PER_S, seconds))
        side.volume.settle()
        return outcome.quantile_ms(0.99)

    with _start_both(run) as sides:
        ours, commit = take_turns(sides, run.size(6, 1), measure)
    what = "99th percentile of small calls, alongside 60 calls per second of 100 kB, ms"
    yield Row(what, ours, run.commit, commit, Target(0.5))


def measure_payloads(run: Run) -> Iterator[Row]:
    """Measures calls whose input, step result and output are the same 100 kB."""

    def measure(content: bytes, side: Side) -> tuple[float, float]:
        load = side.paced("/Bench/relay", content, _LARGE_PER_S, run.size(_LOG_FILE_SECONDS, 1))
        server, before = side.system.measured[0], traffic[side]
        cpu_before_ns = server.cpu_ns()
        run.drive(load._replace(content_type="application/octet-stream"))
        traffic[side] = side.volume.settle()
        written = traffic[side].bytes_written - before.bytes_written
        cpu_ns = server.cpu_ns() - cpu_before_ns
        return written / load.requests / 1e3, cpu_ns / load.requests / 1e6

    workloads = (
        ("JSON", _make_orders(), Target(550, is_ratio=False), Target(1.35)),
        ("random bytes", random.Random(0).randbytes(_PAYLOAD_BYTES), None, Target(1.1)),
    )
    with _start_both(run) as sides:
        traffic = {side: side.volume.settle() for side in sides}
        for kind, content, written_target, cpu_target in workloads:
            turns = take_turns(sides, run.size(6, 1), partial(measure, content))
            (written, cpu), (its_written, its_cpu) = (zip(*each, strict=True) for each in turns)
            what = f"per call with 100 kB of {kind}"
            yield Row(f"Written {what}, kB", written, run.commit, its_written, written_target)
            yield Row(f"Server CPU {what}, ms", cpu, run.commit, its_cpu, cpu_target)


@contextmanager
def _start_both(run: Run) -> Iterator[list[Side]]:
    with ExitStack() as stack:
        programs = (partial(make_program, checkout) for checkout in run.checkouts)
        sides = [stack.enter_context(run.start(program)) for program in programs]
        for side in sides:
            pass_first_files(run, side)
            side.volume.settle()
            side.volume.limit(CLOUD)
        yield sides


def _make_orders() -> bytes:
    """Returns a list of orders, which compresses like the JSON of a typical API."""
    dice = random.Random(0)
    orders, size = list[str](), 0
    while size < _PAYLOAD_BYTES:
        day, hour, minute = dice.randint(1, 28), dice.randrange(24), dice.randrange(60)
        order = {
            "id": str(uuid.UUID(int=dice.getrandbits(128))),
            "created_at": f"2027-01-{day:02}T{hour:02}:{minute:02}:00Z",
            "status": dice.choice(["open", "paid", "shipped", "refunded"]),
            "customer": {
                "email": f"user{dice.randrange(10**6)}@example.com",
                "country": dice.choice(["DE", "FR", "JP", "US"]),
            },
            "items": [
                {
                    "sku": f"SKU-{dice.randrange(10**5):05}",
                    "quantity": dice.randint(1, 5),
                    "price": dice.randrange(20_000) / 100,
                }
                for _ in range(3)
            ],
        }
        orders.append(json.dumps(order, separators=(",", ":")))
        size += len(orders[-1]) + 1
    return f"[{','.join(orders)}]".encode()
