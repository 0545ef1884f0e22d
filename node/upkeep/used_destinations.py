"""Remembers every snapshot destination that has been used, and the erasures that have left it.

A backup keeps its data after the nodes have stopped using it, so an erasure has to wait for all of
them. The list is a metadata register, which later nodes and restored clusters inherit.
"""

from collections.abc import Callable, Mapping

import msgspec

from perdure.cluster.metadata.register_edits import edit_register
from perdure.cluster.metadata.register_store import MetadataStore
from perdure.core.errors import BadRequest, NotFound
from perdure.node.config.model import SnapshotsConfig

DESTINATIONS_KEY = "destinations"

_Lsns = dict[int, int]


class Destinations(msgspec.Struct, frozen=True):
    """The content of the register."""

    # For each destination, the LSN of each partition's last erasure that it is known to be free of.
    scrubbed: dict[str, _Lsns] = {}


class UsedDestinations:
    """One node's view of the register. All methods raise if the metadata is unavailable."""

    def __init__(self, metadata: MetadataStore, config: SnapshotsConfig) -> None:
        self._metadata = metadata
        self._own = _name_of(config)
        self._is_recorded = False

    async def record_use(self) -> None:
        """Lists this node's destination. Call this before writing any data there."""

        def add(known: dict[str, _Lsns]) -> dict[str, _Lsns]:
            if self._own is None or self._own in known:
                return known
            # Data that has left all the others has left the tables' rows too.
            common = [set(lsns.items()) for lsns in known.values()] or [set()]
            return known | {self._own: dict(sorted(set.intersection(*common)))}

        if not self._is_recorded:
            await self._edit(add)
            self._is_recorded = True

    async def record_scrub(self, lsns: Mapping[int, int]) -> None:
        """Notes that the data that was erased before ``lsns`` has left this node's destination."""
        if (own := self._own) is not None:
            await self._edit(lambda known: known | {own: {**known.get(own, {}), **lsns}})

    async def find_out_of_reach(self, lsns: Mapping[int, int]) -> list[str]:
        """Returns the other destinations that may hold data that was erased before ``lsns``."""
        stored = await self._metadata.get(DESTINATIONS_KEY)
        known = msgspec.msgpack.decode(stored.value, type=Destinations).scrubbed if stored else {}
        # A higher LSN proves nothing, because LSNs are reused after a restore or a loss of data.
        erased = {(partition, lsn) for partition, lsn in lsns.items() if lsn}
        others = (name for name in sorted(known) if name != self._own)
        return [name for name in others if not erased <= known[name].items()]

    async def forget(self, name: str) -> None:
        """Takes an operator's word that a former destination holds no backup any more.

        Raises:
            BadRequest: This node uses that destination.
            NotFound: It isn't listed.
        """
        name, is_found = name.rstrip("/"), False
        if name == self._own:
            raise BadRequest(f"{name} is still this node's snapshots.destination")

        def remove(known: dict[str, _Lsns]) -> dict[str, _Lsns]:
            nonlocal is_found
            if not (is_found := is_found or name in known):
                others = ", ".join(sorted({*known} - {self._own})) or "none"
                raise NotFound(f"{name} isn't a former destination. These are: {others}")
            return {each: lsns for each, lsns in known.items() if each != name}

        await self._edit(remove)

    async def _edit(self, change: Callable[[dict[str, _Lsns]], dict[str, _Lsns]]) -> None:
        def apply(stored: Destinations | None) -> Destinations | None:
            before = stored.scrubbed if stored is not None else {}
            return None if (after := change(before)) == before else Destinations(after)

        await edit_register(self._metadata, DESTINATIONS_KEY, Destinations, apply)


def _name_of(config: SnapshotsConfig) -> str | None:
    if config.destination is None:
        return None
    url = config.destination.rstrip("/")
    # Two stores may have buckets of the same name.
    has_endpoint = url.startswith("s3:") and config.endpoint_url
    return f"{url} at {config.endpoint_url}".rstrip("/") if has_endpoint else url
