"""Rejects builds of the ``lmdb`` package that use the system's LMDB.

Compactions and snapshots copy a read transaction, which only the bundled, patched LMDB can do.
"""

import lmdb

from perdure.core.errors import UnsupportedLmdb

REINSTALL_ADVICE = "install it from PyPI with `pip install --ignore-installed lmdb`"


def is_lmdb_supported() -> bool:
    """Returns whether the ``lmdb`` package was built with its bundled, patched LMDB."""
    return bool(lmdb.version(subpatch=True)[-1])


def check_lmdb_build() -> None:
    """Raises ``UnsupportedLmdb`` if the ``lmdb`` package uses the system's LMDB.

    This reports the problem at startup, rather than at the first compaction.
    """
    if not is_lmdb_supported():
        raise UnsupportedLmdb(
            "the lmdb package was built against the system's LMDB, which lacks the patches that "
            f"compactions and snapshots need: {REINSTALL_ADVICE}"
        )
