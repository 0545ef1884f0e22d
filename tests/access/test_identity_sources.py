"""Issuers and rules in the register, changed by commands while a node runs."""

from collections.abc import Iterator
from functools import reduce
from typing import Any

import pytest
from msgspec.structs import replace
from tests.access.oidc_issuer import AUDIENCE, OidcIssuer, SigningKey, issuer_in_thread
from tests.admin.api.running_node import HttpResponse, RunningNode, request
from tests.cli.terminal import Terminal

from perdure.access.identity_sources import (
    CERTIFICATES,
    PROXY,
    add_rule,
    remove_rule,
    remove_source,
    rule_id,
    rules_of,
    set_issuer,
    set_proxy,
)
from perdure.access.permissions import make_grant
from perdure.access.register import Access, AuthMode
from perdure.access.rules import Issuer, Proxy, Rule
from perdure.core.errors import BadRequest, Conflict, NotFound, Unprocessable
from perdure.core.limits import IDENTITY_RULE_BYTES_MAX, IDENTITY_RULES_MAX, ISSUERS_MAX
from perdure.node.config.model import Config

CORP = Issuer(url="https://login.example.com", audience="perdure")
SHOP = Rule({"groups": "shop"}, make_grant("caller"))
PLATFORM = Rule({"groups": "platform", "level": 3}, make_grant("admin"))


@pytest.mark.parametrize("source", ["corp", CERTIFICATES, PROXY])
def test_rules_are_added_and_removed_by_their_content(source: str) -> None:
    access = set_issuer(Access(), "corp", CORP)
    for rule in (SHOP, PLATFORM, SHOP):
        access = add_rule(access, source, rule)
    assert rules_of(access, source) == (SHOP, PLATFORM)
    same = Rule({"level": 3, "groups": "platform"}, make_grant("admin"))
    access = remove_rule(access, source, rule_id(same))
    assert rules_of(access, source) == (SHOP,)
    with pytest.raises(NotFound, match="auth rules"):
        remove_rule(access, source, rule_id(same))
    access = remove_source(access, source)
    assert access.has_identity_rules == (source != "corp")


def test_settings_change_without_the_rules() -> None:
    access = add_rule(set_issuer(Access(), "corp", CORP), "corp", SHOP)
    access = set_issuer(access, "corp", Issuer(url=CORP.url, audience="other"))
    assert (access.issuers["corp"].audience, access.issuers["corp"].rules) == ("other", (SHOP,))
    access = set_proxy(add_rule(access, PROXY, SHOP), Proxy(user_header="x-user"))
    assert access.proxy == Proxy(user_header="x-user", rules=(SHOP,))


def test_unsafe_and_unknown_sources_are_refused() -> None:
    with pytest.raises(Unprocessable, match="https"):
        set_issuer(Access(), "corp", Issuer(url="http://login.example.com", audience="x"))
    with pytest.raises(Unprocessable, match="audience"):
        set_issuer(Access(), "corp", Issuer(url=CORP.url, audience=""))
    with pytest.raises(BadRequest):
        set_issuer(Access(), "a b", CORP)
    for edit in (lambda: add_rule(Access(), "corp", SHOP), lambda: remove_source(Access(), "corp")):
        with pytest.raises(NotFound, match="auth trust"):
            edit()


def test_register_stays_small() -> None:
    long = Rule({"groups": "x" * IDENTITY_RULE_BYTES_MAX}, SHOP.grant)
    with pytest.raises(Unprocessable, match="bytes"):
        add_rule(Access(), PROXY, long)
    many = [Rule({"level": number}, SHOP.grant) for number in range(IDENTITY_RULES_MAX)]
    full = reduce(lambda access, rule: add_rule(access, CERTIFICATES, rule), many, Access())
    with pytest.raises(Conflict, match="limit"):
        add_rule(full, PROXY, SHOP)
    names = [f"issuer-{number}" for number in range(ISSUERS_MAX)]
    issuers = reduce(lambda access, name: set_issuer(access, name, CORP), names, Access())
    assert set_issuer(issuers, names[0], CORP) == issuers
    with pytest.raises(Conflict, match="limit"):
        set_issuer(issuers, "one-more", CORP)


