"""The memory that a node has allocated, which only its own process can tell.

Resident memory also includes the gaps that a peak leaves between long-lived objects. It rises with
each higher peak, and a leak can hide in those gaps.
"""

import ctypes
import json
import socket
import sys
from pathlib import Path

from bench.footprint import MB
from bench.soak.growth import Sample

FOLDER_VARIABLE = "SOAK_HEAP"


class _MallocInfo(ctypes.Structure):
    """glibc's ``struct mallinfo2``."""

    _fields_ = (
        *((name, ctypes.c_size_t) for name in ("arena", "ordblks", "smblks", "hblks", "hblkhd")),
        *((name, ctypes.c_size_t) for name in ("usmblks", "fsmblks", "uordblks", "fordblks")),
        ("keepcost", ctypes.c_size_t),
    )


def measure_heap() -> Sample:
    """Returns the number of Python's allocations, and the size of everything from ``malloc``.

    Python takes its objects of up to 512 bytes from its own pools, and larger ones from ``malloc``.
    """
    mallinfo = ctypes.CDLL(None).mallinfo2
    mallinfo.restype = _MallocInfo
    info = mallinfo()
    return {"objects": sys.getallocatedblocks(), "malloc MB": (info.uordblks + info.hblkhd) / MB}


def write_heap(folder: Path) -> None:
    """Replaces this machine's measurement in a folder."""
    name = socket.gethostname()
    draft = folder / f"{name}.tmp"
    draft.write_text(json.dumps(measure_heap()))
    draft.replace(folder / f"{name}.json")


def read_heap(folder: Path, node: str) -> Sample:
    """Returns a node's latest measurement, or nothing if it hasn't written one yet."""
    file = folder / f"{node}.json"
    return json.loads(file.read_text()) if file.exists() else {}
