"""A page whose name resolves to this machine can't call the handlers of an open ingress.

Chromium resolves every name to 127.0.0.1 here, as it would after a website changed its DNS record.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import pytest
from tests.admin.api.running_node import RunningNode
from tests.system.ui.conftest import QUIET

if TYPE_CHECKING:
    from playwright.sync_api import Page

pytestmark = pytest.mark.slow

_FETCH = """async ([path, options]) => {
  const response = await fetch(path, options);
  return [response.status, await response.text()];
}"""
_HEADERS = [
    {},
    {"x-forwarded-for": "10.0.0.7"},
    {"accept-language": ""},
    {"accept-language": "*", "user-agent": "node", "sec-fetch-mode": "cors"},
]


@pytest.fixture(scope="module")
def port(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[int | None]:
    node = RunningNode(tmp_path_factory.mktemp("node"))
    node.start()
    try:
        assert node.admin("POST", "/deployments", {"uri": node.service}).status == 201
        yield urlsplit(node.ingress_url).port
    finally:
        node.stop()


@pytest.fixture(scope="module")
def page(chromium: str) -> "Iterator[Page]":
    from playwright.sync_api import sync_playwright

    flags = [*QUIET, "--no-proxy-server", "--host-resolver-rules=MAP * 127.0.0.1"]
    with sync_playwright() as driver:
        browser = driver.chromium.launch(executable_path=chromium, args=flags)
        yield browser.new_page()
        browser.close()


def fetch_all(page: "Page", origin: str) -> list[tuple[int, str]]:
    """Sends same-origin requests, including some that try to hide that they are a browser's."""
    page.goto(f"{origin}/restate/health")
    responses = []
    for headers in _HEADERS:
        read = {"headers": headers, "referrerPolicy": "no-referrer"}
        call = {
            "method": "POST",
            "body": "1",
            "headers": headers | {"content-type": "application/json"},
        }
        responses.append(page.evaluate(_FETCH, ["/restate/health", read]))
        responses.append(page.evaluate(_FETCH, ["/Probe/echo", call]))
    return responses


def test_page_with_a_public_name_is_rejected(page: "Page", port: int) -> None:
    for status, text in fetch_all(page, f"http://games.example:{port}"):
        assert (status, "REQ0014" in text, "DNS rebinding" in text) == (403, True, True)


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1", "shop.test", "laptop"])
def test_page_with_a_local_name_is_served(page: "Page", port: int, host: str) -> None:
    assert {status for status, _ in fetch_all(page, f"http://{host}:{port}")} == {200}
