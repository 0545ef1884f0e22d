"""Rules for unique keys that depend on the apply version."""

import pytest
from msgspec.structs import replace
from tests.engine.coalesced_calls import JOIN, make, send, submit
from tests.engine.engine_harness import EngineHarness

from perdure.engine.commands.apply_version import VERSIONS
from perdure.engine.commands.commands import RaiseApplyVersion
from perdure.engine.sources import sample_sink
from perdure.engine.tables.invocations import Source, SourceKind


@pytest.mark.parametrize(("version", "is_successor"), [(8, False), (9, True)])
def test_outbox_row_from_the_holder(version: int, is_successor: bool) -> None:
    harness = EngineHarness(1)
    harness.propose(RaiseApplyVersion(version, VERSIONS[version]), harness.partitions[0])
    source = Source(SourceKind.SUBSCRIPTION, send(harness, b"1", JOIN), "sub_1")
    call = replace(make(harness, b"2", JOIN), source=source, sink=sample_sink("sub_1", "0", 1, 0))
    submit(harness, call)
    row = harness.partitions[0].store.invocations.get(call.id)
    assert (row is not None) == is_successor
    assert row is None or row.spec.source.invocation is None
