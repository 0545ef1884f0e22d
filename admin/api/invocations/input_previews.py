"""An endpoint that returns the first few bytes of several invocations' inputs.

Invocation lists omit previews, because the web UI polls the lists but needs each preview only once.
"""

import asyncio
import codecs
from collections.abc import Sequence
from typing import Literal

import msgspec
from msgspec import UNSET

from perdure.access.caller import Caller
from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import ONE_PARTITION, by_partition_parameter
from perdure.admin.api.http.json_types import Count, Given
from perdure.admin.api.http.parameters import Parameter
from perdure.admin.api.http.requests import Request
from perdure.core.errors import PerdureError
from perdure.core.ids import (
    InvocationId,
    PartitionId,
    format_invocation_id,
    parse_invocation_id,
    partition_key_of,
    partition_of,
)
from perdure.core.limits import INSPECTION_BYTES_PER_ITERATION
from perdure.proto.input_values import ENCODED_PREFIXES
from perdure.proto.varints import read_varint

# This is more than a row in the list can display.
PREVIEW_BYTES_MAX = 200
# This many IDs fit into a URL that proxies accept.
PREVIEWS_MAX = 100

_PATH = "/perdure/input-previews"
# The protobuf field numbers of ``InputCommandMessage.value`` and ``Value.content``.
_VALUE_FIELD, _CONTENT_FIELD = 14, 1
_VARINT, _LENGTH_PREFIXED = 0, 2
ROUTES = Routes("reading")


class InputPreview(msgspec.Struct, kw_only=True):
    """The first few bytes of an invocation's input.

    `size` is the size of the whole input in bytes. `text` is present only if `kind` is `text`. The
    output of a custom codec is reported as `binary` or `text`.
    """

    kind: Literal["text", "binary", "encrypted"]
    size: Count
    text: Given[str] = UNSET
    is_cut: Given[bool] = UNSET


class InputPreviews(msgspec.Struct, kw_only=True):
    """Input previews by invocation ID. `missing` lists the partitions that couldn't be read."""

    previews: dict[str, InputPreview]
    missing: list[Count]


def _parse_ids(text: str) -> tuple[InvocationId, ...]:
    ids = text.split(",")
    if len(ids) > PREVIEWS_MAX:
        raise ValueError(f"expected at most {PREVIEWS_MAX} invocation IDs")
    return tuple(map(parse_invocation_id, ids))


IDS: Parameter[tuple[InvocationId, ...]] = Parameter(
    "ids",
    {"type": "string", "description": f"Up to {PREVIEWS_MAX} comma-separated invocation IDs."},
    _parse_ids,
    (),
)


@ROUTES.add(
    "GET",
    _PATH,
    permission=Permission.READ,
    is_filtered=True,
    routing=by_partition_parameter,
    query=(IDS,),
    errors=(400,),
)
async def preview_inputs(context: Context, request: Request) -> InputPreviews:
    """Get the first 200 bytes of each given invocation's input.

    Invocations are omitted if they are unknown, have no journal, or the caller may not read them.
    """
    caller, only = request.caller, request.get(ONE_PARTITION)
    by_partition: dict[PartitionId, list[InvocationId]] = {}
    for id in request.get(IDS):
        partition = partition_of(partition_key_of(id), context.gateway.partition_count)
        if only in (None, partition):
            by_partition.setdefault(partition, []).append(id)
    response = InputPreviews(previews={}, missing=[])

    async def read(partition: PartitionId, ids: Sequence[InvocationId]) -> None:
        try:
            if context.forwarder.is_local(partition):
                previews = await _read_local(context, caller, ids)
            else:
                query = {IDS.name: ",".join(map(format_invocation_id, ids))}
                viewer = None if caller.may(Permission.READ) else caller
                part = await context.forwarder.get_part(
                    partition, _PATH, query, wait_for_leader=False, viewer=viewer
                )
                previews = msgspec.convert(part, InputPreviews).previews
        except PerdureError:
            response.missing.append(partition)
        else:
            response.previews.update(previews)

    await asyncio.gather(*(read(*each) for each in by_partition.items()))
    response.missing.sort()
    return response


def preview_of(payload: memoryview) -> InputPreview:
    """Returns the preview of an encoded ``InputCommandMessage``, without reading all of it."""
    content = _find_field(_find_field(payload, _VALUE_FIELD), _CONTENT_FIELD)
    size, head = len(content), bytes(content[:PREVIEW_BYTES_MAX])
    if head.startswith(ENCODED_PREFIXES):
        return InputPreview(kind="encrypted", size=size)
    is_cut = size > len(head)
    try:
        text = codecs.getincrementaldecoder("utf-8")().decode(head, final=not is_cut)
    except UnicodeDecodeError:
        return InputPreview(kind="binary", size=size)
    if any(char < " " and not char.isspace() for char in text):
        return InputPreview(kind="binary", size=size)
    return InputPreview(kind="text", size=size, text=text, is_cut=is_cut or UNSET)


async def _read_local(
    context: Context, caller: Caller, ids: Sequence[InvocationId]
) -> dict[str, InputPreview]:
    previews: dict[str, InputPreview] = {}
    for id in ids:
        store = context.gateway.store(partition_key_of(id))
        if (row := store.invocations.get(id)) is None:
            continue
        target = row.spec.target
        if not caller.may(Permission.READ, target.service, target.handler, target.key):
            continue
        if (preview := store.journal.peek_input(id, preview_of)) is None:
            continue
        previews[format_invocation_id(id)] = preview
        if preview.size > INSPECTION_BYTES_PER_ITERATION:
            await asyncio.sleep(0)  # the whole input was read, to verify its checksum
    return previews


def _find_field(message: memoryview, number: int) -> memoryview:
    """Returns a length-prefixed protobuf field, or an empty view if the field is absent."""
    position = 0
    while position < len(message):
        tag, position = read_varint(message, position)
        if tag & 7 not in (_VARINT, _LENGTH_PREFIXED):
            break
        length, position = read_varint(message, position)
        if tag & 7 == _LENGTH_PREFIXED:
            if tag >> 3 == number:
                return message[position : position + length]
            position += length
    return message[:0]
