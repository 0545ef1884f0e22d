"""The register with the workers' hash seed."""

import asyncio
from pathlib import Path

from perdure.admin.problems.metadata_inspection import MetadataInspector
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.core.entropy import SystemEntropy
from perdure.node.snapshots.formats.saved_registers import registers_to_save
from perdure.node.workers.hash_seed_store import KEY, HashSeedStore, read_seed
from perdure.storage.disk import OsDisk


class SlowMetadata(FileMetadata):
    async def cas(self, key, expected, value):
        await asyncio.sleep(0)  # so that all nodes read before any of them writes
        return await super().cas(key, expected, value)


def test_nodes_agree_on_a_seed_that_is_stored_saved_and_hidden(tmp_path: Path) -> None:
    async def scenario() -> None:
        metadata = SlowMetadata(OsDisk(tmp_path))
        assert await read_seed(metadata) is None
        nodes = [HashSeedStore(metadata, SystemEntropy()) for _ in range(3)]
        (seed,) = set(await asyncio.gather(*(node.load() for node in nodes)))
        assert await read_seed(FileMetadata(OsDisk(tmp_path))) == seed
        assert KEY in registers_to_save(await metadata.scan(""))[1]
        assert (await MetadataInspector(metadata, "").get(KEY)).value == "***"

    asyncio.run(scenario())
