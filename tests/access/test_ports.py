"""Keys and doors at the ports of a node."""

import base64
import http.client
import json
import threading
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from tests.access.conftest import KEYS, bearer
from tests.admin.api.running_node import HttpResponse, RunningNode, request
from tests.support.polling import wait_for

from perdure.access.keys import has_valid_checksum
from perdure.node.config.model import AuthConfig, Config
from perdure.node.ingress.stream_requests import STREAMS

pytestmark = pytest.mark.slow
JSON = {"content-type": "application/json"}


def _admin(
    node: RunningNode, caller: str, method: str, path: str, body: object = None
) -> HttpResponse:
    return node.admin(method, path, body, headers={**JSON, **bearer(caller)})


def _call(node: RunningNode, path: str, headers: dict[str, str], body: object = None) -> Any:
    content = b"" if body is None else json.dumps(body).encode()
    return request(node.ingress_url, "POST", path, content, {**JSON, **headers})


def _create(node: RunningNode, **wanted: object) -> dict[str, Any]:
    response = _admin(node, "admin", "POST", "/perdure/keys", wanted)
    assert response.status == 201, response
    found: dict[str, Any] = response.json()
    return found


def test_a_new_key_works_at_once_until_it_is_removed(closed_node: RunningNode) -> None:
    made = _create(closed_node, name="shop", role="caller", services=["Pro*"])
    assert has_valid_checksum(made["key"])
    header = {"authorization": f"Bearer {made['key']}"}
    response = _call(closed_node, "/Probe/echo", header, "hi")
    assert (response.status, response.json()) == (200, "hi")
    assert _call(closed_node, "/Keyed/a/put", header, "x").status == 403
    shown = _admin(closed_node, "admin", "GET", "/perdure/keys/shop").json()
    assert shown["made_by"] == "key/admin"
    assert shown["secrets"][0]["start"] == made["key"][4:8]
    assert made["key"] not in json.dumps(
        _admin(closed_node, "admin", "GET", "/perdure/keys").json()
    )
    assert _admin(closed_node, "admin", "DELETE", "/perdure/keys/shop").status == 204
    assert _call(closed_node, "/Probe/echo", header, "hi").status == 401


def test_a_fork_requires_permission_to_read_its_source(closed_node: RunningNode) -> None:
    made = _create(closed_node, name="ada", role="caller", services=[STREAMS], keys=["ada/"])
    ada = {"authorization": f"Bearer {made['key']}"}

    def create(name: str, headers: dict[str, str]) -> int:
        path = f"/perdure/streams/{name}"
        return request(closed_node.ingress_url, "PUT", path, b"", {**JSON, **headers}).status

    assert create("bob/chat", bearer("admin")) == create("ada/chat", ada) == 201
    assert create("ada/copy", {**ada, "stream-forked-from": "bob/chat"}) == 403
    assert create("ada/copy", {**ada, "stream-forked-from": "ada/chat"}) == 201


def test_a_rolled_key_has_two_secrets_for_a_while(closed_node: RunningNode) -> None:
    old = _create(closed_node, name="roll", role="caller", expires_in_ms=60_000)["key"]
    path = "/perdure/keys/roll/roll"
    new = _admin(closed_node, "admin", "POST", path, {"overlap_ms": 60_000}).json()
    assert len(new["secrets"]) == 2
    assert all("expires_at" in secret for secret in new["secrets"])
    for key in (old, new["key"]):
        assert _call(closed_node, "/Probe/echo", {"x-perdure-key": key}, "hi").status == 200
    last = _admin(closed_node, "admin", "POST", path).json()["key"]
    statuses = [
        _call(closed_node, "/Probe/echo", {"x-perdure-key": key}, "hi").status
        for key in (old, new["key"], last)
    ]
    assert statuses == [401, 401, 200]


