"""Checks that a node can start with the installed ``lmdb`` package."""

from collections.abc import Iterator

from perdure.cli.operations.diagnostics.findings import Finding, Level
from perdure.storage.lmdb_build import REINSTALL_ADVICE, is_lmdb_supported


def check_lmdb() -> Iterator[Finding]:
    if not is_lmdb_supported():
        problem = "the lmdb package uses the system's LMDB, so the node will refuse to start"
        yield Finding(Level.CRITICAL, "lmdb", problem, advice=REINSTALL_ADVICE)
