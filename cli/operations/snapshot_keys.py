"""``perdure snapshots keys``: shows which encryption keys are needed to read stored snapshots."""

import click

from perdure.cli.output import emit_json, emit_table, print_message, print_warning
from perdure.core.errors import SnapshotNotFound
from perdure.node.snapshots.destination.key_rotation import INDEX, find_needed_keys
from perdure.storage.encrypted_store import SealedStore
from perdure.storage.object_store import ObjectStore

_STATUSES = {
    "current": "encrypts new snapshots",
    "needed": "still needed",
    "unused": "not needed",
    "missing": "missing from the key file",
}


def show_keys(store: ObjectStore, as_json: bool) -> None:
    """Lists each encryption key and what uses it. Exits with code 1 if a needed key is missing."""
    assert isinstance(store, SealedStore)
    # Without this check, a mistyped destination would report the keys as no longer needed.
    if next(store.list(""), None) is None:
        raise SnapshotNotFound("the destination has no snapshots: is it the right one?")
    needed = find_needed_keys(store)
    statuses = dict.fromkeys(needed, "missing")
    statuses |= {key_id: "needed" if key_id in needed else "unused" for key_id in store.key_ids}
    if store.key_id:
        statuses[store.key_id] = "current"
    positions = {key_id: number for number, key_id in enumerate(store.key_ids, start=1)}
    keys = [
        (positions.get(key_id), key_id, statuses[key_id], needed.get(key_id, []))
        for key_id in dict.fromkeys((*store.key_ids, *needed))
    ]
    if as_json:
        fields = ("position", "id", "status", "needed_by")
        emit_json({"keys": [dict(zip(fields, key, strict=True)) for key in keys]})
    elif keys:
        emit_table(
            ["KEY", "ID", "STATUS", "NEEDED BY"],
            (
                [number, key_id, _STATUSES[status], user] if not line else ["", "", "", user]
                for number, key_id, status, users in keys
                for line, user in enumerate(users or [None])
            ),
        )
    else:
        print_message("The snapshots at this destination aren't encrypted.")
    if any(status == "needed" and INDEX in users for _, _, status, users in keys):
        print_message("Restart every node with this key file to re-encrypt the index.")
    if "missing" in statuses.values():
        print_warning("Some backups can't be restored. Add the missing key to snapshots.key-file.")
        raise click.exceptions.Exit(1)
