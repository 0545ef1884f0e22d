"""Reads and changes the registry in the cluster's metadata.

The registry is one register, changed by compare-and-set. Each deployment contains the schemas of
all its handlers, mostly those of the one before. So a long value is compressed.
"""

from collections.abc import Awaitable, Callable, Mapping

import msgspec

from perdure.cluster.control.register_cache import follow_register
from perdure.cluster.metadata.compressed_values import compress, decompress
from perdure.cluster.metadata.later_fields import encode_change
from perdure.cluster.metadata.register_store import CasOutcome, MetadataStore, Unknown, Versioned
from perdure.core.clock import Clock, SystemClock
from perdure.core.errors import MetadataConflict, MetadataUnavailable
from perdure.core.structured_logging import logger
from perdure.node.registry.accepted_inputs import note_changes
from perdure.node.registry.catalogue import Catalogue, Defaults
from perdure.node.registry.model import Registry, Service
from perdure.node.registry.versions import Presence

log = logger("registry")

KEY = "schema"
"""The register that stores all deployments."""
_ATTEMPTS_MAX = 8


class RegistryStore:
    """The current registry and its catalogue on this node. ``builtin``: as for ``Catalogue``."""

    def __init__(
        self,
        metadata: MetadataStore,
        defaults: Defaults,
        builtin: Mapping[str, Service] | None = None,
        clock: Clock | None = None,
    ) -> None:
        self._clock = clock or SystemClock()
        self._metadata = metadata
        self._defaults = defaults
        self._builtin = builtin if builtin is not None else {}
        self._version: int | None = None
        self._value: bytes | None = None  # the register's, uncompressed
        self._listeners: list[Callable[[], None]] = []
        # Returns when the other nodes know a change. A single node has none.
        self.announce: Callable[[], Awaitable[None]] = _announce_to_none
        # Stores what follows from this node's change, before the change returns.
        self.after_change: Callable[[], Awaitable[None]] = _announce_to_none
        self.presence = Presence()
        self.catalogue = Catalogue(Registry(), defaults, self._builtin, self.presence)

    @property
    def registry(self) -> Registry:
        """The registry as this node knows it."""
        return self.catalogue.registry

    def on_change(self, listener: Callable[[], None]) -> None:
        """Registers a listener that is called after each change."""
        self._listeners.append(listener)

    async def load(self) -> None:
        """Reads the registry from the metadata."""
        found = await self._metadata.get(KEY)
        if found is not None and found.version != self._version:
            value = decompress(found.value)
            registry = msgspec.msgpack.decode(value, type=Registry)
            self._replace(found.version, registry, value)

    async def follow(self) -> None:
        """Reads the registry again after changes by other nodes; runs until cancelled."""
        await follow_register(self._metadata, KEY, self._reload)

    async def _reload(self) -> None:
        try:
            await self.load()
        except MetadataUnavailable as failure:
            log.warning("registry.stale", reason=failure)

    async def change(self, edit: Callable[[Registry], Registry]) -> Registry:
        """Applies an edit to the current registry and stores the result.

        Returns when all living nodes know it.

        Raises:
            MetadataConflict: other nodes changed the registry again and again.
            MetadataUnavailable: the registry can't be written now.
            PerdureError: any error of ``edit``; the registry is then unchanged.
        """
        outcome: CasOutcome | None = None
        for _ in range(_ATTEMPTS_MAX):
            changed = note_changes(self.registry, edit(self.registry), self._clock.now_ms())
            value = encode_change(self._value, self.registry, changed)
            outcome = await self._metadata.cas(KEY, self._version, compress(value))
            if isinstance(outcome, Versioned):
                self._replace(outcome.version, changed, value)
                await self.after_change()
                await self.announce()
                return changed
            await self.load()
        if isinstance(outcome, Unknown):
            raise MetadataUnavailable("the change to the registry was not confirmed: retry it")
        raise MetadataConflict("the registry is being changed by other nodes: retry shortly")

    def _replace(self, version: int, registry: Registry, value: bytes) -> None:
        if self._version is not None and version <= self._version:
            return
        self._version, self._value = version, value
        self.catalogue = Catalogue(registry, self._defaults, self._builtin, self.presence)
        for listener in self._listeners:
            listener()


async def _announce_to_none() -> None:
    pass
