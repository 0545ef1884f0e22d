"""Endpoints of the admin API for clusters: on simulated control planes, and on a single node.

A single node shows its status, and rejects commands that need a cluster.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from tests.admin.api.running_node import RunningNode as SingleNode
from tests.simulation.harness.environment.ports import SimClock
from tests.simulation.harness.leadership.leadership_scenarios import play, wait_until_balanced
from tests.simulation.harness.leadership.simulated_leadership import SimNode, SimulatedLeadership

from perdure.admin.api.cluster import copies, hosts, node_changes, voters
from perdure.admin.api.cluster.node_info import get_cluster_health
from perdure.admin.api.cluster.nodes import ROUTES
from perdure.admin.api.http.context import Context, respond
from perdure.admin.api.http.forwarding import OtherNode
from perdure.admin.api.http.requests import Request
from perdure.admin.api.http.routes import Router
from perdure.admin.maintenance.cluster_access import ClusterAccess
from perdure.admin.problems.cluster_status import clustered_status
from perdure.cluster.protocol.failure_detector import NodeState
from perdure.cluster.protocol.log_types import NodeId
from perdure.core.errors import (
    BadRequest,
    MembershipRefused,
    NotFound,
    PartitionUnavailable,
    PerdureError,
)

_ROUTER = Router([*ROUTES, *hosts.ROUTES, *copies.ROUTES, *node_changes.ROUTES, *voters.ROUTES])
_DEADLINE_S = 120.0


class OtherNodes:
    """What n2 and n3 answer. The second one doesn't respond."""

    def __init__(self, *problems: dict[str, str]) -> None:
        self._problems = problems

    def other_nodes(self) -> list[OtherNode]:
        return [OtherNode(NodeId(number), None) for number in (2, 3) if self._problems]

    async def get_from(self, node: OtherNode, path: str, query: Any, viewer: None) -> Any:
        assert path == "/perdure/cluster"
        if node.node == 3:
            raise PartitionUnavailable("it is down")
        return {"problems": self._problems}


class Operator:
    """A client of the admin API of one simulated node."""

    def __init__(self, node: SimNode, others: OtherNodes | None = None) -> None:
        assert node.life is not None
        plane = node.life.plane
        used = {  # by these endpoints
            "runtime": SimpleNamespace(clock=SimClock(asyncio.get_running_loop()), entropy=None),
            "forwarder": others or OtherNodes(),
            "cluster": ClusterAccess(lambda: clustered_status(plane, {}), plane),
        }
        self._context = Context(**dict.fromkeys(Context.__struct_fields__) | used)

    async def send(self, method: str, target: str) -> tuple[int, Any]:
        match = _ROUTER.match(method, target)
        reply = await respond(
            match.route,
            self._context,
            Request(
                method=method,
                version=0,
                parameters=match.parameters,
                query=match.query,
                content_type=None,
                body=b"",
            ),
        )
        return reply.status, msgspec.json.decode(reply.body)

    async def get(self, target: str) -> Any:
        status, document = await self.send("GET", target)
        assert status == 200
        return document

    async def patch(self, target: str) -> Any:
        status, document = await self.send("PATCH", target)
        assert status == 200, document
        return document

    async def wait_for(self, target: str, is_expected: Callable[[Any], bool]) -> Any:
        """Repeats a GET in virtual time until the document is as expected."""
        async with asyncio.timeout(_DEADLINE_S):
            while True:
                document = await self.get(target)
                if is_expected(document):
                    return document
                await asyncio.sleep(0.25)

    async def members(self) -> Any:
        """Returns the metadata members that ``/cluster-health`` lists."""
        nothing: dict[str, str] = {}
        request = Request(
            method="GET", version=0, parameters=nothing, query=nothing, content_type=None, body=b""
        )
        found = await get_cluster_health(self._context, request)
        return found.metadata_cluster_health.members


async def _assert_rejected(
    request: Awaitable[object], kind: type[PerdureError], words: str
) -> None:
    with pytest.raises(kind, match=words):
        await request


