"""Detects journal mismatches caused by iterating over a set.

Set order depends on ``PYTHONHASHSEED``, so such a mismatch changes or disappears under another
seed. Python fixes the seed at startup, so each seed is tried in a new process.
"""

import ast
import asyncio
import os
import pickle
import re
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from perdure.core.import_path import python_path
from perdure.core.processes.hash_seed import VARIABLE
from perdure.proto.check import Finding
from perdure.sdk.serving.check.checker import Checker
from perdure.sdk.serving.program import load_for_command
from perdure.sdk.serving.replay import Recording

_ADVICE = "Use `sorted(...)`, and guard the change with `changed()` for in-flight invocations."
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
_HARMLESS = ("arguments", "values")
_SYMPTOMS = ("mismatch", "exception", *_HARMLESS)
_SET_NAMES = frozenset({"set", "frozenset", "Set", "FrozenSet", "AbstractSet", "hash"})
_MAIN = "from perdure.embed.check.set_order import main; main()"


class SetOrderProbe:
    """Replays mismatched journals in subprocesses with different hash seeds.

    Create it before loading the program, which may change the working directory or environment.
    """

    def __init__(self, program: str) -> None:
        self._program = program
        self._directory = Path.cwd()
        self._environment = dict(os.environ)

    def add_hints(
        self,
        suspects: Sequence[Finding],
        journals: Mapping[str, Recording],
        worker_seeds: Sequence[str],
    ) -> None:
        """Adds a hint to the mismatches that appear to be caused by set order.

        Set order is suspected if a mismatch changes or disappears under another hash seed. The
        workers' known seeds, ``worker_seeds``, are tried first. Random seeds are added if fewer
        than two are known.
        """
        for seed in [*worker_seeds, *["random"] * (_SEED_COUNT_MIN - len(worker_seeds))]:
            unexplained = [each for each in suspects if each.hint != CONFIRMED]
            if not unexplained:
                return
            examples = {each.example: journals[each.example] for each in unexplained}
            outcomes = self._replay(examples, seed)
            for difference in unexplained:
                if difference.example not in outcomes:
                    continue
                other = outcomes[difference.example]
                is_resolved = other is None or (
                    other.kind in _HARMLESS and difference.kind not in _HARMLESS
                )
                if is_resolved:
                    difference.hint = CONFIRMED if seed in worker_seeds else LIKELY
                elif other is not None and _diverges_elsewhere(difference, other):
                    difference.hint = LIKELY

    def _replay(self, examples: Mapping[str, Recording], seed: str) -> dict[str, Finding | None]:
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
            outcomes: dict[str, Finding | None] = pickle.loads(process.stdout)
        except (OSError, subprocess.SubprocessError, pickle.UnpicklingError, EOFError):
            return {}  # the mismatch is still reported, without a hint
        return outcomes


def find_suspects(
    findings: Iterable[Finding], sources: Sequence[Path], *, is_deployed: bool
) -> list[Finding]:
    """Returns the findings for which other hash seeds are worth another import of the program.

    These are mix-ups, differences in a file that uses sets, and differences that no edit can have
    caused because the checked code is already deployed.
    """

    def is_suspect(finding: Finding) -> bool:
        if finding.kind not in _SYMPTOMS:
            return finding.kind == "mix-up"
        files = (each for each in sources if f"{each.name}:" in finding.text)
        return is_deployed or any(map(_uses_sets, files))

    return [*filter(is_suspect, findings)]


def main() -> None:
    """The entry point of a ``SetOrderProbe`` subprocess.

    Reads pickled journals from stdin, replays them, and pickles the mismatches to stdout.
    """
    examples: dict[str, Recording] = pickle.load(sys.stdin.buffer)
    with os.fdopen(os.dup(1), "wb") as results:
        os.dup2(2, 1)  # keep the program's output out of the pickled results
        app = load_for_command(sys.argv[1])
        outcomes = dict[str, Finding | None]()
        for invocation, recording in examples.items():
            outcomes[invocation] = asyncio.run(Checker(app).add_recording(invocation, recording))
        pickle.dump(outcomes, results)
    os._exit(0)  # the program may have started threads that never finish


def _uses_sets(file: Path) -> bool:
    return any(
        isinstance(node, ast.Set | ast.SetComp)
        or (isinstance(node, ast.Name) and node.id in _SET_NAMES)
        for node in ast.walk(ast.parse(file.read_bytes()))
    )


def _diverges_elsewhere(first: Finding, second: Finding) -> bool:
    """Returns whether two replays of a journal have different mismatches.

    Always returns False if ``first`` is harmless. Harmless mismatches often contain clock
    readings, which would differ between any two replays.
    """
    is_same = _ADDRESS.sub("", first.text) == _ADDRESS.sub("", second.text)
    return first.kind not in _HARMLESS and not is_same
