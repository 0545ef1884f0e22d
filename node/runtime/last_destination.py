"""Remembers where a node backs up, so that a lost setting or volume doesn't silently end that."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from perdure.core.errors import DestinationMissing
from perdure.core.structured_logging import logger
from perdure.node.config.model import Config
from perdure.storage.data_directory import DESTINATION_FILE
from perdure.storage.disk import Disk
from perdure.storage.object_store import ObjectStore

log = logger("snapshots")


class LastDestination(msgspec.Struct, frozen=True):
    """The contents of the ``DESTINATION`` file."""

    url: str | None = None
    # True if it is a directory that has been on another volume than the data directory.
    has_own_volume: bool = False


def check_destination(disk: Disk, config: Config) -> None:
    """Checks that a node which has made backups either still does, or has been told not to.

    Raises:
        DestinationMissing: The setting is merely absent.
    """
    settings = config.snapshots
    if settings.destination is not None or settings.is_turned_off or config.read_only:
        return
    if (url := _read(disk).url) is not None:
        raise DestinationMissing(
            f"this node last backed up to {url}, but snapshots.destination isn't set. Set it "
            "again or, to run without backups, start with --set snapshots.destination=none"
        )


def note_destination(disk: Disk, config: Config, folder: Path) -> None:
    """Records the destination, or that there is none. A read-only start changes nothing."""
    if not config.read_only and (current := _describe(disk, config, folder)) != _read(disk):
        try:
            disk.replace(DESTINATION_FILE, msgspec.json.encode(current))
        except OSError as error:  # A node must be able to start on a full disk.
            reason = f"{DESTINATION_FILE} can't be written: {error}"
            log.warning("snapshots.runs.failed", reason=reason)


def make_volume_check(
    disk: Disk, config: Config, folder: Path
) -> Callable[[ObjectStore], None] | None:
    """Returns the check that must precede each write, if the destination has its own volume."""
    from perdure.node.snapshots.destination.volumes import check_mounted

    current = _describe(disk, config, folder)
    if current.url is None or not current.has_own_volume:
        return None
    return partial(check_mounted, url=current.url, data_folder=folder)


def _describe(disk: Disk, config: Config, folder: Path) -> LastDestination:
    if (url := config.snapshots.destination) is None:
        return LastDestination()
    from perdure.node.snapshots.destination.volumes import is_on_another_volume

    had_own_volume = _read(disk) == LastDestination(url, has_own_volume=True)
    return LastDestination(url, had_own_volume or is_on_another_volume(url, folder))


def _read(disk: Disk) -> LastDestination:
    if disk.exists(DESTINATION_FILE):
        with suppress(msgspec.DecodeError):  # The next start with a destination repairs it.
            return msgspec.json.decode(disk.read_file(DESTINATION_FILE), type=LastDestination)
    return LastDestination()
