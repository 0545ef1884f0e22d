"""Writes snapshots of format 1 as releases before 0.6.0 did, so that their readers stay tested."""

from functools import partial

from perdure.engine.commands.apply_version import INCREMENTAL_SNAPSHOTS
from perdure.node.snapshots.formats.snapshot_files import (
    chunk_ranges,
    make_manifest,
    put_chunk,
    put_manifest,
)
from perdure.node.snapshots.formats.snapshot_format import chunk_key
from perdure.node.snapshots.sets.repository import SnapshotRepository, Upload


class RepositoryOfAnyRelease(SnapshotRepository):
    """Uploads the whole file of an image whose apply version predates incremental snapshots."""

    async def _upload_rows(self, image, id):
        meta, store = image.meta, self._ports.store
        if meta.apply_version >= INCREMENTAL_SNAPSHOTS:
            return await super()._upload_rows(image, id)
        chunks = []
        for number, byte_range in enumerate(chunk_ranges(image.size)):
            key = chunk_key(meta.partition, meta.applied_lsn, id, number)
            chunks.append(await self._retry(partial(put_chunk, store, key, image, byte_range)))
        manifest = make_manifest(image, tuple(chunks), self.owner, id, self._ports.clock.now_ms())
        return Upload(await self._retry(partial(put_manifest, store, manifest)))
