"""``python -m bench.unused_features``: the cost of features for calls that don't use them.

In every other turn of a steady load, a page of the web UI is open, a schedule runs each minute, and
a rule limits another scope. All that the node does meanwhile counts: also the requests of the page,
which come every few seconds.
"""

import argparse
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.open_overviews import open_overviews
from bench.paired_turns import add_options, compare_turns, format_change
from bench.systems.restate_sdk import Perdure

_CHANGE_MAX = 0.01
_SCHEDULE_PATH = "/perdure/schedules/bench"
_SCHEDULE = {"call": "Bench/steps", "input": 0, "every": "1m"}
_LIMITS_PATH = "/perdure/limits"
_LIMIT = {"pattern": "elsewhere", "concurrency": 5}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.unused_features", description=__doc__)
    add_options(parser)
    with tempfile.TemporaryDirectory(prefix="unused-") as folder:
        found = compare_turns(Path(folder), _features, parser.parse_args())
    print("an open page, a schedule and a rule for another scope change, with 95 % confidence:")
    print(f"  CPU time per call by {format_change(found.cpu)} (at most {_CHANGE_MAX:+.0%})")
    print(f"  median latency by {format_change(found.latency)}")
    return int(found.cpu.low > _CHANGE_MAX)


@contextmanager
def _features(system: Perdure) -> Iterator[None]:
    system.administer("PUT", _SCHEDULE_PATH, _SCHEDULE)
    system.administer("PUT", _LIMITS_PATH, _LIMIT)
    try:
        with open_overviews(system.admin_port, 1, system.folder):
            yield
    finally:
        system.administer("DELETE", _SCHEDULE_PATH)
        system.administer("DELETE", f"{_LIMITS_PATH}?pattern={_LIMIT['pattern']}")


if __name__ == "__main__":
    sys.exit(main())
