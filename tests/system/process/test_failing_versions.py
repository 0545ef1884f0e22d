"""Real servers report a new version that fails, however it fails and wherever its calls run."""

import asyncio
import re
from contextlib import ExitStack, closing
from urllib.request import urlopen

import pytest
from tests.sdk.connected_processes import Server, connected
from tests.support.checkout import buy, send_orders, version_warnings, write_checkout
from tests.support.cluster import Cluster
from tests.support.polling import wait_for

pytestmark = pytest.mark.slow


def deploy(folder, node, version, fault=""):
    program = write_checkout(folder, version, fault)
    return connected(program, node.ingress_url, "--version", f"v{version}")


@pytest.fixture
def node(tmp_path):
    """A server on which version 1 has served ten orders."""
    with closing(Server(tmp_path / "data")) as node:
        node.start()
        with deploy(tmp_path, node, 1):
            assert buy(node) == {1}
        yield node


def test_baseline_survives_a_restart_with_new_code(node, tmp_path):
    node.stop()
    node.start()
    with deploy(tmp_path, node, 2, "rejects"):
        send_orders(node)
        assert wait_for(lambda: version_warnings([node])) == [
            "the new version v2 of checkout is failing: Shop/buy in 5 of 5 calls (0 of 10 before); "
            "deploy a fix, or run `perdure rollback v1`"
        ]
        with urlopen(f"{node.node_url}metrics") as response:
            metrics = response.read().decode()
        assert re.search(r'perdure_version_failing_handlers{.*version="v2".*} 1', metrics)


@pytest.mark.long
@pytest.mark.parametrize("fault", ["crashes", "breaks"])
def test_calls_that_keep_retrying_count(node, tmp_path, fault):
    with deploy(tmp_path, node, 2, fault):
        send_orders(node)
        wait_for(lambda: version_warnings([node]))
    with deploy(tmp_path, node, 3):
        wait_for(lambda: not version_warnings([node]))


@pytest.mark.long
def test_finding_clears_when_an_outage_ends(node, tmp_path):
    (tmp_path / "outage").touch()
    with deploy(tmp_path, node, 2):
        send_orders(node)
        wait_for(lambda: version_warnings([node]))
        (tmp_path / "outage").unlink()
        wait_for(lambda: not version_warnings([node]))


@pytest.mark.long
def test_cluster_adds_up_its_nodes_and_outlives_its_judge(tmp_path):
    def deploy_everywhere(version, fault=""):
        for node in cluster.nodes:
            stack.enter_context(deploy(tmp_path, node, version, fault))

    def find_failing(node):
        rollouts = node.admin("GET", "perdure/rollouts")["rollouts"]
        return [each for rollout in rollouts for each in rollout["failing"]]

    with closing(Cluster(tmp_path)) as cluster, ExitStack() as stack:
        cluster.start()
        asyncio.run(cluster.wait_healthy())
        asyncio.run(cluster.wait_balanced())
        deploy_everywhere(1)
        assert buy(cluster.nodes[0], 30) == {1}
        deploy_everywhere(2, "rejects")
        assert find_failing(cluster.nodes[1]) == []
        for node in cluster.nodes:
            send_orders(node, 2)
        wait_for(lambda: len(version_warnings(cluster.nodes)) == 3)
        judge = next(node for node in cluster.nodes if 0 in asyncio.run(node.led()))
        judge.kill()
        other = next(node for node in cluster.nodes if node is not judge)
        (finding,) = wait_for(lambda: find_failing(other))
        assert finding["before"] == {"troubled": 0, "calls": 30}
