"""What the frame shows to each user, and what a browser keeps when its user changes."""

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from tests.system.ui.conftest import DEADLINE_MS
from tests.system.ui.running_shop import RunningShop

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

pytestmark = pytest.mark.slow

_STORED = "JSON.stringify([{ ...localStorage }, { ...sessionStorage }])"
_SECRET = "ada@example.com"


class ClosedShop(RunningShop):
    """A labelled shop whose admin port requires one of ``keys``."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, PERDURE_UI__LABEL="Production")
        daily = {"call": "Imports/catalogue", "input": 3, "every": "1d"}
        self.admin("PUT", "perdure/schedules/daily", daily)
        grants: dict[str, dict[str, object]] = {
            "ada": {"role": "admin"},
            "bob": {"role": "admin"},
            "wallet": {"role": "viewer", "services": ["Wallet"]},
            "rosa": {"role": "viewer", "services": ["Wallet"], "keys": ["rosa"]},
        }
        self.keys = {
            name: self.admin("POST", "perdure/keys", {"name": name, **grant})["key"]
            for name, grant in grants.items()
        }
        self.admin("PATCH", "perdure/access", {"admin": "closed"})

    def sign_in(self, page: "Page", name: str) -> None:
        page.goto(f"{self.url}/ui/#sign-in={self.keys[name]}")
        page.get_by_text(f"Signed in as key/{name}").wait_for()


@pytest.fixture(scope="module")
def node(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClosedShop]:
    node = ClosedShop(tmp_path_factory.mktemp("closed"))
    yield node
    node.stop()


@pytest.fixture
def page(node: ClosedShop, browser: "Browser") -> "Iterator[Page]":
    context = browser.new_context(reduced_motion="reduce")
    context.set_default_timeout(DEADLINE_MS)
    yield context.new_page()
    context.close()


def _leave_history(page: "Page", node: ClosedShop) -> None:
    """Signs in as Ada, who has chosen a theme and has run a query and a handler."""
    node.sign_in(page, "ada")
    page.evaluate(
        """(secret) => localStorage.setItem("perdure", JSON.stringify({
          ...JSON.parse(localStorage.getItem("perdure")),
          theme: "dark", queries: [`SELECT '${secret}'`], inputs: { "Wallet/pay": secret },
        }))""",
        _SECRET,
    )
    page.goto(f"{node.url}/ui/invocations?key={_SECRET}")
    page.get_by_role("button", name="Sign out").wait_for()
    assert _SECRET in page.evaluate(_STORED)


def _assert_forgotten(page: "Page") -> None:
    page.wait_for_function(f"(secret) => !{_STORED}.includes(secret)", arg=_SECRET)
    assert "dark" in page.evaluate(_STORED)


def test_signing_out_clears_the_history_in_every_tab(page: "Page", node: ClosedShop) -> None:
    _leave_history(page, node)
    other = page.context.new_page()
    other.goto(f"{node.url}/ui/settings")
    other.get_by_text("Signed in as").first.wait_for()
    with other.expect_event("load"), page.expect_event("load"):
        page.get_by_role("button", name="Sign out").click()
    other.get_by_label("API key").wait_for()
    other.get_by_role("button", name="Live").click()  # This saves a setting.
    _assert_forgotten(other)
    assert page.url == f"{node.url}/ui/"


def test_an_expired_session_clears_the_history(page: "Page", node: ClosedShop) -> None:
    _leave_history(page, node)
    page.context.clear_cookies()
    with page.expect_event("load"):
        page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
    page.get_by_label("API key").wait_for()
    _assert_forgotten(page)


def test_another_user_does_not_get_the_history(page: "Page", node: ClosedShop) -> None:
    _leave_history(page, node)
    node.sign_in(page, "bob")
    _assert_forgotten(page)


def test_a_sign_out_that_does_not_arrive_is_reported(page: "Page", node: ClosedShop) -> None:
    node.sign_in(page, "ada")
    page.route("**/perdure/session", lambda route: route.abort())
    page.get_by_role("button", name="Sign out").click()
    page.get_by_role("alert").filter(has_text="still signed in").wait_for()


@pytest.mark.parametrize(
    ("user", "paths"), [("wallet", "deployments schedules sources"), ("rosa", "services objects")]
)
def test_a_limited_key_is_not_told_that_nothing_exists(
    page: "Page", node: ClosedShop, user: str, paths: str
) -> None:
    node.sign_in(page, user)
    for path in paths.split():
        page.goto(f"{node.url}/ui/{path}")
        assert "visible with your permissions" in page.locator(".empty").last.inner_text(), path


def test_the_label_is_shown_on_a_phone(page: "Page", node: ClosedShop) -> None:
    node.sign_in(page, "ada")
    page.set_viewport_size({"width": 390, "height": 300})
    page.goto(f"{node.url}/ui/settings")
    page.get_by_role("button", name="Clear local data").scroll_into_view_if_needed()
    box = page.get_by_text("Production").bounding_box()
    assert box is not None and box["y"] == 0


def test_skip_to_content_moves_the_focus(page: "Page", node: ClosedShop) -> None:
    node.sign_in(page, "ada")
    page.goto(f"{node.url}/ui/services")
    page.get_by_role("link", name="Skip to content").press("Enter")
    page.locator("main:focus").wait_for()
    assert page.url == f"{node.url}/ui/services"