@pytest.mark.slow
def test_status_lists_nodes_and_partitions() -> None:
    async def scenario(cluster: SimulatedLeadership) -> None:
        await wait_until_balanced(cluster)
        document = await Operator(cluster.nodes[0]).get("/perdure/cluster")
        assert (document["name"], document["controller"], document["seen_by"]) == (
            "sim",
            "n1",
            "n1",
        )
        assert document["problems"] == []
        assert [row["name"] for row in document["nodes"]] == ["n1", "n2", "n3"]
        assert sum(row["leads"] for row in document["nodes"]) == cluster.partitions
        leaders = {row["partition"]: [row["leader"]] for row in document["partitions"]}
        assert leaders == cluster.leaders()
        for row in document["partitions"]:
            roles = sorted(replica["role"] for replica in row["replicas"])
            assert roles == ["follower", "follower", "leader"]
            assert all(replica["lag_records"] == 0 for replica in row["replicas"])
            assert (row["state"] == "leader") is (row["leader"] == "n1")
        assert await Operator(cluster.nodes[0]).members() == []  # these nodes hold no metadata

    play(scenario)


@pytest.mark.slow
def test_status_has_what_only_other_nodes_know() -> None:
    source = {"severity": "warning", "what": "a source fails", "advice": "wait", "node": "n2"}
    shared = {"severity": "critical", "what": "n9 is dead", "advice": "start it"}

    async def scenario(cluster: SimulatedLeadership) -> None:
        await wait_until_balanced(cluster)
        operator = Operator(cluster.nodes[0], OtherNodes(source, shared))
        merged, silent = (await operator.get("/perdure/cluster"))["problems"]
        assert merged == source | {"what": "a source fails (reported by n2)"}
        assert silent["what"].startswith("n3 didn't respond")
        assert (await operator.get("/perdure/cluster?partition=1"))["problems"] == []

    play(scenario)


@pytest.mark.slow
def test_stopping_node_blocks_a_restart_but_still_takes_over_partitions() -> None:
    async def scenario(cluster: SimulatedLeadership) -> None:
        await wait_until_balanced(cluster)
        first, *stopping = cluster.nodes
        assert not (await Operator(first).get("/perdure/cluster"))["restart_blockers"]
        for node in stopping:
            node.life.plane.report_stopping()
        # Nodes of earlier releases ignore the gossiped flag, but they include this view in theirs.
        own = await Operator(stopping[0]).get("/perdure/cluster")
        assert own["restart_blockers"] == ["n2 is stopping"]
        document = await Operator(first).wait_for(
            "/perdure/cluster",
            lambda seen: seen["restart_blockers"] == ["n2 is stopping", "n3 is stopping"],
        )
        assert [row["state"] for row in document["nodes"]] == ["alive", "stopping", "stopping"]
        assert document["problems"] == []

        await first.kill()
        await Operator(stopping[0]).wait_for(
            "/perdure/cluster",
            lambda seen: {row.get("leader") for row in seen["partitions"]} == {"n2", "n3"},
        )

    play(scenario)


@pytest.mark.slow
def test_isolated_node_has_its_own_replicas() -> None:
    alone = ["failing_over", "dead", "dead"]

    async def scenario(cluster: SimulatedLeadership) -> None:
        await wait_until_balanced(cluster)
        for other in cluster.nodes[1:]:
            await other.kill()
        document = await Operator(cluster.nodes[0]).wait_for(
            "/perdure/cluster",
            lambda seen: [row["state"] for row in seen["nodes"]] == alone,
        )
        for row in document["partitions"]:
            gone = {each["node"] for each in row["replicas"] if each["role"] == "gone"}
            assert gone == {"n2", "n3"}

    play(scenario)


