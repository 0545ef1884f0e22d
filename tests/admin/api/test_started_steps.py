"""The search for at-most-once steps follows calls into partitions that other nodes lead."""

import asyncio

import pytest
from tests.admin.api.remote_partitions import node, row

from perdure.admin.api.reruns.safety.descendants import survey
from perdure.core.errors import NotFound, PartitionUnavailable

IDS = [row(partition, 1)["id"] for partition in range(3)]


def search(answer):
    return asyncio.run(survey(node(answer), IDS[0])).has_started_step


@pytest.mark.parametrize(
    ("kinds", "is_repeated"),
    [
        (("workflow", "call", "call"), True),
        (("call", "workflow", "call"), False),
        (("call", "call", "workflow"), False),
        (("call", "reusable_workflow", "call"), False),
        (("call", "call", "reusable_workflow"), True),
    ],
)
def test_step_of_a_grandchild(kinds, is_repeated):
    def answer(request):
        depth = request.partition
        calls = dict.fromkeys(IDS[: depth + 2], "call")  # Reused IDs can form cycles.
        return {"kind": kinds[depth], "has_started_step": depth == 2, "calls": calls}

    assert search(answer) == is_repeated


def test_partition_that_cannot_be_checked_prevents_the_retry():
    def answer(request):
        raise NotFound("an earlier release has no such route")

    with pytest.raises(PartitionUnavailable, match="at-most-once"):
        search(answer)
