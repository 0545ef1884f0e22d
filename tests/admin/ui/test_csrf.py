"""Which requests the admin port accepts from browsers."""

import pytest

from perdure.admin.ui.csrf import BrowserGuard, browser_guard
from perdure.core.errors import CrossSiteRequest
from perdure.node.config.enums import UiMode
from perdure.node.config.model import AdminConfig, Config, UiConfig
from perdure.node.config.values import Address

LOCAL = BrowserGuard(is_local=True, hosts=frozenset({"ops.example"}))
OPEN = BrowserGuard(hosts=frozenset({"ops.example"}))


def _accepts(guard: BrowserGuard, method: str, target: str = "/deployments", **fields: str) -> bool:
    headers = [(name.replace("_", "-").encode(), value.encode()) for name, value in fields.items()]
    try:
        guard.check(method, target, headers)
    except CrossSiteRequest:
        return False
    return True


@pytest.mark.parametrize(
    ("host", "is_accepted"),
    [
        ("127.0.0.1:9070", True),
        ("[::1]:9070", True),
        ("localhost:9070", True),
        ("LOCALHOST", True),
        ("ui.localhost:9070", True),
        ("ops.example", True),
        ("", True),
        ("other.example:9070", False),
        ("node-1:9070", True),
        ("n1.perdure.internal", True),
        ("Ada.local:9070", True),
        ("local", True),
        ("internal.other.example", False),
        ("127.0.0.1.other.example", False),
    ],
)
def test_a_local_port_knows_its_names(host: str, is_accepted: bool) -> None:
    for browser in ({"accept_language": "de"}, {"user_agent": "Mozilla/5.0"}):
        assert _accepts(LOCAL, "GET", host=host, **browser) is is_accepted
        assert _accepts(OPEN, "GET", host=host, **browser)


def test_tools_may_use_any_name_of_a_local_port() -> None:
    assert _accepts(LOCAL, "POST", host="proxy.example", user_agent="curl/8.5.0")


@pytest.mark.parametrize(
    ("fields", "is_accepted"),
    [
        ({}, True),  # a tool
        ({"sec_fetch_site": "same-origin"}, True),
        ({"sec_fetch_site": "none"}, True),
        ({"sec_fetch_site": "same-site"}, False),
        ({"sec_fetch_site": "cross-site"}, False),
        ({"origin": "http://10.0.0.5:9070"}, True),
        ({"origin": "https://ops.example"}, True),
        ({"origin": "http://10.0.0.5:9071"}, False),
        ({"origin": "null"}, False),
        ({"sec_fetch_site": "cross-site", "origin": "http://10.0.0.5:9070"}, False),
    ],
)
def test_only_own_pages_and_tools_change_something(
    fields: dict[str, str], is_accepted: bool
) -> None:
    assert _accepts(OPEN, "POST", host="10.0.0.5:9070", **fields) is is_accepted
    assert _accepts(OPEN, "GET", host="10.0.0.5:9070", **fields)


def test_read_only_pages_change_nothing_and_can_ask() -> None:
    guard = BrowserGuard(is_read_only=True)
    own = {"host": "n1:9070", "sec_fetch_site": "same-origin"}
    assert not _accepts(guard, "PATCH", "/invocations/inv_1/kill", **own)
    assert _accepts(guard, "POST", "/query?x=1", **own)
    assert _accepts(guard, "POST", "/perdure/invocations/lookup", **own)
    assert _accepts(guard, "PATCH", "/invocations/inv_1/kill", host="n1:9070")


def test_guard_follows_the_configuration() -> None:
    assert browser_guard(Config()).is_local
    admin = AdminConfig(bind_address=Address("", 9070), advertised_address="https://Ops.example/x/")
    guard = browser_guard(Config(admin=admin, ui=UiConfig(mode=UiMode.READ_ONLY)))
    assert (guard.is_local, guard.is_read_only, guard.hosts) == (False, True, {"ops.example"})
