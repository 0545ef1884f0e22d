"""The wire protocol for remote scans.

Message tags start at 0x0601 (see cluster/protocol/message_codec.py). The requesting node assigns
the identifiers: ``ticket`` identifies a statement, and ``scan`` one of its scans.
"""

import msgspec

from perdure.admin.sql.key_ranges import ALWAYS, Order, Restriction, ScanRequirements, Span, Values
from perdure.cluster.protocol.message_codec import Message, Request

_Values = dict[str, tuple[str, ...]]  # Each value is JSON-encoded.


class Conditions(msgspec.Struct, frozen=True, array_like=True):
    """The filters of one scan (a ``key_ranges.Restriction``), as they are sent to another node.

    ``spans`` holds time intervals as ``(lower, upper)`` pairs. ``upper`` is None if an interval has
    no end.
    """

    equal: _Values
    unequal: _Values
    spans: dict[str, tuple[int, int | None]]


class ReadViewOpened(Message, frozen=True, tag=0x0601):
    """Confirms that a read view is open. Its snapshots stay fixed until the view is closed."""


class OpenReadView(Request[ReadViewOpened], frozen=True, tag=0x0602):
    """Asks a node to snapshot partitions for a SQL statement. The node must lead all of them."""

    ticket: int
    # The partitions to snapshot.
    partitions: tuple[int, ...]
    # The partitions whose running sessions are captured.
    live: tuple[int, ...]
    # The receiver closes the view after this long if it is still open.
    timeout_ms: int


class ScanChunk(Message, frozen=True, tag=0x0603):
    """The next part of a scan's result."""

    # An Arrow stream, or empty if no matching rows were found in time for this chunk.
    batches: bytes
    is_last: bool
    # True if the stream continues in the next chunk. A single row can be larger than a message.
    is_cut: bool = False


class OpenScan(Request[ScanChunk], frozen=True, tag=0x0604):
    """Asks a node to start a table scan. The response is the scan's first chunk."""

    ticket: int
    scan: int
    table: str
    columns: tuple[str, ...]
    # The columns that ``condition`` uses.
    filtered: tuple[str, ...]
    # The receiver uses ``scans`` and ``order`` to avoid reading unneeded rows.
    scans: tuple[Conditions, ...]
    order: tuple[int, bool] | None
    # The serialized row filter.
    condition: bytes | None
    # If true, payload columns are NULL, even when evaluating the filter.
    hides_payloads: bool = False


class NextChunk(Request[ScanChunk], frozen=True, tag=0x0605):
    """Requests the next chunk of a scan."""

    ticket: int
    scan: int


class CloseScan(Message, frozen=True, tag=0x0606):
    """Tells a node to stop a scan whose remaining chunks aren't needed."""

    ticket: int
    scan: int


class CloseReadView(Message, frozen=True, tag=0x0607):
    """Tells a node to close a read view, because its statement has finished or been cancelled."""

    ticket: int


def pack_scans(need: ScanRequirements) -> tuple[Conditions, ...]:
    """Converts the filters of each scan in ``need`` to the form that is sent to other nodes."""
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
    """Decodes the filters and sort order in an ``OpenScan`` message.

    The result's ``columns`` is left unset, and is filled in when the scan starts.
    """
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
            if isinstance(literal, bool | int | str | None)
        )
        for column, allowed in values.items()
    }


def _unpack_values(packed: _Values) -> Values:
    return {
        column: frozenset[object](map(msgspec.json.decode, values))
        for column, values in packed.items()
    }
