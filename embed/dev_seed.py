"""Chooses the ``PYTHONHASHSEED`` for ``perdure dev``, so that set order survives a reload.

The seed is read directly from the data directory, because it is needed before the engine starts.
"""

import asyncio
from contextlib import suppress

from perdure.cluster.metadata.file_store import FOLDER, FileMetadata
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import DataDirectoryDamaged
from perdure.core.processes import hash_seed
from perdure.core.processes.hash_seed import HashSeed
from perdure.node.config.model import Config
from perdure.node.workers.hash_seed_store import generate_seed, read_seed
from perdure.storage.disk import OsDisk


def choose_seed(config: Config) -> HashSeed | None:
    """Returns the hash seed for the child processes, or None if the user has set one.

    The seed is read from the data directory. If none can be read, this generates a new seed for the
    engine to store at startup.
    """
    if hash_seed.is_set_by_user():
        return None
    root, stored = config.base_dir / config.node_name, None
    with suppress(OSError, DataDirectoryDamaged):  # the engine reports these, and doesn't start
        if (root / FOLDER).is_dir():
            stored = asyncio.run(read_seed(FileMetadata(OsDisk(root))))
    return stored or generate_seed(SystemEntropy())
