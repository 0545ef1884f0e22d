"""A node joins a running cluster only if no member is older than the previous release."""

import asyncio
import random

import pytest
from tests.cluster.flaky_registers import FlakyRegisters

import perdure
from perdure.cluster.control.membership import read_cluster
from perdure.cluster.metadata.register_edits import edit_register
from perdure.cluster.protocol.membership import CLUSTER_KEY, ClusterMeta, NodeMeta, node_key
from perdure.cluster.protocol.required_release import is_too_old, require
from perdure.core.errors import IncompatibleNode
from perdure.core.releases import PREVIOUS_RELEASE
from perdure.node.bootstrap.older_nodes import check_older_nodes, lock_out_older_nodes

OLD, PREVIOUS, CURRENT = "0.12.9", PREVIOUS_RELEASE, perdure.__version__


def check(releases, running, removed=()):
    """Checks a cluster of the nodes n1, n2 and so on. The other arguments are their numbers."""

    async def is_running(node, _):
        return node in running

    async def main():
        registers = FlakyRegisters(random.Random(1))
        for node, release in enumerate(releases, 1):
            value = NodeMeta(f"n{node}", 1, 1, "", software=release, is_removed=node in removed)
            await edit_register(registers, node_key(node), NodeMeta, lambda _, value=value: value)
        await check_older_nodes(registers, is_running)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("releases", "running"),
    [
        pytest.param([], [], id="new cluster"),
        pytest.param([PREVIOUS, CURRENT, PREVIOUS], [2, 3], id="rolling upgrade"),
        pytest.param([OLD, OLD, OLD], [], id="first after a full stop"),
        pytest.param([CURRENT, OLD, OLD], [1], id="second after a full stop"),
    ],
)
def test_node_may_join(releases, running):
    check(releases, running)


@pytest.mark.parametrize(
    "releases",
    [
        pytest.param([OLD, OLD, OLD], id="an old node is running"),
        # The running node hasn't raised its tables, and would wait for n1 before it does.
        pytest.param([OLD, PREVIOUS, PREVIOUS], id="the previous upgrade is incomplete"),
    ],
)
def test_refusal_names_the_old_node_and_both_ways_forward(releases):
    message = f"n1 has release {OLD}.*Upgrade to {PREVIOUS} first, or stop all.*n3 is still running"
    with pytest.raises(IncompatibleNode, match=message):
        check(releases, running=[3])


def test_removed_node_is_disregarded():
    check([OLD, PREVIOUS, PREVIOUS], running=[1, 2, 3], removed=[1])


@pytest.mark.parametrize(("required", "expected"), [("", PREVIOUS), (CURRENT, CURRENT)])
def test_older_releases_are_locked_out_without_lowering_the_requirement(required, expected):
    async def main():
        registers = FlakyRegisters(random.Random(1))
        cluster = require(ClusterMeta(1, "c", "f", 1), required)
        await edit_register(registers, CLUSTER_KEY, ClusterMeta, lambda _: cluster)
        await lock_out_older_nodes(registers)
        return await read_cluster(registers)

    cluster = asyncio.run(main())
    assert cluster.required_release == expected
    assert is_too_old(OLD, cluster)
