"""Measures what calls with random keys cost a full node, and what its sorted runs cost elsewhere.

Prints a Markdown table for each part, and progress to standard error. The exit code is 1 if a
measurement fails.
"""

import argparse
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from importlib.util import find_spec
from pathlib import Path

from bench import sandbox
from bench.loadgen import Generator
from bench.processes import BenchFailed, SystemUnavailable
from bench.rounds import say
from bench.systems.restate_sdk import Perdure
from bench.volume import device
from bench.volume.random_keys import cpu, pages, reads, saturation, server
from bench.volume.random_keys.comparison import Comparison
from bench.volume.random_keys.tables import provide_tables
from bench.volume.rows import Row, format_table

NAME = "random-keys"
_NEED_BASELINE = ("cpu", "reads")
_VOLUMES = {"server": 3, "cold": 3, "volume": 1}


def main(arguments: list[str]) -> int:
    options = _parse(arguments)
    if sandbox.is_inside():
        return _measure(options, Path(sandbox.work_folder()))
    try:
        device.check_available()
        if not find_spec("pyarrow"):
            raise SystemUnavailable("it needs the sql extra: run `make install`")
        Perdure.install()
    except SystemUnavailable as reason:
        sys.exit(f"The benchmark can't run: {reason}")
    with tempfile.TemporaryDirectory(prefix="bench-") as work, ExitStack() as stack:
        for _ in range(max(_VOLUMES.get(name, 0) for name in options.parts)):
            stack.enter_context(device.loop_device(Path(work)))
        return sandbox.enter([NAME, *arguments], work, "bench.volume")


def _fill(run: Comparison) -> Iterator[Row]:
    """Makes the tables of all parts. Each part would otherwise make those that it lacks."""
    tables = [*pages.list_tables(run), *reads.list_tables(run)]
    tables += [*server.list_tables(run.stored), *server.list_tables(run.fewer_stored)]
    for folder in sorted(set(provide_tables(run.kept, *tables))):
        yield Row(f"Size of {folder.name}, MB", [(folder / "data.mdb").stat().st_size / 1e6])


_PARTS: dict[str, Callable[[Comparison], Iterator[Row]]] = {
    "fill": _fill,
    "pages": pages.measure_pages,
    "server": server.measure_server,
    "cold": server.measure_cold,
    "cpu": cpu.measure_cpu,
    "reads": reads.measure_reads,
    "volume": saturation.measure_saturation,
}


def _parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=f"python -m bench.volume {NAME}", description=__doc__)
    add = parser.add_argument
    add("parts", nargs="*", metavar="PART", help=f"of {', '.join(_PARTS)} (default: all)")
    add("--against", type=Path, metavar="CHECKOUT", help="the baseline; cpu and reads need one")
    add("--keep", type=Path, metavar="FOLDER", help="keep the filled tables for reuse")
    add("--stored", type=int, help="the invocations on a full node (default: a million)")
    add("--fewer-stored", type=int, help="the same for cold, and pages' baseline (default: 200000)")
    add("--rounds", type=int, help="the number of rounds (default: 6, 9 for cold, 12 for cpu)")
    add("--quick", action="store_true", help="one short round with small tables, as a smoke test")
    options = parser.parse_intermixed_args(arguments)
    options.parts = options.parts or list(_PARTS)
    options.stored = options.stored or (80_000 if options.quick else 1_000_000)
    options.fewer_stored = options.fewer_stored or (48_000 if options.quick else 200_000)
    if not set(options.parts) <= set(_PARTS):
        parser.error(f"choose from {', '.join(_PARTS)}")
    if options.against is None and set(options.parts) & set(_NEED_BASELINE):
        parser.error(f"{' and '.join(_NEED_BASELINE)} need --against")
    if options.against and not (options.against / "src" / "perdure").is_dir():
        parser.error(f"{options.against} isn't a checkout of perdure")
    return options


def _measure(options: argparse.Namespace, work: Path) -> int:
    has_failed = False
    if options.quick:
        print("This is a quick run, which is too short to judge the targets.")
    print(f"A full node stores {options.stored:,} workflows, or {options.fewer_stored:,} in cold.")
    with closing(Generator()) as generator:
        run = Comparison(work, generator, options)
        for name in options.parts:
            started, rows, failure = time.monotonic(), list[Row](), ""
            try:
                for row in _PARTS[name](run):
                    rows.append(row)
            except (BenchFailed, OSError, subprocess.CalledProcessError) as error:
                has_failed, failure = True, f"\n\n**{name} failed**: {error}"
            print(f"\n## {name}\n\n{format_table(rows)}{failure}", flush=True)
            say(f"{name} took {time.monotonic() - started:.0f} s")
    return int(has_failed)
