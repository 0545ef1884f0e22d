"""Tokens of an issuer at the closed ports of a node: a person's, and one of a Kubernetes pod."""

import json
from collections.abc import Iterator
from typing import Any
from urllib.parse import unquote

import pytest
from msgspec.structs import replace
from tests.access.oidc_issuer import AUDIENCE, OidcIssuer, SigningKey, issuer_in_thread
from tests.admin.api.running_node import HttpResponse, RunningNode, request
from tests.cli.terminal import Terminal
from tests.support.polling import wait_for

from perdure.access.register import AuthMode
from perdure.node.config.model import AuthConfig, Config

pytestmark = pytest.mark.slow
JSON = {"content-type": "application/json"}
FILE = f"""
[issuers.corp]
url = "URL"
audience = "{AUDIENCE}"
client-id = "ui"
client-secret-file = "SECRET"
[[issuers.corp.rules]]
when = {{ groups = "platform" }}
role = "admin"
[[issuers.corp.rules]]
when = {{ "kubernetes.io" = {{ namespace = "shop", serviceaccount = {{ name = "web" }} }} }}
role = "caller"
services = ["Probe"]
"""
_UNKNOWN = "this sign-in has expired or was not started in this browser: sign in again"


@pytest.fixture(scope="module")
def issuer() -> Iterator[OidcIssuer]:
    with issuer_in_thread(SigningKey("RS256")) as found:
        yield found


