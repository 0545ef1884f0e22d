"""Puts an upgrade on hold, so that it can still be rolled back to the previous release.

All irreversible changes are gated on the apply version (the version of the partitions' state
machine), which increases only once every node announces a newer one. During a hold, nodes keep
announcing the previous release's version. The ``hold-upgrade`` setting saves the hold in the
metadata store, and only ``finalize`` clears it, so restarting a node without the setting can't end
the hold by accident.
"""

from collections.abc import Callable, Iterable

import msgspec

from perdure.cluster.metadata.register_edits import edit_register
from perdure.cluster.metadata.register_store import MetadataStore
from perdure.cluster.metadata.watched_register import WatchedRegister
from perdure.cluster.protocol.membership import NodeMeta
from perdure.core.errors import NotImplementedHere
from perdure.core.structured_logging import logger
from perdure.engine.commands.apply_version import VERSIONS, version_of_release

KEY = "upgrade"

log = logger("node")


class _Hold(msgspec.Struct, frozen=True):
    """The value of the register: the apply version to stay at, or 0 after ``finalize``."""

    version: int


class UpgradeHold(WatchedRegister[_Hold]):
    """Tracks whether an upgrade is on hold, and which apply version this node may announce.

    ``known`` is the latest apply version of this release. ``reached`` returns the highest version
    among this node's tables.
    """

    def __init__(self, metadata: MetadataStore, known: int, reached: Callable[[], int]) -> None:
        super().__init__(metadata, KEY)
        self._known = known
        self._reached = reached
        self._stored = 0

    @property
    def held_version(self) -> int:
        """The apply version at which the upgrade is held, or 0 if there is no hold.

        A hold has no effect if the tables have already reached this release's version, because they
        can't return to an earlier one.
        """
        version = self._stored and max(self._stored, self._reached())
        return version if version < self._known else 0

    @property
    def announced_version(self) -> int:
        """The apply version to announce: the held version if any, otherwise the latest."""
        return self.held_version or self._known

    def check(self, version: int, feature: str) -> None:
        """Raises ``NotImplementedHere`` if a hold keeps the apply version below ``version``.

        ``feature`` is the plural noun to use in the error message, such as "schedules".
        """
        if 0 < self.held_version < version:
            raise NotImplementedHere(
                f"{feature} are unavailable while the upgrade to release {VERSIONS[version]} is "
                "held: run `perdure cluster finalize`"
            )

    async def finalize(self) -> None:
        """Ends the hold, if there is one.

        Raises:
            MetadataConflict, MetadataUnavailable: See ``edit_register``.
        """
        edited = await edit_register(
            self._metadata, KEY, _Hold, lambda known: _Hold(0) if known and known.version else None
        )
        if edited is not None and edited.is_changed:
            log.info("upgrade.finalized", release=VERSIONS[self._known])
        await self.load()

    def _decode(self, encoded: bytes) -> _Hold:
        return msgspec.msgpack.decode(encoded, type=_Hold)

    def _apply(self, value: _Hold) -> None:
        self._stored = value.version

    def _report_stale(self, failure: Exception) -> None:
        log.debug("upgrade.hold.stale", reason=str(failure))


def oldest_version(nodes: Iterable[NodeMeta], known: int) -> int:
    """Returns the apply version of the oldest release in use among ``nodes``.

    Removed nodes are ignored. If no others remain, this returns ``known``.
    """
    releases = (node.software for node in nodes if not node.is_removed)
    return min(map(version_of_release, releases), default=known)


async def place_hold(metadata: MetadataStore, version: int, known: int) -> None:
    """Puts an upgrade on hold at apply version ``version``.

    Nothing changes if a hold already exists, or if ``version`` isn't older than ``known``, the
    latest version that this release supports.

    Raises:
        MetadataConflict, MetadataUnavailable: See ``edit_register``.
    """
    if version < known:
        await edit_register(
            metadata, KEY, _Hold, lambda hold: None if hold and hold.version else _Hold(version)
        )
        log.info("upgrade.held", release=VERSIONS[known])
