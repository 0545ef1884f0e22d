"""Remembers that a node makes backups, so that losing the setting doesn't silently end them."""

from perdure.core.errors import DestinationMissing
from perdure.core.structured_logging import logger
from perdure.node.config.model import Config
from perdure.storage.data_directory import DESTINATION_FILE
from perdure.storage.disk import Disk

log = logger("snapshots")


def check_destination(disk: Disk, config: Config) -> None:
    """Checks that a node which has made backups either still does, or has been told not to.

    Raises:
        DestinationMissing: The setting is merely absent.
    """
    settings = config.snapshots
    if settings.destination is not None or settings.is_turned_off or config.read_only:
        return
    if last := _read(disk):
        raise DestinationMissing(
            f"this node last backed up to {last}, but snapshots.destination isn't set. Set it "
            "again or, to run without backups, start with --set snapshots.destination=none"
        )


def note_destination(disk: Disk, config: Config) -> None:
    """Records the destination, or that there is none. A read-only start changes nothing."""
    url = config.snapshots.destination or ""
    if not config.read_only and url != _read(disk):
        try:
            disk.replace(DESTINATION_FILE, url.encode())
        except OSError as error:  # A node must be able to start on a full disk.
            log.warning(
                "snapshots.runs.failed", reason=f"{DESTINATION_FILE} can't be written: {error}"
            )


def _read(disk: Disk) -> str:
    content = disk.read_file(DESTINATION_FILE) if disk.exists(DESTINATION_FILE) else b""
    return content.decode(errors="replace")