def test_no_call_fails_while_a_key_is_rolled(closed_node: RunningNode) -> None:
    keys = [_create(closed_node, name="busy", role="caller")["key"]]
    statuses: list[int] = []
    is_over = threading.Event()

    def call() -> None:
        while not is_over.is_set():
            key = {"x-perdure-key": keys[-1]}
            statuses.append(_call(closed_node, "/Probe/echo", key, "hi").status)

    callers = [threading.Thread(target=call) for _ in range(3)]
    for each in callers:
        each.start()
    for _ in range(6):  # each secret stays valid until the next roll has ended
        path = "/perdure/keys/busy/roll"
        rolled = _admin(closed_node, "admin", "POST", path, {"overlap_ms": 60_000})
        if rolled.status == 409:  # too many secrets are valid
            break
        keys.append(rolled.json()["key"])
    before = len(statuses)
    wait_for(lambda: len(statuses), lambda count: count > before + 6)
    is_over.set()
    for each in callers:
        each.join()
    assert len(keys) == 4
    assert set(statuses) == {200}


def test_metrics_need_a_key_if_a_setting_says_so(closed_node: RunningNode) -> None:
    url = closed_node.node_url
    paths = ("/health", "/ready", "/metrics")
    statuses = {
        caller: [request(url, "GET", path, b"", bearer(caller)).status for path in paths]
        for caller in ("nobody", "caller", "viewer")
    }
    expected = {"nobody": 401, "caller": 403, "viewer": 200}
    assert statuses == {caller: [200, 200, status] for caller, status in expected.items()}


def test_keys_of_the_access_file_are_changed_there(closed_node: RunningNode) -> None:
    for method, path in (
        ("DELETE", "/perdure/keys/viewer"),
        ("POST", "/perdure/keys/viewer/roll"),
    ):
        response = _admin(closed_node, "admin", method, path)
        assert response.status == 409
        assert "access.toml" in response.json()["message"]


@pytest.mark.parametrize(
    ("body", "status", "named"),
    [
        ({"name": "x"}, 422, "viewer"),
        ({"name": "x", "role": "root"}, 422, "operator"),
        ({"name": "a b", "role": "viewer"}, 400, "A-Z"),
        ({"name": "admin", "role": "viewer"}, 409, "access.toml"),
        ({"role": "viewer"}, 422, "name"),
        ({"name": "x", "role": "operator", "service": ["Shop"]}, 422, "unknown field `service`"),
    ],
)
def test_malformed_keys_are_refused_with_the_reason(
    closed_node: RunningNode, body: object, status: int, named: str
) -> None:
    response = _admin(closed_node, "admin", "POST", "/perdure/keys", body)
    assert response.status == status, response
    assert named in response.json()["message"]


def test_misspelt_doors_are_refused(closed_node: RunningNode) -> None:
    response = _admin(closed_node, "admin", "PATCH", "/perdure/access", {"ingres": "closed"})
    assert response.status == 422, response


def test_callers_learn_their_rights(closed_node: RunningNode) -> None:
    found = _admin(closed_node, "limited", "GET", "/perdure/me").json()
    assert (found["name"], found["is_closed"]) == ("key/limited", True)
    assert found["rights"] == [
        "call",
        "complete",
        "look",
        "read",
        "inspect",
        "act",
        "edit",
        "deploy",
        "connect",
    ]
    assert found["grants"][0]["services"] == ["Keyed"]


def test_refusals_name_the_next_step(closed_node: RunningNode) -> None:
    nobody = _admin(closed_node, "nobody", "GET", "/deployments")
    assert (nobody.status, nobody.headers["www-authenticate"]) == (401, "Bearer")
    assert "RESTATE_AUTH_TOKEN" in nobody.json()["message"]
    refused = _call(closed_node, "/Probe/echo", {}, "hi")
    assert refused.json()["restate_code"] == "AUTH0001"
    assert refused.headers["www-authenticate"] == "Bearer"


def test_strangers_are_refused_before_their_body(closed_node: RunningNode) -> None:
    for url in (closed_node.ingress_url, closed_node.admin_url):
        connection = http.client.HTTPConnection(url.removeprefix("http://").rstrip("/"), timeout=20)
        connection.putrequest("POST", "/Probe/echo")
        connection.putheader("content-length", "1000000")
        connection.endheaders()  # the body never comes
        assert connection.getresponse().status == 401
        connection.close()


