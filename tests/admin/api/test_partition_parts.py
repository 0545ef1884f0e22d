"""Scatter-gather queries return partial results when some nodes fail."""

import asyncio
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from tests.support.steady_loop import run_steadily

from perdure.admin.api.http.forwarding import OtherNode
from perdure.admin.api.http.scatter import query_other_nodes, query_partitions
from perdure.core.errors import PartitionUnavailable

HEALTHY, DOWN, STALLED = OtherNode(1, 0), OtherNode(2, 2), OtherNode(3, None)


class Reply(msgspec.Struct):
    sender: str


class Forwarder:
    """A node that leads partition 1, in a cluster where partition 2 has no leader."""

    def is_local(self, partition: int) -> bool:
        return partition == 1

    def other_nodes(self) -> list[OtherNode]:
        return [HEALTHY, DOWN, STALLED]

    async def get_part(self, partition: int, *_: object, **__: object) -> Any:
        if partition == 2:
            raise PartitionUnavailable("partition 2 has no leader")
        return {"sender": "remote"}

    async def get_from(self, node: OtherNode, *_: object) -> Any:
        if node == STALLED:
            await asyncio.Event().wait()
        if node == DOWN:
            raise PartitionUnavailable("node 2 is down")
        return {"sender": "remote"}


CONTEXT: Any = SimpleNamespace(forwarder=Forwarder(), gateway=SimpleNamespace(partition_count=4))


def test_partitions_are_local_remote_or_missing() -> None:
    parts = asyncio.run(query_partitions(CONTEXT, "/", Reply, {}))
    assert (parts.local, list(parts.results), parts.missing) == ([1], [0, 3], [2])
    with pytest.raises(PartitionUnavailable, match="partition 2"):
        parts.raise_if_missing()


def test_local_results_are_merged_in_partition_order() -> None:
    async def read_local(partition: int) -> Reply:
        return Reply("local")

    parts = asyncio.run(query_partitions(CONTEXT, "/", Reply, {}, read_local=read_local))
    assert [reply.sender for reply in parts.results.values()] == ["remote", "local", "remote"]
    assert parts.local == []


def test_request_for_one_partition_is_not_scattered_again() -> None:
    parts = asyncio.run(query_partitions(CONTEXT, "/", Reply, {"partition": "1"}))
    assert (parts.local, parts.results, parts.missing) == ([1], {}, [])


def test_nodes_that_fail_or_time_out_are_reported() -> None:
    remote = run_steadily(query_other_nodes(CONTEXT, "/", Reply, {}, timeout_s=0.01))
    assert remote.results == {HEALTHY: Reply("remote")}
    assert (remote.failed, remote.missing) == ([DOWN, STALLED], [2])
