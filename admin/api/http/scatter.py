"""Scatter-gather: sends one GET request to several nodes concurrently and collects the responses.

Operators need the admin API most when part of the cluster is down, so a node that fails doesn't
fail the query. The failure is reported with the results, and the endpoint decides whether a partial
response is acceptable.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Generic, TypeVar

import msgspec

from perdure.access.caller import Caller
from perdure.admin.api.http.context import Context
from perdure.admin.api.http.forwarding import ONE_PARTITION, OtherNode
from perdure.core.errors import PerdureError
from perdure.core.ids import PartitionId

T = TypeVar("T")


class PartitionResults(msgspec.Struct, Generic[T], frozen=True):
    """The responses and errors that ``query_partitions`` collected from the partitions' leaders.

    Each partition appears in exactly one field.
    """

    # Partitions that this node leads, which the caller still has to read.
    local: list[int]
    # The result for each partition, in the order in which the partitions were requested.
    results: dict[int, T]
    # The error for each partition whose leader was unreachable or rejected the request.
    errors: dict[int, PerdureError]

    @property
    def missing(self) -> list[int]:
        """The partitions that couldn't be read."""
        return list(self.errors)

    def raise_if_missing(self) -> None:
        """Raises the first error if any partition couldn't be read."""
        for error in self.errors.values():
            raise error


class NodeResults(msgspec.Struct, Generic[T], frozen=True):
    """The responses that ``query_other_nodes`` collected, and the nodes for which it failed."""

    results: dict[OtherNode, T]
    # Nodes that were unreachable or rejected the request, as an older release may do.
    failed: list[OtherNode]

    @property
    def missing(self) -> list[int]:
        """A sorted list of partition numbers, with one for each node that couldn't be queried.

        Each number is one of the partitions that the node leads. A node that leads none is omitted.
        """
        return sorted(node.partition for node in self.failed if node.partition is not None)


async def query_partitions(
    context: Context,
    path: str,
    response_type: type[T],
    query: dict[str, str],
    viewer: Caller | None = None,
    *,
    partitions: Iterable[int] | None = None,
    read_local: Callable[[int], Awaitable[T]] | None = None,
    wait_for_leader: bool = False,
    extra_wait_ms: int = 0,
) -> PartitionResults[T]:
    """Requests ``path`` from the leader of each partition that this node doesn't lead.

    If ``query`` already specifies a partition, the request has been routed to this node as its
    leader. That partition is then the only one, and no other node is queried.

    Args:
        viewer: A caller that is restricted to some services. Leaders omit all other services.
        partitions: The partitions to query. Defaults to all of them.
        read_local: Reads a partition that this node leads, concurrently with the requests. Its
            errors propagate. Without it, such partitions are returned in ``local``.
        wait_for_leader: Whether to retry while a partition has no leader.
        extra_wait_ms: How much longer than usual to wait for a leader's response.
    """
    forwarder = context.forwarder
    if (requested := ONE_PARTITION.read(query)) is not None:
        selected = local = [requested]
    else:
        selected = list(
            range(context.gateway.partition_count) if partitions is None else partitions
        )
        local = [each for each in selected if forwarder.is_local(PartitionId(each))]

    async def read(partition: int) -> T | PerdureError:
        if read_local is not None and partition in local:
            return await read_local(partition)
        try:
            body = await forwarder.get_part(
                partition,
                path,
                query,
                wait_for_leader=wait_for_leader,
                viewer=viewer,
                extra_wait_ms=extra_wait_ms,
            )
        except PerdureError as error:
            return error
        return msgspec.convert(body, response_type)

    responses: PartitionResults[T] = PartitionResults(local if read_local is None else [], {}, {})
    pending = [each for each in selected if each not in responses.local]
    for partition, outcome in zip(pending, await asyncio.gather(*map(read, pending)), strict=True):
        if isinstance(outcome, PerdureError):
            responses.errors[partition] = outcome
        else:
            responses.results[partition] = outcome
    return responses


async def query_other_nodes(
    context: Context,
    path: str,
    response_type: type[T],
    query: dict[str, str],
    viewer: Caller | None = None,
    *,
    nodes: Iterable[OtherNode] | None = None,
    timeout_s: float | None = None,
) -> NodeResults[T]:
    """Requests ``path`` from every other node, without retrying.

    The requests carry the ``partition`` parameter. An endpoint that receives it must report only on
    its own node, rather than querying the others in turn.

    Args:
        viewer: A caller that is restricted to some services. Nodes omit all other services.
        nodes: The nodes to query. Defaults to all other live nodes.
        timeout_s: How long to wait for a node, if less than the forwarder's own timeout.
    """

    async def read(node: OtherNode) -> T | None:
        try:
            async with asyncio.timeout(timeout_s):
                body = await context.forwarder.get_from(node, path, query, viewer)
        except (PerdureError, TimeoutError):
            return None
        return msgspec.convert(body, response_type)

    selected = context.forwarder.other_nodes() if nodes is None else list(nodes)
    outcomes = zip(selected, await asyncio.gather(*map(read, selected)), strict=True)
    results = {node: result for node, result in outcomes if result is not None}
    return NodeResults(results, [node for node in selected if node not in results])