@pytest.mark.slow
def test_leadership_moves_to_requested_node() -> None:
    async def scenario(cluster: SimulatedLeadership) -> None:
        await wait_until_balanced(cluster)
        operator = Operator(cluster.nodes[0])
        before = after = await operator.get("/perdure/partitions/0")
        for name in ("n1", "n2", "n3"):
            # The node that gets the request forwards it to the leader, unless it is the leader.
            after = await operator.patch(f"/perdure/partitions/0/lead?to={name}")
            assert after["leader"] == name
            assert cluster.leaders()[0] == [name]
        moves = len({"n1", "n2", "n3"} - {before["leader"]})
        assert after["epoch"] >= before["epoch"] + moves
        lead = "/perdure/partitions/0/lead"
        await _assert_rejected(operator.send("PATCH", lead), BadRequest, "to=NODE")
        await _assert_rejected(
            operator.send("PATCH", f"{lead}?to=n9"), NotFound, "the nodes are n1, n2, n3"
        )
        await _assert_rejected(operator.send("GET", "/perdure/partitions/77"), NotFound, "0 to 5")
        await cluster.nodes[1].kill()
        await operator.wait_for(
            "/perdure/nodes/n2", lambda row: row["state"] == NodeState.DEAD.value
        )
        for verb in ("lead", "pin"):
            request = operator.send("PATCH", f"/perdure/partitions/0/{verb}?to=n2")
            await _assert_rejected(request, MembershipRefused, "is dead")

    play(scenario)


@pytest.mark.slow
def test_pin_and_freeze_are_stored_in_register() -> None:
    async def scenario(cluster: SimulatedLeadership) -> None:
        await wait_until_balanced(cluster)
        operator = Operator(cluster.nodes[0])
        row = await operator.get("/perdure/partitions/3")
        other = next(r["node"] for r in row["replicas"] if r["node"] != row["leader"])
        assert (await operator.patch(f"/perdure/partitions/3/pin?to={other}"))["pinned"] == other
        await operator.wait_for("/perdure/partitions/3", lambda found: found["leader"] == other)
        assert "pinned" not in await operator.patch("/perdure/partitions/3/unpin")
        assert (await operator.patch("/perdure/partitions/3/freeze"))["is_frozen"] is True
        meta = cluster.membership().partitions[3]
        assert (meta.policy.pinned, meta.policy.is_frozen) == (None, True)
        assert (await operator.patch("/perdure/partitions/3/unfreeze"))["is_frozen"] is False

    play(scenario)


@pytest.mark.slow
def test_drained_node_can_return_and_is_removed_only_when_empty() -> None:
    async def scenario(cluster: SimulatedLeadership) -> None:
        await wait_until_balanced(cluster)
        operator = Operator(cluster.nodes[0])
        drained = await operator.patch("/perdure/nodes/n3/drain")
        assert drained["worker"] == "draining"
        await operator.wait_for(
            "/perdure/nodes/n3",
            lambda row: (row["worker"], row["leads"], row["holds"]) == ("disabled", 0, 0),
        )
        await _assert_rejected(
            operator.send("PATCH", "/perdure/nodes/n2/drain"), MembershipRefused, "add a node first"
        )
        await _assert_rejected(
            operator.send("DELETE", "/perdure/nodes/n3"), MembershipRefused, "it stores the log of"
        )
        seen = await operator.get("/perdure/cluster")
        assert any("n3 is being drained" in problem["what"] for problem in seen["problems"])
        back = await operator.patch("/perdure/nodes/n3/undrain")
        assert (back["worker"], back["storage"]) == ("active", "read_write")
        await operator.wait_for("/perdure/nodes/n3", lambda row: row["holds"] == cluster.partitions)

    play(scenario)


