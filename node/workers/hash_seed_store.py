"""Stores the ``PYTHONHASHSEED`` that nodes give to the workers they start.

The seed is written once to the metadata store and shared by the whole cluster, so that sets iterate
in the same order when another process replays an invocation.
"""

import msgspec

from perdure.cluster.metadata.register_edits import edit_register
from perdure.cluster.metadata.register_store import MetadataStore
from perdure.core.entropy import Entropy
from perdure.core.processes import hash_seed
from perdure.core.processes.hash_seed import HASH_SEED_MAX, HashSeed

KEY = "hash-seed"


class _StoredSeed(msgspec.Struct, frozen=True):
    seed: HashSeed


class HashSeedStore:
    """Creates the cluster's hash seed on first use, and caches it."""

    def __init__(self, metadata: MetadataStore, entropy: Entropy) -> None:
        self._metadata = metadata
        self._entropy = entropy
        self._seed: HashSeed | None = None

    async def load(self) -> HashSeed:
        """Returns the cluster's hash seed, creating and storing it if there isn't one yet.

        If several nodes try to create it concurrently, they all get the same seed.

        Raises:
            PerdureError: The metadata can't be read or written now.
        """
        if self._seed is None:
            edited = await edit_register(self._metadata, KEY, _StoredSeed, self._create)
            assert edited is not None
            self._seed = edited.value.seed
        return self._seed

    def _create(self, stored: _StoredSeed | None) -> _StoredSeed | None:
        if stored is not None:
            return None
        # Under `perdure dev`, this process runs handlers, and needed a seed before it could start.
        return _StoredSeed(hash_seed.supplied() or generate_seed(self._entropy))


def generate_seed(entropy: Entropy) -> HashSeed:
    """Returns a random hash seed between 1 and ``HASH_SEED_MAX``."""
    return HashSeed(1 + entropy.bits(64) % HASH_SEED_MAX)


async def read_seed(metadata: MetadataStore) -> HashSeed | None:
    """Returns the cluster's hash seed without creating it, or None if there isn't one yet.

    Raises:
        MetadataUnavailable: The metadata can't be read now.
    """
    stored = await metadata.get(KEY)
    return None if stored is None else msgspec.msgpack.decode(stored.value, type=_StoredSeed).seed
