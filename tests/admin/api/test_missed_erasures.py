"""Nodes catch up on the erasures that they have missed."""

import asyncio

import msgspec
from tests.simulation.harness.environment.loop import run
from tests.support.planted_text import files_with

from perdure.access.audit import MISSED_ERASURES_KEY
from perdure.admin.api.erasure.missed_erasures import (
    ErasureCatchUp,
    MissedErasures,
    read_waiting_nodes,
    record_missed,
)
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import AuditUnwritable
from perdure.core.task_set import cancel_and_wait
from perdure.node.snapshots.formats.saved_registers import registers_to_save
from perdure.storage.disk import OsDisk

VALUES = ("customer-1", "customer-2", "customer-3")


async def miss(metadata, nodes, value, lsn=1, delay_ms=0):
    await record_missed(metadata, SystemEntropy(), nodes, frozenset([value]), {"0": lsn}, delay_ms)


def test_digests_are_stored_until_every_node_has_caught_up_or_left(tmp_path):
    metadata, applied, removed = FileMetadata(OsDisk(tmp_path)), [], []

    async def redact(erased, lsns, delay_ms):
        applied.append(([value in erased for value in VALUES], lsns, delay_ms))

    async def work():
        await miss(metadata, [2, 3], VALUES[0], lsn=9)
        await miss(metadata, [2], VALUES[1], lsn=7, delay_ms=500)
        assert files_with("customer", tmp_path) == []
        assert registers_to_save(await metadata.scan(""))[1] == {}
        node = ErasureCatchUp(metadata, 2, lambda: removed, redact)
        await node.catch_up()
        assert await read_waiting_nodes(metadata) == {3}
        removed.append(3)
        await node.catch_up()
        assert applied == [([True, True, False], {"0": 9}, 0)]
        stored = await metadata.get(MISSED_ERASURES_KEY)
        assert stored.value == msgspec.msgpack.encode(MissedErasures())

    asyncio.run(work())


def test_neither_a_failure_nor_a_concurrent_erasure_loses_a_redaction(tmp_path):
    metadata, rounds = FileMetadata(OsDisk(tmp_path)), []

    async def redact(erased, lsns, delay_ms):
        rounds.append(VALUES[1] in erased)
        if len(rounds) == 1:
            raise AuditUnwritable("the disk is full")
        if len(rounds) == 2:
            await miss(metadata, [2], VALUES[1])

    async def work():
        await miss(metadata, [2], VALUES[0])
        following = asyncio.create_task(ErasureCatchUp(metadata, 2, list, redact).follow())
        await asyncio.sleep(300)
        await cancel_and_wait(following)
        assert rounds == [False, False, True]

    run(0, lambda _: work())