def test_wrong_keys_are_counted_by_address(closed_node: RunningNode) -> None:
    headers = {"x-perdure-key": "pdk_wrong", "user-agent": "old/1"}
    for _ in range(2):
        assert _call(closed_node, "/Probe/echo", headers).status == 401
    ingress = _admin(closed_node, "admin", "GET", "/perdure/access").json()["doors"][0]
    (found,) = [each for each in ingress["refused"] if each["program"] == "old/1"]
    assert (found["address"], found["count"]) == ("127.0.0.1", 2)
    assert not [each for each in ingress["strangers"] if each["program"] == "old/1"]


def test_handlers_learn_the_caller_and_never_its_key(closed_node: RunningNode) -> None:
    headers = {
        "authorization": "Bearer for-the-handler",
        "x-perdure-key": KEYS["admin"],
        "x-perdure-caller": "key/somebody-else",
        "cookie": "theme=dark; perdure=signed",
    }
    sent = _call(closed_node, "/Probe/echo/send", headers, "hi").json()["invocationId"]
    path = f"/perdure/invocations/{sent}/journal/0"
    entry = wait_for(
        lambda: _admin(closed_node, "admin", "GET", path), lambda found: found.status == 200
    ).json()
    recorded = {header["name"]: header["value"] for header in entry["headers"]}
    assert recorded["authorization"] == "Bearer for-the-handler"
    assert recorded["x-perdure-caller"] == "key/admin"
    assert recorded["cookie"] == "theme=dark"
    assert "x-perdure-key" not in recorded
    assert KEYS["admin"] not in json.dumps(entry)


def test_payloads_are_hidden_without_the_right_to_read(closed_node: RunningNode) -> None:
    sent = _call(closed_node, "/Probe/echo/send", bearer("admin"), "secret").json()["invocationId"]
    path = f"/perdure/invocations/{sent}/journal/0"
    wait_for(lambda: _admin(closed_node, "viewer", "GET", path), lambda found: found.status == 200)
    entry = _admin(closed_node, "viewer", "GET", path).json()
    assert entry["payload"] == {"size": 8, "is_cut": False, "is_hidden": True}
    assert "headers" not in entry
    assert _admin(closed_node, "viewer", "GET", f"{path}?part=value").status == 403
    assert _admin(closed_node, "operator", "GET", f"{path}?part=value").body == b'"secret"'


def test_sql_hides_payloads_from_rows_and_filters(closed_node: RunningNode) -> None:
    _call(closed_node, "/Keyed/eu-sql/put", bearer("admin"), "x")

    def rows(caller: str, condition: str) -> list[dict[str, object]]:
        statement = (
            "SELECT service_key, value_utf8, value_length FROM state "
            f"WHERE service_key = 'eu-sql' AND {condition}"
        )
        headers = {**JSON, **bearer(caller), "accept": "application/json"}
        response = closed_node.admin("POST", "/query", {"query": statement}, headers=headers)
        assert response.status == 200, response
        found: list[dict[str, object]] = response.json()["rows"]
        return found

    whole = {"service_key": "eu-sql", "value_utf8": '"x"', "value_length": 3}
    assert rows("operator", "value_utf8 = '\"x\"'") == [whole]
    assert rows("viewer", "value_utf8 = '\"x\"'") == []
    assert rows("viewer", "value_length = 3") == [{"service_key": "eu-sql", "value_length": 3}]