@pytest.mark.slow
def test_concurrent_drains_leave_enough_nodes() -> None:
    async def scenario(cluster: SimulatedLeadership) -> None:
        await wait_until_balanced(cluster)
        one, two = Operator(cluster.nodes[0]), Operator(cluster.nodes[1])
        results = await asyncio.gather(
            one.send("PATCH", "/perdure/nodes/n2/drain"),
            two.send("PATCH", "/perdure/nodes/n3/drain"),
            return_exceptions=True,
        )
        refused = [result for result in results if isinstance(result, MembershipRefused)]
        assert len(refused) >= 1
        await asyncio.sleep(5)
        workers = [node["worker"] for node in (await one.get("/perdure/nodes"))["nodes"]]
        assert workers.count("active") == 1 + len(refused)

    play(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("route", ["nodes/{}/drain", "hosts/{}/drain", "nodes/{}/removal"])
def test_three_copies_keep_a_spare_machine(route: str) -> None:
    async def scenario(cluster: SimulatedLeadership) -> None:
        await wait_until_balanced(cluster)
        one, two = Operator(cluster.nodes[0]), Operator(cluster.nodes[1])
        await one.patch("/perdure/cluster/copies?log=3")
        await two.wait_for("/perdure/cluster", lambda status: status["replication"] == 3)
        paths = [f"/perdure/{route.format(name)}" for name in ("n4", "n5")]
        results = await asyncio.gather(
            one.patch(paths[0]), two.patch(paths[1]), return_exceptions=True
        )
        first, last = paths if isinstance(results[1], MembershipRefused) else reversed(paths)
        await asyncio.sleep(5)
        await one.patch(first)
        await _assert_rejected(one.send("PATCH", last), MembershipRefused, "copies --log 2")
        await one.patch(f"{last}?accept_no_spare=true")
        workers = [node["worker"] for node in (await one.get("/perdure/nodes"))["nodes"]]
        assert workers.count("active") == 3

    play(scenario, size=5, partitions=1)


@pytest.mark.long
def test_dead_node_is_reported_and_can_be_marked_lost() -> None:
    async def scenario(cluster: SimulatedLeadership) -> None:
        await wait_until_balanced(cluster)
        operator = Operator(cluster.nodes[0])
        lost = "/perdure/nodes/n2/mark-lost"
        await _assert_rejected(operator.send("PATCH", lost), MembershipRefused, "stop it before")
        await cluster.nodes[1].kill()
        await operator.wait_for("/perdure/nodes/n2", lambda row: row["state"] == "dead")
        seen = await operator.wait_for(
            "/perdure/cluster", lambda found: all(row["leader"] for row in found["partitions"])
        )
        (problem,) = seen["problems"]
        assert problem["what"] == "n2 is dead: down or unreachable for less than a minute"
        assert any("if one more fails" in each["what"] for each in problem["consequences"])
        assert seen["restart_blockers"] == ["n2 is dead"]
        for path in ("/perdure/nodes/n3/drain", "/perdure/hosts/n3/drain"):
            await _assert_rejected(operator.send("PATCH", path), MembershipRefused, "with n2 down")
        await asyncio.sleep(13 * 60)
        (problem,) = (await operator.get("/perdure/cluster"))["problems"]
        assert problem["what"].endswith("for 13m")
        replicas_of_n2 = [
            r for row in seen["partitions"] for r in row["replicas"] if r["node"] == "n2"
        ]
        assert {replica["role"] for replica in replicas_of_n2} == {"gone"}
        assert (await operator.patch(lost))["storage"] == "data_loss"
        resume = operator.send("PATCH", "/perdure/nodes/n2/resume")
        await _assert_rejected(resume, MembershipRefused, "wipe its data directory")

    play(scenario)


@pytest.mark.slow
def test_number_of_copies_changes_only_with_patch() -> None:
    async def scenario(cluster: SimulatedLeadership) -> None:
        await wait_until_balanced(cluster)
        operator, path = Operator(cluster.nodes[0]), "/perdure/cluster/copies"
        await _assert_rejected(operator.send("PATCH", f"{path}?log=3"), MembershipRefused, "need 5")
        assert (await operator.get(f"{path}?tables=2"))["tables"] == 3
        assert (await operator.patch(f"{path}?tables=2"))["tables"] == 2
        await operator.wait_for(path, lambda progress: progress["is_done"])
        rows = (await operator.get("/perdure/partitions"))["partitions"]
        assert {len(row["replicas"]) for row in rows} == {2}

    play(scenario)


async def _pair_nodes(cluster: SimulatedLeadership) -> None:
    """Puts n1 and n2 on host a, n3 and n4 on host b, and n5 and n6 on host c."""
    await wait_until_balanced(cluster)
    for node, host in zip(cluster.nodes, "aabbcc", strict=True):
        assert node.life is not None
        await node.life.plane.membership.edit_node(
            node.life.joined.node, partial(msgspec.structs.replace, host=host)
        )


@pytest.mark.slow
def test_concurrent_drains_leave_enough_hosts() -> None:
    async def scenario(cluster: SimulatedLeadership) -> None:
        await _pair_nodes(cluster)
        one, two = Operator(cluster.nodes[0]), Operator(cluster.nodes[1])
        results = await asyncio.gather(
            one.send("PATCH", "/perdure/hosts/b/drain"),
            two.send("PATCH", "/perdure/hosts/c/drain"),
            return_exceptions=True,
        )
        refused = [result for result in results if isinstance(result, MembershipRefused)]
        assert len(refused) >= 1
        await asyncio.sleep(5)
        workers = [node["worker"] for node in (await one.get("/perdure/nodes"))["nodes"]]
        assert workers.count("active") == 2 + 2 * len(refused)
        for host in "bc":
            back = await one.patch(f"/perdure/hosts/{host}/undrain")
            assert [node["worker"] for node in back["nodes"]] == ["active", "active"]

    play(scenario, size=6)


@pytest.mark.slow
def test_host_is_marked_lost_only_when_all_its_nodes_are_dead() -> None:
    async def scenario(cluster: SimulatedLeadership) -> None:
        await _pair_nodes(cluster)
        operator, lost = Operator(cluster.nodes[0]), "/perdure/hosts/c/mark-lost"
        await _assert_rejected(operator.send("GET", "/perdure/hosts/d"), NotFound, "no host 'd'")
        await cluster.nodes[4].kill()
        await operator.wait_for("/perdure/nodes/n5", lambda row: row["state"] == "dead")
        await _assert_rejected(operator.send("PATCH", lost), MembershipRefused, "'n6' of host 'c'")
        assert (await operator.get("/perdure/nodes/n5"))["storage"] == "read_write"
        await cluster.nodes[5].kill()
        await operator.wait_for("/perdure/nodes/n6", lambda row: row["state"] == "dead")
        marked = await operator.patch(lost)
        assert [node["storage"] for node in marked["nodes"]] == ["data_loss", "data_loss"]
        resume = operator.send("PATCH", "/perdure/hosts/c/resume")
        await _assert_rejected(resume, MembershipRefused, "wipe its data directory")
        remove = operator.send("DELETE", "/perdure/hosts/c")
        await _assert_rejected(remove, MembershipRefused, "add --drain")

    play(scenario, size=6)


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["n", ""])
def test_ambiguous_id_is_refused_but_names_work(prefix: str) -> None:
    async def scenario(cluster: SimulatedLeadership) -> None:
        await wait_until_balanced(cluster)
        operator, life = Operator(cluster.nodes[0]), cluster.nodes[0].life
        assert life is not None
        for node in life.plane.membership.members():
            rename = partial(msgspec.structs.replace, name=f"{prefix}{5 - node}")
            await life.plane.membership.edit_node(node, rename)
        verbs = ("drain", "undrain", "resume", "mark-lost", "removal", "replacement")
        for method, path in (
            ("GET", "nodes/N3"),
            ("DELETE", "nodes/N3"),
            *(("PATCH", f"nodes/N3/{verb}") for verb in verbs),
            *(("PATCH", f"partitions/0/{verb}?to=N3") for verb in ("lead", "pin")),
            ("PATCH", "metadata/voters?names=N3"),
        ):
            request = operator.send(method, f"/perdure/{path}")
            await _assert_rejected(request, BadRequest, f"id of {prefix}2.*name of {prefix}3")
        drained = await operator.patch(f"/perdure/nodes/{prefix}3/drain")
        assert (drained["name"], drained["id"]) == (f"{prefix}3", 2)
        request = operator.send("PATCH", f"/perdure/partitions/0/pin?to={prefix}3")
        await _assert_rejected(request, MembershipRefused, "undrain it")
        assert (await operator.get("/perdure/nodes/N3%3A1"))["worker"] == "active"

    play(scenario, size=4, partitions=1)