@pytest.fixture(scope="module")
def node(issuer: OidcIssuer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    folder = tmp_path_factory.mktemp("tokens")
    file = folder / "access.toml"
    issuer.secret = "of the client: 100 % +ü"
    (folder / "secret").write_text(f"{issuer.secret}\n")
    file.write_text(FILE.replace("URL", issuer.url).replace("SECRET", str(folder / "secret")))

    def configure(config: Config) -> Config:
        return replace(
            config,
            auth=AuthConfig(access_file=file),
            ingress=replace(config.ingress, access=AuthMode.CLOSED),
            admin=replace(config.admin, access=AuthMode.CLOSED),
        )

    running = RunningNode(folder / "data", configure=configure)
    running.start()
    body, headers = {"uri": running.service}, {**JSON, **_bearer(issuer, groups=["platform"])}
    registered = running.admin("POST", "/deployments", body, headers=headers)  # waits for the keys
    assert registered.status == 201, registered
    yield running
    running.stop()


def _bearer(issuer: OidcIssuer, **claims: Any) -> dict[str, str]:
    return {"authorization": f"Bearer {issuer.token(**claims)}"}


def _call(node: RunningNode, path: str, headers: dict[str, str]) -> HttpResponse:
    return request(node.ingress_url, "POST", path, b'"hi"', {**JSON, **headers})


def test_pod_calls_what_its_rule_allows(node: RunningNode, issuer: OidcIssuer) -> None:
    """The token has the claims that Kubernetes gives to service accounts."""
    account = {"namespace": "shop", "pod": {"name": "web-1"}, "serviceaccount": {"name": "web"}}
    claims = {"kubernetes.io": account, "sub": "system:serviceaccount:shop:web", "aud": [AUDIENCE]}
    pod = _bearer(issuer, **claims)
    assert _call(node, "/Probe/echo", pod).json() == "hi"
    assert _call(node, "/Keyed/a/put", pod).status == 403
    assert node.admin("GET", "/deployments", headers=pod).status == 403
    other = {**claims, "kubernetes.io": {**account, "namespace": "other"}}
    refused = _call(node, "/Probe/echo", _bearer(issuer, **other))
    assert (refused.status, refused.json()["restate_code"]) == (403, "AUTH0004")


def test_token_is_not_recorded(node: RunningNode, issuer: OidcIssuer) -> None:
    person = _bearer(issuer, groups=["platform"], sub="ada")
    sent = _call(node, "/Probe/echo/send", {**person, "x-own": "kept"}).json()["invocationId"]
    path = f"/perdure/invocations/{sent}/journal/0"
    entry = wait_for(
        lambda: node.admin("GET", path, headers=person), lambda found: found.status == 200
    ).json()
    recorded = {header["name"]: header["value"] for header in entry["headers"]}
    assert (recorded["x-own"], recorded["x-perdure-caller"]) == ("kept", "oidc/corp/ada")
    assert person["authorization"].split(".")[2] not in json.dumps(entry)


def test_refused_token_has_a_challenge(node: RunningNode, issuer: OidcIssuer) -> None:
    refused = _call(node, "/Probe/echo", _bearer(issuer, aud="other", groups=["platform"]))
    assert (refused.status, refused.headers["www-authenticate"]) == (401, "Bearer")
    assert "not intended for the audience" in refused.json()["message"]


def test_explanation_names_the_claims_that_differ(node: RunningNode, issuer: OidcIssuer) -> None:
    person = {**JSON, **_bearer(issuer, groups=["platform"])}

    def explain(token: str) -> Any:
        response = node.admin("POST", "/perdure/access/explain", {"token": token}, headers=person)
        assert response.status == 200, response
        return response.json()

    found = explain(issuer.token(groups="shop", sub="eve"))
    assert found["issuer"] == "corp" and "no" in found["problem"]
    assert found["claims"]["sub"] == "eve"
    assert [(rule["fits"], rule["missed"]) for rule in found["rules"]] == [
        (False, ["groups"]),
        (False, ["kubernetes.io"]),
    ]
    accepted = explain(person["authorization"])
    assert accepted["problem"] is None and accepted["rules"][0]["fits"]
    expired = explain(issuer.token(groups="platform", exp=1))
    assert "expired" in expired["problem"] and expired["rules"][0]["fits"]
    (state,) = node.admin("GET", "/perdure/access", headers=person).json()["issuers"]
    assert state == {"name": "corp", "url": issuer.url, "keys": 1, "failure": None}


def test_command_explains_a_token(
    node: RunningNode,
    issuer: OidcIssuer,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    terminal = Terminal(capsys, monkeypatch)
    monkeypatch.setenv("PERDURE_AUTH_TOKEN", issuer.token(groups=["platform"]))
    command = ("auth", "explain", "--admin-url", node.admin_url)
    accepted = terminal.type(*command, answer=issuer.token(groups=["platform"], sub="ada"))
    assert (accepted.code, "ada" in accepted.out) == (0, True), accepted
    refused = terminal.type(*command, answer=issuer.token(groups=["shop"]))
    assert (refused.code, "none of the 2 rules matches" in refused.out) == (1, True), refused
    assert '{"groups": "platform"}' in refused.out


def test_sources_of_the_access_file_are_changed_there(
    node: RunningNode, issuer: OidcIssuer
) -> None:
    admin, path = {**JSON, **_bearer(issuer, groups=["platform"])}, "/perdure/access/sources"
    (corp,) = node.admin("GET", path, headers=admin).json()["sources"]
    assert (corp["name"], corp["url"], corp["is_in_file"]) == ("corp", issuer.url, True)
    assert [rule["is_in_file"] for rule in corp["rules"]] == [True, True]
    rule = {"when": {"sub": "eve"}, "role": "admin"}
    refused = node.admin("POST", f"{path}/corp/rules", rule, headers=admin)
    assert (refused.status, "access file" in refused.json()["message"]) == (409, True)
    assert node.admin("DELETE", f"{path}/corp", headers=admin).status == 409


class _Browser:
    """Signs in at the issuer step by step, and keeps its cookies."""

    def __init__(self, node: RunningNode) -> None:
        self._node = node
        self.cookies = dict[str, str]()
        self.origin = node.admin_url.rstrip("/")

    def begin(self, page: str = "/ui/") -> HttpResponse:
        body = {"issuer": "corp", "page": f"{self.origin}{page}"}
        return self.send("POST", "/perdure/sign-in", body)

    def visit_issuer(self, address: str) -> str:
        """Returns the address to which the issuer sends the browser back."""
        issuer, _, path = address.partition("/authorize")
        back = request(issuer, "GET", f"/authorize{path}", b"", {}).headers["location"]
        assert back.startswith(f"{self.origin}/perdure/sign-in/callback?")
        return back.removeprefix(self.origin)

    def refusal(self, back: str) -> tuple[str, str]:
        """Returns where a browser that isn't signed in goes, and the reason that it brings."""
        refused = self.send("GET", back)
        assert refused.status == 303 and "perdure" not in self.cookies
        page, _, reason = refused.headers["location"].partition("#refused=")
        return page, unquote(reason)

    def send(self, method: str, path: str, body: object = None) -> HttpResponse:
        cookie = "; ".join(f"{name}={value}" for name, value in self.cookies.items())
        headers = {**JSON, "origin": self.origin, "cookie": cookie}
        response = self._node.admin(method, path, body, headers=headers)
        if "set-cookie" in response.headers:  # the last one of them
            name, _, rest = response.headers["set-cookie"].partition("=")
            self.cookies[name] = rest.partition(";")[0]
        return response


def test_sign_in_ends_in_the_browser_where_it_began(node: RunningNode, issuer: OidcIssuer) -> None:
    issuer.user = {"sub": "ada", "groups": ["staff", "platform"]}
    ada, eve = _Browser(node), _Browser(node)
    back = ada.visit_issuer(ada.begin().json()["url"])
    assert eve.refusal(back) == ("../../ui/", _UNKNOWN)
    eve.begin()
    assert eve.refusal(back) == ("../../ui/", _UNKNOWN)
    (attempt,) = ada.cookies.values()
    forged = {**JSON, "cookie": f"perdure={attempt}"}
    assert node.admin("GET", "/perdure/me", headers=forged).status == 401
    ended = ada.send("GET", back)
    assert (ended.status, ended.headers["location"]) == (303, f"{ada.origin}/ui/")
    admin = _bearer(issuer, groups=["platform"])
    recorded = node.admin("GET", "/perdure/audit?text=sign_in", headers=admin).json()["lines"]
    assert [(line["who"], line["outcome"]) for line in recorded] == [("oidc/corp/ada", 303)]


@pytest.mark.parametrize("methods", [None, ["client_secret_basic"], ["client_secret_post"]])
def test_secret_comes_as_the_issuer_wants_it(
    node: RunningNode, issuer: OidcIssuer, methods: list[str] | None
) -> None:
    issuer.user, issuer.secret_methods = {"sub": "ada", "groups": ["platform"]}, methods
    ada = _Browser(node)
    ended = ada.send("GET", ada.visit_issuer(ada.begin().json()["url"]))
    assert ended.headers["location"] == f"{ada.origin}/ui/"


def test_two_tabs_sign_in(node: RunningNode, issuer: OidcIssuer) -> None:
    issuer.user, ada = {"sub": "ada", "groups": ["platform"]}, _Browser(node)
    for begun in [ada.begin(f"/ui/{page}").json()["url"] for page in ("services", "nodes")]:
        ended = ada.send("GET", ada.visit_issuer(begun))
        assert ended.headers["location"].startswith(f"{ada.origin}/ui/")
        assert "#" not in ended.headers["location"]


def test_issuer_that_is_away_refuses_nobody(node: RunningNode, issuer: OidcIssuer) -> None:
    ada = _Browser(node)
    back = ada.visit_issuer(ada.begin().json()["url"])
    issuer.mode = "down"
    try:
        page, reason = ada.refusal(back)
    finally:
        issuer.mode = ""
    assert page == f"{ada.origin}/ui/" and "503" in reason
    admin = _bearer(issuer, groups=["platform"])
    lines = node.admin("GET", "/perdure/audit", headers=admin).json()["lines"]
    assert lines and all(line.get("outcome") != 503 for line in lines)


def test_user_without_a_rule_is_not_signed_in(node: RunningNode, issuer: OidcIssuer) -> None:
    issuer.user = {"sub": "bob", "groups": ["staff"]}
    bob = _Browser(node)
    page, reason = bob.refusal(bob.visit_issuer(bob.begin("/ui/nodes").json()["url"]))
    assert page == f"{bob.origin}/ui/nodes" and "oidc/corp/bob" in reason


def test_sign_in_leads_back_to_the_web_ui_only(node: RunningNode) -> None:
    browser = _Browser(node)
    assert browser.begin("/elsewhere").status == 400
    body = {"issuer": "corp", "page": "https://evil.example/ui/"}
    assert browser.send("POST", "/perdure/sign-in", body).status == 400
    assert browser.send("POST", "/perdure/sign-in", {**body, "issuer": "other"}).status == 404
