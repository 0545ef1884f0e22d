"""A single node grows to three and five nodes and shrinks to three under load, and a disk is
replaced.

``GROW_ROUNDS`` repeats this, with a node that is killed meanwhile (``make grow``).
"""

import asyncio
import os
from pathlib import Path

import pytest
from tests.system.process.crash import load
from tests.system.process.driver import RunOptions
from tests.system.process.growth import Growth, GrowthRun, describe

_ROUNDS = int(os.environ.get("GROW_ROUNDS", "0"))
_CLIENTS = int(os.environ.get("GROW_CLIENTS", "3"))


@pytest.mark.slow
def test_cluster_grows_and_shrinks_under_load(tmp_path: Path) -> None:
    async def play() -> tuple[Growth, GrowthRun]:
        options = RunOptions(seed=20_270, kills=0, clients=_CLIENTS, finish_seconds=180.0)
        run = GrowthRun(tmp_path, options)
        growth = Growth(run, _ROUNDS)
        try:
            await run.start()
            await load(run, growth)
            cells = await run.read_cells()
            run.check(cells)
            await run.attach_all()
            await run.resend_all()
            run.expect(await run.read_cells() == cells, "requests that came again had an effect")
        finally:
            run.close()
        return growth, run

    growth, run = asyncio.run(play())
    print(describe(growth, run))
    assert not run.violations, "\n".join(run.violations[:30])
    assert run.statistics.programs > 0
