"""An LMDB cursor that turns readahead on for large values and long scans.

It stands in for a plain cursor in a file whose readahead is otherwise off (see ``readahead.py``).
It only decides how pages are fetched, so a wrong guess costs time but never changes a result.
"""

import ctypes
import struct
from collections.abc import Sequence
from typing import Self

import lmdb

from perdure.storage.blocks import Row
from perdure.storage.readahead import Readahead

# On a cloud volume, reading three pages one by one takes about as long as reading 128 KiB.
LARGE_VALUE_BYTES = 8192
# A scan gets readahead after this many entries. That is a few pages, and more than most journals.
LONG_SCAN_STEPS = 32

# In LMDB's file format, this precedes each key in a leaf: the value's size, flags, the key's size.
_NODE_HEADER = struct.Struct("=IHH")
_NodeHeaderBytes = ctypes.c_char * _NODE_HEADER.size
_PyBuffer = ctypes.c_size_t * 11  # room for a ``Py_buffer``, which starts with the address
_get_buffer = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.py_object, ctypes.c_void_p, ctypes.c_int)(
    ("PyObject_GetBuffer", ctypes.pythonapi)
)
_release_buffer = ctypes.PYFUNCTYPE(None, ctypes.c_void_p)(("PyBuffer_Release", ctypes.pythonapi))


class ReadaheadCursor:
    """A cursor that holds readahead on for a large value, and after many steps without a seek.

    Use it as a context manager if it may take many steps. Tables are often walked in batches, so a
    scan that resumes where the table's last scan ended continues that scan's count of steps.
    """

    def __init__(self, cursor: "lmdb.Cursor[memoryview]", readahead: Readahead) -> None:
        self._cursor = cursor
        self._readahead = readahead
        self._step_count = 0
        self._is_holding = False
        self.key = cursor.key

    def __enter__(self) -> Self:
        self._cursor.__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        self._end_run()
        self._cursor.__exit__(None, None, None)

    def set_range(self, key: bytes) -> bool:
        self._end_run()
        has_entry = self._cursor.set_range(key)
        if has_entry and key.endswith(b"\0"):  # the bound just after a row
            end, step_count = self._readahead.scan_ends.get(key[0], (b"", 0))
            if end == self.key():
                self._step_count = step_count
        return has_entry

    def first(self) -> bool:
        return self._cursor.first()

    def last(self) -> bool:
        return self._cursor.last()

    def next(self) -> bool:
        self._step()
        has_entry = self._cursor.next()
        if key := bytes(self.key()):
            self._readahead.scan_ends[key[0]] = key, self._step_count
        return has_entry

    def prev(self) -> bool:
        self._step()
        return self._cursor.prev()

    def delete(self) -> bool:
        self._step()
        return self._cursor.delete()

    def putmulti(self, entries: Sequence[Row]) -> None:
        self._cursor.putmulti(entries)

    def value(self) -> memoryview:
        if self._is_holding or not _has_large_value(self.key()):
            return self._cursor.value()
        self._readahead.hold()
        try:
            return self._cursor.value()  # This touches every page of the value.
        finally:
            self._readahead.release()

    def _step(self) -> None:
        self._step_count += 1
        if self._step_count >= LONG_SCAN_STEPS and not self._is_holding:
            self._is_holding = True
            self._readahead.hold()

    def _end_run(self) -> None:
        self._step_count = 0
        if self._is_holding:
            self._is_holding = False
            self._readahead.release()


def _has_large_value(key: memoryview) -> bool:
    """Returns whether an entry's value is large, given the view of its key in the leaf page.

    The ``lmdb`` package can't report a value's size without first reading all of it.
    """
    if not key:  # The cursor isn't on an entry.
        return False
    buffer = _PyBuffer()
    _get_buffer(key, buffer, 0)
    address = buffer[0]
    _release_buffer(buffer)
    header = _NodeHeaderBytes.from_address(address - _NODE_HEADER.size)
    value_bytes, _, key_bytes = _NODE_HEADER.unpack(header)
    # If this isn't the header that we expect, err on the side of the kernel's default.
    return bool(value_bytes > LARGE_VALUE_BYTES or key_bytes != len(key))
