"""``python -m bench.shapes``: runs workloads at several sizes, and compares their costs.

Each shape runs under ``perdure up`` with one worker. Memory is anonymous memory, and CPU time is
that of server and worker together. A stall is the CPU time for which an event loop was blocked.
The exit code is 1 if a shape fails or misses a target.
"""

import argparse
import os
import sys
from functools import partial
from pathlib import Path

from bench import sandbox
from bench.loadgen import Generator
from bench.processes import BenchFailed
from bench.shapes import deploys, handlers, jobs, many, state, stored, waiting
from bench.shapes.node import Nodes
from bench.shapes.shape import measure, report
from bench.shapes.stalls import Stalls
from bench.systems.program import Program, ProgramInCluster, ReferenceProgram

SHAPES = (
    waiting.SHAPES
    | stored.SHAPES
    | state.SHAPES
    | many.SHAPES
    | jobs.SHAPES
    | deploys.SHAPES
    | handlers.SHAPES
)
_WITH_REFERENCE = ("starts", "sleepers", "backlog")
_DISK = "disk"
"""Takes far longer than the others, so it runs only if it is named."""


def main() -> int:
    options = _parse()
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or each start compiles modules again
    if not sandbox.is_inside():
        options.system.install()
        if _DISK in options.shapes:
            ReferenceProgram.install()
    return sandbox.run("bench.shapes", partial(_run, options))


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.shapes", description=__doc__)
    parser.add_argument("shapes", nargs="*", metavar="SHAPE", help=f"of {', '.join(SHAPES)}")
    parser.add_argument("--sizes", nargs="+", type=int, help="replaces each shape's own sizes")
    parser.add_argument("--due-in", type=float, metavar="SECONDS", help="when the sleepers wake")
    systems = parser.add_mutually_exclusive_group()
    choose = partial(systems.add_argument, action="store_const", dest="system", default=Program)
    choose("--cluster", const=ProgramInCluster, help="measure one node of a cluster of three")
    choose(
        "--reference",
        const=ReferenceProgram,
        help=f"measure the reference server: {', '.join(_WITH_REFERENCE)}",
    )
    options = parser.parse_args()
    options.reference = options.system is ReferenceProgram
    available = _WITH_REFERENCE if options.reference else tuple(SHAPES)
    options.shapes = options.shapes or [name for name in available if name != _DISK]
    if not set(options.shapes) <= set(available):
        parser.error(f"choose shapes from {', '.join(available)}")
    if options.sizes and min(options.sizes) < 1:
        parser.error("sizes must be positive")
    return options


def _run(options: argparse.Namespace, folder: Path) -> int:
    generator = Generator()
    nodes = Nodes(
        folder, generator, options.system, options.due_in, None if options.reference else Stalls()
    )
    missed = []
    try:
        for name in options.shapes:
            shape = SHAPES[name]._replace(targets=()) if options.reference else SHAPES[name]
            sizes = sorted(set(options.sizes or shape.sizes))
            print(f"\n{name}: {shape.measure.__doc__}", flush=True)
            try:
                if not report(shape, sizes, measure(shape, nodes, sizes)):
                    missed.append(name)
            except (BenchFailed, OSError) as error:
                print(f"  FAILED: {error}", flush=True)
                missed.append(name)
    finally:
        generator.close()
    if missed:
        print(f"\nFailed or missed a target: {', '.join(missed)}")
    return int(bool(missed))


if __name__ == "__main__":
    sys.exit(main())