@pytest.fixture(scope="module")
def issuer() -> Iterator[OidcIssuer]:
    with issuer_in_thread(SigningKey()) as found:
        yield found


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    """A node with a closed ingress and without an access file."""

    def configure(config: Config) -> Config:
        return replace(config, ingress=replace(config.ingress, access=AuthMode.CLOSED))

    running = RunningNode(tmp_path_factory.mktemp("sources"), configure=configure)
    running.start()
    assert running.admin("POST", "/deployments", {"uri": running.service}).status == 201
    yield running
    running.stop()


def _call(node: RunningNode, issuer: OidcIssuer, **claims: Any) -> HttpResponse:
    headers = {
        "content-type": "application/json",
        "authorization": f"Bearer {issuer.token(**claims)}",
    }
    return request(node.ingress_url, "POST", "/Probe/echo", b'"hi"', headers)


@pytest.mark.slow
def test_commands_decide_whose_tokens_are_accepted(
    node: RunningNode,
    issuer: OidcIssuer,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    terminal = Terminal(capsys, monkeypatch)
    at = ("--admin-url", node.admin_url)
    assert _call(node, issuer, groups="shop").status == 401
    settings = ("--url", issuer.url, "--audience", AUDIENCE)
    early = terminal.type("auth", "allow", "corp", "--when", "a=b", "--role", "caller", *at)
    assert (early.code, "auth trust" in early.err) == (1, True)
    trusted = terminal.type("auth", "trust", "corp", *settings, *at)
    assert (trusted.code, "auth allow corp" in trusted.err) == (0, True), trusted
    assert _call(node, issuer, groups="shop").status == 403
    rule = ("--when", "groups=shop", "--when", '{"level": 3}', "--role", "caller")
    made = terminal.type("auth", "allow", "corp", *rule, "--services", "Probe", "--json", *at)
    assert _call(node, issuer, groups="shop", level="3").status == 403
    assert _call(node, issuer, groups="shop", level=3).json() == "hi"
    id = made.json["id"]
    row = ["corp", id, '{"groups": "shop", "level": 3}', "caller", "services Probe", "cluster"]
    assert row in terminal.type("auth", "rules", *at).table
    assert terminal.type("auth", "disallow", "corp", id, "--yes", *at).code == 0
    assert _call(node, issuer, groups="shop", level=3).status == 403
    assert terminal.type("auth", "distrust", "corp", "--yes", *at).code == 0
    assert _call(node, issuer, groups="shop", level=3).status == 401
    assert terminal.type("auth", "rules", "--json", *at).json == {"sources": []}


@pytest.mark.slow
def test_proxy_and_certificates_need_only_rules(node: RunningNode) -> None:
    path = "/perdure/access/sources"
    rule = {"when": {"dns": "shop.internal"}, "role": "caller"}
    for source in (CERTIFICATES, PROXY):
        assert node.admin("POST", f"{path}/{source}/rules", rule).status == 201
        unlimited = {**rule, "service": ["Shop"]}  # misspelt, so it would be for all services
        assert node.admin("POST", f"{path}/{source}/rules", unlimited).status == 422
    assert node.admin("PUT", f"{path}/{CERTIFICATES}", {}).status == 422
    assert node.admin("PUT", f"{path}/corp", {"url": "https://a"}).status == 422
    assert node.admin("PUT", f"{path}/{PROXY}", {"user_header": "a b"}).status == 422
    changed = node.admin("PUT", f"{path}/{PROXY}", {"user_header": "X-User"}).json()
    assert (changed["user_header"], changed["groups_header"]) == ("x-user", "x-forwarded-groups")
    assert [each["when"] for each in changed["rules"]] == [rule["when"]]
    names = [each["name"] for each in node.admin("GET", path).json()["sources"]]
    assert names == [CERTIFICATES, PROXY]
    for source in names:
        assert node.admin("DELETE", f"{path}/{source}").status == 204
    assert node.admin("POST", f"{path}/{PROXY}/rules", {"when": {}, "role": "x"}).status == 422
