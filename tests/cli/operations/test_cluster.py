"""``perdure cluster``, ``nodes`` and ``partitions``: their requests to a node, and their output."""

from pathlib import Path

import pytest
from tests.cli.fake_admin_server import FakeAdminServer
from tests.cli.sample_clusters import ONE, THREE, TWO, cluster, node, partition
from tests.cli.terminal import Terminal

from perdure.admin.api.cluster.cluster_json import node_detail, partition_json
from perdure.admin.api.cluster.status_merge import merged_status
from perdure.admin.api.http.json_types import to_document
from perdure.cli import exit_codes
from perdure.cluster.protocol.failure_detector import NodeState


def test_status_shows_problems_first(terminal: Terminal, admin: FakeAdminServer) -> None:
    seen = cluster(node(ONE), node(TWO), node(THREE, NodeState.DEAD), part=partition(None))
    document = to_document(merged_status(seen, {}))
    admin.documents["GET", "/perdure/cluster"] = (200, document)
    admin.documents["GET", "/perdure/disk"] = (
        200,
        {"free_bytes": 2**30, "reserve_bytes": 2**26, "is_full": False},
    )
    done = terminal.type("cluster", "status", "--admin-url", admin.url)
    assert done.code == exit_codes.FAILED  # there is a critical problem
    out = done.out
    assert (
        out.index("critical  node-3 is dead")
        < out.index("- no leader is known")
        < out.index("next:")
        < out.index("STORAGE")
        < out.index("REPLICAS")
    )
    assert "perdure nodes replace node-3" in out
    rows = {row[0]: row for row in done.table}
    assert rows["node-3"][1:5] == ["N3:4", "dead", "-", "read_write"]
    assert rows["0"][1:3] == ["none", "5"]
    as_json = terminal.type("cluster", "status", "--json", "--admin-url", admin.url)
    assert as_json.json == document


@pytest.mark.parametrize(
    ("counts", "is_complete", "line"),
    [
        ([], True, "The cluster is healthy.\n"),
        ([1], True, "The cluster is healthy, but has 1 unresolved failure.\n"),
        (
            [900, 300],
            False,
            "The cluster is healthy, but has at least 1,200 unresolved failures.\n",
        ),
    ],
)
def test_status_of_healthy_cluster(terminal, admin, counts, is_complete, line):
    admin.documents["GET", "/perdure/cluster"] = (200, to_document(merged_status(cluster(), {})))
    disk = {"free_bytes": 900 << 20, "reserve_bytes": 70 << 20, "is_full": False}
    admin.documents["GET", "/perdure/disk"] = (200, disk)
    failed = {"groups": [{"count": count} for count in counts], "is_complete": is_complete}
    admin.documents["GET", "/perdure/overview/failed"] = (200, failed)
    done = terminal.type("cluster", "status", "--admin-url", admin.url)
    assert done.code == 0
    assert line in done.out
    assert "900.0 MiB free, 70.0 MiB reserved" in done.out


def test_node_commands(terminal: Terminal, admin: FakeAdminServer) -> None:
    seen = cluster()
    detail = to_document(node_detail(seen.nodes[2], seen))
    admin.documents["GET", "/perdure/nodes"] = (
        200,
        {"nodes": to_document(merged_status(seen, {}))["nodes"]},
    )
    address = ("--admin-url", admin.url)
    assert [row[0] for row in terminal.type("nodes", "list", *address).table[1:]] == [
        "node-1",
        "node-2",
        "node-3",
    ]
    admin.documents["GET", "/perdure/nodes/node-3"] = (200, detail)
    shown = terminal.type("nodes", "describe", "node-3", *address).out
    assert "removal is blocked by" in shown
    assert "it holds metadata" in shown
    for verb in ("drain", "undrain", "resume"):
        admin.documents["PATCH", f"/perdure/nodes/node-3/{verb}"] = (200, detail)
        done = terminal.type("nodes", verb, "node-3", "--json", *address)
        assert (done.code, done.json) == (0, detail)
    before = len(admin.requests)
    for verb in ("mark-lost", "remove"):
        done = terminal.type("nodes", verb, "node-3", *address, answer="n\n")
        assert (done.code, len(admin.requests)) == (exit_codes.INTERRUPTED, before)
    refused = {"message": "[MEMB0001] it leads partition 0", "restate_code": "MEMB0001"}
    admin.documents["DELETE", "/perdure/nodes/node-3"] = (409, refused)
    done = terminal.type("nodes", "remove", "node-3", "--yes", *address)
    assert done.code == exit_codes.FAILED
    assert "[MEMB0001] it leads partition 0" in done.err


