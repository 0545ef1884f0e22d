"""Calls a function in a new process, which imports perdure from a given checkout."""

import os
import pickle
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from bench.against import import_from
from bench.processes import ROOT, BenchFailed

T = TypeVar("T")


def call_in(checkout: Path, function: Callable[..., T], *arguments: object) -> T:
    finished = subprocess.run(
        [sys.executable, "-m", __name__],
        input=pickle.dumps((function, arguments)),
        stdout=subprocess.PIPE,
        env=os.environ | import_from(checkout),
        cwd=ROOT,
    )
    if finished.returncode:
        raise BenchFailed(f"{function.__name__} exited with {finished.returncode} in {checkout}")
    returned: T = pickle.loads(finished.stdout)
    return returned


def _main() -> None:
    function, arguments = pickle.load(sys.stdin.buffer)
    pickle.dump(function(*arguments), sys.stdout.buffer)


if __name__ == "__main__":
    _main()
