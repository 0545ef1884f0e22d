"""``python -m bench.volume``: measures perdure on a model of a cloud volume.

The volume takes 1 ms per operation, and allows 3,000 operations and 125 MB a second. Prints a
Markdown table, and progress to standard error. The exit code is 1 if a measurement fails.
The subcommand ``random-keys`` has its own parts and options: see ``random-keys --help``.
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, redirect_stdout
from pathlib import Path

from bench import sandbox
from bench.loadgen import Generator
from bench.processes import BenchFailed, SystemUnavailable
from bench.rounds import say
from bench.systems.restate_sdk import Perdure, Reference, reference_version
from bench.volume import (
    calls,
    device,
    full_node,
    log_files,
    operations,
    payloads,
    restores,
    retained_log,
)
from bench.volume.random_keys import command as random_keys
from bench.volume.rows import Row, format_table
from bench.volume.run import FullNode, Run

PARTS: dict[str, Callable[[Run], Iterator[Row]]] = {
    "servers": calls.measure_servers,
    "neighbours": payloads.measure_neighbours,
    "log-files": log_files.measure_changes,
    "payloads": payloads.measure_payloads,
    "operations": operations.measure_operations,
    "ageing": full_node.measure_ageing,
    "full-node": full_node.measure_full_node,
    "empty-node": full_node.measure_empty_node,
    "retained-log": retained_log.measure_retained_log,
    "restore": restores.measure_restore,
}
_FULL_NODE_PARTS = {"ageing", "full-node", "empty-node"}
_ON_REQUEST = {"operations", "retained-log", "restore", *_FULL_NODE_PARTS}
_BASELINE = "b65174ce9"  # release 0.10.0, against which the targets are set
_LATER_BASELINES = {
    **dict.fromkeys(_FULL_NODE_PARTS, "b3558707"),  # release 0.11.0
    "restore": "3bfad33ca",  # release 0.12.0
}
_VOLUMES_MAX = 4


def main() -> int:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that clean-up code runs
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or each start compiles modules again
    if sys.argv[1:2] == [random_keys.NAME]:
        return random_keys.main(sys.argv[2:])
    options = _parse()
    if sandbox.is_inside():
        return _measure(options, Path(sandbox.work_folder()))
    try:
        device.check_available()
        Perdure.install()
        if "servers" in options.parts:
            Reference.install()
    except SystemUnavailable as reason:
        sys.exit(f"The benchmark can't run: {reason}")
    with tempfile.TemporaryDirectory(prefix="bench-") as work, ExitStack() as stack:
        for _ in range(_VOLUMES_MAX):
            stack.enter_context(device.loop_device(Path(work)))
        return sandbox.enter(sys.argv[1:], work, "bench.volume")


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.volume", description=__doc__)
    parser.add_argument(
        "parts",
        nargs="*",
        metavar="PART",
        help=f"of {', '.join(PARTS)} (default: all but the last six)",
    )
    parser.add_argument("--quick", action="store_true", help="one short round, as a smoke test")
    parser.add_argument(
        "--commit", help="the commit to compare with (default: a release that depends on the part)"
    )
    parser.add_argument(
        "--stored",
        type=int,
        help=f"the full node's invocations (default: {full_node.STORED}, or a 25th with --quick)",
    )
    parser.add_argument(
        "--keep", type=Path, metavar="FOLDER", help="keep aged tables and backups for reuse"
    )
    options = parser.parse_args()
    options.parts = options.parts or [name for name in PARTS if name not in _ON_REQUEST]
    options.stored = options.stored or full_node.STORED // (25 if options.quick else 1)
    if not set(options.parts) <= set(PARTS):
        parser.error(f"choose from {', '.join(PARTS)}")
    return options


def _measure(options: argparse.Namespace, work: Path) -> int:
    rows, failures = list[Row](), list[str]()
    with closing(Generator()) as generator, redirect_stdout(sys.stderr):
        node = FullNode(options.stored, (options.keep or work).resolve())
        runs: dict[str, Run] = {}
        for name in options.parts:
            commit = options.commit or _LATER_BASELINES.get(name, _BASELINE)
            run = runs.setdefault(commit, Run(work, generator, commit, options.quick, node))
            started = time.monotonic()
            try:
                for row in PARTS[name](run):
                    say(f"{row.what}: {' '.join(filter(None, row.format_cells()[1:]))}")
                    rows.append(row)
            except (BenchFailed, OSError, subprocess.CalledProcessError) as error:
                say(f"FAILED {name}: {error}")
                failures.append(f"\n- **{name} failed**: {error}")
            say(f"{name} took {time.monotonic() - started:.0f} s")
    print("The volume takes 1 ms per operation, and allows 3,000 operations and 125 MB a second.")
    if "servers" in options.parts:
        print(f"Restate's server is version {reference_version()}.")
    if options.quick:
        print("This was a quick run, which is too short to judge the targets.")
    print(f"\n{format_table(rows)}", *failures, sep="\n")
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
