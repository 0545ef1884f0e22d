"""Access that is handed out anonymously on an open port never turns into authenticated access."""

import pytest
from tests.admin.api.running_node import RunningNode
from tests.support.local_admin import request_locally

from perdure.access.caller_message import from_message, to_message
from perdure.access.identity_sources import rules_of
from perdure.access.permissions import Permission

pytestmark = pytest.mark.slow
KEYS, SOURCES = "/perdure/keys", "/perdure/access/sources"
JSON = {"content-type": "application/json"}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("open")


@pytest.fixture(scope="module")
def node(folder):
    server = RunningNode(folder)
    server.start()
    yield server
    server.stop()


def can_inspect(node, key):
    caller = node.node.components.authenticators.admin.identify_key(key)
    return from_message(to_message(caller)).authenticated().may(Permission.INSPECT)


def create(node, name, headers):
    return node.admin("POST", KEYS, {"name": name, "role": "admin"}, headers=JSON | headers)


def test_keys_inherit_anonymity(node, folder):
    response = create(node, "guest", {})
    assert "inspection" in response.headers["warning"]
    guest = response.json()["key"]
    owner = request_locally(folder, "POST", KEYS, {"name": "owner", "rights": ["own"]})["key"]
    assert not can_inspect(node, guest)
    assert not can_inspect(node, create(node, "second", {"x-perdure-key": guest}).json()["key"])
    response = create(node, "deputy", {"x-perdure-key": owner})
    assert can_inspect(node, response.json()["key"]) and "warning" not in response.headers


def test_each_secret_has_the_standing_of_whoever_rotated_the_key(node, folder):
    roll = ("POST", f"{KEYS}/me/roll", {"overlap_ms": 3_600_000})
    first = request_locally(folder, "POST", KEYS, {"name": "me", "role": "admin"})["key"]
    second = node.admin(*roll).json()["key"]
    third = request_locally(folder, *roll)["key"]
    assert [can_inspect(node, key) for key in (first, second, third)] == [True, False, True]

    cookie = node.admin("POST", "/perdure/session", {"key": second}).headers["set-cookie"]
    created = create(node, "from-browser", {"cookie": cookie.partition(";")[0]}).json()
    assert created["made_by"] == "key/me" and not can_inspect(node, created["key"])


@pytest.mark.parametrize("source", ["proxy", "corp"])
def test_rules_are_anonymous_until_they_are_confirmed(node, folder, source):
    def anonymity():
        rules = rules_of(node.node.components.authenticators.store.register, source)
        return [rule.grant.is_anonymous for rule in rules]

    def configure(text):
        issuer = {"url": node.node_url, "audience": text}
        settings = {"user_header": text} if source == "proxy" else issuer
        assert node.admin("PUT", f"{SOURCES}/{source}", settings).status == 200

    add = ("POST", f"{SOURCES}/{source}/rules", {"when": {"groups": "ops"}, "role": "admin"})
    configure("one")
    id = node.admin(*add).json()["id"]
    assert anonymity() == [True]
    assert request_locally(folder, *add)["id"] == id
    assert node.admin(*add).status == 201
    configure("one")
    assert anonymity() == [False]
    configure("two")
    assert anonymity() == [True]
    assert node.admin("DELETE", f"{SOURCES}/{source}").status == 204


def test_users_of_an_anonymous_proxy_are_anonymous(node, folder):
    rule = {"when": {"user": "ada"}, "role": "admin"}
    request_locally(folder, "POST", f"{SOURCES}/proxy/rules", rule)
    proxy = node.admin("POST", KEYS, {"name": "front", "rights": ["speak"]}).json()["key"]
    created = create(node, "from-proxy", {"x-perdure-key": proxy, "x-forwarded-user": "ada"}).json()
    assert created["made_by"] == "proxy/ada" and not can_inspect(node, created["key"])
    assert node.admin("DELETE", f"{SOURCES}/proxy").status == 204
