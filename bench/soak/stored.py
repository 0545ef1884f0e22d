"""Invocations that are stored before a soak starts, and must be unchanged when it ends.

Sending a million calls to a cluster on one machine would take as long as the soak. They are written
to a single node's tables instead, and the cluster starts from that node's backup.
"""

import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

from tests.support.command_line import run_perdure

from bench.processes import ROOT
from bench.systems.program import Program
from bench.volume.fill import read_plan
from bench.volume.stored_checks import QUERY_SECONDS_MAX, Census, take_census

# The fill's oldest calls expire at the rate at which they arrived. It therefore writes an extra
# day of them, which the census leaves out.
_CALLS_PER_DAY = 1_000
_DAY_S = 86_400


class Stored(NamedTuple):
    """A backup, and the census of its invocations from a period of Unix time."""

    url: str
    census: Census
    period: tuple[float, float]

    def are_unchanged(self, admin_port: int) -> bool:
        return take_census(admin_port, *self.period) == self.census


def store_invocations(folder: Path, count: int, partitions: int) -> Stored:
    """Creates a backup in ``folder`` with about ``count`` small, finished invocations."""
    filled, backup = folder / "filled", folder / "filled-backup"
    size = ("--stored", str(count + _CALLS_PER_DAY), "--rate", str(_CALLS_PER_DAY / _DAY_S))
    fill = (sys.executable, "-m", "bench.volume.fill", filled, "--partitions", str(partitions))
    subprocess.run([*fill, *size, "--small"], cwd=ROOT, check=True)
    now, url = time.time(), f"file://{backup}"
    period = (now - read_plan(filled).retention_ms / 1e3 + _DAY_S, now)
    settings = [f"snapshots.destination={url}", f"query.timeout={QUERY_SECONDS_MAX}s"]
    node = Program(filled, None, settings)
    try:
        node.launch()
        node.prepare()
        census = take_census(node.admin_port, *period)
        admin_url = f"http://127.0.0.1:{node.admin_port}"
        run_perdure("snapshots", "create", "--admin-url", admin_url, timeout=QUERY_SECONDS_MAX)
        node.shut_down()
    finally:
        node.stop()
    shutil.rmtree(filled)
    for path in (backup, *backup.rglob("*")):
        path.chmod(0o755)  # The nodes don't run as root.
    return Stored(url, census, period)
