"""The admin API over HTTP: versions, methods, errors, limits, state edits, health."""

import http.client
import json
import socket
from pathlib import Path

import pytest
from tests.admin.api.running_node import RunningNode
from tests.support.polling import wait_for


@pytest.mark.parametrize("prefix", ["", "/v2", "/v3", "/v4", "/v5"])
def test_each_api_version_is_served(server: RunningNode, prefix: str) -> None:
    response = server.admin("GET", f"{prefix}/health")
    assert (response.status, response.body) == (200, b"")
    document = server.admin("GET", f"{prefix}/version").json()
    assert (document["min_admin_api_version"], document["max_admin_api_version"]) == (2, 5)
    assert document["version"].startswith("1.7.") and document["features"] == {}
    assert document["ingress_endpoint"] == server.ingress_url
    assert document["server"] == "perdure"


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("GET", "/v1/health", 400),
        ("GET", "/v6/health", 404),
        ("GET", "/", 404),
        ("GET", "/services/", 404),
        ("GET", "/nope", 404),
        ("GET", "/v4", 404),
        ("PUT", "/services", 405),
        ("OPTIONS", "/services", 405),
        ("GET", "/invocations/x/cancel", 405),
        ("GET", "/services/%ff", 400),
        ("GET", "/kafka-clusters/x", 404),
        ("POST", "/query", 400),
        ("PUT", "/limits/rules", 400),
    ],
)
def test_status_by_path_and_method(
    server: RunningNode, method: str, path: str, status: int
) -> None:
    response = server.admin(method, path)
    assert response.status == status
    document = response.json()
    assert set(document) == {"message", "restate_code"}
    assert response.headers["content-type"] == "application/json"
    assert ("allow" in response.headers) == (status == 405)


def test_allow_header_lists_methods(server: RunningNode) -> None:
    response = server.admin("PUT", "/services")
    assert response.headers["allow"] == "GET, HEAD"


def test_head_has_no_body(server: RunningNode) -> None:
    response = server.admin("HEAD", "/services")
    assert (response.status, response.body) == (200, b"")
    assert server.admin("HEAD", "/services/Nope").status == 404


def test_cluster_health(server: RunningNode) -> None:
    document = server.admin("GET", "/cluster-health").json()
    assert document["cluster_name"] and document["metadata_cluster_health"]["members"] == [1]


@pytest.mark.parametrize(
    ("raw", "content_type", "status"),
    [
        (b"{", "application/json", 400),
        (b"", "application/json", 400),
        (b'{"uri": "\xff"}', "application/json", 400),
        (b'{"x": ' + b"[" * 100_000, "application/json", 400),
        (b"{}", "Application/JSON; Charset=UTF-8", 422),
        (b"\xef\xbb\xbf{}", "application/json", 422),
        (b"{}", "text/plain", 415),
        (b"{}", None, 415),
        (b'{"uri": "' + b"x" * (2 << 20) + b'"}', "application/json", 413),
    ],
)
def test_invalid_body_is_rejected(
    server: RunningNode, raw: bytes, content_type: str | None, status: int
) -> None:
    headers = {} if content_type is None else {"content-type": content_type}
    response = server.admin("POST", "/deployments", raw=raw, headers=headers)
    assert response.status == status
    assert response.json()["restate_code"].startswith("REQ")


@pytest.mark.parametrize(
    ("service", "body", "status"),
    [
        ("Keyed", {"object_key": "a", "new_state": {"x": [1, 255]}}, 202),
        ("Keyed", {"object_key": "a", "new_state": {}, "version": None}, 202),
        ("Flow", {"object_key": "a", "new_state": {"x": "text"}}, 202),
        ("Probe", {"object_key": "a", "new_state": {}}, 400),
        ("Nope", {"object_key": "a", "new_state": {"x": "s"}}, 404),
        ("Nope", {"object_key": "a", "new_state": {}}, 202),
        ("Keyed", {"object_key": "a"}, 422),
        ("Keyed", {"object_key": "a", "new_state": {"x": [256]}}, 422),
        ("Keyed", {"object_key": "a", "new_state": {"x": [-1]}}, 422),
        ("Keyed", {"object_key": "a", "new_state": {}, "scope": "s s"}, 400),
        ("Keyed", {"object_key": "é" * 8193, "new_state": {"x": "1"}}, 400),
        ("Keyed", {"object_key": "é" * 8193, "new_state": {}}, 202),
    ],
)
def test_status_of_state_edit(server: RunningNode, service: str, body: object, status: int) -> None:
    response = server.admin("POST", f"/services/{service}/state", body)
    assert response.status == status, response
    assert (response.body == b"") == (status == 202)


def test_state_edit_requires_current_version(server: RunningNode) -> None:
    def edit(value: str, version: str | None) -> None:
        new_state = {"value": list(value.encode())}
        body = {"object_key": "edited", "new_state": new_state, "version": version}
        assert server.admin("POST", "/services/Keyed/state", body).status == 202

    def read_state() -> object:
        return server.call("/Keyed/edited/peek").json()

    edit('"first"', None)
    assert wait_for(read_state, lambda value: value == "first")
    edit('"never"', "not-its-version")
    edit('"never"', "47DEQpj8HBSa-_TImW-5JCeuQeRkm5NMpJWZG3hSuFU")
    assert read_state() == "first"


@pytest.mark.slow
def test_concurrent_requests_are_limited_and_end_on_disconnect(tmp_path: Path) -> None:
    server = RunningNode(tmp_path, admin_requests_max=1)
    server.start()
    silent = socket.create_server(("127.0.0.1", 0))  # accepts connections, and never responds
    try:
        client = http.client.HTTPConnection(server.admin_url.removeprefix("http://").rstrip("/"))
        body = json.dumps({"uri": f"http://127.0.0.1:{silent.getsockname()[1]}/"})
        client.request("POST", "/deployments", body, {"content-type": "application/json"})
        refused = wait_for(
            lambda: server.admin("GET", "/health"), lambda response: response.status == 429
        )
        assert refused.json()["restate_code"] == "REQ0006"
        assert refused.headers["retry-after"] == "1"
        client.close()
        wait_for(lambda: server.admin("GET", "/health"), lambda response: response.status == 200)
    finally:
        silent.close()
        server.stop()