def test_node_commands_accept_a_host(terminal: Terminal, admin: FakeAdminServer) -> None:
    seen = cluster()
    rows = [{**to_document(node_detail(node, seen)), "host": "node-2"} for node in seen.nodes[1:]]
    host = {"name": "node-2", "nodes": rows, "held_by": ["node-3: it holds metadata"]}
    admin.documents["GET", "/perdure/nodes"] = (200, {"nodes": rows})
    admin.documents["PATCH", "/perdure/hosts/node-2/drain"] = (200, host)
    for name in ("node-2", "node-3", "N2"):
        admin.documents["PATCH", f"/perdure/nodes/{name}/drain"] = (200, rows[0])

    def drain(name: str) -> str:
        done = terminal.type("nodes", "drain", name, "--admin-url", admin.url)
        assert done.code == 0, done.err
        return done.out + done.err

    assert "node-3: it holds metadata" in drain("node-2")
    for name in ("node-3", "N2"):
        drain(name)
        assert admin.requests[-1] == ("PATCH", f"/perdure/nodes/{name}/drain")
    admin.documents["GET", "/perdure/nodes"] = (403, {"message": "no"})
    assert "selects a single node" in drain("node-2")


def test_voters_are_shown_and_changed(terminal: Terminal, admin: FakeAdminServer) -> None:
    address = ("--admin-url", admin.url)
    path = "/perdure/metadata/voters"
    admin.documents["GET", path] = (200, {"quorum": 1, "voters": ["node-1"]})
    assert ["voters", "node-1"] in terminal.type("cluster", "voters", *address).table
    moving = {"quorum": 1, "voters": ["node-1"], "following": ["node-1", "node-2", "node-3"]}
    admin.documents["PATCH", f"{path}?names=node-1,node-2,node-3"] = (202, moving)
    named = terminal.type("cluster", "voters", "node-1", "node-2", "node-3", *address)
    assert "node-1, node-2, node-3" in named.out
    assert "moving to" in named.out
    assert ["placement", "manual"] in named.table
    admin.documents["PATCH", f"{path}?names=&auto=true"] = (200, {**moving, "is_automatic": True})
    released = terminal.type("cluster", "voters", "--auto", *address)
    assert ["placement", "automatic"] in released.table


def test_promotion_needs_data_directory(terminal: Terminal, tmp_path: Path) -> None:
    members = "cluster.members=n1=127.0.0.1:1,n2=127.0.0.1:2,n3=127.0.0.1:3"
    typed = ("cluster", "promote", "--base-dir", str(tmp_path), "--node-name", "n1")
    refused = terminal.type(*typed, "--set", members)
    assert (refused.code, "DIR0002" in refused.err) == (exit_codes.START, True)
    refused = terminal.type(*typed)
    assert (refused.code, "must be listed first" in refused.err) == (exit_codes.CONFIGURATION, True)


def test_partition_commands(terminal: Terminal, admin: FakeAdminServer) -> None:
    seen = cluster()
    row = to_document(partition_json(seen.partitions[0], seen))
    admin.documents["GET", "/perdure/partitions"] = (200, {"partitions": [row]})
    admin.documents["GET", "/perdure/partitions/0"] = (200, row)
    address = ("--admin-url", admin.url)
    listed = terminal.type("partitions", "list", *address).table[1]
    assert listed[:4] == ["0", "node-1", "5", "node-1, node-2, node-3"]
    replicas = terminal.type("partitions", "replicas", *address).table
    assert replicas[2] == ["0", "node-2", "follower", "5", "9000", "40", "1", "0"]
    assert terminal.type("partitions", "replicas", "0", "--json", *address).json == {
        "partitions": [row]
    }
    described = terminal.type("partitions", "describe", "0", *address)
    assert ["node-2", "follower", "9000", "40", "0"] in described.table
    admin.documents["PATCH", "/perdure/partitions/0/lead?to=node-2"] = (202, row)
    late = terminal.type("partitions", "lead", "0", "--to", "node-2", *address)
    assert (late.code, "isn't the leader yet" in late.err) == (0, True)
    pinned = {**row, "pinned": "node-2", "is_frozen": True}
    admin.documents["PATCH", "/perdure/partitions/0/pin?to=node-2"] = (200, pinned)
    shown = terminal.type("partitions", "pin", "0", "--to", "node-2", *address).out
    assert "node-1 (pinned to node-2) (frozen)" in shown
    for verb in ("unpin", "freeze", "unfreeze"):
        admin.documents["PATCH", f"/perdure/partitions/0/{verb}"] = (200, row)
        assert terminal.type("partitions", verb, "0", "--json", *address).json == row
    assert terminal.type("partitions", "lead", "0", *address).code == exit_codes.USAGE


def test_wait_fails_while_a_node_is_down(terminal: Terminal, admin: FakeAdminServer) -> None:
    seen = cluster(node(ONE), node(TWO), node(THREE, NodeState.DEAD))
    document = to_document(merged_status(seen, {}))
    admin.documents["GET", "/perdure/cluster"] = (200, document)
    done = terminal.type("cluster", "wait", "--timeout", "0", "--json", "--admin-url", admin.url)
    assert done.code == exit_codes.FAILED
    assert done.json == {"is_safe": False, "restart_blockers": ["node-3 is dead"]}