def test_limited_callers_see_only_their_objects(closed_node: RunningNode) -> None:
    own, other = (
        _call(closed_node, f"/Keyed/{key}/put/send", bearer("admin"), "x").json()["invocationId"]
        for key in ("eu-7", "us-7")
    )
    own_path, other_path = (f"/perdure/invocations/{each}" for each in (own, other))
    wait_for(
        lambda: _admin(closed_node, "limited", "GET", own_path), lambda found: found.status == 200
    )
    assert _admin(closed_node, "admin", "GET", other_path).status == 200
    assert _admin(closed_node, "limited", "GET", other_path).status == 404
    assert _admin(closed_node, "limited", "PATCH", f"/invocations/{other}/kill").status == 404
    for invocation, status in ((own, 200), (other, 404)):
        path = f"/restate/invocation/{invocation}/attach"
        assert (
            request(closed_node.ingress_url, "GET", path, b"", bearer("limited")).status == status
        )
    ids = {
        row["id"]
        for order in ("none", "newest")
        for row in _admin(
            closed_node, "limited", "GET", f"/perdure/invocations?order={order}"
        ).json()["invocations"]
    }
    assert own in ids and other not in ids
    looked_up = {"ids": [own, other]}
    rows = _admin(closed_node, "limited", "POST", "/perdure/invocations/lookup", looked_up).json()
    assert [row["id"] for row in rows["invocations"]] == [own]
    previews = _admin(closed_node, "limited", "GET", f"/perdure/input-previews?ids={own},{other}")
    assert other not in previews.body.decode()
    listed = _admin(closed_node, "limited", "GET", "/services").json()["services"]
    assert listed == []  # the key is for some objects of a service, not for the whole of it


def test_the_admin_port_passes_its_caller_to_the_ingress(closed_node: RunningNode) -> None:
    response = _admin(closed_node, "operator", "POST", "/perdure/call/Probe/echo", "hi")
    assert (response.status, response.json()) == (200, "hi")
    assert _admin(closed_node, "viewer", "POST", "/perdure/call/Probe/echo", "hi").status == 403
    assert _admin(closed_node, "limited", "POST", "/perdure/call/Probe/echo", "hi").status == 403


def test_doors_are_closed_after_a_look_at_whom_that_hits(tmp_path: Path) -> None:
    def configure(config: Config) -> Config:
        return replace(config, auth=AuthConfig(key_lifetime_ms_max=3_600_000))

    node = RunningNode(tmp_path, configure=configure)
    node.start()
    try:
        _check_closing(node)
    finally:
        node.stop()


def _check_closing(node: RunningNode) -> None:
    assert _call(node, "/Probe/echo", {"user-agent": "shop/1"}, "hi").status == 404
    assert node.ingress("GET", "/restate/health").status == 200  # needs no key, so isn't listed
    doors = node.admin("GET", "/perdure/access").json()["doors"]
    assert [(door["port"], door["is_closed"]) for door in doors] == [
        ("ingress", False),
        ("admin", False),
    ]
    (stranger,) = doors[0]["strangers"]
    assert (stranger["address"], stranger["program"], stranger["count"]) == (
        "127.0.0.1",
        "shop/1",
        1,
    )
    closing = {"ingress": "closed", "admin": "closed"}
    refused = node.admin("PATCH", "/perdure/access", closing)
    assert (refused.status, "--role admin" in refused.json()["message"]) == (409, True)
    assert _call(node, "/Probe/echo", {}, "hi").status == 404
    made = node.admin("POST", "/perdure/keys", {"name": "root", "role": "admin"}).json()
    assert "expires_at" in made["secrets"][0]
    assert node.admin("PATCH", "/perdure/access", closing).status == 200
    assert _call(node, "/Probe/echo", {}, "hi").status == 401
    assert node.admin("GET", "/deployments").status == 401
    owner = {**JSON, "authorization": f"Bearer {made['key']}"}
    assert node.admin("GET", "/deployments", headers=owner).status == 200
    assert node.admin("PATCH", "/perdure/access", {"admin": "open"}, headers=owner).status == 200
    assert node.admin("GET", "/deployments").status == 200


