"""During an upgrade, ``perdure doctor`` names the features that wait, and the nodes."""

from msgspec.structs import replace
from tests.cli.sample_clusters import ONE, TWO, cluster, node
from tests.simulation.harness.cluster.simulated_cluster import SimulatedCluster
from tests.simulation.harness.environment.loop import SimLoop, run

import perdure
from perdure.admin.api.cluster.status_merge import merged_status
from perdure.admin.api.http.json_types import to_document
from perdure.admin.problems.cluster_status import ClusterStatus, read_cluster_status
from perdure.admin.problems.pending_features import FEATURES, HeldBack
from perdure.cli.operations.diagnostics.cluster import check_cluster
from perdure.cli.operations.diagnostics.findings import Finding, Level
from perdure.cluster.protocol.failure_detector import NodeState
from perdure.cluster.protocol.membership import Addresses
from perdure.engine.commands.apply_version import APPLY_VERSION, LIVE_VERSION_MIN, VERSIONS


def findings(status: ClusterStatus) -> list[Finding]:
    found = check_cluster(to_document(merged_status(status, {})))
    return [each for each in found if "can't be used until" in each.what]


def test_features_and_nodes_are_named() -> None:
    assert FEATURES.keys() == {APPLY_VERSION}
    assert findings(cluster()) == []
    (found,) = findings(cluster(held_back=(HeldBack(APPLY_VERSION, ("node-2", "node-3")),)))
    assert found.level is Level.NOTE
    assert found.what.startswith(FEATURES[APPLY_VERSION][0])
    assert found.what.endswith(f"{perdure.__version__} or later. Not upgraded yet: node-2, node-3")
    assert (
        found.advice == "upgrade node-2, node-3; a node that is down must be started at least once"
    )


def test_node_of_this_release_that_starts_is_no_news() -> None:
    two = node(TWO)
    two = replace(two, value=replace(two.value, software=perdure.__version__))
    held_back = (HeldBack(APPLY_VERSION, ("node-2",)),)
    assert findings(cluster(node(ONE), two, held_back=held_back)) == []
    two = replace(two, state=NodeState.DEAD)
    assert len(findings(cluster(node(ONE), two, held_back=held_back))) == 1


def test_nothing_is_held_back_after_the_upgrade() -> None:
    async def main(loop: SimLoop) -> None:
        simulated = SimulatedCluster(loop, 1)
        old = simulated.machines[2]
        old.apply_version = LIVE_VERSION_MIN
        await simulated.start()

        def nodes() -> set[tuple[str, ...]]:
            statuses = (read_cluster_status(life.host, Addresses("")) for life in simulated.lives())
            return {tuple(each.nodes for each in status.held_back) for status in statuses}

        later = len([version for version in VERSIONS if version > old.apply_version])
        name = simulated.lives()[2].host.identity.node
        await simulated.until(lambda: nodes() == {((name,),) * later}, "the old one is named")
        await old.end("stop")
        old.apply_version = APPLY_VERSION
        await old.start()
        await simulated.until(lambda: nodes() == {()}, "nothing is held back")
        for life in simulated.lives():
            await life.machine.end("kill")

    run(1, main)
