"""Signing in to the web UI of a closed or open admin port."""

import json
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from tests.access.oidc_issuer import AUDIENCE, SigningKey, issuer_in_thread
from tests.support.command_line import run_perdure
from tests.support.polling import wait_for
from tests.system.ui.running_shop import RunningNode, RunningShop

from perdure.cli.security.private_authority import issue, make_authority

if TYPE_CHECKING:
    from playwright.sync_api import Browser

pytestmark = pytest.mark.slow


@pytest.fixture
def node(chromium: str, tmp_path: Path) -> Iterator[RunningShop]:
    node = RunningShop(tmp_path)
    yield node
    node.stop()


class OpenNode(RunningNode):
    """``perdure up`` with a program, and an open admin port."""

    def __init__(self, folder: Path) -> None:
        program = str(Path(__file__).with_name("bookings.py"))
        super().__init__(folder, "up", program, settings={"BOOKINGS_FOLDER": str(folder)})

    def login(self) -> dict[str, str]:
        local = {"PERDURE_BASE_DIR": str(self.server.base_dir)}
        return json.loads(run_perdure("auth", "login", "--json", environment=local).stdout)


@pytest.fixture
def open_node(chromium: str, tmp_path: Path) -> Iterator[OpenNode]:
    node = OpenNode(tmp_path)
    yield node
    node.stop()


def test_signing_in_at_an_open_port_allows_inspection(
    browser: "Browser", open_node: OpenNode
) -> None:
    home = f"{open_node.url}/ui/"
    wait_for(
        lambda: open_node.admin("GET", "services")["services"],
        lambda services: any(each["name"] == "Trips" for each in services),
    )
    invocation = f"{home}invocations/{open_node.shop.send('Trips/book/send', 'ada')}"
    context = browser.new_context()
    page = context.new_page()
    inspect = page.get_by_role("button", name="Inspect code and arguments")
    leave = page.get_by_role("button", name="Sign out")
    page.goto(invocation)
    page.get_by_role("heading", level=1).filter(has_text="Failed after").wait_for()
    inspect.click()
    page.get_by_text("perdure auth login").wait_for()

    link = open_node.login()
    page.goto(link["url"])
    page.get_by_text(f"Signed in as key/{link['name']}").wait_for()
    assert page.url == home
    page.goto(invocation)
    inspect.click()
    page.locator(".stack.failed", has_text="await charge(prices[0])").wait_for()

    page.goto(home)
    with page.expect_event("load"):
        leave.click()
    assert context.cookies() == []
    page.get_by_role("heading", level=1).wait_for()
    page.goto(link["url"])  # only the fragment changes, so the page isn't loaded again
    leave.wait_for()

    open_node.admin("DELETE", f"perdure/keys/{link['name']}")  # ends the session
    page.goto(invocation)
    inspect.click()
    page.get_by_text("perdure auth login").wait_for()
    assert leave.count() == 0
    page.goto(link["url"])
    page.get_by_role("alert").filter(has_text="not recognized").wait_for()
    assert page.url == home
    page.get_by_role("link", name="Continue without signing in").click()
    page.get_by_label("API key").wait_for(state="detached")
    context.close()


def test_a_link_signs_in_and_leaves_no_key_in_the_address(
    browser: "Browser", node: RunningShop
) -> None:
    node.admin("POST", "perdure/keys", {"name": "root", "role": "admin"})
    key = node.admin("POST", "perdure/keys", {"name": "ada", "role": "viewer"})["key"]
    state = {"object_key": "rosa", "new_state": {"cents": "12"}}
    node.admin("POST", "services/Wallet/state", state)
    node.admin("PATCH", "perdure/access", {"admin": "closed"})
    context = browser.new_context()
    page = context.new_page()
    page.goto(f"{node.url}/ui/#sign-in={key}")
    page.get_by_role("button", name="Sign out").wait_for()
    assert page.url == f"{node.url}/ui/"
    page.goto(f"{node.url}/ui/objects/Wallet/rosa")
    page.get_by_text("1 value, 7 B. You don't have permission").wait_for()
    page.get_by_text("read-only").wait_for()
    context.close()


def test_a_key_opens_the_pages_that_its_rights_allow(browser: "Browser", node: RunningShop) -> None:
    node.admin("POST", "perdure/keys", {"name": "root", "role": "admin"})
    key = node.admin("POST", "perdure/keys", {"name": "ada", "role": "viewer"})["key"]
    node.admin("PATCH", "perdure/access", {"admin": "closed"})
    context = browser.new_context()
    page = context.new_page()
    page.goto(f"{node.url}/ui/")
    page.get_by_label("API key").fill(key[:-1])
    page.get_by_role("button", name="Sign in").click()
    page.get_by_role("alert").filter(has_text="incomplete").wait_for()
    page.get_by_label("API key").fill(key)
    page.get_by_role("button", name="Sign in").click()
    leave = page.get_by_role("button", name="Sign out")
    leave.wait_for()
    assert page.get_by_text("Signed in as key/ada").is_visible()
    (cookie,) = context.cookies()
    assert (cookie["httpOnly"], cookie["sameSite"], cookie["path"]) == (True, "Strict", "/")
    assert page.evaluate("document.cookie") == ""
    leave.click()
    page.get_by_label("API key").wait_for()
    assert context.cookies() == []
    context.close()


def test_users_sign_in_at_their_issuer_over_tls(
    browser: "Browser", chromium: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = datetime.now(UTC)
    authority = make_authority(now)
    made = issue(authority, ["127.0.0.1"], now, days=1)
    contents = {"ca": authority.certificate, "crt": made.certificate, "key": made.key}
    for name, content in contents.items():
        (tmp_path / name).write_bytes(content)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca"))
    tls = {
        "PERDURE_TLS__CERTIFICATE_FILE": str(tmp_path / "crt"),
        "PERDURE_TLS__KEY_FILE": str(tmp_path / "key"),
    }
    with issuer_in_thread(SigningKey()) as issuer:
        file = tmp_path / "access.toml"
        file.write_text(
            f'[issuers.corp]\nurl = "{issuer.url}"\naudience = "{AUDIENCE}"\nclient-id = "ui"\n'
            '[[issuers.corp.rules]]\nwhen = { groups = "shop" }\nrole = "viewer"\n'
        )
        issuer.user = {"sub": "ada", "groups": ["staff"]}
        node = RunningShop(tmp_path, PERDURE_AUTH__ACCESS_FILE=str(file), **tls)
        try:
            node.admin("POST", "perdure/keys", {"name": "root", "role": "admin"})
            node.admin("PATCH", "perdure/access", {"admin": "closed"})
            context = browser.new_context(ignore_https_errors=True)
            page = context.new_page()
            page.goto(f"{node.url}/ui/deployments")
            page.get_by_role("button", name="Sign in with corp").click()
            page.get_by_role("alert").filter(has_text="oidc/corp/ada").wait_for()
            assert page.url == f"{node.url}/ui/deployments"
            issuer.user = {"sub": "ada", "groups": ["staff", "shop"]}
            page.get_by_role("button", name="Sign in with corp").click()
            leave = page.get_by_role("button", name="Sign out")
            leave.wait_for()
            assert page.get_by_text("Signed in as oidc/corp/ada").is_visible()
            assert page.url == f"{node.url}/ui/deployments"
            (cookie,) = context.cookies(node.url)
            assert cookie["secure"] and cookie["name"].startswith("__Host-perdure-")
            assert (cookie["httpOnly"], cookie["sameSite"]) == (True, "Strict")
            context.close()
        finally:
            node.stop()
