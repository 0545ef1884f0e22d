"""``python -m bench.fixture_cost [COMMIT]``: a test's CPU time, by the size of its program.

Every test runs the same handler with the ``durable`` fixture. The programs differ only in how many
other handlers they declare. With a commit, its checkout takes turns with the working tree.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from bench.against import check_imports, export_commit, import_from
from bench.processes import ROOT

_SIZES = (5, 500)
_HANDLERS_PER_SERVICE = 5
_HEAD = """
import time
from dataclasses import dataclass
from perdure import Service, step
from perdure.testing import Durable

@step
def weigh(grams: int) -> int:
    return grams
"""
_SERVICE = """
@dataclass
class Parcel{service}:
    grams: int
    address: str

depot{service} = Service("Depot{service}")
"""
_HANDLER = """
@depot{service}.handler
async def ship{number}(parcel: Parcel{service}) -> int:
    return await weigh(parcel.grams)
"""
_TESTS = """
def measure_ms(count):
    before = time.process_time()
    for grams in range(count):
        with Durable() as durable:
            assert durable.run(ship0, Parcel0(grams, "")).result == grams
    return (time.process_time() - before) / count * 1000

measure_ms(2)  # the first tests import the engine, and fill its caches
print(measure_ms(20))
"""


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.fixture_cost", description=__doc__)
    parser.add_argument("commit", nargs="?", help="a commit to compare with")
    parser.add_argument("--rounds", type=int, default=5, help="number of rounds")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bench-fixture-") as name:
        work, checkouts = Path(name), {"working tree": ROOT}
        if options.commit:
            checkouts[options.commit] = export_commit(options.commit, work / "commit")
        for checkout in checkouts.values():
            check_imports(checkout)
        for size in _SIZES:
            program = _write_program(work, size)
            rounds = [
                [_measure_ms(each, program) for each in checkouts.values()]
                for _ in range(options.rounds)
            ]
            for label, times in zip(checkouts, zip(*rounds, strict=True), strict=True):
                print(f"{size} handlers, {label}: {median(times):.1f} ms per test")
            if options.commit:
                ratios = [ours / theirs for ours, theirs in rounds]
                spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
                print(f"{size} handlers, ratio: {median(ratios):.2f} ({spread})")


def _write_program(folder: Path, size: int) -> Path:
    parts = [_HEAD]
    for number in range(size):
        service, position = divmod(number, _HANDLERS_PER_SERVICE)
        template = _HANDLER if position else _SERVICE + _HANDLER
        parts.append(template.format(service=service, number=number))
    path = folder / f"depots_{size}.py"
    path.write_text("".join(parts) + _TESTS)
    return path


def _measure_ms(checkout: Path, program: Path) -> float:
    environment = os.environ | import_from(checkout)
    return float(subprocess.check_output([sys.executable, program], env=environment))


if __name__ == "__main__":
    main()
