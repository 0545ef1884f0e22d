"""The options that the parts share."""

import argparse
from functools import cached_property
from pathlib import Path

from bench.against import check_imports
from bench.intervals import ROUNDS_MIN
from bench.loadgen import Generator
from bench.processes import ROOT
from bench.systems.restate_sdk import write_bytecode
from bench.volume.run import FullNode, Run


class Comparison(Run):
    """A run with two sizes of full node, whose baseline is a checkout instead of a commit."""

    def __init__(self, work: Path, generator: Generator, options: argparse.Namespace) -> None:
        self.against: Path | None = options.against and options.against.resolve()
        self.kept: Path = (options.keep or work).resolve()
        self.stored: int = options.stored
        self.fewer_stored: int = options.fewer_stored
        self._rounds: int | None = options.rounds
        baseline = self.against.name if self.against else ""
        super().__init__(work, generator, baseline, options.quick, FullNode(self.stored, self.kept))

    def count_rounds(self, default: int = ROUNDS_MIN) -> int:
        return self._rounds or self.size(default, 1)

    @cached_property
    def checkouts(self) -> tuple[Path, Path]:
        assert self.against is not None
        for checkout in (ROOT, self.against):
            check_imports(checkout)
            write_bytecode(checkout)
        return ROOT, self.against
