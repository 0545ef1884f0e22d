"""Measures what open pages of the web UI cost calls: ``python -m bench.open_pages``.

20 overviews are open in every other turn of a steady load.

``--count`` counts function calls of the server instead, which depend on no other load.
"""

import argparse
import tempfile
import time
from pathlib import Path

from bench.hotpath import CountedNode, record_calls
from bench.open_overviews import open_overviews
from bench.paired_turns import add_options, compare_turns, format_change

_COUNTED_SECONDS = 20.0
_CALLS_PER_SECOND = 20


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.open_pages", description=__doc__)
    parser.add_argument("--pages", type=int, default=20)
    parser.add_argument("--count", action="store_true", help="count function calls")
    add_options(parser)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="pages-") as name:
        folder = Path(name)
        if options.count:
            _count_calls(folder, options.pages)
            return
        found = compare_turns(
            folder,
            lambda system: open_overviews(system.admin_port, options.pages, folder),
            options,
        )
    print(f"{options.pages} open pages change, with 95 % confidence:")
    print(f"  median latency by {format_change(found.latency)}")
    print(f"  CPU time per call by {format_change(found.cpu)}")


def _count_calls(folder: Path, pages: int) -> None:
    """Prints the server's function calls for each open page, while some invocations run."""
    system = CountedNode(folder)
    try:
        (process,) = system.open()

        def call_steadily() -> None:
            ends_at = time.perf_counter() + _COUNTED_SECONDS
            while time.perf_counter() < ends_at:
                system.call("steps", 0)
                time.sleep(1 / _CALLS_PER_SECOND)

        call_steadily()
        closed = record_calls([process], call_steadily)
        with open_overviews(system.admin_port, pages, folder):
            opened = record_calls([process], call_steadily)
    finally:
        system.stop()
    rate = (opened.rates.total() - closed.rates.total()) / pages
    print(f"{rate:,.0f} function calls a second for each open page")


if __name__ == "__main__":
    main()
