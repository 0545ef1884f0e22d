"""Health endpoints of a node with halted partitions, with a full disk, and during a stop."""

import http.client
import json
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from tests.admin.api.running_node import RunningNode
from tests.support.polling import wait_for

from perdure.core.ids import parse_invocation_id, partition_key_of, partition_of

_PARTITIONS = 3


@pytest.mark.slow
def test_health_reports_halted_partitions(tmp_path: Path) -> None:
    server = RunningNode(tmp_path)
    server.start()
    try:
        assert server.admin("POST", "/deployments", {"uri": server.service}).status == 201
        invocations: dict[int, str] = {}
        while len(invocations) < _PARTITIONS:
            invocation = server.send("/Probe/nap/send", 3600)
            key = partition_key_of(parse_invocation_id(invocation))
            invocations[partition_of(key, _PARTITIONS)] = invocation
        assert server.admin("GET", "/health").status == 200
        assert set(json.loads(server.ingress("GET", "/restate/health").body)) == {"services"}

        server.halt(1)
        refused = server.admin("GET", "/health")
        assert (refused.status, refused.json()["restate_code"]) == (503, "PART0001")
        assert "halted partitions: 1 of 3" in refused.json()["message"]
        partial = server.ingress("GET", "/restate/health")
        assert partial.status == 200
        assert partial.json() == {
            "services": ["Flow", "Keyed", "Probe"],
            "halted_partitions": [1],
        }
        for partition, invocation in invocations.items():
            response = server.admin("PATCH", f"/invocations/{invocation}/kill")
            assert response.status == (503 if partition == 1 else 200), partition
        # Records that were applied before the halt can still be read.
        assert server.describe(invocations[1])["id"] == invocations[1]

        server.halt(0)
        server.halt(2)
        assert server.ingress("GET", "/restate/health").status == 503
        assert server.ingress("GET", "/ready").status == 503
        assert server.admin("GET", "/version").status == 200
    finally:
        server.stop()


@pytest.mark.slow
def test_health_reports_full_disk_and_shutdown(tmp_path: Path) -> None:
    server = RunningNode(tmp_path)
    server.start()
    try:
        assert server.admin("POST", "/deployments", {"uri": server.service}).status == 201
        server.set_disk_full(True)
        refused = server.admin("GET", "/health")
        assert (refused.status, refused.json()["restate_code"]) == (503, "LOG0003")
        assert "the disk is full" in refused.json()["message"]
        assert server.admin("GET", "/version").status == 200
        server.set_disk_full(False)

        with (
            closing(_connect(server.admin_url)) as admin,
            closing(_connect(server.ingress_url)) as c,
        ):
            assert _health(admin)[0] == 200
            c.request("POST", "/Probe/hang")  # the node waits for it while it stops
            wait_for(lambda: _is_running(server), bool)
            server.begin_stop()
            found = wait_for(lambda: _health(admin), lambda health: health != (200, ""))
            assert found == (503, "REQ0009")
    finally:
        server.stop()


def _connect(url: str) -> http.client.HTTPConnection:
    address = urlsplit(url)
    return http.client.HTTPConnection(address.hostname or "", address.port, timeout=20)


def _health(connection: http.client.HTTPConnection) -> tuple[int, str]:
    """Returns the HTTP status and error code of ``/health``."""
    connection.request("GET", "/health")
    response = connection.getresponse()
    body = response.read()
    return response.status, json.loads(body)["restate_code"] if body else ""


def _is_running(server: RunningNode) -> bool:
    found = server.admin("GET", "/perdure/invocations?status=running").json()
    return bool(found["invocations"])
