"""A node refuses tables with another format version, and doesn't change them."""

import msgspec
import pytest
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.node.simulated_node import HEALED, NodeLife, SimulatedNode

from perdure.core.errors import DataDirectoryTooNew, DataDirectoryTooOld, PerdureError
from perdure.engine.tables.meta import STORE_FORMAT_OLDEST, STORE_FORMAT_VERSION, Meta


@pytest.mark.parametrize(
    ("format", "refusal"),
    [
        (STORE_FORMAT_OLDEST - 1, DataDirectoryTooOld),
        (STORE_FORMAT_VERSION + 1, DataDirectoryTooNew),
    ],
)
def test_tables_with_other_format_are_refused(format: int, refusal: type[PerdureError]) -> None:
    world = SimulatedNode(1)
    tables = world.tables[1]
    tables.committed = {b"\0meta": msgspec.msgpack.encode(Meta(format, b"F" * 16, 1, 0, 0, 0))}
    found = dict(tables.committed)

    async def main(loop: SimLoop) -> None:
        with pytest.raises(refusal, match=f"the tables of partition 1 have format {format}"):
            await NodeLife(world, HEALED, loop).boot()

    run(1, main)
    assert tables.committed == found