def test_single_node_shows_status_and_rejects_cluster_commands(server: SingleNode) -> None:
    document = server.admin("GET", "/perdure/cluster").json()
    assert document["is_single_node"] is True
    (node,) = document["nodes"]
    assert (node["state"], node["leads"], node["is_controller"]) == ("alive", 3, True)
    for row in document["partitions"]:
        assert row["leader"] == node["name"]
        assert row["committed_lsn"] >= 1
    members = server.admin("GET", "/cluster-health").json()["metadata_cluster_health"]["members"]
    assert members == [node["id"]]
    for method, path in (
        ("PATCH", f"/perdure/nodes/{node['name']}/drain"),
        ("PATCH", f"/perdure/nodes/{node['name']}/mark-lost"),
        ("DELETE", f"/perdure/nodes/{node['name']}"),
        ("PATCH", f"/perdure/metadata/voters?names={node['name']}"),
        ("PATCH", f"/perdure/partitions/0/lead?to={node['name']}"),
        ("PATCH", "/perdure/partitions/0/freeze"),
    ):
        refused = server.admin(method, path)
        assert (refused.status, refused.json()["restate_code"]) == (409, "MEMB0001"), path
        assert "single node" in refused.json()["message"]


@pytest.mark.slow
def test_halted_partition_of_single_node_is_critical(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    single = SingleNode(tmp_path_factory.mktemp("halted"))
    single.start()
    try:
        single.halt(1)
        document = single.admin("GET", "/perdure/cluster").json()
        assert {problem["severity"] for problem in document["problems"]} == {"critical"}
        assert document["partitions"][1]["leader"] is None
        assert any("partition 1 is broken" in each["what"] for each in document["problems"])
    finally:
        single.stop()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_restart_is_safe_only_while_the_cluster_is_whole(seed: int) -> None:
    async def scenario(cluster: SimulatedLeadership) -> None:
        await wait_until_balanced(cluster)
        for node, other in zip(cluster.nodes, cluster.nodes[1:], strict=False):
            await (node.kill() if cluster.dice.random() < 0.5 else node.stop())
            await asyncio.sleep(cluster.dice.uniform(3, 20))
            assert (await Operator(other).get("/perdure/cluster"))["restart_blockers"]
            await node.start()
            await Operator(other).wait_for("/perdure/cluster", lambda s: not s["restart_blockers"])
            assert cluster.is_led()
        alone, *others = cluster.nodes
        for other in others:
            cluster.network.cut(alone.host, other.host)
            cluster.network.cut(other.host, alone.host)
        for _ in range(8):
            await asyncio.sleep(5)
            views = [await Operator(node).get("/perdure/cluster") for node in cluster.nodes]
            assert all(view["restart_blockers"] for view in views)
            assert not any(part.get("is_moving") for part in views[0]["partitions"])
        assert views[1]["problems"] == views[2]["problems"]
        cluster.heal()

    play(scenario, seed)


@pytest.mark.slow
def test_both_ends_report_a_broken_link_in_the_same_words() -> None:
    async def scenario(cluster: SimulatedLeadership) -> None:
        await wait_until_balanced(cluster)
        _, two, three = cluster.nodes
        cluster.network.cut(two.host, three.host)
        await asyncio.sleep(3)  # less than the session timeout
        link = f"the link between {two.name} and {three.name} is broken"
        for node in (two, three):
            view = await Operator(node).get("/perdure/cluster")
            (problem,) = (each for each in view["problems"] if each["what"].startswith(link))
            assert problem["severity"] == "warning"
            assert "start" not in problem["advice"]
            assert view["restart_blockers"] == [problem["what"]]
        cluster.heal()
        await Operator(two).wait_for("/perdure/cluster", lambda s: not s["restart_blockers"])

    play(scenario)
