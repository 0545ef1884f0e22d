"""Messages with which nodes read each other's tables: 0x0601 on
(cluster/protocol/message_codec.py).

The reading node chooses the numbers: ``ticket`` identifies a statement, ``scan`` one of its scans.
"""

import msgspec

from perdure.admin.sql.key_ranges import ALWAYS, Order, Restriction, ScanRequirements, Span, Values
from perdure.cluster.protocol.message_codec import Message, Request

_Values = dict[str, tuple[str, ...]]  # as JSON


class Conditions(msgspec.Struct, frozen=True, array_like=True):
    """A ``key_ranges.Restriction`` in a message. A span without an end has None as its upper
    bound."""

    equal: _Values
    unequal: _Values
    spans: dict[str, tuple[int, int | None]]


class ReadViewOpened(Message, frozen=True, tag=0x0601):
    """Confirms that the view is open. Its snapshots don't change until it is closed."""


class OpenReadView(Request[ReadViewOpened], frozen=True, tag=0x0602):
    """Opens snapshots of ``partitions``, and captures the running sessions of the partitions
    ``live``.

    The receiver must lead all of them. It closes the view after ``timeout_ms`` at the latest.
    """

    ticket: int
    partitions: tuple[int, ...]
    live: tuple[int, ...]
    timeout_ms: int


class ScanChunk(Message, frozen=True, tag=0x0603):
    """Some rows as an Arrow stream; empty if none was found yet.

    ``is_cut``: the stream continues in the next chunk, because a single row can exceed a message.
    """

    batches: bytes
    is_last: bool
    is_cut: bool = False


class OpenScan(Request[ScanChunk], frozen=True, tag=0x0604):
    """Starts a scan of a table and returns its first chunk.

    ``condition`` is the filter for rows, and ``filtered`` the columns that it uses. ``scans`` and
    ``order`` say which rows need not be read. ``hides_payloads``: the columns with payloads are
    NULL, also for the filter.
    """

    ticket: int
    scan: int
    table: str
    columns: tuple[str, ...]
    filtered: tuple[str, ...]
    scans: tuple[Conditions, ...]
    order: tuple[int, bool] | None
    condition: bytes | None
    hides_payloads: bool = False


class NextChunk(Request[ScanChunk], frozen=True, tag=0x0605):
    """Requests the next chunk of a scan."""

    ticket: int
    scan: int


class CloseScan(Message, frozen=True, tag=0x0606):
    """Ends a scan before its last chunk."""

    ticket: int
    scan: int


class CloseReadView(Message, frozen=True, tag=0x0607):
    """Closes the view when the statement has ended or was cancelled."""

    ticket: int


def pack_scans(need: ScanRequirements) -> tuple[Conditions, ...]:
    """Returns a need's restrictions in the form for messages."""
    return tuple(
        Conditions(
            _pack_values(scan.equal),
            _pack_values(scan.unequal),
            {
                column: (span.lower, None if span.upper >= ALWAYS.upper else span.upper)
                for column, span in scan.spans.items()
            },
        )
        for scan in need.scans
    )


def unpack_need(request: OpenScan) -> ScanRequirements:
    """Returns the need of a request. Its columns are those of the scan."""
    scans = tuple(
        Restriction(
            _unpack_values(scan.equal),
            _unpack_values(scan.unequal),
            {
                column: Span(lower, ALWAYS.upper if upper is None else upper)
                for column, (lower, upper) in scan.spans.items()
            },
        )
        for scan in request.scans
    )
    return ScanRequirements(
        scans, order=Order(*request.order) if request.order is not None else None
    )


def _pack_values(values: Values) -> _Values:
    return {
        column: tuple(
            msgspec.json.encode(literal).decode()
            for literal in allowed
            if isinstance(literal, bool | int | str)
        )
        for column, allowed in values.items()
    }


def _unpack_values(packed: _Values) -> Values:
    return {
        column: frozenset[object](map(msgspec.json.decode, values))
        for column, values in packed.items()
    }
