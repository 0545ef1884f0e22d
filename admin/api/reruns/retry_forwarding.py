"""Sends the parts of a bulk retry to the leaders of their partitions."""

from collections.abc import Iterable
from typing import TypeVar

import msgspec

from perdure.admin.api.http.context import Context
from perdure.admin.api.http.forwarding import ForwardRequest
from perdure.admin.api.http.requests import parse_invocation
from perdure.core.ids import PartitionId, partition_key_of, partition_of

T = TypeVar("T")


def by_partition(context: Context, ids: Iterable[str]) -> dict[PartitionId, list[str]]:
    groups: dict[PartitionId, list[str]] = {}
    for id in ids:
        key = partition_key_of(parse_invocation(id))
        groups.setdefault(partition_of(key, context.gateway.partition_count), []).append(id)
    return groups


async def post_to_leader(
    context: Context, partition: PartitionId, path: str, body: object, response_type: type[T]
) -> T:
    """Sends ``body`` as JSON to a partition's leader, and returns the decoded response.

    Raises:
        PerdureError: No leader responded, or the leader returned an error.
    """
    content = msgspec.json.encode(body)
    request = ForwardRequest(partition, "POST", path, "application/json", None, content)
    document = await context.forwarder.query_leader(request, wait_for_leader=True)
    return msgspec.convert(document, response_type)