def test_browsers_sign_in_with_a_key(closed_node: RunningNode) -> None:
    made = _create(closed_node, name="browser", role="viewer")

    def sign_in(key: str, **headers: str) -> HttpResponse:
        sent = {**JSON, "sec-fetch-site": "same-origin", **headers}
        return closed_node.admin("POST", "/perdure/session", {"key": key}, headers=sent)

    assert sign_in(made["key"][:-1]).status == 401
    assert sign_in(made["key"], **{"sec-fetch-site": "cross-site"}).status == 403
    assert "https" in sign_in(made["key"], host="10.0.0.7:9070").json()["message"]
    assert "; Secure" in sign_in(made["key"], origin="https://a.b").headers["set-cookie"]
    response = sign_in(f" {made['key']}\n")
    assert response.status == 204
    cookie = {"cookie": response.headers["set-cookie"].partition(";")[0]}
    session = closed_node.admin("GET", "/perdure/session", headers=cookie).json()
    assert (session["user"], session["has_cookie"], session["rights"]) == ("key/browser", True, [])
    assert closed_node.admin("GET", "/perdure/keys", headers=cookie).status == 403
    assert request(closed_node.ingress_url, "POST", "/Probe/echo", b"", cookie).status == 401
    registers = _admin(closed_node, "admin", "GET", "/perdure/metadata/registers").json()
    values = {each["key"]: each["value"] for each in registers["registers"]}
    assert values["access-sessions"] == "***"
    backup = _admin(closed_node, "admin", "GET", "/perdure/metadata/backup").json()
    assert b"access-sessions" not in base64.b64decode(next(reversed(backup.values())))
    ended = _admin(closed_node, "admin", "DELETE", "/perdure/sessions/key%2Fbrowser")
    assert ended.status == 204
    assert closed_node.admin("GET", "/perdure/session", headers=cookie).status == 401
    again = {"cookie": sign_in(made["key"]).headers["set-cookie"].partition(";")[0]}
    assert closed_node.admin("GET", "/perdure/session", headers=again).status == 200
    also = {"cookie": f"{again['cookie']}; perdure=another-cluster"}
    left = closed_node.admin("DELETE", "/perdure/session", headers=also).headers["set-cookie"]
    assert left.partition("=")[0] == again["cookie"].partition("=")[0]
    assert closed_node.admin("GET", "/perdure/session", headers=again).status == 401
    last = {"cookie": sign_in(made["key"]).headers["set-cookie"].partition(";")[0]}
    assert closed_node.admin("DELETE", "/perdure/session", headers=again).status == 204
    kept = closed_node.admin("GET", "/perdure/session", headers=last)
    assert (kept.status, kept.headers["cache-control"]) == (200, "no-store")
    _admin(closed_node, "admin", "DELETE", "/perdure/keys/browser")
    assert closed_node.admin("GET", "/perdure/session", headers=last).status == 401


def test_the_session_says_whether_lists_are_filtered(closed_node: RunningNode) -> None:
    for caller, is_limited in (("viewer", False), ("limited", True)):
        session = _admin(closed_node, caller, "GET", "/perdure/session").json()
        assert session["is_limited"] is is_limited


def test_keys_are_held_to_their_limits(closed_node: RunningNode) -> None:
    one = _create(closed_node, name="one", role="operator", at_once=1)
    key = {"authorization": f"Bearer {one['key']}"}
    sent = _call(closed_node, "/Probe/hang/send", key).json()["invocationId"]
    url = closed_node.ingress_url.removeprefix("http://").rstrip("/")
    waiting = http.client.HTTPConnection(url, timeout=20)
    waiting.request("GET", f"/restate/invocation/{sent}/attach", headers=key)
    refused = wait_for(
        lambda: _call(closed_node, "/Probe/echo", key, "hi"), lambda found: found.status == 429
    )
    assert (refused.json()["restate_code"], refused.headers["retry-after"]) == ("AUTH0005", "1")
    assert _admin(closed_node, "admin", "PATCH", f"/invocations/{sent}/kill").status == 200
    waiting.getresponse().read()
    waiting.close()
    wait_for(
        lambda: _call(closed_node, "/Probe/echo", key, "hi").status, lambda status: status == 200
    )
