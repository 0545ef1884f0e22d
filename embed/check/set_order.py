"""Detects journal mismatches caused by iterating over a set.

Set order depends on ``PYTHONHASHSEED``, so such a mismatch changes or disappears under another
seed. Python fixes the seed at startup, so each seed is tried in a new process.
"""

import asyncio
import os
import pickle
import re
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from perdure.core.hash_seed import VARIABLE
from perdure.core.import_path import python_path
from perdure.embed.check.journals import Comparison, Difference
from perdure.sdk.serving.program import load_for_command
from perdure.sdk.serving.replay import Recording

_ADVICE = "Use `sorted(...)`, behind `changed()` for invocations that are in flight."
CONFIRMED = (
    "The handler depends on the order of a set: this journal replays correctly with the workers' "
    f"hash seed, but not with another. {_ADVICE}"
)
LIKELY = (
    "The handler probably depends on the order of a set: this journal replays differently with "
    f"each hash seed. {_ADVICE}"
)
_SEED_COUNT_MIN = 2  # a small set often has the same order with two seeds
_TIMEOUT_S = 120.0  # for one import of the program, and one replay per difference
_ADDRESS = re.compile(r"0x[0-9a-f]+")
_MAIN = "from perdure.embed.check.set_order import main; main()"


class SetOrderProbe:
    """Replays mismatched journals in subprocesses with different hash seeds.

    Create it before loading the program, which may change the working directory or environment.
    """

    def __init__(self, program: str) -> None:
        self._program = program
        self._directory = Path.cwd()
        self._environment = dict(os.environ)

    def add_hints(self, comparison: Comparison, worker_seeds: Sequence[str]) -> None:
        """Adds a hint to the mismatches that appear to be caused by set order.

        Set order is suspected if a mismatch changes or disappears under another hash seed. The
        workers' known seeds, ``worker_seeds``, are tried first. Random seeds are added if fewer
        than two are known.
        """
        for seed in [*worker_seeds, *["random"] * (_SEED_COUNT_MIN - len(worker_seeds))]:
            unexplained = [each for each in comparison.differences if each.hint != CONFIRMED]
            if not unexplained:
                return
            examples = {each.example: comparison.examples[each.example] for each in unexplained}
            outcomes = self._replay(examples, seed)
            for difference in unexplained:
                if difference.example not in outcomes:
                    continue
                other = outcomes[difference.example]
                is_resolved = other is None or (other.is_harmless and not difference.is_harmless)
                if is_resolved:
                    difference.hint = CONFIRMED if seed in worker_seeds else LIKELY
                elif other is not None and _diverges_elsewhere(difference, other):
                    difference.hint = LIKELY

    def _replay(self, examples: Mapping[str, Recording], seed: str) -> dict[str, Difference | None]:
        """Replays journals in a subprocess, with ``seed`` as the hash seed.

        Returns each invocation's mismatch by ID, with None for a clean replay. Returns an empty
        dict if the subprocess fails.
        """
        try:
            process = subprocess.run(
                [sys.executable, "-P", "-c", _MAIN, self._program],
                input=pickle.dumps(examples),
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                cwd=self._directory,
                env={**self._environment, **python_path(), VARIABLE: seed},
                timeout=_TIMEOUT_S,
                check=True,
            )
            outcomes: dict[str, Difference | None] = pickle.loads(process.stdout)
        except (OSError, subprocess.SubprocessError, pickle.UnpicklingError, EOFError):
            return {}  # the mismatch is still reported, without a hint
        return outcomes


def main() -> None:
    """The entry point of a ``SetOrderProbe`` subprocess.

    Reads pickled journals from stdin, replays them, and pickles the mismatches to stdout.
    """
    examples: dict[str, Recording] = pickle.load(sys.stdin.buffer)
    with os.fdopen(os.dup(1), "wb") as results:
        os.dup2(2, 1)  # keep the program's output out of the pickled results
        app = load_for_command(sys.argv[1])
        outcomes = dict[str, Difference | None]()
        for invocation, recording in examples.items():
            comparison = Comparison(app)
            asyncio.run(comparison.add(invocation, recording))
            outcomes[invocation] = next(iter(comparison.differences), None)
        pickle.dump(outcomes, results)
    os._exit(0)  # the program may have started threads that never finish


def _diverges_elsewhere(first: Difference, second: Difference) -> bool:
    """Returns whether two replays of a journal have different mismatches.

    Always returns False if ``first`` is marked as harmless. Harmless mismatches often contain clock
    readings, which would differ between any two replays.
    """
    is_same = _ADDRESS.sub("", first.text) == _ADDRESS.sub("", second.text)
    return not first.is_harmless and not is_same
